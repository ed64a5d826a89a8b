"""Measures how fast an agent announces and withdraws load-balancer IPs, as BIRD receives them."""

import importlib
import os
import re
import signal
import socket
import statistics
import subprocess
import time
from ipaddress import IPv4Network
from json import dumps
from pathlib import Path

from harness import BINARIES, Json, fail, objects, run_confined, sandbox, soak, verdict, wait_until_idle

api_server = importlib.import_module("api_server")

ADDRESSES, ROUNDS = (100, 2) if os.environ.get("VIADUCT_BENCH_SMOKE") else (10_000, 20)
POOL, CLUSTER_IPS = IPv4Network("198.18.0.0/16"), IPv4Network("10.96.64.0/18")
LOAD_BALANCER = f'[load_balancer]\nlayer2 = false\npools = [{{ name = "routed", addresses = ["{POOL}"] }}]\n'
PEER = f'[[bgp.peers]]\nmy_asn = 65001\npeer_asn = 65000\npeer_address = "{soak.GATEWAY}"\n'
TIMEOUT = 120


class Bird:
    """The router, on the switch."""

    def __init__(self, neighbor: str, bfd: bool = False) -> None:
        config, control = soak.RUN / "bird.conf", soak.RUN / "bird.ctl"
        config.write_text(
            f"router id {soak.GATEWAY}; protocol device {{}}\n"
            f"protocol bgp node {{ local as 65000; neighbor {neighbor} as 65001; passive;"
            f" bfd {'on' if bfd else 'off'}; error wait time 1, 1;"
            " ipv4 { import all; export none; }; }\n"
            'protocol bfd { interface "*" { interval 300 ms; }; }\n'
        )
        self.process = subprocess.Popen(["bird", "-f", "-c", config, "-s", control])
        self.control = socket.socket(socket.AF_UNIX)
        sandbox.wait_for("BIRD", lambda: self.control.connect_ex(str(control)) == 0)
        self.control.settimeout(TIMEOUT)
        self.replies = self.control.makefile()

    def routes(self) -> int:
        self.control.sendall(b"show protocols all node\n")
        count = 0
        for line in self.replies:
            if found := re.search(r"(\d+) imported", line):
                count = int(found[1])
            if line.startswith("0000"):
                return count
        fail("BIRD exited")

    def seconds_until(self, routes: int, start: float) -> float:
        while (found := self.routes()) != routes:
            if time.monotonic() - start > TIMEOUT:
                fail(f"the router has {found} routes instead of {routes}")
            time.sleep(0.002)
        return time.monotonic() - start


def service(number: int) -> Json:
    """Returns a Service that has its IP. The first has `externalTrafficPolicy: Local`."""
    spec = {
        "type": "LoadBalancer",
        "clusterIP": str(CLUSTER_IPS[number]),
        "ports": [{"port": 80}],
        "externalTrafficPolicy": "Cluster" if number else "Local",
    }
    status = {"loadBalancer": {"ingress": [{"ip": str(POOL[number])}]}}
    return {"metadata": objects.metadata(f"s{number}"), "spec": spec, "status": status}


def endpoint_slice(number: int, node: str, ready: bool) -> Json:
    conditions = {"ready": ready, "serving": ready, "terminating": not ready}
    return {
        "metadata": objects.metadata(f"s{number}", labels={"kubernetes.io/service-name": f"s{number}"}),
        "addressType": "IPv4",
        "ports": [{"port": 80}],
        "endpoints": [{"addresses": ["10.244.1.2"], "conditions": conditions, "nodeName": node}],
    }


def heap_megabytes(pid: int) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().partition("RssAnon:")[2].split()[0]) * 1024 / 1e6


def print_row(name: str, value: float, aim: float) -> None:
    print(f"{name:56}{value:8.3f}  (aim: at most {aim}, {verdict(value, aim)})")


def benchmark() -> None:
    (soak.RUN / "kubeconfig").write_text(dumps(soak.KUBECONFIG))
    api, node = api_server.ApiServer(), soak.Node("a", 1, BINARIES)
    sandbox.run("mount", "--no-mtab", "-o", "remount,size=256m", node.disk)
    node.config.write_text(node.config.read_text() + LOAD_BALANCER)
    api.put("nodes", objects.node(node.name, node.ip, node.prefix))
    for number in range(ADDRESSES):
        api.put("services", service(number))
        api.put("endpointslices", endpoint_slice(number, node.name, True))
    router = Bird(node.ip)
    node.start_agent()
    node.await_ready()

    def idle() -> float:
        """Waits until the agent is idle, and returns the time."""
        if not wait_until_idle([node.agent.pid], 0.5, TIMEOUT):
            fail("the agent did not become idle")
        return time.monotonic()

    def updates() -> int:
        return int(node.query("status")["bgp"][0]["updates"])

    # Turning BGP on by a reload separates its cost from that of the Services.
    node.config.write_text(node.config.read_text() + PEER)
    start, memory = idle(), heap_megabytes(node.agent.pid)
    node.agent.send_signal(signal.SIGHUP)
    announced = router.seconds_until(ADDRESSES, start)
    initial, withdrawals = updates(), []
    for ready in (False, True) * ROUNDS:
        start = idle()
        api.put("endpointslices", endpoint_slice(0, node.name, ready))
        seconds = router.seconds_until(ADDRESSES if ready else ADDRESSES - 1, start)
        if not ready:
            withdrawals.append(seconds)
    print(f"\n{ADDRESSES:,} Services, announced in {initial} UPDATEs; {ROUNDS} withdrawals\n")
    print_row("From SIGHUP until the router has all routes, s", announced, 2)
    print_row("Added anonymous memory, after all changes, MB", heap_megabytes(node.agent.pid) - memory, 20)
    print_row("UPDATEs per change", (updates() - initial) / (2 * ROUNDS), 1)
    print_row("Withdrawal after the last local backend, median, s", statistics.median(withdrawals), 1)
    print_row("Withdrawal after the last local backend, maximum, s", max(withdrawals), 1)


if __name__ == "__main__":
    run_confined(benchmark)
