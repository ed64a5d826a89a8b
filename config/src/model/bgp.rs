//! The configuration of the BGP speaker. The keys are those of MetalLB's BGPPeer,
//! BGPAdvertisement and BFDProfile, in snake case.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use crate::selector::LabelSelectors;

/// The `[bgp]` table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BgpConfig {
    /// The routers, at least one. Their names are unique.
    pub peers: Vec<BgpPeerConfig>,
    /// The advertisements, at least one.
    pub advertisements: Vec<BgpAdvertisementConfig>,
    /// The BFD profiles. Their names are unique.
    pub bfd_profiles: Vec<BfdProfileConfig>,
}

/// The settings of a BFD session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BfdProfileConfig {
    /// The name by which peers refer to the profile.
    pub name: String,
    /// The shortest interval between the router's packets.
    pub receive_interval_ms: u32,
    /// The shortest interval between the node's packets.
    pub transmit_interval_ms: u32,
    /// The number of lost packets after which the router declares the node down.
    pub detect_multiplier: u8,
    /// Whether only the router starts the session.
    pub passive_mode: bool,
}

/// A router to which nodes connect. Times are in seconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BgpPeerConfig {
    /// The name in advertisements, reports and metrics.
    pub name: String,
    /// The nodes' AS number.
    pub my_asn: u32,
    /// The router's AS number.
    pub peer_asn: u32,
    /// The router's address and port.
    pub address: SocketAddr,
    /// The local address of the connection, in the family of `address`.
    pub source_address: Option<IpAddr>,
    /// The node's BGP identifier.
    pub router_id: Option<Ipv4Addr>,
    /// The proposed hold time.
    pub hold_time: u16,
    /// The KEEPALIVE interval.
    pub keepalive_time: Option<u16>,
    /// The restart time, or `None` if graceful restart is off.
    pub restart_time: Option<u16>,
    /// Whether an eBGP peer may be more than one hop away.
    pub ebgp_multihop: bool,
    /// The BFD profile, or `None` if BFD is off.
    pub bfd: Option<BfdProfileConfig>,
    /// The absolute path of the file with the TCP MD5 password.
    pub password_file: Option<PathBuf>,
    /// The nodes that connect to this router.
    pub node_selectors: LabelSelectors,
}

/// A set of prefixes to announce, with their attributes. An empty list of names means all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BgpAdvertisementConfig {
    /// Whether the prefixes are the node's podCIDRs instead of load-balancer IPs.
    pub pod_cidrs: bool,
    /// The names of the pools whose IPs are announced.
    pub ip_address_pools: Vec<String>,
    /// The names of the peers that receive the routes.
    pub peers: Vec<String>,
    /// The nodes that announce the routes.
    pub node_selectors: LabelSelectors,
    /// The Services whose IPs are announced.
    pub service_selectors: LabelSelectors,
    /// The communities (RFC 1997).
    pub communities: BTreeSet<u32>,
    /// The large communities (RFC 8092).
    pub large_communities: BTreeSet<[u32; 3]>,
    /// The LOCAL_PREF for iBGP peers.
    pub local_pref: u32,
    /// The prefix lengths for IPv4 and IPv6. No such prefix reaches beyond a selected pool.
    pub aggregation_lengths: [u8; 2],
}

impl BgpAdvertisementConfig {
    /// Returns whether the advertisement covers the pool with this name.
    pub fn has_pool(&self, name: &str) -> bool {
        self.ip_address_pools.is_empty() || self.ip_address_pools.iter().any(|it| it == name)
    }
}
