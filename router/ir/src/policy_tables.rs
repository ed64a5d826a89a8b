//! Network policies in the form that the eBPF programs evaluate
//! (`router/bpf/policy/policy_rules.h`).
//!
//! The tables cover TCP and UDP between pods, and have a bounded size. They never allow more than
//! the [`Policies`](crate::Policies) that they come from. nftables evaluates what they leave out.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use crate::{PolicyAction, Protocol};

/// A rule with one range of peers and one range of ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableRule {
    /// The peer's possible addresses.
    pub peers: RangeInclusive<IpAddr>,
    /// The pod set that the peer must also be in, or [`PolicyTables::ANY_PEER`].
    pub pod_set: u8,
    /// The protocol, or `None` for both TCP and UDP.
    pub protocol: Option<Protocol>,
    /// The server's possible ports.
    pub ports: RangeInclusive<u16>,
    /// The action. `Deny` leaves the connection to nftables, as the end of the list does.
    pub action: PolicyAction,
    /// Whether the rule is in the Admin tier, the rest of which `Pass` skips.
    pub is_admin: bool,
}

/// The rules of a node's pods, and the peers that they select. Clones share their contents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyTables {
    /// The ingress and the egress rules of each selected pod. The first matching rule decides.
    pub rules: OrdMap<IpAddr, [Arc<[TableRule]>; 2]>,
    /// The pod sets, by number. A peer's identity consists of the sets that contain it.
    pub pod_sets: OrdMap<u8, OrdSet<IpAddr>>,
}

impl PolicyTables {
    /// The maximum number of rules per pod address and direction.
    pub const MAX_RULES: usize = 64;
    /// The maximum total size of the pod sets.
    pub const MAX_MEMBERS: usize = 65_536;
    /// The number of the implicit set that contains every address.
    pub const ANY_PEER: u8 = 0;
}
