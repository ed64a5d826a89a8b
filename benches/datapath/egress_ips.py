"""Measures egress IPs: failover, the path through a gateway, and the cost to other pods."""

import argparse
import json
import signal
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "scale"))

from agents import PROBE_TIMEOUT, MasqueradingCluster
from harness import Json, client_socket, fail, ip, listen, run_confined, sandbox, soak, verdict
from sustained import DIRECT_CHURN, STEADY_SECONDS
from topology import CHURN_PORTS, OUTSIDE_IP, KernelCluster, Node, System, run
from workloads import CONNECTIONS, TCP, Workload, compile_generator

ROWS = ("sustained", "tcp", "unselected", "failover")
POOL_IP, ECHO_PORT = "192.0.2.200", 7000
POLICIES, PODS = 1000, 10
FAILOVER_AIM, GATEWAY_AIM, UNSELECTED_AIM = 3, 0.95, 0.97
# Seconds that one connection attempt waits during a failover, and that all may take.
ATTEMPT_TIMEOUT, FAILOVER_TIMEOUT = 0.05, 30
GOSSIP = """
load_balancer.pools = [{{ name = "egress", addresses = ["{pool}/32"] }}]
gossip.trust = "tofu"
gossip.cluster = "bench"
gossip.key_file = "{key}"
gossip.state = "{key.parent}/gossip"
gossip.peers = ["192.0.2.1:7950", "192.0.2.2:7950"]
"""


def source(system: System, timeout: float = PROBE_TIMEOUT) -> str | None:
    """Returns the address with which a new connection reaches the server."""
    with listen(system.server, ECHO_PORT) as server, client_socket(system.client) as client:
        server.settimeout(timeout)
        client.settimeout(timeout)
        try:
            client.connect((OUTSIDE_IP, ECHO_PORT))
            connection, peer = server.accept()
        except OSError:
            return None
        # The client's reset comes first, which leaves the port free.
        client.close()
        connection.close()
        return str(peer[0])


def expect_source(system: System, expected: str) -> None:
    if (found := source(system)) != expected:
        fail(f"the server of {system.name} sees {found}, not {expected}")


def policy(name: str, app: str, destination: str, nodes: list[Node], address: str) -> Json:
    names = {"key": "kubernetes.io/hostname", "operator": "In", "values": [it.name for it in nodes]}
    spec = {
        "selectors": [{"podSelector": {"matchLabels": {"app": app}}}],
        "destinationCIDRs": [destination],
        "egressGateway": {"nodeSelector": {"matchExpressions": [names]}, "egressIP": address},
    }
    return {"apiVersion": "cilium.io/v2", "kind": "CiliumEgressGatewayPolicy", "metadata": {"name": name}, "spec": spec}


class KernelGateway(KernelCluster):
    """Policy routing into the VXLAN device on the first node, and SNAT on the second."""

    server_ip, has_outside_server = OUTSIDE_IP, True

    def __init__(self, name: str) -> None:
        super().__init__(name)
        first, second = self.nodes
        route = f"route add default via {second.overlay_ip} dev flannel.1 onlink table 100"
        ip(first.name, route, f"rule add from {first.overlay_ip}/24 to {OUTSIDE_IP} lookup 100")
        rule = f"ip saddr {first.overlay_ip}/24 ip daddr {OUTSIDE_IP} snat to {second.ip}"
        run(second.name, "nft", f"add rule ip kube-proxy nat-postrouting {rule}")

    def verify(self) -> None:
        expect_source(self, self.nodes[1].ip)


class EgressCluster(MasqueradingCluster):
    """Two agents with egress IPs on, and no policy yet."""

    def __init__(self, name: str, settings: str = "", pods: int = 1) -> None:
        self.expected = Node(name, 1).ip
        super().__init__(name, settings=f"kubernetes.egress_gateways = true\n{settings}", pods_per_node=pods)

    def verify(self) -> None:
        super().verify()
        expect_source(self, self.expected)

    def apply(self, policies: list[Json], expected: str) -> None:
        """Replaces the policies, and waits until the running agents have the second node as the gateway."""
        new = self.manifests / "egress.new"
        new.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": policies}))
        new.rename(new.with_suffix(".json"))
        holders, self.expected = [self.nodes[1].name] * len(policies), expected

        def is_applied() -> bool:
            return all([it["node"] for it in self.status(node)["egress"]["gateways"]] == holders for node in self.nodes)

        sandbox.wait_for(f"the gateways of {self.name}", is_applied)
        self.await_network()


def with_gateway(name: str) -> System:
    cluster = EgressCluster(name)
    gateway = cluster.nodes[1]
    with cluster.resumed():
        cluster.apply([policy("client", "client", "0.0.0.0/0", [gateway], gateway.ip)], gateway.ip)
    return cluster


def with_other_policies(name: str) -> System:
    """Every tenth policy selects the idle pods, and none selects the client."""
    cluster = EgressCluster(name, pods=PODS)
    gateway = cluster.nodes[1]
    policies = [
        policy(f"p{n}", f"app-{n}" if n % 10 else "idle", f"172.16.{n // 250}.{n % 250}/32", [gateway], gateway.ip)
        for n in range(POLICIES)
    ]
    with cluster.resumed():
        cluster.apply(policies, cluster.expected)
    return cluster


def report(title: str, unit: str, ours: list[float], theirs: list[float], aim: float) -> str:
    first, second = statistics.median(ours), statistics.median(theirs)
    ratios = [a / b for a, b in zip(ours, theirs, strict=True)]
    return (
        f"{title}: {first:,.2f} against {second:,.2f} {unit}, ratio {first / second:.2f} "
        f"({min(ratios):.2f} to {max(ratios):.2f}), aim {aim}: {verdict(aim, first / second)}"
    )


def interleave(workload: Workload, systems: list[System], options: argparse.Namespace) -> list[list[float]]:
    rates: dict[System, list[float]] = {it: [] for it in systems}
    for number in range(options.rounds):
        for system in reversed(systems) if number % 2 else systems:
            with system.resumed():
                rates[system].append(workload.measure(system, options.seconds))
    for system in systems:
        with system.resumed():
            system.verify()
    return list(rates.values())


def sustained(options: argparse.Namespace) -> str:
    systems: dict[str, Callable[[str], System]] = {"viaduct": with_gateway, "kernel": KernelGateway}
    rates: dict[str, list[float]] = {it: [] for it in systems}
    for number in range(options.turns):
        for name in reversed(systems) if number % 2 else systems:
            turn = DIRECT_CHURN.take_turn(partial(systems[name], name), options.turn_seconds, len(CHURN_PORTS))
            print(f"{name}: {turn}")
            rates[name].append(turn.rate)
    return report("Sustained new connections", DIRECT_CHURN.unit, rates["viaduct"], rates["kernel"], GATEWAY_AIM)


def tcp(options: argparse.Namespace) -> str:
    ours, theirs = interleave(TCP, [with_gateway("gateway"), KernelGateway("snat")], options)
    return report("TCP through a gateway", TCP.unit, ours, theirs, GATEWAY_AIM)


def unselected(options: argparse.Namespace) -> str:
    ours, theirs = interleave(CONNECTIONS, [with_other_policies("many"), EgressCluster("none", pods=PODS)], options)
    return report(f"An unselected pod with {POLICIES:,} policies", CONNECTIONS.unit, ours, theirs, UNSELECTED_AIM)


def lose_power(cluster: EgressCluster) -> float:
    """Cuts the second node off, and returns the seconds until a new connection works."""
    start = time.monotonic()
    cluster.agents[1].send_signal(signal.SIGSTOP)
    ip(f"{cluster.name}-switch", "link set port1 down")
    while (found := source(cluster, ATTEMPT_TIMEOUT)) != POOL_IP:
        if found or time.monotonic() > start + FAILOVER_TIMEOUT:
            fail(f"after the power loss, the server sees {found}")
    seconds = time.monotonic() - start
    ip(f"{cluster.name}-switch", "link set port1 up")
    cluster.agents[1].send_signal(signal.SIGCONT)
    return seconds


def failover(options: argparse.Namespace) -> str:
    key = Path(soak.RUN, "gossip.key")
    key.touch(0o600)
    key.write_text("1f" * 32)
    cluster, times = EgressCluster("failover", GOSSIP.format(pool=POOL_IP, key=key)), []
    with cluster.resumed():
        for _ in range(options.failovers):
            for nodes in ([cluster.nodes[1]], list(cluster.nodes)):
                cluster.apply([policy("client", "client", "0.0.0.0/0", nodes, POOL_IP)], POOL_IP)
                # The status does not show when the nodes have read the selector and exchanged claims.
                time.sleep(3)
            times.append(lose_power(cluster))
            print(f"failover: {times[-1]:.2f} s")
    return (
        f"New connections after a power loss: median {statistics.median(times):.2f} s, "
        f"at most {max(times):.2f} s, aim {FAILOVER_AIM} s: {verdict(max(times), FAILOVER_AIM)}"
    )


def benchmark(options: argparse.Namespace) -> None:
    compile_generator()
    # The sustained row comes first, because the other rows' systems stay.
    rows = [it for it in (sustained, tcp, unselected, failover) if it.__name__ in options.rows]
    print("", *[it(options) for it in rows], sep="\n")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="./dev bench egress", description=__doc__)
    add = parser.add_argument
    add("--rows", nargs="+", choices=ROWS, default=ROWS, help="measure only these rows")
    add("--rounds", type=int, default=9, help="interleaved rounds of tcp and unselected (%(default)s)")
    add("--seconds", type=float, default=1, help="the length of one such measurement (%(default)s)")
    add("--turns", type=int, default=1, help="sustained runs of each system (%(default)s)")
    add("--turn-seconds", type=float, default=STEADY_SECONDS, help="the length of one such run (%(default)s)")
    add("--failovers", type=int, default=5, help="power losses (%(default)s)")
    options = parser.parse_args()
    if not all(value > 0 for name, value in vars(options).items() if name != "rows"):
        parser.error("counts and lengths must be above 0")
    return options


if __name__ == "__main__":
    run_confined(partial(benchmark, parse_arguments()))
