"""Measures policy rules with domain names: DNS latency, the first connection, connection rate and scaling.

One node runs the clients and a DNS server behind the Service kube-dns. Its gateway has all resolved addresses.
"""

import argparse
import contextlib
import importlib
import ipaddress
import itertools
import json
import multiprocessing
import os
import re
import shutil
import socket
import statistics
import struct
import subprocess
import time
from pathlib import Path
from typing import Any

from harness import BINARIES, Json, client_socket, fail, ip, objects, run_confined, sandbox, soak, verdict

api_server: Any = importlib.import_module("api_server")

DIVISOR, ROUNDS, SECONDS = (100, 1, 0.1) if os.environ.get("VIADUCT_BENCH_SMOKE") else (1, 3, 0.2)
NAMES, SAMPLES, CONNECTIONS, ADDRESSES = (it // DIVISOR for it in (1_000, 2_000, 10_000, 10_000))
ADDRESSES_PER_NAME = 4
# The ratio of two adjacent connection rates varies by 20 %, so its median needs many pairs.
RATE_PAIRS = 200 // DIVISOR
MAX_ADDED_MS, MIN_RATE, MAX_RATIO = 2, 0.95, 12
SERVERS, PORT = ipaddress.ip_network("198.18.0.0/15"), 8080
# Shorter than the retransmission of a dropped SYN.
CONNECT_TIMEOUT = 0.9
LOAD = BINARIES / "viaduct-connections"
NODE_NUMBERS = itertools.count(1)


def serve_dns(server: socket.socket) -> None:
    """Resolves FIRST-COUNT.example.test to COUNT addresses, from index FIRST of `SERVERS`."""
    base = int(SERVERS[0])
    while True:
        query, client = server.recvfrom(512)
        first, count = map(int, query[13 : 13 + query[12]].split(b"-"))
        records = b"".join(struct.pack("!HHHIHI", 0xC00C, 1, 1, 3600, 4, base + first + n) for n in range(count))
        server.sendto(query[:2] + struct.pack("!5H", 0x8180, 1, count, 0, 0) + query[12:] + records, client)


def lookup(pod: str, first: int, count: int = 1) -> float:
    """Resolves a name on a new socket, and returns the time in ms."""
    label = f"{first}-{count}".encode()
    query = struct.pack("!6HB", 7, 0x100, 1, 0, 0, 0, len(label)) + label + b"\7example\4test\0\0\1\0\1"
    with sandbox.open_socket(pod, socket.SOCK_DGRAM) as client:
        client.settimeout(3)
        start = time.perf_counter()
        client.sendto(query, (objects.DNS_IP, 53))
        try:
            response = client.recv(512)
        except OSError as error:
            fail(f"{pod} cannot resolve name {first}: {error}")
        elapsed = time.perf_counter() - start
    if not response.endswith(SERVERS[first + count - 1].packed):
        fail(f"{pod} got a wrong response for name {first}: {response.hex()}")
    return 1e3 * elapsed


def connects(pod: str, index: int, resolve: bool = False) -> bool:
    """Returns whether the first SYN to an address succeeds, optionally right after its lookup."""
    server = (str(SERVERS[index]), PORT)
    with client_socket(pod) as client:
        client.settimeout(CONNECT_TIMEOUT)
        if resolve:
            lookup(pod, index)
        return client.connect_ex(server) == 0


def policy(app: str, peer: Json) -> Json:
    """Returns a ClusterNetworkPolicy that lets a pod reach only the DNS server and `peer`."""
    subject, dns = ({"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": it}}} for it in (app, "dns"))
    rules = [("Accept", {"pods": dns}), ("Accept", peer), ("Deny", {"networks": ["0.0.0.0/0"]})]
    egress = [{"action": action, "to": [to]} for action, to in rules]
    spec = {"tier": "Admin", "priority": 1, "subject": {"pods": subject}, "egress": egress}
    return {"metadata": {"name": app}, "spec": spec}


class Testbed:
    """A new agent with three clients: one with a domain rule, one with a CIDR rule, and one without a policy."""

    def __init__(self) -> None:
        self.api = api_server.ApiServer()
        number = next(NODE_NUMBERS)
        self.node = node = soak.Node(f"n{number}", number, BINARIES)
        self.namespaces = [node.name]
        limits = "domains = { max_per_pod = 1000000, max_per_namespace = 1000000 }"
        node.config.write_text(re.sub(r"dns\.upstreams.*", limits, node.config.read_text()))
        sandbox.run("mount", "--no-mtab", "-o", "remount,size=256m", node.disk)
        ip(None, f"route add {node.prefix} via {node.ip}")
        self.api.put("nodes", objects.node(node.name, node.ip, node.prefix))
        self.api.put("namespaces", {"metadata": {"name": objects.NAMESPACE}})
        self.api.put("clusternetworkpolicies", policy("name", {"domainNames": ["*.example.test"]}))
        self.api.put("clusternetworkpolicies", policy("cidr", {"networks": [str(SERVERS)]}))
        node.start_agent()
        node.await_ready()
        self.dns = self.start_dns()
        self.by_name, self.by_cidr, self.unselected = (self.add_pod(it)[0] for it in ("name", "cidr", "unselected"))
        sandbox.wait_for("the domain rule", lambda: connects(self.by_name, 1, resolve=True))
        if connects(self.by_name, 2):
            fail("an address is allowed without a lookup")
        # The indices of the addresses that no pod has resolved.
        self.unused = itertools.count(3)

    def add_pod(self, app: str) -> tuple[str, str]:
        """Adds a pod through CNI. Returns its network namespace and its IP."""
        name = f"{app}-{self.node.name}"
        soak.add_namespace(name)
        self.namespaces.append(name)
        sandbox.run(*sandbox.inside(name, "sysctl", "net.ipv4.tcp_max_tw_buckets=0"))
        self.api.put("pods", objects.pod(name, self.node.name, app, True))
        address = json.loads(self.node.cni("ADD", name))["ips"][0]["address"].partition("/")[0]
        self.api.put("pods", objects.pod(name, self.node.name, app, True, address))
        return name, address

    def start_dns(self) -> multiprocessing.Process:
        pod, address = self.add_pod("dns")
        service = objects.dns_service()
        metadata = service["metadata"] | {"labels": {"kubernetes.io/service-name": "kube-dns"}}
        backends = {"addressType": "IPv4", "ports": service["spec"]["ports"], "endpoints": [{"addresses": [address]}]}
        self.api.put("services", service)
        self.api.put("endpointslices", {"metadata": metadata} | backends)
        with sandbox.open_socket(pod, socket.SOCK_DGRAM) as server:
            server.bind((address, 53))
            process = multiprocessing.Process(target=serve_dns, args=(server,), daemon=True)
            process.start()
        return process

    def resident_mb(self) -> float:
        status = Path(f"/proc/{self.node.agent.pid}/status").read_text()
        return int(re.findall(r"VmRSS:\s*(\d+)", status)[0]) * 1024 / 1e6

    def close(self) -> None:
        self.dns.kill()
        self.dns.join()
        self.node.agent.kill()
        self.node.agent.wait()
        self.api.stop()
        ip(None, f"link delete to-{self.node.name}", *(f"netns delete {it}" for it in self.namespaces))
        sandbox.run("umount", "--no-mtab", self.node.disk)
        # The pins would keep the agent's cgroup programs attached. This bpffs is the sandbox's own.
        shutil.rmtree(f"/sys/fs/bpf/viaduct/{self.node.name}")


def print_latency(bed: Testbed) -> None:
    for index in itertools.islice(bed.unused, NAMES):
        lookup(bed.by_name, index)
    pairs = [(lookup(bed.by_name, it), lookup(bed.unselected, it)) for it in itertools.islice(bed.unused, SAMPLES)]
    proxied, direct = (statistics.quantiles(it, n=100, method="inclusive") for it in zip(*pairs, strict=True))
    added = proxied[98] - direct[98]
    print(f"\n{SAMPLES:,} DNS responses with a new address, after {NAMES:,} names")
    for title, times in (("With a domain rule", proxied), ("Without a policy", direct)):
        print(f"  {title}: median {times[49]:.2f} ms, p99 {times[98]:.2f} ms")
    print(f"  Added at p99: {added:.2f} ms (aim {MAX_ADDED_MS}: {verdict(added, MAX_ADDED_MS)})")


def print_first_connections(bed: Testbed) -> None:
    attempts = failures = 0
    # Each failure takes a whole timeout.
    while attempts < CONNECTIONS and failures < 20:
        attempts += 1
        failures += not connects(bed.by_name, next(bed.unused), resolve=True)
    print(f"\n{attempts:,} connections, each right after a first lookup")
    print(f"  Failed: {failures} (aim 0: {verdict(failures, 0)})")


def print_rate(bed: Testbed) -> None:
    def rate(pod: str) -> float:
        index = next(bed.unused)
        lookup(pod, index)
        bed.node.run("conntrack", "--flush")
        command = sandbox.inside(pod, LOAD, "open", f"{SERVERS[index]}:{PORT}", f"--seconds={SECONDS}")
        return float(sandbox.run(*command).split()[0])

    pods = [bed.by_name, bed.by_cidr]
    rounds = [{it: rate(it) for it in (pods[::-1] if n % 2 else pods)} for n in range(RATE_PAIRS)]
    by_name, by_cidr = (statistics.median(it[pod] for it in rounds) for pod in pods)
    ratio = statistics.median(it[bed.by_name] / it[bed.by_cidr] for it in rounds)
    print(f"\nConnections per second, medians of {len(rounds)}")
    print(f"  Domain rule {by_name:,.0f}, CIDR rule {by_cidr:,.0f}")
    print(f"  Median of the pairs' ratios: {ratio:.2f} (aim {MIN_RATE}: {verdict(-ratio, -MIN_RATE)})")


def learn(count: int) -> tuple[float, float]:
    """Returns the seconds in which a new agent learns `count` addresses, and the growth of its RSS in MB."""
    with contextlib.closing(Testbed()) as bed:
        first, idle = next(bed.unused), bed.resident_mb()
        names = range(first, first + count, ADDRESSES_PER_NAME)
        seconds = sum(lookup(bed.by_name, it, ADDRESSES_PER_NAME) for it in names) / 1e3
        growth = bed.resident_mb() - idle
        if not all(connects(bed.by_name, it) for it in names[:: len(names) // 20]):
            fail("a learned address is denied")
        return seconds, growth


def print_scaling(deadline: float) -> None:
    samples: dict[int, list[tuple[float, float]]] = {ADDRESSES: [], 10 * ADDRESSES: []}
    for _ in range(ROUNDS):
        start = time.monotonic()
        for count, results in samples.items():
            results.append(learn(count))
        if 2 * time.monotonic() - start > deadline:
            break
    print(f"\nLearning {ADDRESSES:,} and {10 * ADDRESSES:,} addresses, {ADDRESSES_PER_NAME} per name", end="")
    print(f", medians of {len(samples[ADDRESSES])}")
    for column, title in enumerate(("Time in s", "Growth of the agent's RSS in MB")):
        usual, tenfold = (statistics.median(it[column] for it in results) for results in samples.values())
        ratio = tenfold / max(usual, 1e-3)
        aim = f"aim {MAX_RATIO}: {verdict(ratio, MAX_RATIO)}"
        print(f"  {title}: {usual:.2f} and {tenfold:.2f}, ratio {ratio:.1f} ({aim})")


def benchmark() -> None:
    start = time.monotonic()
    if not LOAD.exists():
        fail(f"{LOAD} is missing")
    (soak.RUN / "kubeconfig").write_text(json.dumps(soak.KUBECONFIG))
    ip(None, f"route add local {SERVERS} dev lo")
    # The server ends with the sandbox.
    subprocess.Popen([LOAD, "serve", str(PORT)])
    with contextlib.closing(Testbed()) as bed:
        print_latency(bed)
        print_first_connections(bed)
        print_rate(bed)
    print_scaling(start + 260)
    print(f"\nFinished in {time.monotonic() - start:.0f} s")


if __name__ == "__main__":
    argparse.ArgumentParser(prog="./dev bench domains", description=__doc__).parse_args()
    run_confined(benchmark)
