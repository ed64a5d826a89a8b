"""Measures how long BIRD keeps or lacks a node's route after a fault, with the default BFD profile."""

import os
import random
import statistics
import time
from json import dumps

from bgp import LOAD_BALANCER, PEER, Bird, api_server, print_row, service
from harness import BINARIES, fail, objects, run_confined, sandbox, soak

ROUNDS = 1 if os.environ.get("VIADUCT_BENCH_SMOKE") else 10
PROFILE = 'bfd_profile = "default"\n[[bgp.bfd_profiles]]\nname = "default"\n'
DETECTION_MS = 900


def benchmark() -> None:
    (soak.RUN / "kubeconfig").write_text(dumps(soak.KUBECONFIG))
    api, node = api_server.ApiServer(), soak.Node("a", 1, BINARIES)
    node.config.write_text(node.config.read_text() + LOAD_BALANCER + PEER + PROFILE)
    api.put("nodes", objects.node(node.name, node.ip, node.prefix))
    api.put("services", service(1))
    # A second port keeps the switch's carrier, so only BFD can tell the router of a fault.
    sandbox.run("ip", "link", "add", "spare", "up", "master", "br0", "type", "veth", "peer", "spare-peer")
    sandbox.run("ip", "link", "set", "spare-peer", "up")
    router = Bird(node.ip, bfd=True)
    node.start_agent()
    node.await_ready()

    def steady() -> float:
        """Waits for the route, for BFD and for a random phase of its timer. Returns the time."""
        router.seconds_until(1, time.monotonic())
        sandbox.wait_for("BFD", lambda: node.query("status")["bgp"][0]["bfd"]["detection_time_ms"] == DETECTION_MS)
        time.sleep(random.uniform(1, 1.3))
        if not router.routes():
            fail("the route flapped without a fault")
        return time.monotonic()

    losses, crashes, returns = [], [], []
    for _ in range(ROUNDS):
        start = steady()
        sandbox.run("ip", "link", "set", "to-a", "nomaster")
        losses.append(router.seconds_until(0, start))
        sandbox.run("ip", "link", "set", "to-a", "master", "br0")
        start = steady()
        node.agent.kill()
        crashes.append(router.seconds_until(0, start))
        node.agent.wait()
        node.start_agent()
        returns.append(router.seconds_until(1, time.monotonic()))
    print(f"\n{ROUNDS} rounds, with a detection time of {DETECTION_MS} ms\n")
    print_row("From a power loss until the route ends, median, s", statistics.median(losses), 1)
    print_row("From a power loss until the route ends, maximum, s", max(losses), 1)
    print(f"{'From a crash until the route ends, median, s':56}{statistics.median(crashes):8.3f}")
    print(f"{'From the next start until it returns, median, s':56}{statistics.median(returns):8.3f}")


if __name__ == "__main__":
    run_confined(benchmark)
