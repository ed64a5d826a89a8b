"""Puts the client's node on AF_XDP, with Viaduct or Open vSwitch. The server's node is the kernel.

Two switches would each poll on a core of their own, and leave none for the sockets.
"""

import contextlib
import signal
from collections.abc import Iterator

import manifests
from agents import ViaductCluster
from harness import BINARIES, fail, ip, sandbox, soak
from memif import FAR_MAC, FORWARDER_CPU, NODE_MAC, POD_MAC
from ovs import OpenVswitch, tunnel_port
from topology import Cluster, KernelCluster, add_routed_pod, run


class OneNode(Cluster):
    """Sets up the server's node."""

    server_ip = KernelCluster.server_ip

    def __init__(self, name: str) -> None:
        Cluster.__init__(self, name, external=False)
        self.node, self.far = self.nodes
        ip(self.node.name, f"link set eth0 address {NODE_MAC}")
        ip(self.far.name, f"link set eth0 address {FAR_MAC}")
        KernelCluster.add_overlay(self.far, self.node)
        add_routed_pod(self.far, self.server)

    def verify(self) -> None:
        run(self.client, "ping", "-c1", "-W3", self.server_ip)


class AfXdpNode(OneNode, ViaductCluster):
    """One agent in AF_XDP mode, with one pinned worker."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.isolated, self.binaries, self.routes = False, BINARIES, 1
        self.manifests = soak.RUN / f"{name}-manifests"
        self.manifests.mkdir()
        self.write_manifests([manifests.pod(self.client, self.node, "client", None)])
        settings = f"af_xdp.enabled = true\nworkers.count = 1\nworkers.cpus = [{FORWARDER_CPU}]"
        self.agents = [self.start_agent(self.node, settings)]
        self.await_ready(self.node)
        address = self.add_pod(self.client, self.node)
        self.write_manifests([manifests.pod(self.client, self.node, "client", address)])
        self.await_network()
        self.send_signal(signal.SIGSTOP)

    def worker_packets(self) -> dict[str, int]:
        return {self.node.name: sum(it["tx_packets"] for it in self.status(self.node)["workers"])}


class OvsNode(OneNode):
    """Open vSwitch with AF_XDP ports and one PMD thread."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        add_routed_pod(self.node, self.client)
        ip(self.node.name, "address flush dev eth0", "address flush dev pod")
        gateway = f"neighbour add 10.244.1.1 lladdr {NODE_MAC} dev eth0 nud permanent"
        ip(self.client, f"link set eth0 address {POD_MAC}", gateway)
        # Its AF_XDP ports neither complete checksums nor segment.
        for sender in (self.client, self.far.name):
            run(sender, "ethtool", "-K", "eth0", "tx", "off")
        self.ovs = OpenVswitch(self.node, f"pmd-cpu-mask={1 << FORWARDER_CPU:x}")
        ports = [("br-phy", "eth0", "type=afxdp"), ("br-int", "pod", "type=afxdp"), tunnel_port(self.far)]
        self.ovs.add_ports(NODE_MAC, ports)
        self.switch = self.ovs.daemon("ovs-vswitchd", f"--unixctl={self.ovs.control}")
        routes = [
            (f"{self.far.overlay_ip}/24", self.node.vtep_mac, self.far.vtep_mac, "vx"),
            ("10.244.1.2", NODE_MAC, POD_MAC, "pod"),
        ]
        self.ovs.connect(self.switch.pid, "eth0", (self.far.ip, FAR_MAC), routes)
        sandbox.wait_for(f"the network of {name}", lambda: run(self.client, "ping", "-c1", "-W1", self.server_ip))
        self.switch.send_signal(signal.SIGSTOP)

    @contextlib.contextmanager
    def resumed(self) -> Iterator[None]:
        self.switch.send_signal(signal.SIGCONT)
        try:
            # Its neighbour entries expire.
            self.ovs.run(f"ovs-appctl -t {self.ovs.control} tnl/neigh/set br-phy {self.far.ip} {FAR_MAC}")
            yield
        finally:
            self.switch.send_signal(signal.SIGSTOP)

    def verify(self) -> None:
        super().verify()
        if self.ovs.run(f"ovs-appctl -t {self.ovs.control} dpif/show").count("(afxdp") != 2:
            fail(f"{self.name} does not use AF_XDP on both interfaces")
