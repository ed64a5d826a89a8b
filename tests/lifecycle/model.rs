//! The cluster's state, and the nodes and backends that the manual promises for it. No I/O.

use std::collections::BTreeSet;

/// A Deployment behind a `Cluster` Service.
pub(super) const CLUSTER: usize = 0;
/// A DaemonSet behind a `Local` Service.
pub(super) const DAEMON_SET: usize = 1;
/// A Deployment of one pod behind a `Local` Service.
pub(super) const SINGLE: usize = 2;
/// The index of the node that is drained, and that fails.
pub(super) const VICTIM: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Announcement {
    Bgp { bfd: bool },
    Layer2 { gossip: bool },
}

#[derive(Clone, Copy)]
pub(super) struct Variant {
    pub(super) announcement: Announcement,
    pub(super) forwarding: &'static str,
    pub(super) on_cordon: Option<&'static str>,
}

impl Variant {
    pub(super) fn is_bgp(self) -> bool {
        matches!(self.announcement, Announcement::Bgp { .. })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Endpoint {
    Ready,
    Terminating,
    Absent,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kubelet {
    Ready,
    ShuttingDown,
    Unreachable,
}

#[derive(Clone)]
pub(super) struct Model {
    pub(super) variant: Variant,
    /// The state of each pod in each Service.
    pub(super) endpoints: [[Endpoint; 6]; 3],
    // The state of the victim.
    pub(super) is_up: bool,
    pub(super) cordoned: bool,
    pub(super) kubelet: Kubelet,
}

fn node_of(pod: usize) -> usize {
    pod % 3
}

impl Model {
    pub(super) fn new(variant: Variant) -> Self {
        Self {
            variant,
            endpoints: [[Endpoint::Absent; 6]; 3],
            is_up: true,
            cordoned: false,
            kubelet: Kubelet::Ready,
        }
    }

    pub(super) fn set(&mut self, services: &[usize], pod: usize, state: Endpoint) {
        for service in services {
            self.endpoints[*service][pod] = state;
        }
    }

    /// Does what the control plane does when the victim's kubelet stops reporting.
    pub(super) fn time_out_node(&mut self) {
        self.kubelet = Kubelet::Unreachable;
        for pod in (0..6).filter(|it| node_of(*it) == VICTIM) {
            self.set(&[CLUSTER, DAEMON_SET, SINGLE], pod, Endpoint::Absent);
        }
    }

    pub(super) fn is_alive(&self, service: usize, pod: usize) -> bool {
        self.endpoints[service][pod] != Endpoint::Absent && (self.is_up || node_of(pod) != VICTIM)
    }

    /// Returns the pods that get new connections.
    pub(super) fn backends(&self, service: usize) -> BTreeSet<usize> {
        let pods = |state| (0..6).filter(move |it| self.endpoints[service][*it] == state);
        match pods(Endpoint::Ready).next() {
            Some(_) => pods(Endpoint::Ready).collect(),
            None => pods(Endpoint::Terminating).collect(),
        }
    }

    /// Returns the nodes that a router uses, or among which layer 2 elects one.
    pub(super) fn announcers(&self, service: usize) -> BTreeSet<usize> {
        let mut nodes: BTreeSet<_> = match service {
            CLUSTER => (0..3).collect(),
            _ => self.backends(service).into_iter().map(node_of).collect(),
        };
        let cordon_moves = match self.variant.on_cordon {
            None => self.variant.is_bgp() && service == CLUSTER,
            Some(value) => value == "move",
        };
        let is_leaving = self.kubelet == Kubelet::ShuttingDown || (self.cordoned && cordon_moves);
        if !self.is_up || (is_leaving && nodes.len() > 1) {
            nodes.remove(&VICTIM);
        }
        nodes
    }

    /// Returns whether every new connection finds a live backend.
    pub(super) fn is_served(&self, service: usize) -> bool {
        if service != CLUSTER {
            return !self.announcers(service).is_empty();
        }
        let backends = self.backends(service);
        !backends.is_empty() && backends.iter().all(|it| self.is_alive(service, *it))
    }

    /// Returns whether a connection survives a move to another node. It opened with `backends`.
    pub(super) fn survives_move(&self, service: usize, backends: &BTreeSet<usize>) -> bool {
        self.variant.forwarding == "dsr"
            && service == CLUSTER
            && self.backends(service) == *backends
    }
}
