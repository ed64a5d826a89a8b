"""Measures the resident memory of an idle agent with default settings and 110 pods."""

import json
import os
import re
import time
from pathlib import Path

from harness import BINARIES, run_confined, sandbox, soak, verdict

PODS, IDLE_SECONDS = (2, 1) if os.environ.get("VIADUCT_BENCH_SMOKE") else (110, 15)
AIM_MB = 60
CONFIGURATION = """
node.name = "{name}"
underlay.interface = "eth0"
runtime.directory = "{disk}/run"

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


def benchmark() -> None:
    node = soak.Node("idle", 1, BINARIES)
    node.config.write_text(CONFIGURATION.format(**vars(node)))
    node.start_agent()
    node.await_ready()
    for number in range(PODS):
        soak.add_namespace(f"pod-{number}")
        node.cni("ADD", f"pod-{number}")
    idle = resident_mb(node.agent.pid)
    workers = len(node.query("status")["workers"])
    print(f"{PODS} pods, workers: {workers}: {idle:.0f} MB (aim {AIM_MB}: {verdict(idle, AIM_MB)})")
    print(f"Its BPF maps: {maps_mb(node.agent.pid):.0f} MB")

    node.cni("DEL", "pod-0")
    node.run("ip", "link", "add", "limited", "up", "type", "veth", "peer", "eth0", "netns", "pod-0")
    sandbox.run(*sandbox.inside("pod-0", "ip", "link", "set", "eth0", "up"))
    limited = ["--interface", "limited", "--address", "10.244.1.250", "--egress-rate", "1000000"]
    sandbox.run(BINARIES / "viaduct", "port", "add", "--directory", node.disk / "run", *limited)
    print(f"One of them with a bandwidth limit: {resident_mb(node.agent.pid):.0f} MB")


if __name__ == "__main__":
    run_confined(benchmark)
