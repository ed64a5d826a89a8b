//! Builds and sorts the rows of the `viaduct top` table.

use std::cmp::Reverse;

use viaduct_api::interfaces::InterfaceState;
use viaduct_daemon::report::{NodeRates, PeerRates, PodRates, TrafficRates};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SortOrder {
    Packets,
    Bits,
    Drops,
    Name,
}

impl SortOrder {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Packets => "packets",
            Self::Bits => "bits",
            Self::Drops => "drops",
            Self::Name => "name",
        }
    }
}

/// A table row for one pod or remote node.
pub(super) struct TrafficRow<'a> {
    pub(super) name: &'a str,
    pub(super) state: &'a str,
    /// The pod's interface, or the node's address.
    pub(super) detail: &'a str,
    pub(super) is_unhealthy: bool,
    /// Traffic rates, or `None` if they are not counted for this row.
    pub(super) traffic: Option<TrafficRates>,
}

impl<'a> TrafficRow<'a> {
    fn from_pod(pod: &'a PodRates) -> Self {
        Self {
            name: &pod.name,
            state: pod.state.as_str(),
            detail: &pod.interface,
            is_unhealthy: pod.state == InterfaceState::Down,
            traffic: Some(pod.traffic),
        }
    }

    fn from_node(node: &'a PeerRates) -> Self {
        let is_bad = node.problem.is_some();
        Self {
            name: &node.name,
            state: if is_bad { "fault" } else { "ok" },
            detail: &node.address,
            is_unhealthy: is_bad,
            traffic: node.traffic,
        }
    }
}

/// Returns the rows for all pods, or for remote nodes if `show_nodes` is set, sorted by `order`.
pub(super) fn sorted_rows(
    moment: &NodeRates,
    show_nodes: bool,
    order: SortOrder,
    reversed: bool,
) -> Vec<TrafficRow<'_>> {
    let mut all: Vec<_> = if show_nodes {
        moment.nodes.iter().map(TrafficRow::from_node).collect()
    } else {
        moment.pods.iter().map(TrafficRow::from_pod).collect()
    };
    all.sort_by(|a, b| a.name.cmp(b.name));
    let key = |it: &TrafficRow<'_>| {
        let TrafficRates { from, to, drops } = it.traffic.unwrap_or_default();
        match order {
            SortOrder::Packets => from.packets + to.packets,
            SortOrder::Bits => from.bits + to.bits,
            SortOrder::Drops => drops,
            SortOrder::Name => 0,
        }
    };
    all.sort_by_key(|it| Reverse(key(it)));
    if reversed {
        all.reverse();
    }
    all
}
