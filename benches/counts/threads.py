"""Counts the instructions, allocations and system calls of the ingress and of the encryption workers.

Each case runs under callgrind twice, with two amounts of work. The difference leaves out the start.
The counts depend a little on scheduling, so they have no baseline.
"""

import argparse
import collections
import importlib
import os
import re
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

sys.path += [str(Path(__file__).resolve().parents[1] / it) for it in ("scale", ".")]

from harness import BINARIES, ROOT, fail, run_confined, soak

# This module has no type annotations.
ingress = importlib.import_module("ingress")

PROFILES = ROOT / "target/bench"
# The entry points of glibc's allocator and of mimalloc.
ALLOCATOR = re.compile(r"(mi_w?)?(m|c|z|re)alloc(_aligned|_small)?|posix_memalign")
# A case takes callgrind's command and an amount of work, and returns its requests or packets.
Case = Callable[[list[str], int], int]


def plain_requests(port: int, requests: int) -> str:
    """Sends requests whose header names are in title case, unlike h2load's. Returns a summary like its own."""
    connection, served = HTTPConnection("127.0.0.1", port, timeout=60), 0
    for _ in range(requests):
        connection.request("GET", "/", headers={"Host": ingress.HOST})
        response = connection.getresponse()
        response.read()
        served += response.status == 200
    connection.close()
    return f" {served} 2xx"


def proxy(system: str, client_kind: str, callgrind: list[str], requests: int) -> int:
    http, https = ingress.PORTS[system], ingress.SECURE[system]
    if system == "bare":
        addresses = (f"127.0.0.1:{http}", f"127.0.0.1:{https}", "127.0.0.2:9000")
        process = ingress.start(*callgrind, ingress.BARE, *addresses, soak.RUN / "tls.pem")
    else:
        config = soak.RUN / f"ingress-{http}"
        process = ingress.start(*callgrind, BINARIES / "viaduct-ingress", "run", "--config", config)
    ingress.wait(http)
    is_http2 = client_kind == "h2"
    scheme, port, mode = ("https", https, "--max-concurrent-streams=10") if is_http2 else ("http", http, "--h1")
    client = f"h2load {mode} --requests={requests} --connect-to=127.0.0.1:{port} {scheme}://{ingress.HOST}/"
    if client_kind == "plain":
        output = plain_requests(http, requests)
    else:
        output = subprocess.run(client.split(), text=True, capture_output=True, timeout=300).stdout
    process.terminate()
    process.wait()
    return requests if f" {requests} 2xx" in output else fail(output)


def tunnel(segments: int, callgrind: list[str], frames: int) -> int:
    subprocess.run([*callgrind, str(BINARIES / "viaduct-tunnel"), str(segments), str(frames)], check=True)
    return segments * frames


CASES: dict[str, Case] = {
    "ingress HTTP/1.1": partial(proxy, "viaduct", "h1"),
    "ingress HTTP/1.1, plain headers": partial(proxy, "viaduct", "plain"),
    "ingress HTTP/2 over TLS": partial(proxy, "viaduct", "h2"),
    "encryption and decryption, single packets": partial(tunnel, 1),
    "encryption and decryption, GSO": partial(tunnel, 45),
}
# `./dev bench ingress --ceiling` builds it.
if ingress.BARE.exists():
    CASES["ingress ceiling HTTP/1.1"] = partial(proxy, "bare", "h1")
    CASES["ingress ceiling HTTP/2 over TLS"] = partial(proxy, "bare", "h2")


def count(name: str, amount: int) -> collections.Counter[str]:
    profile = PROFILES / ("callgrind." + re.sub(r"\W+", "-", name))
    callgrind = "valgrind --quiet --tool=callgrind --collect-systime=yes --compress-strings=no --fair-sched=yes"
    counts = collections.Counter(units=CASES[name]([*callgrind.split(), f"--callgrind-out-file={profile}"], amount))
    caller = callee = ""
    for line in profile.read_text().splitlines():
        key, _, value = line.partition("=")
        if key == "fn":
            caller = value
        elif key == "cfn":
            callee = value
        elif key == "calls" and ALLOCATOR.fullmatch(callee) and not re.match("_?mi_|realloc", caller):
            counts["allocations"] += int(value.split()[0])
        elif key == "calls" and callee.startswith("clock_gettime"):
            # Only valgrind makes it a system call.
            counts["system calls"] -= int(value.split()[0])
        elif line.startswith("totals:"):
            counts.update(dict(zip(("instructions", "system calls"), map(int, line.split()[1:3]), strict=True)))
    return counts


def benchmark(names: list[str], amount: int) -> None:
    os.environ["RUST_LOG"] = "warn"
    PROFILES.mkdir(parents=True, exist_ok=True)
    (soak.RUN / "server").write_text(ingress.SERVER.format(folder=soak.RUN))
    ingress.start("nginx", "-c", soak.RUN / "server")
    ingress.configure(soak.RUN, (ingress.PORTS["viaduct"], ingress.SECURE["viaduct"]), [ingress.HOST], 1)
    columns = ("instructions", "allocations", "system calls")
    print(f"{'Per request or packet':44}", *(f"{it:>13}" for it in columns))
    for name in names:
        few, many = count(name, amount // 10 + 1), count(name, amount + 1)
        print(f"  {name:42}", *(f"{(many[it] - few[it]) / (many['units'] - few['units']):13,.1f}" for it in columns))
    print(f"The profiles are in {PROFILES}.")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="./dev bench counts", description=__doc__)
    parser.add_argument("prefix", nargs="?", default="", help="count only the cases whose names start with this")
    parser.add_argument("--amount", type=int, default=3000, help="the requests or frames of a case (default: 3000)")
    options = parser.parse_args()
    selected = [it for it in CASES if it.startswith(options.prefix)]
    if not selected or options.amount < 1:
        parser.error(f"the amount must be positive, and the cases are: {'; '.join(CASES)}")
    run_confined(lambda: benchmark(selected, options.amount))
