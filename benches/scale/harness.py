"""The sandbox, the sockets and the process statistics that the benchmarks in this directory share."""

import contextlib
import gc
import importlib
import io
import os
import re
import socket
import struct
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

Json = dict[str, Any]

ROOT = Path(__file__).resolve().parents[2]
BINARIES = Path(os.environ.get("VIADUCT_BINARIES") or ROOT / "target/release").resolve()

# The tests' modules have no type annotations, so they are imported dynamically. Two directories
# have a `cluster` module, and the first one wins.
sys.path += [str(ROOT / "tests" / it) for it in ("soak", "cluster", "common")]
sandbox = importlib.import_module("sandbox")
soak = importlib.import_module("cluster")
objects = importlib.import_module("objects")


def fail(message: str) -> NoReturn:
    raise sandbox.Failure(message)


def ip(namespace: str | None, *commands: str) -> None:
    """Runs `ip` commands in a network namespace. `None` is the switch, where the benchmark runs."""
    command = ["ip", "-batch", "-"]
    sandbox.run(*(sandbox.inside(namespace, *command) if namespace else command), input="\n".join(commands) + "\n")


def listen(namespace: str | None, port: int) -> socket.socket:
    listener: socket.socket = sandbox.open_socket(namespace, socket.SOCK_STREAM)
    listener.bind(("", port))
    listener.listen(4096)
    return listener


def client_socket(namespace: str) -> socket.socket:
    """Returns a TCP socket that closes with a reset, which leaves no TIME_WAIT state behind."""
    client: socket.socket = sandbox.open_socket(namespace, socket.SOCK_STREAM)
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    return client


def cpu_seconds(pid: int) -> float:
    """Returns the CPU time of a process and of its children, whether they run or have exited."""
    total = 0.0
    with contextlib.suppress(OSError):
        ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]
        total = sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            total += sum(cpu_seconds(int(child)) for child in children.read_text().split())
    return total


def wait_until_idle(pids: list[int], window: float, timeout: float) -> bool:
    """Waits for `window` seconds in which the processes use at most a tenth of a core together."""
    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline:
        before = sum(map(cpu_seconds, pids))
        time.sleep(window)
        if abs(sum(map(cpu_seconds, pids)) - before) <= window / 10:
            return True
    return False


def verdict(value: float, aim: float) -> str:
    return "met" if value <= aim else "MISSED"


def confine(benchmark: Callable[[], None]) -> int:
    """Runs `benchmark` in its own mount, PID and network namespaces, with a bridge for the nodes."""

    def main() -> int:
        soak.RUN.mkdir()
        ip(None, "link set lo up", "link add br0 up address 02:00:00:00:00:fe type bridge")
        ip(None, f"address add {soak.GATEWAY}/24 dev br0")
        try:
            benchmark()
        except sandbox.Failure as failure:
            for log in sorted(soak.RUN.glob("*.log")):
                print(f"{log.name}:", *log.read_text(errors="replace").splitlines()[-6:], sep="\n  ")
            print(f"FAILED: {failure}")
            return 1
        return 0

    return int(sandbox.confine(main))


def run_confined(benchmark: Callable[[], None]) -> NoReturn:
    """Describes the machine, runs `benchmark` in a sandbox, and exits."""
    if os.geteuid() != 0:
        sys.exit("run as root: network namespaces need it")
    for program in ("viaduct", "viaduct-cni"):
        if not (BINARIES / program).exists():
            sys.exit(f"{BINARIES / program} is missing")
    # The sandbox exits without flushing.
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)
    # A collection would pause the probes.
    gc.disable()
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    print(f"CPU: {model[1] if model else os.uname().machine}, {len(os.sched_getaffinity(0))} cores")
    print(f"Kernel: Linux {os.uname().release}; load average {os.getloadavg()[0]:.1f}")
    print(f"Binaries: {BINARIES}")
    sys.exit(confine(benchmark))
