"""Measures one forwarding thread with memif ports: a Viaduct worker, or Open vSwitch with DPDK.

Both pods are on node 1. Node 2 runs nothing, and is only the far end of the underlay's veth.
"""

import contextlib
import json
import os
import signal
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Literal

import manifests
from agents import ViaductCluster
from harness import BINARIES, Json, fail, ip, sandbox, soak
from ovs import OpenVswitch, tunnel_port
from topology import MTU, Cluster, System, run
from workloads import Workload, run_generator

# "nic" is the memif port that stands in for a NIC, and "veth" is the real underlay.
End = Literal["client", "server", "nic", "veth"]
GENERATOR_CPU, FORWARDER_CPU = min(os.sched_getaffinity(0)), max(os.sched_getaffinity(0))
# A pod on node 2, and an address there that the policy denies.
PEER_IP, DENIED_IP = "10.244.2.2", "10.244.2.3"
NODE_MAC, FAR_MAC, POD_MAC = (f"02:00:00:00:00:0{n}" for n in (1, 2, 3))
PKTGEN_PORT, VXLAN_PORT, VXLAN_OVERHEAD = 6024, 8472, 50
# Open vSwitch's forwarding thread sends on the second queue.
QUEUES = 2
# It occasionally drops its connections.
OVS_RETRIES = 2
OVS_DPDK = "/usr/lib/openvswitch-switch-dpdk/ovs-vswitchd-dpdk"


@dataclass(frozen=True)
class Traffic:
    source: End
    sink: End
    size: int = 64
    flows: int = 1


class MemifNode(Cluster):
    """The namespaces and the generator, which both systems share."""

    def __init__(self, name: str) -> None:
        Cluster.__init__(self, name, external=False)
        self.node, self.far = self.nodes
        self.namespaces = {"client": self.client, "server": self.server, "nic": self.node.name, "veth": self.far.name}
        self.addresses: dict[str, str] = {}
        for node, mac in zip(self.nodes, (NODE_MAC, FAR_MAC), strict=True):
            run(node.name, "sysctl", "-qw", "net.ipv6.conf.all.disable_ipv6=1")
            ip(node.name, f"link set eth0 address {mac}")
        # Without a socket, node 2 would send ICMP errors.
        self.discard = sandbox.open_socket(self.far.name, socket.SOCK_DGRAM)
        self.discard.bind(("", VXLAN_PORT))

    def memif_socket(self, end: End) -> str:
        return "@viaduct/memif"

    def pktgen(self, traffic: Traffic, seconds: float, options: str, peer: str = PEER_IP) -> Json:
        source, sink = traffic.source, traffic.sink
        options += f" --netns {self.namespaces[source]} --interface eth0 --gateway {NODE_MAC}"
        options += f" --receive-netns {self.namespaces[sink]} --receive eth0 --queues {QUEUES} --cpu {GENERATOR_CPU}"
        options += f" --source {self.addresses.get(source, peer)} --destination {self.addresses.get(sink, peer)}"
        options += f" --size {traffic.size} --flows {traffic.flows} --duration {seconds}"
        if source == "veth":
            options += " --engine af-xdp"
        else:
            options += f" --engine memif --send-socket {self.memif_socket(source)}"
        if sink != "veth":
            options += f" --receive-hook memif --receive-socket {self.memif_socket(sink)}"
        if source not in self.addresses:
            options += f" --tunnel {self.node.ip} --tunnel-source {self.far.ip}"
            options += f" --vtep-mac {self.far.vtep_mac} --peer-vtep-mac {self.node.vtep_mac}"
        command = [str(BINARIES / "viaduct"), "pktgen", "-o", "json", *options.split()]
        return dict(json.loads(run_generator(command, seconds)))

    def rate(self, traffic: Traffic, seconds: float) -> float:
        warm_up = 100 + traffic.flows // 10
        report = self.pktgen(traffic, seconds, f"--warm-up-ms {warm_up}")
        # A flow's first packet bypasses the stand-in, and a debug build is slow to open many flows.
        if not report["received"]:
            report = self.pktgen(traffic, seconds, f"--warm-up-ms {10 * warm_up}")
        length = traffic.size + (0 if traffic.sink in self.addresses else VXLAN_OVERHEAD)
        if report["foreign"] or report["received_bytes"] != report["received"] * length:
            fail(f"frames are damaged, or not {length} bytes long: {report}")
        return float(report["received_per_s"])


class ViaductMemif(MemifNode, ViaductCluster):
    """One agent in AF_XDP mode, with one pinned worker."""

    def __init__(self, name: str, isolated: bool = False) -> None:
        super().__init__(name)
        self.isolated, self.binaries, self.routes, self.rules = isolated, BINARIES, 1, 1
        self.manifests = soak.RUN / f"{name}-manifests"
        self.manifests.mkdir()
        self.write_pods()
        settings = f"{manifests.MEMIF_SETTINGS}\naf_xdp.enabled = true\nflows.enabled = true"
        settings += f"\nworkers.count = 1\nworkers.cpus = [{FORWARDER_CPU}]"
        os.environ["VIADUCT_MEMIF_UNDERLAY"] = "1"
        self.agents = [self.start_agent(self.node, settings)]
        self.await_ready(self.node)
        self.addresses = {it: self.add_pod(self.namespaces[it], self.node) for it in ("client", "server")}
        self.write_pods()
        self.await_network()
        self.send_signal(signal.SIGSTOP)

    def write_pods(self) -> None:
        pods = [
            manifests.memif_pod(self.namespaces[it], self.node, it, self.addresses.get(it), f"udp:{PKTGEN_PORT}")
            for it in ("client", "server")
        ]
        # It adds pktgen's traffic to the policies that isolate the client and the server.
        peers: list[Json] = [{"podSelector": {}}]
        ports = [{"protocol": "UDP", "port": PKTGEN_PORT}]
        rules = {"ingress": [{"from": peers, "ports": ports}], "egress": [{"to": peers, "ports": ports}]}
        policy = manifests.resource("NetworkPolicy", "pktgen", {"podSelector": {}, **rules}, "networking.k8s.io/v1")
        self.write_manifests([*pods, manifests.pod("peer", self.far, "peer", PEER_IP), *[policy] * self.isolated])

    def verify(self) -> None:
        for traffic in (Traffic("client", "nic"), Traffic("nic", "server")):
            for peer in (PEER_IP, DENIED_IP) if self.isolated else (PEER_IP,):
                arrived = self.pktgen(traffic, 0.1, "--rate 1000", peer)["received"] > 0
                if arrived != (peer == PEER_IP):
                    fail(f"{self.name} {'allows' if arrived else 'denies'} {peer}: {traffic}")


class OvsMemif(MemifNode):
    """Open vSwitch with one PMD thread, and rules that route as Viaduct does."""

    def __init__(self, name: str, underlay: End = "nic") -> None:
        if not os.path.exists(OVS_DPDK):
            fail(f"{OVS_DPDK} is missing: ./dev bench memif installs it")
        super().__init__(name)
        self.addresses = {"client": "10.244.1.2", "server": "10.244.1.3"}
        # pktgen takes a pod's MAC and MTU from its interface.
        ip(self.client, f"link add eth0 mtu {MTU} type veth peer eth0 netns {self.server}")
        ip(self.node.name, "address flush dev eth0")
        eal = "--no-huge --legacy-mem -m 512 --no-pci --no-shconf --no-telemetry"
        settings = ("dpdk-init=true", "per-port-memory=true", f"pmd-cpu-mask={1 << FORWARDER_CPU:x}")
        self.ovs = OpenVswitch(self.node, *settings, f'dpdk-extra="{eal}"')
        self.underlay = "nic" if underlay == "nic" else "eth0"

        def memif(number: int, end: End) -> str:
            devargs = f"net_memif{number},role=server,socket={self.memif_socket(end)},socket-abstract=no"
            return f'type=dpdk options:n_rxq={QUEUES} options:dpdk-devargs="{devargs}"'

        ports = [
            ("br-phy", self.underlay, memif(0, "nic") if underlay == "nic" else "type=afxdp"),
            ("br-int", "client", memif(1, "client")),
            ("br-int", "server", memif(2, "server")),
            tunnel_port(self.far),
        ]
        self.ovs.add_ports(NODE_MAC, ports)

    def memif_socket(self, end: End) -> str:
        return f"{self.ovs.directory}/{end}.memif"

    @contextlib.contextmanager
    def started(self) -> Iterator[None]:
        """Runs a new switch for one client, because a disconnection can crash DPDK's memif driver."""
        for stale in self.ovs.directory.glob("*.memif"):
            stale.unlink()
        routes = [(f"{self.far.overlay_ip}/24", self.node.vtep_mac, self.far.vtep_mac, "vx")]
        routes += [(address, NODE_MAC, POD_MAC, pod) for pod, address in self.addresses.items()]
        with self.ovs.daemon(OVS_DPDK, f"--unixctl={self.ovs.control}") as switch:
            try:
                self.ovs.connect(switch.pid, self.underlay, (self.far.ip, FAR_MAC), routes)
                yield
            except sandbox.Failure as failure:
                fail(f"{failure} (the switch's exit code: {switch.poll()})")
            finally:
                switch.kill()

    def rate(self, traffic: Traffic, seconds: float) -> float:
        for _ in range(OVS_RETRIES):
            try:
                with self.started():
                    return super().rate(traffic, seconds)
            except sandbox.Failure as failure:
                print(f"WARNING: repeating a measurement of {self.name}: {failure}")
        with self.started():
            return super().rate(traffic, seconds)


def measure(traffic: Traffic, system: System, seconds: float) -> float:
    assert isinstance(system, MemifNode)
    return system.rate(traffic, seconds)


MEMIF = {
    name: Workload(name, "packets/s", partial(measure, traffic))
    for name, traffic in {
        "encap": Traffic("client", "nic"),
        "decap": Traffic("nic", "server"),
        "encap-1400": Traffic("client", "nic", size=1400),
        "decap-1400": Traffic("nic", "server", size=1400),
        "encap-veth": Traffic("client", "veth"),
        "decap-veth": Traffic("veth", "server"),
        "local": Traffic("client", "server"),
        "flows": Traffic("client", "nic", flows=10_000),
    }.items()
}
