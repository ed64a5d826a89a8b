"""Runs Viaduct on the two nodes of a cluster, with pods added through CNI."""

import contextlib
import json
import os
import re
import select
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from socket import SOCK_DGRAM, SOCK_STREAM

import manifests
from harness import BINARIES, Json, client_socket, fail, sandbox, soak, wait_until_idle
from manifests import EGRESS_DENIED_PORT, INGRESS_DENIED_PORT
from topology import (
    CLUSTER_IP,
    CLUSTER_PREFIX,
    NODE_PORT,
    OUTSIDE_IP,
    POD_PORT,
    SERVICE_PORT,
    TARGET_PORT,
    Cluster,
    Node,
    run,
)

CONFIGURATION = """
node.name = "{node.name}"
underlay.interface = "eth0"
kubernetes.manifests = "{manifests}"
runtime.directory = "{directory}"
{settings}

[[networks]]
name = "default"
vni = 1
vtep_mac = "{node.vtep_mac}"
cluster_prefixes = {prefixes}
"""
# The agents' runtime directory. With the default one, they would store state outside the sandbox.
DIRECTORY = soak.RUN / "agents"
# The prefix of the static routes, and their number per remote node.
ROUTES_PREFIX, ROUTES_PER_VTEP = "10.128.0.0/10", 10
# Seconds to wait for a probe that must arrive, even under emulation, and for one that must not.
PROBE_TIMEOUT, DENIED_PROBE_TIMEOUT = 3, 0.2
HAS_SOCKET_LB = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) >= (5, 14)
# Slightly more than the interval of native routing's probes, in seconds.
PROBE_INTERVAL = 1.1


def static_routes(count: int) -> str:
    """Returns the configuration of `count` routes to nodes that do not exist."""
    tables = []
    for vtep, first in enumerate(range(0, count, ROUTES_PER_VTEP)):
        prefixes = [f"10.{128 + n // 256}.{n % 256}.0/24" for n in range(first, min(first + ROUTES_PER_VTEP, count))]
        address = f"198.18.{vtep // 250}.{vtep % 250 + 1}"
        tables.append(f'[[routes]]\nprefixes = {json.dumps(prefixes)}\nvtep = "{address}"\nnode = "absent-{vtep}"\n')
    return "".join(tables)


class ViaductCluster(Cluster):
    """Two agents in the default configuration, with `services = true` and two Services."""

    has_services = True

    def __init__(
        self,
        name: str,
        external: bool = False,
        isolated: bool = False,
        rules: int = 1,
        settings: str = "",
        pods_per_node: int = 1,
        routes: int = 1,
        binaries: Path = BINARIES,
    ) -> None:
        super().__init__(name, external)
        self.external, self.isolated, self.binaries = external, isolated, binaries
        self.pods_per_node, self.routes, self.rules = pods_per_node, routes, rules
        self.manifests = soak.RUN / f"{name}-manifests"
        self.manifests.mkdir()
        # The measured pods come first, so that the agents move them from clsact to tcx first.
        pods = [(pod, node, "server" if pod == self.server else "client") for node, pod in self.pods.items()]
        for node in self.nodes:
            for n in range(1, pods_per_node):
                pods.append((f"{node.name}-idle-{n}", node, "idle"))
                soak.add_namespace(pods[-1][0])
        self.write_manifests([manifests.pod(*it, None) for it in pods])
        self.agents = [self.start_agent(it, settings) for it in self.nodes]
        for node in self.nodes:
            self.await_ready(node)
        addresses = {pod: self.add_pod(pod, node) for pod, node, _ in pods}
        self.server_ip = addresses.get(self.server, OUTSIDE_IP)
        self.write_manifests([manifests.pod(*it, addresses[it[0]]) for it in pods])
        if routes > 1:
            # One route comes from the other node's Node object.
            self.add_routes(routes - 1)
        self.await_network()
        self.send_signal(signal.SIGSTOP)

    def node_object(self, node: Node) -> Json:
        return manifests.node(node)

    def write_manifests(self, pods: list[Json]) -> None:
        items = [*map(self.node_object, self.nodes), *pods, *manifests.services()]
        items += manifests.policies(self.rules) if self.isolated else []
        new = self.manifests / "objects.new"
        new.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))
        new.rename(new.with_suffix(".json"))

    def start_agent(self, node: Node, settings: str) -> subprocess.Popen[bytes]:
        path = soak.RUN / f"{node.name}.toml"
        prefixes = json.dumps([CLUSTER_PREFIX, ROUTES_PREFIX] if self.routes > 1 else [CLUSTER_PREFIX])
        settings += f"\nkubernetes.services = {json.dumps(self.has_services)}"
        settings += "\nkernel_fallback.masquerade = true" if self.has_outside_server else ""
        paths = {"manifests": self.manifests, "directory": DIRECTORY}
        path.write_text(CONFIGURATION.format(node=node, settings=settings, prefixes=prefixes, **paths))
        command = sandbox.inside(node.name, self.binaries / "viaduct", "run", "--config", path)
        # A flood that measures the workers must not move to the fast path when it overloads them.
        environment = os.environ | {"VIADUCT_MAX_QUEUE_WAIT_MS": "0"}
        with path.with_suffix(".log").open("w") as log:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment)

    def add_routes(self, count: int) -> None:
        for node in self.nodes:
            with (soak.RUN / f"{node.name}.toml").open("a") as file:
                file.write(static_routes(count))
        self.send_signal(signal.SIGHUP)

    def await_ready(self, node: Node) -> None:
        def is_ready_or_dead() -> bool:
            return self.has_exited() or self.status(node)["ready"]

        sandbox.wait_for(f"agent {node.name} to be ready", is_ready_or_dead)
        self.check_alive()

    def await_network(self) -> None:
        def is_verified() -> bool:
            self.verify()
            return True

        sandbox.wait_for(f"the network of {self.name}", is_verified)

    def report(self, node: Node, subcommand: str) -> Json:
        agent = ("--node", node.name, "--directory", DIRECTORY)
        return dict(json.loads(sandbox.run(self.binaries / "viaduct", subcommand, "-o", "json", *agent)))

    def status(self, node: Node) -> Json:
        return self.report(node, "status")

    def add_pod(self, pod: str, node: Node) -> str:
        """Calls the CNI plugin as a container runtime does, and returns the pod's IP."""
        request = {"cniVersion": "1.1.0", "name": "bench", "type": "viaduct-cni", "node": node.name}
        request["directory"] = str(DIRECTORY)
        environment = os.environ | {
            "CNI_COMMAND": "ADD",
            "CNI_CONTAINERID": pod,
            "CNI_NETNS": f"/run/netns/{pod}",
            "CNI_IFNAME": "eth0",
            "CNI_ARGS": f"K8S_POD_NAMESPACE={manifests.NAMESPACE};K8S_POD_NAME={pod}",
        }
        command = sandbox.inside(node.name, self.binaries / "viaduct-cni")
        result = json.loads(sandbox.run(*command, input=json.dumps(request), env=environment))
        return str(result["ips"][0]["address"].partition("/")[0])

    def has_exited(self) -> bool:
        return any(it.poll() is not None for it in self.agents)

    def check_alive(self) -> None:
        if self.has_exited():
            fail(f"an agent of {self.name} has exited")

    def send_signal(self, number: signal.Signals) -> None:
        for agent in self.agents:
            agent.send_signal(number)

    @contextlib.contextmanager
    def resumed(self) -> Iterator[None]:
        self.send_signal(signal.SIGCONT)
        try:
            # Timers that expired during the suspension all fire at once.
            wait_until_idle([it.pid for it in self.agents], window=0.15, timeout=3)
            yield
            self.check_alive()
        finally:
            self.send_signal(signal.SIGSTOP)

    @contextlib.contextmanager
    def probe(
        self, kind: socket.SocketKind, target: tuple[str, int], server_port: int, timeout: float = PROBE_TIMEOUT
    ) -> Iterator[bool]:
        """Sends a SYN or a datagram to `target`, and yields whether the server received it."""
        client = client_socket(self.client) if kind == SOCK_STREAM else sandbox.open_socket(self.client, kind)
        with client, sandbox.open_socket(self.server, kind) as server:
            server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            server.bind(("", server_port))
            client.setblocking(False)
            if kind == SOCK_STREAM:
                server.listen()
                client.connect_ex(target)
            else:
                client.sendto(b"probe", target)
            yield bool(select.select([server], [], [], timeout)[0])

    def verify(self) -> None:
        for node in self.pods:
            status = self.status(node)
            if (status["pods"], status["routes"]) != (self.pods_per_node, self.routes):
                fail(f"{node.name} has {status['pods']} pods and {status['routes']} routes")
        if self.external:
            self.verify_node_port()
            return
        for kind in (SOCK_STREAM, SOCK_DGRAM):
            for port in (POD_PORT, EGRESS_DENIED_PORT, INGRESS_DENIED_PORT):
                is_allowed = port == POD_PORT or not self.isolated
                timeout = PROBE_TIMEOUT if is_allowed else DENIED_PROBE_TIMEOUT
                with self.probe(kind, (self.server_ip, port), port, timeout) as arrived:
                    if arrived != is_allowed:
                        fail(f"{self.name} {'allows' if arrived else 'denies'} port {port} ({kind.name})")
        if HAS_SOCKET_LB and self.has_services and not self.isolated and not self.has_outside_server:
            self.verify_socket_lb()

    def verify_node_port(self) -> None:
        with self.probe(SOCK_STREAM, (self.nodes[0].ip, NODE_PORT), TARGET_PORT) as arrived:
            if not arrived:
                fail(f"{self.name} does not serve the NodePort")

    def verify_socket_lb(self) -> None:
        with self.probe(SOCK_STREAM, (CLUSTER_IP, SERVICE_PORT), TARGET_PORT):
            if not run(self.client, "ss", "-Htn", "state", "established", "dst", f"{self.server_ip}:{TARGET_PORT}"):
                fail(f"{self.name} does not serve the ClusterIP by socket load balancing")


class MasqueradingCluster(ViaductCluster):
    """Two agents that masquerade, and a server outside the cluster."""

    has_outside_server = True


class KubeProxyCluster(ViaductCluster):
    """Two agents that leave Services to kube-proxy's rules."""

    has_services = False

    def __init__(self, name: str) -> None:
        super().__init__(name)
        for node in self.nodes:
            self.add_kube_proxy_rules(node)


class AfXdpCluster(ViaductCluster):
    """Two agents in AF_XDP mode."""

    def __init__(self, name: str, settings: str = "af_xdp.enabled = true") -> None:
        super().__init__(name, settings=settings)

    def worker_packets(self) -> dict[str, int]:
        return {node.name: sum(it["tx_packets"] for it in self.status(node)["workers"]) for node in self.nodes}


class NativeCluster(ViaductCluster):
    """Two agents with native routing."""

    def __init__(self, name: str) -> None:
        super().__init__(name, settings='underlay.routing = "auto"')

    def is_native(self) -> bool:
        return all(self.status(it).get("native_routes") == self.routes for it in self.nodes)

    @contextlib.contextmanager
    def resumed(self) -> Iterator[None]:
        with super().resumed():
            # A suspended agent sends no probes. Wait for a new lease, as an old one is about to end.
            time.sleep(PROBE_INTERVAL)
            sandbox.wait_for(f"the routes of {self.name} to be native", self.is_native)
            yield
            if not self.is_native():
                fail(f"{self.name} has fallen back to VXLAN")


class NetfilterUdpCluster(ViaductCluster):
    """Two agents under policies that leave new UDP flows to netfilter, as on a kernel without kfuncs."""

    def __init__(self, name: str) -> None:
        super().__init__(name, isolated=True)
        for node in self.nodes:
            run(node.name, "sysctl", "-qw", "net.netfilter.nf_conntrack_udp_timeout=3")
        # The agents read the sysctl once a second.
        with self.resumed():
            time.sleep(1.5)
