"""Measures what large NetworkPolicies and Services cost an agent.

Each measurement starts an agent with a mock API server, and runs from the write of the objects
until a client pod can connect. At the size limits, another namespace gets a policy and a pod meanwhile.
"""

import argparse
import collections
import contextlib
import importlib
import itertools
import json
import math
import os
import re
import shutil
import socket
import statistics
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import heap
import shapes
from harness import (
    BINARIES,
    client_socket,
    fail,
    ip,
    listen,
    objects,
    run_confined,
    sandbox,
    soak,
    verdict,
    wait_until_idle,
)
from shapes import PORT, TENANT, Load, Shape

api_server = importlib.import_module("api_server")

NEIGHBOUR = "neighbour"
# The port that the isolated pods accept from the start.
OPEN_PORT = 8079
PROBE_INTERVAL = 0.002
# In seconds: the wait for one load, and the time after which no further round starts.
TIMEOUT, BUDGET = 15, 240
MAX_RATIO, MAX_DELAY_MS, MAX_GROWTH_MB = 15, 1_000, 200
NODE_NUMBERS = itertools.count(1)

Target = tuple[str, int]


@dataclass
class Sample:
    """The cost of one load. A time is infinite if it exceeds `TIMEOUT`."""

    json_kb: float
    # Until the load is in force, or until the agent reports that it is refused.
    own_ms: float
    # Until the other namespace's policy is in force. NaN if none was written.
    neighbour_ms: float
    # The duration of a CNI ADD that follows the load, and of the slowest `viaduct status`. NaN likewise.
    add_ms: float
    status_ms: float
    # The increase of the agent's peak RSS during the load.
    growth_mb: float


def first_connections(namespace: str, targets: list[Target], timeout: float) -> list[float]:
    """Returns the time at which each target first accepts a connection, or infinity.

    A new connection starts every `PROBE_INTERVAL`, because a dropped SYN is retried only after 1 s.
    """
    times = dict.fromkeys(targets, math.inf)
    attempts: collections.deque[tuple[Target, socket.socket]] = collections.deque()
    deadline = time.monotonic() + timeout
    while math.inf in times.values() and time.monotonic() < deadline:
        for target in targets:
            if times[target] == math.inf:
                client = client_socket(namespace)
                client.setblocking(False)
                client.connect_ex(target)
                attempts.append((target, client))
        for target, client in attempts:
            with contextlib.suppress(OSError):
                client.getpeername()
                times[target] = min(times[target], time.monotonic())
        while len(attempts) > 4 * len(targets):
            attempts.popleft()[1].close()
        time.sleep(PROBE_INTERVAL)
    for _, client in attempts:
        client.close()
    return [times[it] for it in targets]


class Testbed:
    """A new agent and API server, with a client pod and an isolated pod in each of two namespaces."""

    def __init__(self, environment: dict[str, str]) -> None:
        self.api = api_server.ApiServer()
        # A bounded history would expire the agent's watches during a large load.
        self.api.events = collections.deque()
        number = next(NODE_NUMBERS)
        self.node = soak.Node(f"n{number}", number, BINARIES)
        self.namespaces = [self.node.name]
        sandbox.run("mount", "--no-mtab", "-o", "remount,size=256m", self.node.disk)
        ip(None, f"route add {self.node.prefix} via {self.node.ip}")
        self.api.put("nodes", objects.node(self.node.name, self.node.ip, self.node.prefix))
        for name in (TENANT, NEIGHBOUR):
            self.api.put("namespaces", {"metadata": {"name": name, "labels": {"kubernetes.io/metadata.name": name}}})
        for n in range(shapes.REMOTE_PODS):
            self.put_pod(f"remote-{n}", TENANT, "remote", f"v{n}", f"10.244.255.{n + 1}")
        warm_up = shapes.service(0)
        for name in (TENANT, NEIGHBOUR):
            warm_up += shapes.policy(f"isolate-{name}", [{"ports": [{"port": OPEN_PORT}]}], name)
        self.write(warm_up)
        with mock.patch.dict(os.environ, environment):
            self.node.start_agent()
        self.node.await_ready()
        self.client, self.client_ip = self.add_pod("client", TENANT)
        self.listeners: list[socket.socket] = []
        self.tenant_ip, self.neighbour_ip = self.add_server(TENANT), self.add_server(NEIGHBOUR)
        servers = (self.tenant_ip, self.neighbour_ip)
        open_paths = [(warm_up.frontends[0], PORT), *((it, OPEN_PORT) for it in servers)]
        if math.inf in first_connections(self.client, open_paths, TIMEOUT):
            fail("the client pod cannot reach the other pods and the first Service")
        wait_until_idle([self.node.agent.pid], 0.2, TIMEOUT)
        if min(first_connections(self.client, [(it, PORT) for it in servers], 0.02)) < math.inf:
            fail("a pod is not isolated")

    def put_pod(self, name: str, namespace: str, node: str, app: str, address: str | None = None) -> None:
        # Without socket load balancing, a connection to a Service depends on the nftables rules.
        pod = objects.pod(name, node, app, False, address)
        pod["metadata"]["namespace"] = namespace
        self.api.put("pods", pod)

    def add_pod(self, app: str, namespace: str) -> tuple[str, str]:
        """Adds a pod through CNI. Returns its network namespace and its IP."""
        name = f"{app}-{namespace}-{self.node.name}"
        soak.add_namespace(name)
        self.namespaces.append(name)
        self.put_pod(name, namespace, self.node.name, app)
        request = {"cniVersion": "1.1.0", "name": "bench", "type": "viaduct-cni"}
        request |= {"node": self.node.name, "directory": str(self.node.disk / "run")}
        environment = os.environ | {
            "CNI_COMMAND": "ADD",
            "CNI_CONTAINERID": name,
            "CNI_NETNS": f"/run/netns/{name}",
            "CNI_IFNAME": "eth0",
            "CNI_ARGS": f"K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name}",
        }
        result = json.loads(self.node.run(BINARIES / "viaduct-cni", input=json.dumps(request), env=environment))
        address = result["ips"][0]["address"].partition("/")[0]
        self.put_pod(name, namespace, self.node.name, app, address)
        return name, address

    def add_server(self, namespace: str) -> str:
        name, address = self.add_pod("server", namespace)
        self.listeners += [listen(name, PORT), listen(name, OPEN_PORT)]
        return address

    def write(self, load: Load) -> None:
        with self.api.lock:
            for resource, item in load.items:
                self.api.put(resource, item)

    def peak_rss_mb(self) -> float:
        peak = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{self.node.agent.pid}/status").read_text())
        return int(peak[1]) * 1024 / 1e6 if peak else fail("the agent has exited")

    def has_refusal(self) -> bool:
        return any("is refused" in (it.get("effect") or "") for it in self.node.query("status")["problems"])

    def slowest_status(self, done: threading.Event) -> float:
        """Runs `viaduct status` repeatedly until `done` is set, and returns its longest duration."""
        longest = 0.0
        while not done.wait(0.02):
            start = time.monotonic()
            self.node.query("status")
            longest = max(longest, time.monotonic() - start)
        return longest

    def time_new_pod(self) -> float:
        start = time.monotonic()
        self.add_pod("late", NEIGHBOUR)
        return time.monotonic() - start

    def await_refusal(self) -> float:
        """Returns the time at which the agent's status first has a refused object, or infinity."""
        deadline = time.monotonic() + TIMEOUT
        while time.monotonic() < deadline:
            if self.has_refusal():
                return time.monotonic()
            time.sleep(0.02)
        return math.inf

    def measure(self, load: Load, is_refused: bool, with_neighbour: bool) -> Sample:
        json_kb = sum(len(json.dumps(item, separators=(",", ":"))) for _, item in load.items) / 1e3
        own = [] if is_refused else [(it, PORT) for it in load.frontends or [self.tenant_ip]]
        neighbour = [(self.neighbour_ip, PORT)] if with_neighbour else []
        if with_neighbour:
            load += shapes.policy("small", [{"ports": [{"port": PORT}]}], NEIGHBOUR)
        # Resets the peak to the current RSS.
        Path(f"/proc/{self.node.agent.pid}/clear_refs").write_text("5")
        before = self.peak_rss_mb()
        start = time.monotonic()
        self.write(load)
        done = threading.Event()
        with ThreadPoolExecutor() as pool:
            others = [pool.submit(self.time_new_pod), pool.submit(self.slowest_status, done)] if with_neighbour else []
            try:
                times = first_connections(self.client, own + neighbour, TIMEOUT)
                neighbour_time = times.pop() if with_neighbour else math.nan
                own_time = self.await_refusal() if is_refused else max(times)
            finally:
                done.set()
        add_ms, status_ms = [1e3 * it.result() for it in others] or [math.nan, math.nan]
        # The peak can come after the rules are in force.
        wait_until_idle([self.node.agent.pid], 0.2, 3)
        peak = self.peak_rss_mb()
        if not is_refused and self.has_refusal():
            fail("the agent refused a load that should be within the limits")
        own_ms, neighbour_ms = 1e3 * (own_time - start), 1e3 * (neighbour_time - start)
        return Sample(json_kb, own_ms, neighbour_ms, add_ms, status_ms, peak - before)

    def close(self) -> None:
        self.node.agent.kill()
        self.node.agent.wait()
        self.api.stop()
        for listener in self.listeners:
            listener.close()
        ip(None, f"link delete to-{self.node.name}", *(f"netns delete {it}" for it in self.namespaces))
        sandbox.run("umount", "--no-mtab", self.node.disk)
        (soak.RUN / f"agent-{self.node.name}.log").unlink()
        # The pins would keep the agent's cgroup programs attached. This bpffs is the sandbox's own.
        for pins in Path("/sys/fs/bpf").iterdir():
            if pins.is_dir():
                shutil.rmtree(pins)


def measure(shape: Shape, size: int, with_neighbour: bool = False) -> Sample:
    bed = Testbed({})
    sample = bed.measure(shape.build(size, bed.client_ip), shape.is_refused, with_neighbour)
    bed.close()
    return sample


def measure_heap(shape: Shape, size: int) -> float:
    """Returns the growth of the agent's heap in MB. Counting costs CPU time, so this run is not timed."""
    bed = Testbed(heap.environment())
    peak = heap.Peak(bed.node.agent.pid)
    sample = bed.measure(shape.build(size, bed.client_ip), shape.is_refused, with_neighbour=False)
    growth = peak.growth_mb() if math.isfinite(sample.own_ms) else math.inf
    bed.close()
    return growth


def milliseconds(value: float) -> str:
    return f"{value:,.0f}" if math.isfinite(value) else f">{TIMEOUT * 1000:,}"


def print_floor() -> None:
    shape = Shape("floor", shapes.many_rules, largest=1)
    own_ms, heap_mb = measure(shape, 1).own_ms, measure_heap(shape, 1)
    print(f"\nFloor: a policy with one rule takes {milliseconds(own_ms)} ms and {heap_mb:.2f} MB of heap.")
    print("All figures include that floor. Its time is the agent's batching of updates, and a probe every")
    print(f"{PROBE_INTERVAL * 1000:g} ms. Times also include the mock API server's JSON encoding.")


def print_limits(selected: list[Shape]) -> None:
    print("\nAt the limits, with another namespace's policy and a new pod right behind the load")
    print(f"(aims: that policy within {MAX_DELAY_MS:,} ms, growth at most {MAX_GROWTH_MB} MB)\n")
    print(
        f"{'Shape':26}{'Size':>8}{'JSON, kB':>10}{'Load, ms':>10}{'Other policy, ms':>20}{'Growth, MB':>16}"
        f"{'ADD, ms':>10}{'status, ms':>12}"
    )
    for shape in selected:
        it = measure(shape, shape.largest, with_neighbour=True)
        print(
            f"{shape.name:26}{shape.largest:8,}{it.json_kb:10,.0f}{milliseconds(it.own_ms):>10}"
            f"{milliseconds(it.neighbour_ms):>13} {verdict(it.neighbour_ms, MAX_DELAY_MS):6}"
            f"{it.growth_mb:9.1f} {verdict(it.growth_mb, MAX_GROWTH_MB):6}{it.add_ms:10,.0f}{it.status_ms:12,.0f}"
        )


def ratio(usual: float, tenfold: float) -> str:
    if not 0 < usual < math.inf:
        return f"{'none':>7} {'':6}"
    return f"{tenfold / usual:7.1f} {verdict(tenfold / usual, MAX_RATIO):6}"


def print_scaling(selected: list[Shape], max_rounds: int, deadline: float) -> None:
    rows = [(shape, size) for shape in selected for size in shape.usual]
    samples: dict[tuple[Shape, int], list[Sample]] = {(it, n * size): [] for it, size in rows for n in (1, 10)}
    heaps = {it: measure_heap(*it) for it in samples}
    start, rounds = time.monotonic(), 0
    while rounds == 0 or (rounds < max_rounds and start + (time.monotonic() - start) * (1 + 1 / rounds) < deadline):
        for (shape, size), results in samples.items():
            results.append(measure(shape, size))
        rounds += 1
    print(f"\nA usual size and ten times that (aim: ratios of at most {MAX_RATIO})")
    print(f"Times are medians of {rounds}. Heap is the peak of live bytes, minus the live bytes before the load.\n")
    print(f"{'Shape':26}{'Size':>8}{'ms':>8}{'10x':>8}{'Ratio':>7}{'Heap MB':>14}{'10x':>8}{'Ratio':>7}")
    for shape, size in rows:
        times = [statistics.median(it.own_ms for it in samples[shape, n * size]) for n in (1, 10)]
        heap_mb = [heaps[shape, n * size] for n in (1, 10)]
        print(
            f"{shape.name:26}{size:8,}{milliseconds(times[0]):>8}{milliseconds(times[1]):>8}{ratio(*times)}"
            f"{heap_mb[0]:7.2f}{heap_mb[1]:8.2f}{ratio(*heap_mb)}"
        )


def benchmark(arguments: argparse.Namespace) -> None:
    start = time.monotonic()
    # The mock API server's threads share the interpreter with the probes.
    sys.setswitchinterval(0.0005)
    (soak.RUN / "kubeconfig").write_text(json.dumps(soak.KUBECONFIG))
    ip(None, f"route add local {shapes.BACKENDS} dev lo")
    selected = [it for it in shapes.SHAPES if arguments.shape in it.name]
    with listen(None, PORT):
        print_floor()
        if arguments.part != "scaling":
            print_limits(selected)
        if arguments.part != "limits":
            print_scaling(selected, arguments.rounds, start + BUDGET)
    print(f"\nFinished in {time.monotonic() - start:.0f} s")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="./dev bench sizes", description=__doc__)
    parser.add_argument("--shape", default="", metavar="TEXT", help="run only the shapes whose names contain TEXT")
    parser.add_argument("--part", choices=("limits", "scaling"), help="print only this table")
    parser.add_argument("--rounds", type=int, default=3, help="the most rounds of the scaling table (default: 3)")
    options = parser.parse_args()
    run_confined(lambda: benchmark(options))
