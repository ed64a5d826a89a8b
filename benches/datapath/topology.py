"""The addresses and network namespaces of a system under test, and the two reference systems."""

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from harness import ip, sandbox, soak

MTU = 1450
CLUSTER_PREFIX = "10.244.0.0/16"
CLUSTER_IP, SERVICE_PORT, NODE_PORT = "10.96.0.20", 80, 30080
# Linux's default.
CLIENT_PORTS = os.environ.get("VIADUCT_CLIENT_PORTS", "32768 60999")
# The server's ports for direct traffic, for the Service and for iperf3.
POD_PORT, TARGET_PORT, IPERF_PORT = 8080, 8081, 5201
# The Service of the sustained workloads. Each port is also its own target port and NodePort.
CHURN_IP, CHURN_PORTS = "10.96.0.21", range(31_000, 31_256)
OUTSIDE_IP = "192.0.2.100"


@dataclass(frozen=True)
class Node:
    """Node 1 hosts the client pod, and node 2 the server pod."""

    name: str
    number: int

    @property
    def ip(self) -> str:
        return f"192.0.2.{self.number}"

    @property
    def overlay_ip(self) -> str:
        return f"10.244.{self.number}.0"

    @property
    def vtep_mac(self) -> str:
        return f"02:00:00:00:01:{self.number:02x}"


def run(namespace: str, *command: str | Path, stdin: str | None = None) -> str:
    return str(sandbox.run(*sandbox.inside(namespace, *command), input=stdin))


def add_client_namespace(name: str) -> None:
    """Adds a namespace whose source ports never run out, however fast it connects."""
    soak.add_namespace(name)
    # -e ignores tcp_tw_reuse_delay before Linux 6.14.
    sysctls = (f"ip_local_port_range={CLIENT_PORTS}", "tcp_tw_reuse=1", "tcp_tw_reuse_delay=10")
    run(name, "sysctl", "-eqw", *(f"net.ipv4.{it}" for it in sysctls))


def add_routed_pod(node: Node, pod: str, mtu: int = MTU) -> None:
    """Connects a pod to the interface "pod" of its node, which has the gateway's address."""
    address, gateway = f"10.244.{node.number}.2", f"10.244.{node.number}.1"
    veth = f"link add pod up mtu {mtu} type veth peer eth0 mtu {mtu} netns {pod}"
    ip(node.name, veth, f"address add {gateway}/24 dev pod")
    ip(pod, f"address add {address}/24 dev eth0", "link set eth0 up", f"route add default via {gateway}")


class System:
    """A client and a server, each in a network namespace. Subclasses connect them."""

    server_ip: str

    def __init__(self, name: str) -> None:
        self.name = name
        self.client, self.server = f"{name}-client", f"{name}-server"
        add_client_namespace(self.client)
        soak.add_namespace(self.server)

    @contextlib.contextmanager
    def resumed(self) -> Iterator[None]:
        """Lets the system's processes run. They are suspended at all other times."""
        yield

    def verify(self) -> None:
        """Fails unless the system does the work that the table credits it with."""

    def worker_packets(self) -> dict[str, int]:
        """Returns the packets that the workers have sent, for each node that must use them."""
        return {}


class VethPair(System):
    """The upper bound: one veth pair between the client and the server."""

    server_ip = "10.244.2.2"

    def __init__(self, name: str) -> None:
        super().__init__(name)
        ip(self.client, f"link add eth0 mtu {MTU} type veth peer eth0 mtu {MTU} netns {self.server}")
        for pod, address in ((self.client, "10.244.1.2"), (self.server, self.server_ip)):
            ip(pod, f"address add {address}/16 dev eth0", "link set eth0 up")


class Cluster(System):
    """Two nodes on one veth pair.

    With `external`, the client is a third host instead of a pod, and a bridge joins the three. With
    `has_outside_server`, the server is that host, and has no route to the pods.
    """

    has_outside_server = False

    def __init__(self, name: str, external: bool) -> None:
        super().__init__(name)
        self.nodes = first, second = Node(f"{name}-1", 1), Node(f"{name}-2", 2)
        self.pods = {first: self.client, second: self.server}
        hosts = {it.name: it.ip for it in self.nodes}
        for host in hosts:
            soak.add_namespace(host)
        if external or self.has_outside_server:
            hosts[self.pods.pop(first if external else second)] = OUTSIDE_IP
            switch = f"{name}-switch"
            soak.add_namespace(switch)
            run(switch, "sysctl", "-eqw", "net.bridge.bridge-nf-call-iptables=0")
            ports = [f"link add port{n} up master br0 type veth peer eth0 netns {it}" for n, it in enumerate(hosts)]
            ip(switch, "link add br0 up type bridge", *ports)
        else:
            ip(first.name, f"link add eth0 type veth peer eth0 netns {second.name}")
        for host, address in hosts.items():
            ip(host, f"address add {address}/24 dev eth0", "link set eth0 up")
            # A NIC has GRO on, and a veth does not.
            run(host, "ethtool", "-K", "eth0", "gro", "on")
        for node in self.nodes:
            ip(node.name, f"route add default via {self.peer(node).ip}")

    def peer(self, node: Node) -> Node:
        return self.nodes[node == self.nodes[0]]

    def add_kube_proxy_rules(self, node: Node) -> None:
        def churn_elements(prefix: str, chain: str) -> str:
            elements = (f"{prefix}{it} . {port} : goto {chain}" for it in ("tcp", "udp") for port in CHURN_PORTS)
            return f"{{ {', '.join(elements)} }}"

        variables = {
            "cluster_prefix": CLUSTER_PREFIX,
            "cluster_ip": CLUSTER_IP,
            "service_port": SERVICE_PORT,
            "node_ip": node.ip,
            "node_port": NODE_PORT,
            "backend": self.server_ip,
            "churn_ip": CHURN_IP,
            "target_port": TARGET_PORT,
        }
        definitions = "".join(f"define {key} = {value}\n" for key, value in variables.items())
        rules = Path(__file__).with_name("kube-proxy.nft").read_text()
        rules += f"add element ip kube-proxy service-ips {churn_elements(f'{CHURN_IP} . ', 'churn-service')}\n"
        rules += f"add element ip kube-proxy service-nodeports {churn_elements('', 'churn-external')}\n"
        run(node.name, "nft", "-f", "-", stdin=definitions + rules)


class KernelCluster(Cluster):
    """A VXLAN device as flannel sets it up, with routed pods, conntrack and kube-proxy's rules."""

    server_ip = "10.244.2.2"
    pod_mtu = MTU

    def __init__(self, name: str, external: bool = False) -> None:
        super().__init__(name, external)
        for node in self.nodes:
            self.add_overlay(node, self.peer(node))
            self.add_kube_proxy_rules(node)
        for node, pod in self.pods.items():
            add_routed_pod(node, pod, self.pod_mtu)

    @staticmethod
    def add_overlay(node: Node, peer: Node) -> None:
        run(node.name, "sysctl", "-qw", "net.ipv4.ip_forward=1")
        vxlan = f"vxlan id 1 dstport 8472 local {node.ip} dev eth0 nolearning"
        ip(
            node.name,
            f"link add flannel.1 up address {node.vtep_mac} mtu {MTU} type {vxlan}",
            f"address add {node.overlay_ip}/32 dev flannel.1",
            f"route add {peer.overlay_ip}/24 via {peer.overlay_ip} dev flannel.1 onlink",
            f"neighbour add {peer.overlay_ip} lladdr {peer.vtep_mac} dev flannel.1 nud permanent",
        )
        run(node.name, "bridge", "fdb", "append", peer.vtep_mac, "dev", "flannel.1", "dst", peer.ip)


class MasqueradingKernelCluster(KernelCluster):
    """The kernel with flannel's masquerade rule, and a server outside the cluster."""

    server_ip, has_outside_server = OUTSIDE_IP, True

    def __init__(self, name: str) -> None:
        super().__init__(name)
        rule = f"ip saddr {CLUSTER_PREFIX} ip daddr != {CLUSTER_PREFIX} masquerade fully-random"
        run(self.nodes[0].name, "nft", f"add rule ip kube-proxy nat-postrouting {rule}")


class FlannelCluster(KernelCluster):
    """The kernel with the rest of flannel's setup: a bridge for the pods, br_netfilter and flannel's rules."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        rules = Path(__file__).with_name("flannel.nft").read_text()
        for node in self.pods:
            run(node.name, "sysctl", "-qw", "net.bridge.bridge-nf-call-iptables=1")
            ip(
                node.name,
                "address flush dev pod",
                "link add cni0 up type bridge",
                "link set pod master cni0",
                "link set pod type bridge_slave hairpin on",
                f"address add 10.244.{node.number}.1/24 dev cni0",
            )
            definitions = f"define cluster_prefix = {CLUSTER_PREFIX}\ndefine pod_prefix = {node.overlay_ip}/24\n"
            run(node.name, "nft", "-f", "-", stdin=definitions + rules)


class MasqueradingFlannelCluster(FlannelCluster):
    """flannel's setup, and a server outside the cluster."""

    server_ip, has_outside_server = OUTSIDE_IP, True
