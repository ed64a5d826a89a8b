"""Measures new flows once the flow table and conntrack are in a steady state.

Each turn has a sandbox of its own. All network namespaces share conntrack's hash table and the
cgroup programs, so even a suspended system would slow down the next one.
"""

import multiprocessing
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from agents import ViaductCluster
from harness import confine, fail
from topology import CHURN_IP, CHURN_PORTS, CLIENT_PORTS, Cluster, Node, System, run
from workloads import compile_generator, run_generator

STEADY_SECONDS = 60
# The default of `ebpf.max_flows`.
FLOW_TABLE_SIZE = min(max(131_072, os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 131_072), 524_288)
# Conntrack's TIME_WAIT timeout in seconds, on all systems, if the tuples outnumber its entries. With
# the default of 120, the kernel fills its table and then drops most SYNs.
TIME_WAIT = 15


@dataclass(frozen=True)
class Turn:
    """One run of a workload on a system."""

    # The rate in the last third, and in each second.
    rate: float
    rates: list[int]
    # Totals of the whole run.
    failures: int
    distinct_flows: int
    # On the fullest node, at the end.
    conntrack_entries: int
    is_steady: bool

    def __str__(self) -> str:
        return (
            f"{self.rates[0]:,}/s at first, {self.rate:,.0f}/s in the last third of {len(self.rates)} s, "
            f"{self.failures:,} failures, {self.distinct_flows:,} distinct flows, "
            f"{self.conntrack_entries:,} conntrack entries{'' if self.is_steady else ' (TOO SHORT OR TOO FEW FLOWS)'}"
        )


class OpenFlowsCluster(ViaductCluster):
    """Two agents whose flow tables have room for `flows` open flows of one pod."""

    def __init__(self, name: str, flows: int) -> None:
        self.flows = flows // 100 if os.environ.get("VIADUCT_BENCH_SMOKE") else flows
        super().__init__(name, settings="ebpf.max_flows = 1048576")

    def verify(self) -> None:
        super().verify()
        if (entries := conntrack_entries(self)) > 100 + self.flows / 100:
            fail(f"conntrack holds {entries} of the flows of {self.name}")


def nodes(system: System) -> tuple[Node, ...]:
    return system.nodes if isinstance(system, Cluster) else ()


def conntrack_entries(system: System) -> int:
    counts = (run(it.name, "sysctl", "-n", "net.netfilter.nf_conntrack_count") for it in nodes(system))
    return max(map(int, counts), default=0)


def shorten_time_wait(system: System, ports: int) -> None:
    first, last = map(int, CLIENT_PORTS.split())
    for node in nodes(system):
        if ports * (last - first) > int(Path("/proc/sys/net/netfilter/nf_conntrack_max").read_text()):
            run(node.name, "sysctl", "-qw", f"net.netfilter.nf_conntrack_tcp_timeout_time_wait={TIME_WAIT}")


@dataclass(frozen=True)
class SustainedWorkload:
    name: str
    unit: str
    # The first argument of sustained.c.
    mode: str
    # The destination, unless it is the server's own IP. A veth pair has no other.
    address: str | None = None

    def measure(self, system: System, seconds: float, ports: int) -> Turn:
        is_long = seconds >= STEADY_SECONDS
        flows = FLOW_TABLE_SIZE if is_long and ports == len(CHURN_PORTS) else 0
        if isinstance(system, OpenFlowsCluster):
            # The tables are steady as soon as the flows are open.
            flows, seconds, ports = system.flows, seconds / 2, len(CHURN_PORTS)
        shorten_time_wait(system, ports)
        namespaces = (f"/run/netns/{it}" for it in (system.client, system.server))
        address = self.address if self.address and nodes(system) else system.server_ip
        command = (compile_generator("sustained"), self.mode, *namespaces, address, CHURN_PORTS[0], ports)
        output = run_generator(list(map(str, (*command, seconds, flows))), 2 * seconds + STEADY_SECONDS)
        lines = (map(float, it.split()) for it in ("0 0 0 0", *output.splitlines()))
        times, completed, failed, distinct = zip(*lines, strict=True)
        if not completed[-1]:
            fail(f"{self.name}/{system.name}: nothing arrived")

        def rate(start: int, end: int) -> float:
            return float((completed[end] - completed[start]) / (times[end] - times[start]))

        last = len(times) - 1
        return Turn(
            rate=rate(last * 2 // 3, last),
            rates=[round(rate(it, it + 1)) for it in range(last)],
            failures=int(failed[-1]),
            distinct_flows=int(distinct[-1]),
            conntrack_entries=conntrack_entries(system),
            is_steady=is_long and (self.mode == "open" or distinct[-1] > FLOW_TABLE_SIZE),
        )

    def take_turn(self, start: Callable[[], System], seconds: float, ports: int) -> Turn:
        """Starts a system in a new sandbox, measures it, and removes it."""
        receiver, sender = multiprocessing.Pipe(duplex=False)

        def turn() -> None:
            system = start()
            with system.resumed():
                sender.send(self.measure(system, seconds, ports))
                system.verify()

        process = multiprocessing.get_context("fork").Process(target=lambda: sys.exit(confine(turn)))
        process.start()
        process.join()
        result: Turn = receiver.recv() if process.exitcode == 0 else fail(f"a turn of {self.name} failed")
        return result


DIRECT_QUERIES = SustainedWorkload("direct-queries", "queries/s", "udp")
SERVICE_QUERIES = SustainedWorkload("queries", "queries/s", "udp", CHURN_IP)
DIRECT_CHURN = SustainedWorkload("direct-churn", "connections/s", "tcp")
SERVICE_CHURN = SustainedWorkload("clusterip-churn", "connections/s", "tcp", CHURN_IP)
NODE_PORT_CHURN = SustainedWorkload("nodeport-churn", "connections/s", "tcp", Node("", 1).ip)
OPEN_FLOWS = SustainedWorkload("open-flows", "round trips/s", "open")
