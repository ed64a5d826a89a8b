//! Finds the domain names that a flow's client has resolved to the server's address.

use std::net::IpAddr;
use std::sync::Arc;

use ahash::{HashMap, RandomState};
use viaduct_ir::ResolvedName;

use super::endpoint::FlowEndpoint;
use crate::ipcache::names_of;
use crate::orchestrator::StateSnapshot;

/// The most names that a flow or a history record keeps. Verdicts on flows use all names.
pub(super) const MAX_NAMES: usize = 32;

/// Some names of one address.
#[derive(Default)]
pub(super) struct NameList {
    pub(super) names: Vec<ResolvedName>,
    /// Identifies the list in the verdict cache, because an address can have thousands of names.
    pub(super) hash: u64,
}

/// The names that one pod has resolved to one address.
#[derive(Default)]
pub(super) struct PeerNames {
    /// The names that admit new connections.
    pub(super) current: NameList,
    /// Those names and then the expired ones, which admit only open connections.
    pub(super) all: NameList,
}

impl PeerNames {
    /// Stores the names in `server`. It keeps its earlier names if the agent has forgotten them.
    pub(super) fn label(&self, server: &mut FlowEndpoint) {
        if !self.all.names.is_empty() {
            let names = self.all.names.chunk_by(|a, b| a.name == b.name);
            server.names = names
                .take(MAX_NAMES)
                .map(|it| Arc::clone(&it[0].name))
                .collect();
        }
    }
}

/// The names for one batch of flows or packets. It limits contention with the DNS proxy.
#[derive(Default)]
pub(super) struct NameCache {
    by_ends: HashMap<[IpAddr; 2], PeerNames>,
    none: PeerNames,
    hasher: RandomState,
}

impl NameCache {
    pub(super) fn clear(&mut self) {
        self.by_ends = HashMap::default();
    }

    pub(super) fn get(&mut self, state: &StateSnapshot, ends: [&FlowEndpoint; 2]) -> &PeerNames {
        // Policies see a Service's backend, which the Service's name does not allow.
        let (from, to) = (ends[0], ends[1].policy_target());
        let (Some(domains), Some(pod), false) = (&state.domains, &from.owner.pod, from.spoofed)
        else {
            return &self.none;
        };
        let entry = self.by_ends.entry([from.address, to.address]);
        entry.or_insert_with(|| {
            let [current, expired] = names_of(domains, pod, to.address);
            let [all, current] = [[&*current, &expired].concat(), current].map(|names| NameList {
                hash: self.hasher.hash_one(&names),
                names,
            });
            PeerNames { current, all }
        })
    }
}
