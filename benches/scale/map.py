"""Measures the time to the first picture of `kubectl viaduct map`, with 100 nodes and 1,000 workloads.

The plugin and kubectl are real. A mock API server answers each `exec` with a simulated node's history.
"""

import json
import os
import random
import statistics
import subprocess
import time
import urllib.request
from importlib import import_module

from harness import BINARIES, Json, run_confined, soak, verdict

NODES, ROUNDS = (5, 1) if os.environ.get("VIADUCT_BENCH_SMOKE") else (100, 5)
WORKLOADS, PER_NAMESPACE, REPLICAS = 10 * NODES, 25, 3
# The time that the kubelet and the container runtime take for an `exec`.
EXEC_SECONDS = 0.1
AIM_SECONDS = 3


def histories() -> list[bytes]:
    """Each pod calls two workloads in its namespace, one elsewhere, and the first."""
    generator, now = random.Random(1), int(time.time())
    nodes: list[Json] = [
        {"node": f"node-{n}", "now": now, "coverage": {"since": now - 86_400}, "pods": [], "records": []}
        for n in range(NODES)
    ]
    indices: list[dict[int, int]] = [{} for _ in nodes]

    def end(pod: int, reporter: int) -> Json:
        workload, pods = pod // REPLICAS, nodes[reporter]["pods"]
        if (index := indices[reporter].setdefault(pod, len(pods))) == len(pods):
            labels = {"app": f"app-{workload}", "pod-template-hash": "7d9f8b6c5", "version": "1.2.3"}
            name = f"app-{workload}-7d9f8b6c5-{pod:05}"
            pods.append({"namespace": f"team-{workload // PER_NAMESPACE}", "name": name, "labels": labels})
        return {"address": f"10.244.{pod % NODES}.{2 + pod // NODES}", "pod": index, "node": f"node-{pod % NODES}"}

    counters = {"connections": 900, "last": now, "rates": [1.5, 40_000.0], "round_trip_us": 300}
    for client in range(WORKLOADS):
        first = client - client % PER_NAMESPACE
        servers = {0, generator.randrange(WORKLOADS), *generator.sample(range(first, first + PER_NAMESPACE), 2)}
        for server in servers:
            denials = ["ingress"] if generator.random() < 0.01 else []
            fields = {"protocol": 6, "port": 8080, "answered": not denials, "denials": denials, "counters": counters}
            for replica in range(REPLICAS):
                source, target = client * REPLICAS + replica, server * REPLICAS + replica
                for node in {source % NODES, target % NODES}:
                    nodes[node]["records"].append(fields | {"from": end(source, node), "to": end(target, node)})
    return [json.dumps(it).encode() for it in nodes]


def agent_pod(number: int) -> Json:
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": f"viaduct-{number}", "namespace": "viaduct"},
        "spec": {"nodeName": f"node-{number}", "containers": [{"name": "viaduct"}]},
        "status": {"phase": "Running", "containerStatuses": [{"name": "viaduct", "state": {"running": {}}}]},
    }


def measure(command: list[str]) -> tuple[float, float, float]:
    """Returns the seconds until the page has a picture, until it has all nodes, and to an SVG file."""
    start, first = time.monotonic(), 0.0
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as plugin:
        assert plugin.stdout
        url = next(it for it in plugin.stdout.readline().split() if it.startswith("http"))
        while (complete := time.monotonic() - start) < 60:
            view = opener.open(f"{url}view").read()
            if b"team-1" in view:
                complete = time.monotonic() - start
                first = first or complete
                if b"No data" not in view:
                    break
            time.sleep(0.2)
        plugin.terminate()
    start = time.monotonic()
    subprocess.run([*command, "--output=svg"], check=True, stdout=subprocess.DEVNULL)
    return first or complete, complete, time.monotonic() - start


def benchmark() -> None:
    replies = {f"viaduct-{number}": history for number, history in enumerate(histories())}

    def execute(pod: str) -> bytes:
        time.sleep(EXEC_SECONDS)
        return replies[pod]

    server = import_module("kubectl_api").KubectlApi([agent_pod(it) for it in range(NODES)], execute)
    port = server.listener.getsockname()[1]
    config = {
        "current-context": "mock",
        "clusters": [{"name": "mock", "cluster": {"server": f"http://127.0.0.1:{port}"}}],
        "contexts": [{"name": "mock", "context": {"cluster": "mock"}}],
    }
    (soak.RUN / "kubeconfig").write_text(json.dumps(config))
    (soak.RUN / "kubectl").symlink_to(os.environ["KUBECTL"])
    os.environ.update(HOME=str(soak.RUN), PATH=f"{soak.RUN}:{os.environ['PATH']}")
    command = [str(BINARIES / "viaduct"), "kubectl", f"--kubeconfig={soak.RUN / 'kubeconfig'}", "map"]
    first, complete, file = map(statistics.median, zip(*(measure(command) for _ in range(ROUNDS)), strict=True))
    megabytes = sum(map(len, replies.values())) / 1e6
    print(f"{NODES} nodes, {WORKLOADS:,} workloads, {megabytes:.1f} MB of history; medians of {ROUNDS} rounds\n")
    print(f"First picture          {first:5.2f} s  (aim {AIM_SECONDS}: {verdict(first, AIM_SECONDS)})")
    print(f"Picture of all nodes   {complete:5.2f} s\n--output svg           {file:5.2f} s")


if __name__ == "__main__":
    if "KUBECTL" not in os.environ:
        programs = import_module("programs")
        os.environ["KUBECTL"] = str(programs.build({"kubectl": programs.RUNNING["kubectl"]})["kubectl"])
    run_confined(benchmark)
