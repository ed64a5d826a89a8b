"""Runs one kind of traffic through a system, and returns its rate."""

import json
import math
import re
import statistics
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from harness import fail, sandbox, soak
from topology import CLUSTER_IP, IPERF_PORT, NODE_PORT, POD_PORT, SERVICE_PORT, TARGET_PORT, Cluster, Node, System, run

GENERATOR = soak.RUN / "load"
# Seconds that a generator may take beyond its measurement.
GRACE = 30
# The packets that a one-way sender may receive, for ARP and IPv6 neighbour discovery.
MAX_STRAY_PACKETS = 20
# The share of the delivered datagrams that each node's workers must forward in AF_XDP mode.
MIN_WORKER_SHARE = 0.99
PING_INTERVAL = 0.01


@dataclass(frozen=True)
class Workload:
    name: str
    unit: str
    measure: Callable[[System, float], float]


def compile_generator(name: str = GENERATOR.name) -> Path:
    program = Path(soak.RUN, name)
    sandbox.run("cc", "-O2", "-Wall", "-pthread", "-o", program, Path(__file__).with_name(f"{name}.c"))
    return program


def run_generator(command: list[str], seconds: float) -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=seconds + GRACE)
    except subprocess.TimeoutExpired:
        fail("the load generator timed out")
    if done.returncode != 0:
        fail(f"the load generator failed: {done.stderr.strip() or done.stdout[-300:]}")
    return done.stdout


def generate(mode: str, system: System, target: tuple[str, int], server_port: int, seconds: float) -> float:
    namespaces = (f"/run/netns/{it}" for it in (system.client, system.server))
    command = (GENERATOR, mode, *namespaces, *target, server_port, seconds)
    return float(run_generator(list(map(str, command)), seconds))


def pod_connections(system: System, seconds: float) -> float:
    return generate("connections", system, (system.server_ip, POD_PORT), POD_PORT, seconds)


def pod_requests(system: System, seconds: float) -> float:
    return generate("requests", system, (system.server_ip, POD_PORT), POD_PORT, seconds)


def cluster_ip_connections(system: System, seconds: float) -> float:
    return generate("connections", system, (CLUSTER_IP, SERVICE_PORT), TARGET_PORT, seconds)


def node_port_connections(system: System, seconds: float) -> float:
    return generate("connections", system, (Node(system.name, 1).ip, NODE_PORT), TARGET_PORT, seconds)


def packets(namespace: str, direction: str) -> int:
    link = json.loads(run(namespace, "ip", "-json", "-statistics", "link", "show", "eth0"))[0]
    return int(link["stats64"][direction]["packets"])


def one_way_udp(system: System, seconds: float) -> float:
    before, server_before = packets(system.client, "rx"), packets(system.server, "rx")
    by_workers = system.worker_packets()
    rate = generate("udp", system, (system.server_ip, POD_PORT), POD_PORT, seconds)
    if (replies := packets(system.client, "rx") - before) > MAX_STRAY_PACKETS:
        fail(f"the sender of one-way UDP received {replies} packets")
    # The interface also counts the warm-up, but older kernels leave out the fast path's packets.
    delivered = max(packets(system.server, "rx") - server_before, rate * seconds)
    for node, total in system.worker_packets().items():
        if (forwarded := total - by_workers[node]) < MIN_WORKER_SHARE * delivered:
            fail(f"the workers of {node} forwarded only {forwarded} of {delivered:.0f} packets")
    return rate


def tcp_throughput(system: System, seconds: float, flows: int = 1) -> float:
    iperf = ("iperf3", "--port", str(IPERF_PORT))
    options = (f"--time={math.ceil(seconds)}", f"--parallel={flows}")
    client = sandbox.inside(system.client, *iperf, "--json", "--client", system.server_ip, *options)
    server = sandbox.inside(system.server, *iperf, "--server", "--forceflush", "--interval=0")
    with subprocess.Popen(server, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        try:
            # The server prints its first line once it listens.
            if process.stdout:
                process.stdout.readline()
            result = json.loads(run_generator(client, seconds))
        finally:
            process.kill()
    if "error" in result:
        fail(f"iperf3: {result['error']}")
    return float(result["end"]["sum_received"]["bits_per_second"]) / 1e9


def tcp_without_tso(system: System, seconds: float) -> float:
    def set_offloads(state: str) -> None:
        for node in system.nodes if isinstance(system, Cluster) else ():
            run(node.name, "ethtool", "-K", "eth0", "tso", state, "gso", state)

    set_offloads("off")
    rate = tcp_throughput(system, seconds)
    set_offloads("on")
    return rate


def round_trips(system: System, seconds: float) -> float:
    """Returns the inverse of ping's median round-trip time. The nodes are idle between pings."""
    ping = ("ping", "-n", "-i", str(PING_INTERVAL), "-c", str(math.ceil(seconds / PING_INTERVAL)), system.server_ip)
    times = re.findall(r"time=([\d.]+) ms", run_generator(sandbox.inside(system.client, *ping), seconds))
    return 1000 / statistics.median(map(float, times))


CONNECTIONS = Workload("connections", "connections/s", pod_connections)
CLUSTER_IP_CONNECTIONS = Workload("clusterip", "connections/s", cluster_ip_connections)
NODE_PORT_CONNECTIONS = Workload("nodeport", "connections/s", node_port_connections)
UDP = Workload("udp", "packets/s", one_way_udp)
TCP = Workload("tcp", "Gbit/s", tcp_throughput)
TCP_8 = Workload("tcp8", "Gbit/s", partial(tcp_throughput, flows=8))
TCP_NO_TSO = Workload("no-tso", "Gbit/s", tcp_without_tso)
REQUESTS = Workload("requests", "round trips/s", pod_requests)
PING = Workload("ping", "round trips/s", round_trips)
