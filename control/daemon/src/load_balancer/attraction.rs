//! Decides whether a node attracts a load-balancer IP's traffic. BGP, ARP, NDP and `route_table`
//! all follow [`attraction`].
//!
//! A node withdraws an IP only when it cannot or must not serve it. A node that may stop soon
//! becomes a last resort instead, because it can be the only one left. In particular a cordon only
//! stops scheduling, and says nothing about a shutdown.

use std::time::Duration;

use viaduct_config::{LoadBalancerConfig, OnCordon};
use viaduct_gossip::Exclusion;
use viaduct_model::{Endpoint, Node};
use viaduct_reconciler::AgentStatus;

use crate::state::merge::MergeResult;

/// A shorter loss of the underlay moves no traffic, because a move resets connections.
const FLAP: Duration = Duration::from_secs(1);

/// Whether a node attracts an IP's traffic, and why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Attraction {
    Preferred,
    /// The node gets traffic only while no node is preferred.
    LastResort(&'static str),
    Withdrawn(&'static str),
}

/// How an IP is announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Channel {
    Bgp,
    /// ARP, NDP or `route_table`.
    Other,
}

/// The backends that a node has for an IP, in the IP's family, from worst to best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Backends {
    #[default]
    None,
    /// Local backends that terminate, but still serve.
    Terminating,
    Ready,
    /// `externalTrafficPolicy: Cluster`: the node needs none of its own.
    ClusterWide,
}

impl Backends {
    pub(super) fn of(endpoint: &Endpoint) -> Self {
        match (endpoint.ready, endpoint.ending) {
            (true, _) => Self::Ready,
            (false, true) => Self::Terminating,
            (false, false) => Self::None,
        }
    }
}

/// An exit of the agent that is not a plain restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Departure {
    /// The node is drained and no restart is under way, so a shutdown may follow.
    Possible,
    /// The node is about to stop forwarding.
    Certain,
}

/// The facts that only the node itself knows. Other nodes assume the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LocalFacts {
    pub(crate) underlay_down: bool,
    pub(crate) departure: Option<Departure>,
    pub(crate) exclusion: Option<Exclusion>,
}

impl LocalFacts {
    pub(crate) fn new(
        agent: &AgentStatus,
        merged: &MergeResult,
        departure: Option<Departure>,
    ) -> Self {
        Self {
            underlay_down: agent.underlay_lost.is_some_and(|it| it.elapsed() >= FLAP),
            departure,
            exclusion: merged.exclusion,
        }
    }
}

/// Returns whether a node is cordoned or being deleted.
pub(crate) fn is_drained(node: &Node) -> bool {
    node.unschedulable || node.leaving
}

/// Decides whether `node` attracts the traffic of an IP for which it has `backends`.
pub(crate) fn attraction(
    config: &LoadBalancerConfig,
    channel: Channel,
    node: &Node,
    facts: LocalFacts,
    backends: Backends,
) -> Attraction {
    use Attraction::{LastResort, Preferred, Withdrawn};
    let is_cluster_wide = backends == Backends::ClusterWide;
    let moves = config.on_cordon == OnCordon::Move || (channel == Channel::Bgp && is_cluster_wide);
    if let Some(exclusion) = facts.exclusion {
        Withdrawn(exclusion.reason())
    } else if node.excluded && !config.ignore_exclude_label {
        Withdrawn("the Node has the label exclude-from-external-load-balancers")
    } else if facts.departure == Some(Departure::Certain) {
        Withdrawn("the node is shutting down")
    } else if backends == Backends::None {
        Withdrawn("no local backend in this IP family")
    } else if facts.underlay_down && is_cluster_wide {
        Withdrawn("the underlay is down")
    } else if facts.underlay_down {
        LastResort("the underlay is down")
    } else if node.shutting_down || facts.departure.is_some() {
        LastResort("the node is shutting down")
    } else if backends == Backends::Terminating {
        LastResort("the local backends are terminating")
    } else if node.network == Some(false) {
        LastResort("the Node is NetworkUnavailable")
    } else if moves && node.leaving {
        LastResort("the Node is being deleted")
    } else if moves && node.unschedulable && config.on_cordon != OnCordon::Keep {
        LastResort("the Node is cordoned")
    } else {
        Preferred
    }
}
