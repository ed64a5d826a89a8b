//! The reply to `status`: an agent's readiness, problems and counters.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::bgp::BgpSession;
use crate::datapaths::DatapathPackets;
use crate::encryption::Encryption;
use crate::interfaces::Device;
use crate::problem::Problem;

/// The reply to `status`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// The node's name.
    pub node: String,
    /// The path of the agent's configuration file.
    pub configuration: String,
    /// The agent's version.
    pub version: String,
    /// The commit from which the agent was built, if it is known.
    pub commit: Option<String>,
    /// Whether the node is ready, which means that no problem has `not_ready` set.
    pub ready: bool,
    /// The node's problems, starting with those that make it not ready.
    pub problems: Vec<Problem>,
    /// Whether each optional feature is on, by name.
    pub features: BTreeMap<String, bool>,
    /// The underlay interface.
    pub underlay: Underlay,
    /// AF_XDP mode, or `None` if neither the node nor a pod is in it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub af_xdp: Option<AfXdp>,
    /// The overlay networks, starting with the default network.
    pub networks: Vec<Network>,
    /// The userspace workers.
    pub workers: Vec<Worker>,
    /// Counters, by verdict, of the packets that the eBPF programs did not forward themselves.
    pub ebpf: BpfVerdicts,
    /// Packets that the eBPF fast path has forwarded.
    pub fast_path_packets: u64,
    /// The packets of each datapath since the agent started.
    pub datapaths: DatapathPackets,
    /// The traffic of about the last minute. `None` if the agent has no earlier sample of its
    /// counters to compare with.
    pub recent: Option<RecentTraffic>,
    /// The version number of the forwarding table that the datapath uses.
    pub epoch: u64,
    /// The number of local pods.
    pub pods: usize,
    /// The number of local pods that network policies select, also in audit mode.
    pub isolated: usize,
    /// The number of routes to other nodes' prefixes.
    pub routes: usize,
    /// The number of routes on which the fast path sends packets unencapsulated. `None` if native
    /// routing is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub native_routes: Option<usize>,
    /// The number of remote VTEPs that have a resolved route.
    pub peers: usize,
    /// The number of known remote nodes.
    pub known_peers: usize,
    /// The number of remote nodes that have a problem.
    pub unhealthy_peers: usize,
    /// The Services that this node load-balances, or `None` if its Service proxy is off.
    pub services: Option<ServiceCounts>,
    /// The number of network policies in the cluster, or `None` if this node does not enforce them.
    pub policies: Option<usize>,
    /// The reason why this node does not enforce network policies, or `None` if it does.
    pub policies_not_enforced: Option<String>,
    /// The smallest pod MTU of all resolved routes, or `None` if there are none.
    pub pod_mtu: Option<u16>,
    /// The number of routes and pods that the agent has rejected.
    pub rejected: usize,
    /// The kernel fallback, or `None` if it is disabled.
    pub kernel_fallback: Option<KernelFallback>,
    /// The encryption between nodes, or `None` if it is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
    /// The node's DNS server, or `None` if it is off.
    pub dns: Option<DnsServer>,
    /// The addresses of `LoadBalancer` Services, or `None` if `[load_balancer]` is not configured.
    pub load_balancer: Option<LoadBalancer>,
    /// The egress IPs, or `None` if they are off.
    pub egress: Option<Egress>,
    /// The sessions with the BGP peers that select this node, or `None` if BGP is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bgp: Option<Vec<BgpSession>>,
}

/// The state of AF_XDP mode.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AfXdp {
    /// The number of pods in this mode.
    pub pods: usize,
    /// The reason for their XDP mode, or `None` without such pods.
    pub reason: Option<String>,
    /// The CPU of each worker. Empty if the workers are not pinned.
    pub cpus: Vec<usize>,
}

/// The interface that connects this node to other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Underlay {
    /// The configured name of the interface.
    pub interface: String,
    /// The reason why the interface is unusable, or `None` if it is usable.
    pub problem: Option<String>,
    /// This node's addresses on the interface.
    pub addresses: Vec<IpAddr>,
    /// How the datapath is attached to the interface, or `None` if it is not attached.
    pub device: Option<Device>,
}

/// An overlay network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Network {
    /// The network's name.
    pub name: String,
    /// The VXLAN network identifier.
    pub vni: u32,
    /// The VXLAN UDP port.
    pub port: u16,
    /// This node's VTEP MAC on an IPv4 underlay.
    pub vtep_mac: String,
    /// This node's VTEP MAC on an IPv6 underlay.
    pub vtep_mac6: String,
    /// This node's pod prefixes in the network.
    pub pod_prefixes: Vec<PodPrefix>,
}

/// The address usage of one of this node's pod prefixes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodPrefix {
    /// The prefix, in CIDR notation.
    pub prefix: String,
    /// The number of allocatable addresses in the prefix, at most `u64::MAX`.
    pub addresses: u64,
    /// The number of addresses that can be allocated right away, at most `u64::MAX`.
    pub free: u64,
    /// The number of addresses that were released too recently to be allocated again.
    pub cooling_down: usize,
}

/// The health and counters of a userspace worker thread.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Worker {
    /// The worker's number, starting at 0.
    pub worker: usize,
    /// Whether the worker is running and responsive.
    pub state: WorkerState,
    /// Milliseconds since the worker's last heartbeat. `None` before the first heartbeat, and while
    /// the worker waits for another worker that is unresponsive.
    pub heartbeat_age_ms: Option<u64>,
    /// The panic message, if the worker has panicked.
    pub panic: Option<String>,
    /// The thread's CPU time in milliseconds, or `None` if procfs does not list the thread.
    pub cpu_ms: Option<u64>,
    /// The CPU on which the thread last ran, or `None` if procfs does not list the thread.
    pub cpu: Option<u64>,
    /// The worker's recent CPU usage, in percent of one core. `None` if the agent has no earlier
    /// sample to compare with.
    pub load: Option<u64>,
    /// The recent average number of packets received per iteration of the polling loop. `None` if
    /// the agent has no earlier sample to compare with.
    pub packets_per_iteration: Option<u64>,
    /// Iterations of the polling loop. Each iteration visits every queue.
    pub iterations: u64,
    /// The number of times that the worker slept because it was idle.
    pub sleeps: u64,
    /// Packets received, from all interfaces.
    pub rx_packets: u64,
    /// Packets sent, on all interfaces.
    pub tx_packets: u64,
    /// Packets handed to other workers for transmission.
    pub handed_over: u64,
    /// Packets that other workers handed to this worker for transmission.
    pub taken_over: u64,
    /// The number of frames in the worker's UMEM.
    pub frames: u64,
    /// The number of UMEM frames in the free pool.
    pub free_frames: u64,
    /// The number of UMEM frames that are in fill rings or are being transmitted.
    pub ring_frames: u64,
    /// Partial transport checksums that the worker completed.
    pub checksums_finished: u64,
    /// Packets that missed the worker's flow cache.
    pub cache_misses: u64,
    /// The number of times that a fill ring was not fully refilled because no frame was free.
    pub short_fills: u64,
    /// The number of times that packets waited too long for the worker, so that all its flows moved
    /// to the fast path.
    pub stalls: u64,
    /// The number of times that one of its queues was full, so that those flows moved to the fast
    /// path.
    pub overflows: u64,
    /// ICMP errors generated.
    pub icmp_errors: u64,
    /// The number of ICMP errors that were suppressed, either by the rate limit or because the
    /// offending packet is of a kind that must not trigger an ICMP error.
    pub icmp_errors_suppressed: u64,
}

/// Whether a worker thread is running and responsive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WorkerState {
    /// The worker's heartbeat is recent.
    Alive,
    /// The worker's heartbeat has stopped.
    Unresponsive,
    /// The worker has panicked.
    Exited,
    /// A state that this version does not know.
    #[default]
    #[serde(other)]
    Unknown,
}

impl fmt::Display for WorkerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Alive => "alive",
            Self::Unresponsive => "silent",
            Self::Exited => "ended",
            Self::Unknown => "unknown",
        })
    }
}

/// Packet counters for each verdict of the XDP and tc programs. Every field except `redirected`,
/// `passed` and `stale` counts dropped packets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BpfVerdicts {
    /// Redirected to a worker.
    pub redirected: u64,
    /// Packets that were passed to the kernel because they are not overlay traffic.
    pub passed: u64,
    /// Passed to the kernel, because no worker was running.
    pub stale: u64,
    /// Packets that were dropped because no worker was running and the agent is configured to fail
    /// closed.
    pub fail_closed: u64,
    /// A pod used a spoofed source MAC or IP address.
    pub spoofed: u64,
    /// The node that sent a VXLAN packet does not own the inner source address.
    pub unknown_vtep: u64,
    /// A pod sent a packet to a node's VXLAN port.
    pub tunnel_from_pod: u64,
    /// Packets that were dropped because they needed to be forwarded by the kernel, and their
    /// overlay network has no kernel fallback.
    pub no_kernel_fallback: u64,
    /// A pod sent a multicast or broadcast packet that is not neighbour discovery.
    pub multicast: u64,
    /// The frame had a VLAN tag.
    pub vlan_tagged: u64,
    /// A VXLAN packet's payload was not IP, or had a truncated header.
    pub malformed: u64,
    /// A VXLAN packet's outer destination MAC was not the underlay interface's.
    pub foreign_mac: u64,
    /// A worker sent the packet to an interface that had been removed.
    pub port_gone: u64,
    /// Packets that were dropped because a network policy isolates their pod and no nftables rule
    /// evaluated them.
    pub no_policy_rules: u64,
    /// The packet needed the kernel, but only the fast path knew its NodePort connection yet.
    #[serde(default)]
    pub awaits_conntrack: u64,
}

impl BpfVerdicts {
    /// Returns the sum of the drop counters.
    pub const fn dropped(&self) -> u64 {
        self.fail_closed
            + self.spoofed
            + self.unknown_vtep
            + self.tunnel_from_pod
            + self.no_kernel_fallback
            + self.multicast
            + self.vlan_tagged
            + self.malformed
            + self.foreign_mac
            + self.port_gone
            + self.no_policy_rules
            + self.awaits_conntrack
    }
}

/// The number of packets that each datapath handled during a recent interval.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecentTraffic {
    /// The length of the interval, in seconds.
    pub seconds: u64,
    /// Packets that the eBPF fast path forwarded.
    pub fast_path: u64,
    /// Packets that workers received.
    pub workers: u64,
    /// Packets from pods and from the tunnel that were passed to the kernel.
    pub kernel: u64,
    /// Dropped packets by reason, excluding those that network policies denied.
    pub drops: BTreeMap<String, u64>,
}

/// The number of Services that a node load-balances.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceCounts {
    /// The number of Services.
    pub count: usize,
    /// The number of Services that have a port without endpoints.
    pub without_endpoints: usize,
}

/// The routes, VXLAN devices and nftables rules with which the kernel forwards pod traffic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KernelFallback {
    /// The names of the VXLAN devices, joined into one string. `None` if there is no device.
    pub device: Option<String>,
    /// Whether the agent reuses a VXLAN device that already existed, instead of creating its own.
    pub adopted: bool,
    /// Descriptions of the current problems.
    pub problems: Vec<String>,
    /// Informational messages that need no action.
    pub notes: Vec<String>,
    /// The number of kernel objects, such as routes, that the agent has added or restored after it
    /// first finished configuring the kernel fallback.
    pub added: u64,
}

/// A node's DNS server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DnsServer {
    /// The addresses and ports on which the server listens.
    pub listening: Vec<String>,
    /// The addresses and ports of the default upstream servers.
    pub upstreams: Vec<String>,
    /// The number of queries by outcome, such as `cluster` or `forwarded`.
    pub queries: BTreeMap<String, u64>,
}

/// The addresses of `LoadBalancer` Services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadBalancer {
    /// The number of Services that have a load-balancer IP.
    pub services: usize,
    /// The IPs that this node announces with ARP and NDP.
    pub announced: Vec<IpAddr>,
    /// The IPs that this node does not announce, or only as a last resort.
    pub withheld: Vec<WithheldIp>,
}

/// A load-balancer IP whose traffic a node leaves to other nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WithheldIp {
    /// The IP.
    pub address: IpAddr,
    /// Whether the node still has a BGP route for it, with the lowest preference.
    pub last_resort: bool,
    /// The reason.
    pub reason: String,
}

/// The gateways of the egress policies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Egress {
    /// Each gateway of each valid policy.
    pub gateways: Vec<EgressGateway>,
    /// The new connections that this node, as a gateway, has dropped for lack of a source port.
    pub exhausted_ports: u64,
}

/// One gateway of a CiliumEgressGatewayPolicy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressGateway {
    /// The policy's name.
    pub policy: String,
    /// The node that serves the gateway, if any.
    pub node: Option<String>,
    /// The egress IPs, as far as this node knows them.
    pub addresses: Vec<IpAddr>,
}
