//! The validated configuration, with defaults filled in and network names resolved to indices.

mod af_xdp;
mod bgp;
mod cluster;
mod domains;
mod encryption;
mod endpoint;
mod gossip;
mod host_policies;
mod ingress;
mod memif;
mod runtime;
mod source_grant;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;

use crate::Mac;

pub use self::af_xdp::*;
pub use self::bgp::*;
pub use self::cluster::*;
pub use self::domains::*;
pub use self::encryption::*;
pub use self::endpoint::*;
pub use self::gossip::*;
pub use self::host_policies::*;
pub use self::ingress::*;
pub use self::memif::*;
pub use self::runtime::*;
pub use self::source_grant::*;

/// The default VXLAN UDP port. Linux and flannel use this port, which predates the standard port
/// 4789 of RFC 7348.
pub const DEFAULT_UDP_PORT: u16 = 8472;

/// The validated configuration of one node, from [`Config::load`] or [`Config::parse`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is a key of its own")]
pub struct Config {
    /// The path of the configuration file, for messages that cite a line.
    pub file: PathBuf,
    /// The `[node]` table: this node's identity.
    pub node: NodeConfig,
    /// The `[underlay]` table: the interface to the other nodes.
    pub underlay: UnderlayConfig,
    /// The `[workers]` table: the AF_XDP forwarding threads.
    pub workers: WorkersConfig,
    /// The `[ebpf]` table: how the eBPF programs are attached.
    pub ebpf: EbpfConfig,
    /// The `[af_xdp]` table: AF_XDP mode.
    pub af_xdp: AfXdpConfig,
    /// The `[memif]` table: shared-memory interfaces for pods.
    pub memif: MemifConfig,
    /// The `[flows]` table: flow accounting.
    pub flows: FlowsConfig,
    /// The `[ipfix]` table, or `None` if flows are not exported.
    pub ipfix: Option<IpfixConfig>,
    /// The `[containers]` table: the handling of CNI requests.
    pub containers: ContainersConfig,
    /// The `[runtime]` table: the directories for runtime state.
    pub runtime: RuntimeConfig,
    /// The `[kernel_fallback]` table: the kernel fallback.
    pub kernel_fallback: KernelFallbackConfig,
    /// The `[encryption]` table, or `None` if pod traffic is not encrypted.
    pub encryption: Option<EncryptionConfig>,
    /// The `[gossip]` table, or `None` if gossip is off.
    pub gossip: Option<GossipConfig>,
    /// The `[kubernetes]` table, or `None` if the node reads no Kubernetes objects.
    pub kubernetes: Option<KubernetesConfig>,
    /// `kubernetes.services`: whether this node load-balances Services, replacing kube-proxy.
    pub services: bool,
    /// `kubernetes.socket_lb`: whether Services use socket load balancing instead of
    /// per-packet DNAT.
    pub socket_lb: bool,
    /// `kubernetes.socket_lb_host_only`: whether socket load balancing is limited to the host's
    /// network namespace.
    pub socket_lb_host_only: bool,
    /// `kubernetes.balancing`: how socket load balancing selects a backend.
    pub balancing: BalancingAlgorithm,
    /// `kubernetes.forwarding`: how external traffic reaches backends on other nodes.
    pub forwarding: ForwardingMode,
    /// `kubernetes.fast_node_ports`: whether the fast path opens external clients' TCP connections.
    pub fast_node_ports: bool,
    /// `kubernetes.external_ips`: whether Services are also served on their `externalIPs`.
    pub external_ips: bool,
    /// `kubernetes.node_port_addresses`: the CIDRs that select the host addresses on which
    /// NodePorts are served, in addition to the Node's primary addresses.
    pub node_port_addresses: Vec<IpNet>,
    /// `kubernetes.service_prefixes`: the CIDRs from which Services in manifest files get a
    /// ClusterIP. There is at most one CIDR per IP family.
    pub service_prefixes: Vec<IpNet>,
    /// The `[dns]` table, or `None` if the node-local DNS server is off.
    pub dns: Option<DnsConfig>,
    /// The `[load_balancer]` table, or `None` if this node allocates no LoadBalancer addresses.
    pub load_balancer: Option<LoadBalancerConfig>,
    /// The `[bgp]` table, or `None` if the BGP speaker is off.
    pub bgp: Option<BgpConfig>,
    /// The `[ingress]` table, or `None` if the HTTP proxy is not configured.
    pub ingress: Option<IngressConfig>,
    /// The `[metrics]` table, or `None` if no metrics are served.
    pub metrics: Option<MetricsConfig>,
    /// The `[status_page]` table, or `None` if the status page is off.
    pub status_page: Option<StatusPageConfig>,
    /// `kubernetes.policies`: whether network policies are enforced for this node's pods.
    pub policies: bool,
    /// `kubernetes.cilium_policies`: whether Cilium's network policies are enforced too.
    pub cilium_policies: bool,
    /// `kubernetes.cilium_cluster_name`: the value of Cilium's cluster label on every pod.
    pub cilium_cluster_name: String,
    /// `kubernetes.host_policies`: whether Cilium's policies with a `nodeSelector` are enforced.
    pub host_policies: bool,
    /// `kubernetes.host_failsafe`: the traffic that no host policy can deny.
    pub host_failsafe: Vec<FailsafeConfig>,
    /// `kubernetes.egress_gateways`: whether CiliumEgressGatewayPolicies are enforced.
    pub egress_gateways: bool,
    /// The `[domains]` table: the settings of policy rules that allow domain names.
    pub domains: DomainsConfig,
    /// The overlay networks, at least one, with unique names and VNIs. The first is the default
    /// network.
    pub networks: Vec<NetworkConfig>,
    /// The statically configured pods. There are at most [`WorkersConfig::max_pods`] of them, and
    /// their names and interfaces are unique.
    pub pods: Vec<Endpoint>,
    /// The static routes. Each prefix is unique within its network.
    pub routes: Vec<RouteConfig>,
    /// The parts of this node's pod prefixes that are delegated to other nodes. Each delegated
    /// prefix is unique within its network.
    pub delegations: Vec<DelegationConfig>,
    /// The further source prefixes of some pods.
    pub source_grants: Vec<SourceGrantConfig>,
}

/// The `[node]` table: this node's identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    /// The node name: lower-case RFC 1123 labels joined by dots, 1 to 63 bytes in total.
    pub name: String,
}

/// The `[underlay]` table: this node's interface to the network between the nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnderlayConfig {
    /// The interface's name, 1 to 15 bytes. With [`UnderlaySelection::NodeIp`], it can be empty
    /// until the agent has read its Node object.
    pub interface: String,
    /// Whether the file omits `interface`, so that `select` applies.
    pub interface_is_default: bool,
    /// How the interface is selected if the file does not name it.
    pub select: UnderlaySelection,
    /// The Node's `InternalIP`s, if they have selected the interface. The file cannot set them.
    pub node_ips: Vec<IpAddr>,
    /// The IPv4 address to which other nodes send VXLAN packets, or `None` to detect it on the
    /// interface.
    pub address: Option<Ipv4Addr>,
    /// The IPv6 address to which other nodes send VXLAN packets, or `None` to detect it on the
    /// interface.
    pub address6: Option<Ipv6Addr>,
    /// Where the eBPF program attaches to the interface. `None` means [`Hook::Tc`].
    pub hook: Option<Hook>,
    /// The XDP attach mode.
    pub xdp: XdpMode,
    /// Whether to request zero-copy mode for the AF_XDP sockets.
    pub zero_copy: bool,
    /// The maximum number of receive queues to use with XDP, 1 to 1024. `None` means all.
    pub queues: Option<usize>,
    /// Whether pod traffic may skip encapsulation.
    pub routing: RoutingMode,
    /// Whether new containers may send TCP packets above 64 kB.
    pub big_tcp: bool,
    /// The line number of the `interface` key, starting at 1.
    pub line: usize,
}

impl UnderlayConfig {
    /// Returns the configured underlay addresses, IPv4 first.
    pub fn configured_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let v4 = self.address.map(IpAddr::V4);
        v4.into_iter().chain(self.address6.map(IpAddr::V6))
    }
}

/// How pod traffic reaches other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RoutingMode {
    /// Always in VXLAN.
    #[default]
    Vxlan,
    /// Unencapsulated to the on-link nodes that respond to a probe, and in VXLAN to the others.
    Auto,
}

/// The rule that selects the underlay interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum UnderlaySelection {
    /// The interface of the default route.
    #[default]
    DefaultRoute,
    /// The interface that has the Node's `InternalIP`.
    NodeIp,
}

/// How XDP programs are attached to the underlay interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum XdpMode {
    /// Native XDP if the driver supports it, and generic XDP otherwise.
    #[default]
    Auto,
    /// Native XDP in the driver, without fallback.
    Native,
    /// Generic XDP in the kernel's stack, which works with any driver.
    Generic,
}

/// The attachment point of the eBPF program on an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// XDP. The workers bind AF_XDP sockets to the interface's own queues.
    Xdp,
    /// The eBPF program attaches at tc, and the interface keeps its offloads. The program passes
    /// packets to the AF_XDP workers through a separate veth pair, called the upcall veth.
    Tc,
}

/// The mechanism that attaches eBPF programs at tc.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TcAttachMode {
    /// Attaches the programs with tcx links, which need Linux 6.6. Older kernels use
    /// [`Clsact`](Self::Clsact) filters instead. A container's interface also uses clsact filters
    /// for the first minutes after the container starts, because filters are faster to attach.
    #[default]
    Tcx,
    /// Filters on the clsact qdisc.
    Clsact,
}

/// The `[ebpf]` table: how the eBPF programs of the fast path are attached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EbpfConfig {
    /// The attachment point for pods that do not set `attach`. `None` means [`Hook::Tc`].
    pub pods: Option<Hook>,
    /// How tc programs are attached.
    pub tc: TcAttachMode,
    /// Whether the eBPF fast path is enabled. If it is disabled, the tc programs forward no packets
    /// themselves. Packets then go to the AF_XDP workers even if their route is resolved.
    pub fast_path: bool,
    /// The size of the flow table, or `None` if it follows the memory.
    pub max_flows: Option<u32>,
}

impl Default for EbpfConfig {
    fn default() -> Self {
        Self {
            pods: None,
            tc: TcAttachMode::default(),
            fast_path: true,
            max_flows: None,
        }
    }
}

/// The `[flows]` table: flow accounting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowsConfig {
    /// Whether the eBPF programs count flows.
    pub enabled: bool,
}

impl Default for FlowsConfig {
    fn default() -> Self {
        Self { enabled: true }
    }
}

/// The default UDP port of an IPFIX collector, as assigned by IANA.
pub const DEFAULT_IPFIX_PORT: u16 = 4739;

/// The `[ipfix]` table: flow export to an IPFIX collector (RFC 7011).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IpfixConfig {
    /// The collector's address and UDP port.
    pub collector: SocketAddr,
    /// The interval at which active flows are exported. The value is between 1 s and an hour.
    pub interval: Duration,
    /// The interval at which IPFIX templates are resent. The value is between 1 s and a day.
    pub template_interval: Duration,
}

/// The `[containers]` table: the handling of containers that the CNI plugin connects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainersConfig {
    /// How long a released IP address stays unused before it can be allocated again. The value is
    /// at most an hour.
    pub cool_down: Duration,
    /// How long CNI ADD waits for the Pod object from the API server. The value is at most a
    /// minute.
    pub pod_timeout: Duration,
    /// What the agent does with a new pod if the corresponding Pod object has not arrived from the
    /// API server within `pod_timeout`.
    pub unknown_pods: UnknownPodPolicy,
}

impl Default for ContainersConfig {
    fn default() -> Self {
        Self {
            cool_down: Duration::from_secs(30),
            pod_timeout: Duration::from_secs(5),
            unknown_pods: UnknownPodPolicy::default(),
        }
    }
}

/// The handling of a new pod whose Pod object has not arrived from the API server. Without that
/// object, the agent does not know which network policies apply to the pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum UnknownPodPolicy {
    /// The pod starts, and all its connections are denied until the object arrives.
    #[default]
    Closed,
    /// The pod starts, and all its connections are allowed until the object arrives.
    Open,
    /// CNI ADD fails, and the container runtime retries.
    Refused,
}

/// The `[workers]` table: the threads that forward packets through AF_XDP sockets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkersConfig {
    /// The number of workers, 1 to 64.
    pub count: usize,
    /// The CPU to which each worker is pinned. The list has [`count`](Self::count) distinct CPUs.
    /// If `None`, the workers are not pinned.
    pub cpus: Option<Vec<usize>>,
    /// Whether an idle worker sleeps or busy-polls.
    pub polling: PollingMode,
    /// How long a worker in adaptive polling mode waits under load for more packets to arrive, so
    /// that it can process them in one batch. The value is at most 1 ms.
    pub batch_delay: Duration,
    /// The maximum number of pods on this node, 1 to 1024.
    pub max_pods: usize,
    /// The number of entries in each worker's flow cache. An entry takes 128 bytes.
    pub flow_cache: usize,
    /// How long a worker can go without a heartbeat before the eBPF programs bypass that worker.
    /// The value is between 100 ms and 60 s.
    pub heartbeat_timeout: Duration,
}

/// The behaviour of a worker whose queues are empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PollingMode {
    /// Sleeps until packets arrive.
    #[default]
    Adaptive,
    /// Busy-polls, which takes a whole CPU.
    Busy,
}

/// The `[kernel_fallback]` table: the kernel fallback.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KernelFallbackConfig {
    /// Whether Viaduct configures the kernel's network stack to forward the traffic of the default
    /// overlay network.
    pub enabled: bool,
    /// The name of the VXLAN device for an IPv4 underlay, 1 to 15 bytes. The name is not used if
    /// the agent reuses a VXLAN device that already exists.
    pub device: String,
    /// The name of the VXLAN device for an IPv6 underlay, 1 to 15 bytes.
    pub device6: String,
    /// Whether to masquerade (SNAT) pod traffic that leaves the cluster.
    pub masquerade: bool,
    /// Additional destination prefixes for which traffic is not masqueraded. The prefixes have no
    /// host bits set.
    pub masquerade_exempt: Vec<IpNet>,
    /// Whether to make the host's `FORWARD` chain accept pod traffic if its policy is `DROP`.
    pub accept_forward: bool,
    /// What happens to pod traffic when the agent exits.
    pub on_exit: OnExit,
}

/// The handling of pod traffic after the agent exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OnExit {
    /// The eBPF fast path keeps forwarding, and the kernel's network stack handles all other
    /// packets. This applies after both a clean shutdown and a crash.
    #[default]
    Kernel,
    /// A clean shutdown removes everything that Viaduct created, and restores the sysctls. After a
    /// crash, forwarding continues in the same way as with the `Kernel` setting.
    Remove,
    /// Pod traffic is dropped until the agent starts again or `viaduct cleanup` is run.
    FailClosed,
}

/// The default TCP port for metrics, which is `DEFAULT_GOSSIP_PORT` plus one. IANA has not assigned
/// this port.
pub const DEFAULT_METRICS_PORT: u16 = 7951;

/// The `[metrics]` table: the HTTP server for Prometheus metrics and health checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricsConfig {
    /// The addresses to listen on. There is at least one. The list never holds both a wildcard
    /// address and a specific address that the wildcard already covers.
    pub listen: Vec<SocketAddr>,
    /// Whether to export per-pod counters.
    pub per_pod: bool,
    /// The file with the scrapers' bearer token, if it is not the default one.
    pub token_file: Option<PathBuf>,
}

/// The default TCP port for the status page. It is the next port after [`DEFAULT_METRICS_PORT`].
pub const DEFAULT_STATUS_PAGE_PORT: u16 = 7952;

/// The `[status_page]` table: the web page that shows this node's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatusPageConfig {
    /// The address to listen on.
    pub listen: SocketAddr,
}

/// A `[[delegations]]` table. It hands a part of this node's pod prefixes to another node, because
/// the pod that uses those addresses has moved to that node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DelegationConfig {
    /// Index into [`Config::networks`].
    pub network: usize,
    /// The delegated prefix, without host bits. It is a strict subset of one of this node's pod
    /// prefixes.
    pub prefix: IpNet,
    /// The name of the node to which the prefix is delegated. That node hosts the pod that moved.
    pub node: String,
}

/// A `[[networks]]` table: an overlay network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkConfig {
    /// The network's unique name: 1 to 253 bytes without white space.
    pub name: String,
    /// The VXLAN network identifier (RFC 7348 section 5). It is between 1 and 16777215, and no
    /// other network has the same one.
    pub vni: u32,
    /// The VXLAN UDP port. Never 0.
    pub port: u16,
    /// This node's unicast VTEP MAC. Defaults to [`derive_vtep_mac`](crate::derive_vtep_mac).
    pub vtep_mac: Mac,
    /// This node's VTEP MAC on an IPv6 underlay. Defaults to `vtep_mac`.
    pub vtep_mac6: Mac,
    /// Whether to compute the outer UDP checksum on an IPv6 underlay. The default is to compute it.
    /// A route can override this setting.
    pub udp_checksum6: bool,
    /// The DSCP of the outer header, 0 to 63, or `None` to copy it from the inner packet.
    pub dscp: Option<u8>,
    /// The prefixes of this node's pods. They are disjoint, have no host bits set, and lie inside
    /// `cluster_prefixes`. Only the default network can have an empty list, and only until
    /// Kubernetes supplies the Node's podCIDRs.
    pub pod_prefixes: Vec<IpNet>,
    /// The prefixes that cover the pods of all nodes. None has host bits set. Only the default
    /// network can have an empty list, and only until the agent has discovered the cluster CIDRs.
    pub cluster_prefixes: Vec<IpNet>,
    /// The line number of the `name` key, starting at 1.
    pub line: usize,
}

/// A static route to pods on another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteConfig {
    /// Index into [`Config::networks`].
    pub network: usize,
    /// The destination prefixes. There is at least one. They have no host bits set, and lie inside
    /// the network's cluster prefixes.
    pub prefixes: Vec<IpNet>,
    /// Additional host addresses of the other node, besides `vtep`. They lie outside the cluster
    /// prefixes.
    pub addresses: Vec<IpAddr>,
    /// The other node's underlay address, unicast.
    pub vtep: IpAddr,
    /// Whether to compute the outer UDP checksum if `vtep` is an IPv6 address.
    pub udp_checksum6: bool,
    /// The other node's unicast VTEP MAC. A VTEP has one MAC per network.
    pub vtep_mac: Mac,
    /// The other node's name, if `vtep_mac` was derived from that name.
    pub node: Option<String>,
    /// The line number of the `vtep` key in the configuration file, starting at 1. It is 0 for a
    /// route that a CLI command added.
    pub line: usize,
}
