"""Measures the memory of an idle agent with 110 pods, by default and in AF_XDP mode.

The kernel charges AF_XDP pools and rings to no process or cgroup. So kernel memory is measured as
its growth on the whole machine, which must be otherwise idle. It includes the pods' veths.
"""

import contextlib
import json
import os
import re
import time
from pathlib import Path
from typing import Any

from harness import BINARIES, fail, run_confined, sandbox, soak, verdict

PODS, IDLE_SECONDS = (2, 1) if os.environ.get("VIADUCT_BENCH_SMOKE") else (110, 15)
AIM_MB, AF_XDP_AIM_MB = 60, 500
CONFIGURATION = """
node.name = "{name}"
underlay.interface = "eth0"
runtime.directory = "{disk}/run"
{settings}

[[networks]]
name = "default"
vni = 1
pod_prefixes = ["{prefix}"]
cluster_prefixes = ["10.244.0.0/16"]
"""


def resident_mb(pid: int) -> float:
    time.sleep(IDLE_SECONDS)
    return int(re.findall(r"VmRSS:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) * 1024 / 1e6


def maps_mb(pid: int) -> float:
    """Returns the kernel memory of the maps that the agent's programs use."""
    infos = sandbox.run("sh", "-c", f"cat /proc/{pid}/fdinfo/* || true")
    own = set(map(int, re.findall(r"prog_id:\s+(\d+)", infos)))
    programs, maps = (json.loads(sandbox.run("bpftool", "--json", it)) for it in ("prog", "map"))
    used = {number for it in programs if it["id"] in own for number in it.get("map_ids", [])}
    return sum(int(it["bytes_memlock"]) for it in maps if it["id"] in used) / 1e6


def kernel_mb() -> float:
    """Returns the machine's kernel allocations. MemFree is no measure in a VM that gets memory on demand."""
    sizes = re.findall(r"\n(?:SUnreclaim|VmallocUsed|Percpu|PageTables):\s+(\d+)", Path("/proc/meminfo").read_text())
    return sum(map(int, sizes)) * 1024 / 1e6


def user_mb(pid: int) -> float:
    """Returns the resident memory, with the pinned UMEM but without the kernel's rings and maps."""
    mappings = re.findall(r"(.*)\nSize:(?s:.*?)\nRss:\s+(\d+)", Path(f"/proc/{pid}/smaps").read_text())
    return sum(int(kib) for name, kib in mappings if not re.search("socket:|anon_inode:", name)) * 1024 / 1e6


def count_xdp_sockets(pid: int) -> int:
    sockets = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):
            if os.getxattr(descriptor, "system.sockprotoname") == b"XDP\0":
                sockets.add(descriptor.readlink())
    return len(sockets)


def start_node(name: str, number: int, settings: str = "") -> tuple[Any, float]:
    """Starts an agent and adds its pods. Returns the node, and `kernel_mb` before the agent started.

    The agent runs to the end, because the kernel would free its memory during the next measurement.
    """
    node = soak.Node(name, number, BINARIES)
    node.config.write_text(CONFIGURATION.format(settings=settings, **vars(node)))
    pods = [f"{name}-{it}" for it in range(PODS)]
    for pod in pods:
        soak.add_namespace(pod)
    before = kernel_mb()
    node.start_agent()
    node.await_ready()
    for pod in pods:
        node.cni("ADD", pod)
    return node, before


def report_total(pid: int, kernel_before: float, aim: int | None = None) -> None:
    user, kernel = user_mb(pid), kernel_mb() - kernel_before
    outcome = f" (aim {aim}: {verdict(user + kernel, aim)})" if aim else ""
    print(f"With kernel memory: {user + kernel:.0f} MB{outcome}, of which {kernel:.0f} MB in the kernel")
    print(f"Its BPF maps: {maps_mb(pid):.0f} MB")


def measure_two_workers(title: str, number: int, settings: str, aim: int | None = None) -> None:
    node, before = start_node(f"node{number}", number, f"workers.count = 2\n{settings}")
    idle = resident_mb(node.agent.pid)
    if (sockets := count_xdp_sockets(node.agent.pid)) < PODS:
        fail(f"{title}: {PODS} pods have only {sockets} AF_XDP sockets")
    print(f"\n{title}, {PODS} pods, 2 workers, {sockets} AF_XDP sockets: {idle:.0f} MB resident")
    report_total(node.agent.pid, before, aim)


def measure_default_mode() -> None:
    node, before = start_node("idle", 1)
    idle = resident_mb(node.agent.pid)
    workers = len(node.query("status")["workers"])
    print(f"{PODS} pods, workers: {workers}: {idle:.0f} MB (aim {AIM_MB}: {verdict(idle, AIM_MB)})")
    report_total(node.agent.pid, before)

    node.cni("DEL", "idle-0")
    node.run("ip", "link", "add", "limited", "up", "type", "veth", "peer", "eth0", "netns", "idle-0")
    sandbox.run(*sandbox.inside("idle-0", "ip", "link", "set", "eth0", "up"))
    limited = ["--interface", "limited", "--address", "10.244.1.250", "--egress-rate", "1000000"]
    sandbox.run(BINARIES / "viaduct", "pod", "add", "--directory", node.disk / "run", *limited)
    print(f"One of them with a bandwidth limit: {resident_mb(node.agent.pid):.0f} MB")


def benchmark() -> None:
    measure_default_mode()
    measure_two_workers("AF_XDP mode", 2, "af_xdp.enabled = true", AF_XDP_AIM_MB)


if __name__ == "__main__":
    run_confined(benchmark)
