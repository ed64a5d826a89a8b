"""Defines the systems, the cases and the rows of the table."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from agents import (
    AfXdpCluster,
    KubeProxyCluster,
    MasqueradingCluster,
    NativeCluster,
    NetfilterUdpCluster,
    ViaductCluster,
)
from bpf_time import BPF_CONNECTIONS, BPF_UDP
from encrypted import EncryptedCluster, WireguardGoCluster
from memif import MEMIF, OvsMemif, ViaductMemif
from minimal import MinimalCluster
from one_node import AfXdpNode, OvsNode
from rigs import FRAMES, HTTP1, HTTP2, HTTP_LARGE, IDLE_ROUND_TRIP, RigWorkload
from sustained import (
    DIRECT_CHURN,
    DIRECT_QUERIES,
    NODE_PORT_CHURN,
    OPEN_FLOWS,
    SERVICE_CHURN,
    SERVICE_QUERIES,
    OpenFlowsCluster,
    SustainedWorkload,
)
from topology import (
    FlannelCluster,
    KernelCluster,
    MasqueradingFlannelCluster,
    MasqueradingKernelCluster,
    System,
    VethPair,
)
from workloads import (
    CLUSTER_IP_CONNECTIONS,
    CONNECTIONS,
    NODE_PORT_CONNECTIONS,
    PING,
    REQUESTS,
    TCP,
    TCP_8,
    TCP_NO_TSO,
    UDP,
    Workload,
)

SYSTEMS: dict[str, Callable[[str], System]] = {
    # The slowest start comes first, so that this system settles while the others start.
    "large": partial(ViaductCluster, pods_per_node=110, routes=10_000),
    "viaduct": ViaductCluster,
    "policy": partial(ViaductCluster, isolated=True),
    "rules": partial(ViaductCluster, isolated=True, rules=1000),
    "xsk": AfXdpCluster,
    "xsk-node": AfXdpNode,
    "ovs-node": OvsNode,
    "netfilter-udp": NetfilterUdpCluster,
    "no-flows": partial(ViaductCluster, settings="flows.enabled = false"),
    "big-tcp": partial(ViaductCluster, settings="underlay.big_tcp = true"),
    "native": NativeCluster,
    "viaduct-external": partial(ViaductCluster, external=True),
    "fast-external": partial(ViaductCluster, external=True, settings="kubernetes.fast_node_ports = true"),
    "viaduct-outside": MasqueradingCluster,
    "kube-proxy": KubeProxyCluster,
    "500k-flows": partial(OpenFlowsCluster, flows=500_000),
    "50k-flows": partial(OpenFlowsCluster, flows=50_000),
    "encrypted": EncryptedCluster,
    "wireguard-go": WireguardGoCluster,
    "kernel": KernelCluster,
    "kernel-external": partial(KernelCluster, external=True),
    "kernel-outside": MasqueradingKernelCluster,
    "flannel": FlannelCluster,
    "flannel-outside": MasqueradingFlannelCluster,
    "memif": ViaductMemif,
    "memif-policy": partial(ViaductMemif, isolated=True),
    "ovs-dpdk": OvsMemif,
    "ovs-dpdk-veth": partial(OvsMemif, underlay="veth"),
    "veth": VethPair,
    "minimal": partial(MinimalCluster, tracking="NOTHING"),
    "minimal-map": partial(MinimalCluster, tracking="MAP"),
    "minimal-kfuncs": partial(MinimalCluster, tracking="KFUNCS"),
}


def baseline_systems(binaries: Path) -> dict[str, Callable[[str], System]]:
    """Returns the systems that run another build of Viaduct."""
    return {
        "baseline": partial(ViaductCluster, binaries=binaries),
        "baseline-policy": partial(ViaductCluster, isolated=True, binaries=binaries),
        "baseline-external": partial(ViaductCluster, external=True, binaries=binaries),
    }


@dataclass(frozen=True)
class Case:
    """One workload on one system."""

    workload: Workload | RigWorkload | SustainedWorkload
    system: str

    def __str__(self) -> str:
        return f"{self.workload.name}/{self.system}"


BOUNDS = ("minimal-kfuncs", "minimal-map", "minimal", "native", "veth")
PODS = ("baseline", "viaduct", "policy", "baseline-policy", "large")
EXTERNAL_CLIENTS = ("fast-external", "kernel-external", "viaduct-external", "baseline-external")
# The order of one round. Cases that form a ratio are close in time, so that drift cancels out.
CASES = [
    *(Case(CONNECTIONS, it) for it in (*BOUNDS, "xsk", "kernel", "no-flows", *PODS, "rules")),
    *(Case(CLUSTER_IP_CONNECTIONS, it) for it in ("kernel", "viaduct", "baseline")),
    *(Case(NODE_PORT_CONNECTIONS, it) for it in EXTERNAL_CLIENTS),
    *(Case(UDP, it) for it in (*BOUNDS, "xsk", "kernel", *PODS)),
    *(Case(TCP, it) for it in (*BOUNDS, "xsk", "kernel", "baseline", "viaduct", "big-tcp", "large", "rules")),
    *(Case(workload, it) for workload in (CONNECTIONS, UDP, TCP) for it in ("xsk-node", "ovs-node")),
    *(Case(workload, it) for workload in (TCP_NO_TSO, REQUESTS) for it in ("veth", "kernel", "viaduct")),
    *(Case(workload, it) for workload in (BPF_CONNECTIONS, BPF_UDP) for it in ("baseline", "viaduct")),
    *(Case(TCP, it) for it in ("encrypted", "wireguard-go")),
    Case(TCP_8, "viaduct"),
    *(Case(workload, it) for workload in (TCP_8, PING) for it in ("veth", "kernel", "encrypted", "wireguard-go")),
]
SUSTAINED_CASES = [
    *(Case(SERVICE_QUERIES, it) for it in ("netfilter-udp", "policy", "viaduct", "kernel", "kube-proxy", "veth")),
    Case(SERVICE_QUERIES, "flannel"),
    *(Case(DIRECT_QUERIES, it) for it in ("viaduct", "kernel", "policy", "kernel-outside", "viaduct-outside")),
    Case(DIRECT_QUERIES, "flannel-outside"),
    *(Case(DIRECT_CHURN, it) for it in ("xsk", "kernel", "policy", "viaduct", "no-flows", "large", "native", "veth")),
    *(Case(DIRECT_CHURN, it) for it in ("flannel-outside", "viaduct-outside", "kernel-outside")),
    *(Case(SERVICE_CHURN, it) for it in ("viaduct", "kernel", "kube-proxy", "flannel")),
    *(Case(NODE_PORT_CHURN, it) for it in ("fast-external", "kernel-external", "viaduct-external")),
    *(Case(OPEN_FLOWS, it) for it in ("50k-flows", "500k-flows")),
]


@dataclass(frozen=True)
class Comparison:
    """A system, and the baseline that its rates are divided by."""

    title: str
    system: str
    baseline: str


@dataclass(frozen=True)
class Row:
    name: str
    title: str
    workload: Workload | RigWorkload | SustainedWorkload
    comparison: Comparison
    aim: float | None = None

    @property
    def cases(self) -> dict[str, Case]:
        """Returns the case behind each column."""
        kernel = "kernel-external" if self.workload == NODE_PORT_CONNECTIONS else "kernel"
        # A veth pair has no Services.
        direct = CONNECTIONS if self.workload in (CLUSTER_IP_CONNECTIONS, NODE_PORT_CONNECTIONS) else self.workload
        compared = {
            "viaduct": Case(self.workload, self.comparison.system),
            "baseline": Case(self.workload, self.comparison.baseline),
        }
        if not isinstance(self.workload, Workload) or self.workload in (BPF_CONNECTIONS, BPF_UDP, *MEMIF.values()):
            return compared
        return compared | {"kernel": Case(self.workload, kernel), "veth": Case(direct, "veth")}


KERNEL = Comparison("Against the kernel", "viaduct", "kernel")
EXTERNAL = Comparison(KERNEL.title, "viaduct-external", "kernel-external")
FAST_EXTERNAL = Comparison(KERNEL.title, "fast-external", "kernel-external")
ISOLATED = Comparison(KERNEL.title, "policy", "kernel")
OUTSIDE = Comparison(KERNEL.title, "viaduct-outside", "kernel-outside")
KUBE_PROXY = Comparison(KERNEL.title, "kube-proxy", "kernel")
FLANNEL = Comparison("Against the kernel with flannel's bridge and rules", "viaduct", "flannel")
FLANNEL_OUTSIDE = Comparison(FLANNEL.title, "viaduct-outside", "flannel-outside")
FLANNEL_KUBE_PROXY = Comparison(FLANNEL.title, "kube-proxy", "flannel")
MANY_FLOWS = Comparison("500,000 open flows, against 50,000", "500k-flows", "50k-flows")
POLICY = Comparison("Under a policy, against none", "policy", "viaduct")
RULES = Comparison("Under a policy of 1,000 rules, against none", "rules", "viaduct")
XSK = Comparison("AF_XDP mode, against the kernel", "xsk", "kernel")
OVS = Comparison("AF_XDP mode, against Open vSwitch", "viaduct-xsk", "ovs")
OVS_SOCKETS = Comparison("AF_XDP mode, against Open vSwitch: sockets, on one node", "xsk-node", "ovs-node")
OVS_BUSY = Comparison(OVS.title, "viaduct-busy", "ovs")
WORKERS_POLICY = Comparison("AF_XDP mode: under a policy, against none", "viaduct-policy", "viaduct-xsk")
WORKERS_SERVICE = Comparison("AF_XDP mode: to a ClusterIP, against a pod IP", "viaduct-service", "viaduct-xsk")
DPDK = Comparison("memif, against Open vSwitch with DPDK; a memif port stands in for the NIC", "memif", "ovs-dpdk")
DPDK_VETH = Comparison("memif, against Open vSwitch with DPDK; AF_XDP on a veth", "memif", "ovs-dpdk-veth")
MEMIF_POLICY = Comparison("memif: under a policy, against none", "memif-policy", "memif")
BARE = Comparison("AF_XDP mode, against a minimal AF_XDP forwarder", "viaduct-xsk", "bare")
TCX = Comparison("One node, against a minimal tc program", "viaduct", "tcx")
PROXIES = Comparison("Ingress, against the better of nginx and HAProxy", "viaduct", "best-proxy")
FLOWS = Comparison("Flow accounting on, against off", "viaduct", "no-flows")
BIG_TCP = Comparison("BIG TCP on, against off", "big-tcp", "viaduct")
LARGE = Comparison("110 pods and 10,000 routes, against one of each", "large", "viaduct")
NATIVE = Comparison("Native routing, against a veth pair", "native", "veth")
ENCRYPTED = Comparison("Encryption, against wireguard-go", "encrypted", "wireguard-go")
FIRST_DATAGRAM = Comparison("Under a policy: kfuncs against netfilter", "policy", "netfilter-udp")
MINIMAL = Comparison("A minimal tc program, against a veth pair", "minimal", "veth")
OVERHEAD = Comparison("Native routing, against the minimal program", "native", "minimal")
KFUNCS = Comparison("The minimal program: kfuncs against a map", "minimal-kfuncs", "minimal-map")
BASELINE = Comparison("Against another build", "viaduct", "baseline")
BASELINE_EXTERNAL = Comparison(BASELINE.title, "viaduct-external", "baseline-external")
BASELINE_POLICY = Comparison("Under a policy, against another build", "policy", "baseline-policy")


def frame_rows(name: str, comparison: Comparison, aims: Sequence[float | None]) -> list[Row]:
    """Returns a row for each of the first workloads in FRAMES."""
    workloads = zip(FRAMES.items(), aims, strict=False)
    return [Row(f"{name}-{it.name}", title, it, comparison, aim) for (title, it), aim in workloads]


ROWS = [
    Row("pod-tcp", "TCP, one flow", TCP, KERNEL, 1.25),
    Row("pod-udp", "One-way UDP, 64 bytes", UDP, KERNEL, 1.9),
    Row("policy-udp", "One-way UDP, 64 bytes", UDP, POLICY, 0.95),
    Row("big-tcp", "TCP, one flow", TCP, BIG_TCP, 1.1),
    Row("large-tcp", "TCP, one flow", TCP, LARGE, 0.9),
    Row("large-udp", "One-way UDP, 64 bytes", UDP, LARGE, 0.9),
    Row("native-tcp", "TCP, one flow", TCP, NATIVE, 0.8),
    Row("native-udp", "One-way UDP, 64 bytes", UDP, NATIVE, 0.8),
    Row("encryption-tcp", "TCP, one flow", TCP, ENCRYPTED, 1.9),
    Row("encryption-tcp8", "TCP, eight flows", TCP_8, ENCRYPTED, 1.7),
    Row("encryption-ping", "Ping", PING, ENCRYPTED, 2.0),
    Row("xsk-tcp", "TCP, one flow", TCP, XSK, 0.8),
    Row("xsk-udp", "One-way UDP, 64 bytes", UDP, XSK),
    Row("ovs-tcp", "TCP, one flow", TCP, OVS_SOCKETS, 2.0),
    Row("ovs-connections", "New connections", CONNECTIONS, OVS_SOCKETS, 2.0),
    Row("ovs-udp", "One-way UDP, 64 bytes", UDP, OVS_SOCKETS),
    *frame_rows("ovs", OVS, [1.0] * 8),
    Row("ovs-rtt", "Idle round trip, busy polling", IDLE_ROUND_TRIP, OVS_BUSY, 1.0),
    *frame_rows("workers-policy", WORKERS_POLICY, [0.9] * 2),
    *frame_rows("workers-clusterip", WORKERS_SERVICE, [0.9]),
    *frame_rows("bare", BARE, [0.95] * 2 + [0.9] * 6),
    *frame_rows("tcx", TCX, [0.85] * 2),
    Row("ingress-http1", "Small, HTTP/1.1", HTTP1, PROXIES, 0.95),
    Row("ingress-http2", "Small, HTTP/2 over TLS", HTTP2, PROXIES, 0.95),
    Row("ingress-large", "1 MB, HTTP/1.1", HTTP_LARGE, PROXIES),
]
# The rows that ./dev bench sustained runs by default.
SUSTAINED_ROWS = [
    Row("clusterip-queries", "UDP queries to a ClusterIP", SERVICE_QUERIES, KERNEL, 1.3),
    Row("pod-queries", "UDP queries, pod to pod", DIRECT_QUERIES, KERNEL, 1.3),
    Row("isolated-queries", "UDP queries under a policy", DIRECT_QUERIES, ISOLATED, 1.3),
    Row("outside-queries", "UDP queries to outside", DIRECT_QUERIES, OUTSIDE, 0.95),
    Row("dnat-queries", "UDP queries, kube-proxy's DNAT", SERVICE_QUERIES, KUBE_PROXY, 0.95),
    Row("isolated-connections", "Connections under a policy", DIRECT_CHURN, ISOLATED, 1.56),
    Row("outside-connections", "Connections to outside", DIRECT_CHURN, OUTSIDE, 0.95),
    Row("dnat-connections", "Connections, kube-proxy's DNAT", SERVICE_CHURN, KUBE_PROXY, 0.95),
    Row("flannel-clusterip-queries", "UDP queries to a ClusterIP", SERVICE_QUERIES, FLANNEL, 1.3),
    Row("flannel-outside-queries", "UDP queries to outside", DIRECT_QUERIES, FLANNEL_OUTSIDE, 0.95),
    Row("flannel-dnat-queries", "UDP queries, kube-proxy's DNAT", SERVICE_QUERIES, FLANNEL_KUBE_PROXY, 0.95),
    Row("flannel-outside-connections", "Connections to outside", DIRECT_CHURN, FLANNEL_OUTSIDE, 0.95),
    Row("flannel-dnat-connections", "Connections, kube-proxy's DNAT", SERVICE_CHURN, FLANNEL_KUBE_PROXY, 0.95),
    Row("open-flows", "UDP, one packet each way", OPEN_FLOWS, MANY_FLOWS, 1 / 1.3),
]
# Further sustained rows. They run only if --rows selects them.
CHURN_ROWS = [
    Row("pod-connections", "New connections, pod to pod", DIRECT_CHURN, KERNEL, 1.6),
    Row("clusterip-connections", "New connections to a ClusterIP", SERVICE_CHURN, KERNEL, 1.6),
    Row("nodeport-connections", "New connections to a NodePort", NODE_PORT_CHURN, EXTERNAL, 1.0),
    Row("nodeport-fast", "The same, with fast_node_ports", NODE_PORT_CHURN, FAST_EXTERNAL, 1.3),
    Row("policy-connections", "New connections", DIRECT_CHURN, POLICY, 0.95),
    Row("flows-connections", "New connections", DIRECT_CHURN, FLOWS, 0.97),
    Row("large-connections", "New connections", DIRECT_CHURN, LARGE, 0.9),
    Row("native-connections", "New connections", DIRECT_CHURN, NATIVE, 0.9),
    Row("xsk-connections", "New connections", DIRECT_CHURN, XSK, 1.0),
]
# Rows that explain the design and have no aim. They run only if --rows selects them.
DESIGN_ROWS = [
    Row(f"design-{name}-{workload.name}", title, workload, comparison)
    for name, comparison in (("minimal", MINIMAL), ("overhead", OVERHEAD), ("kfuncs", KFUNCS))
    for title, workload in (("New connections", CONNECTIONS), ("TCP, one flow", TCP), ("One-way UDP, 64 bytes", UDP))
]
DESIGN_ROWS += [
    Row(f"design-queries-{name}", "New UDP flows to a ClusterIP", SERVICE_QUERIES, comparison)
    for name, comparison in (("kernel", KERNEL), ("policy", POLICY), ("netfilter", FIRST_DATAGRAM))
]
DESIGN_ROWS += [
    Row("design-pod-tcp8", "TCP, eight flows", TCP_8, KERNEL),
    Row("design-pod-no-tso", "TCP, underlay without TSO", TCP_NO_TSO, KERNEL),
    Row("design-pod-requests", "1-byte requests and responses", REQUESTS, KERNEL),
    Row("design-rules-connections", "New connections", CONNECTIONS, RULES),
    Row("design-rules-tcp", "TCP, one flow", TCP, RULES),
]
# The rows of ./dev bench memif.
MEMIF_ROWS = [
    Row("memif-encap", "Encapsulation, 64 bytes", MEMIF["encap"], DPDK, 2.0),
    Row("memif-decap", "Decapsulation, 64 bytes", MEMIF["decap"], DPDK, 2.0),
    Row("memif-encap-1400", "Encapsulation, 1,400 bytes", MEMIF["encap-1400"], DPDK, 1.1),
    Row("memif-decap-1400", "Decapsulation, 1,400 bytes", MEMIF["decap-1400"], DPDK, 1.1),
    Row("memif-flows", "Encapsulation, 10,000 flows", MEMIF["flows"], DPDK, 2.0),
    Row("memif-local", "Pod to pod on one node", MEMIF["local"], DPDK),
    Row("memif-encap-veth", "Encapsulation, 64 bytes", MEMIF["encap-veth"], DPDK_VETH, 1.1),
    Row("memif-decap-veth", "Decapsulation, 64 bytes", MEMIF["decap-veth"], DPDK_VETH, 1.1),
    Row("memif-policy", "Encapsulation, 64 bytes", MEMIF["encap"], MEMIF_POLICY, 0.9),
]
CASES += dict.fromkeys(case for row in (MEMIF_ROWS[-1], *MEMIF_ROWS) for case in row.cases.values())
# The rows of --baseline.
BASELINE_ROWS = [
    Row("baseline-connections", "New connections, pod to pod", CONNECTIONS, BASELINE),
    Row("baseline-clusterip", "New connections to a ClusterIP", CLUSTER_IP_CONNECTIONS, BASELINE),
    Row("baseline-nodeport", "New connections to a NodePort", NODE_PORT_CONNECTIONS, BASELINE_EXTERNAL),
    Row("baseline-tcp", "TCP, one flow", TCP, BASELINE),
    Row("baseline-udp", "One-way UDP, 64 bytes", UDP, BASELINE),
    Row("baseline-bpf-connections", "eBPF speed, new connections", BPF_CONNECTIONS, BASELINE),
    Row("baseline-bpf-udp", "eBPF speed, one-way UDP", BPF_UDP, BASELINE),
    Row("baseline-policy-connections", "New connections", CONNECTIONS, BASELINE_POLICY),
    Row("baseline-policy-udp", "One-way UDP, 64 bytes", UDP, BASELINE_POLICY),
]
