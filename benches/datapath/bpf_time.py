"""Measures the time that the agents' eBPF programs take during a workload."""

import contextlib
import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from agents import ViaductCluster
from topology import System
from workloads import CONNECTIONS, UDP, Workload, packets

STATS = Path("/proc/sys/kernel/bpf_stats_enabled")


@contextlib.contextmanager
def stats_enabled() -> Iterator[None]:
    before = STATS.read_text()
    STATS.write_text("1")
    try:
        yield
    finally:
        STATS.write_text(before)


def run_time_ns(cluster: ViaductCluster) -> int:
    programs: dict[str, str] = {}
    for path in (it for agent in cluster.agents for it in Path(f"/proc/{agent.pid}/fdinfo").iterdir()):
        with contextlib.suppress(FileNotFoundError):
            programs.update(re.findall(r"prog_id:\s+(\d+)\nrun_time_ns:\s+(\d+)", path.read_text()))
    return sum(map(int, programs.values()))


def per_bpf_millisecond(workload: Workload, system: System, seconds: float) -> float:
    """Returns the packets that both pods sent, per millisecond that the programs on both nodes ran."""
    assert isinstance(system, ViaductCluster)
    pods = (system.client, system.server)
    with stats_enabled():
        before, sent = run_time_ns(system), sum(packets(it, "tx") for it in pods)
        workload.measure(system, seconds)
        return (sum(packets(it, "tx") for it in pods) - sent) * 1e6 / (run_time_ns(system) - before)


BPF_CONNECTIONS, BPF_UDP = (
    Workload(f"bpf-{it.name}", "per eBPF ms", partial(per_bpf_millisecond, it)) for it in (CONNECTIONS, UDP)
)
