//! The gateway addresses, to which nodes with Cilium's policies SNAT external clients.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use viaduct_ir::{PolicyPeers, RuleMatch, changes, gateway_address};
use viaduct_model::{Cluster, ObjectName, Objects, Pod};

/// The gateway addresses of all nodes.
#[derive(Debug, Default)]
pub(crate) struct Gateways {
    all: BTreeSet<IpAddr>,
    /// Whether any node is known to have Cilium's policies on.
    is_on: bool,
    /// The addresses that pods have. A node drops external clients rather than SNAT to one.
    pub(crate) taken: BTreeSet<IpAddr>,
}

impl Gateways {
    /// Reads the Nodes. Returns whether the addresses or the setting have changed.
    ///
    /// One node's setting counts for all, so that the rules are ready before the next node SNATs.
    pub(crate) fn update_nodes(&mut self, cluster: &Cluster) -> bool {
        let mut vteps = cluster.nodes.values().filter_map(|it| it.vtep.as_ref());
        // The host's addresses are known only if Cilium's policies are on.
        let is_on = !cluster.host.1.is_empty() || vteps.any(|it| it.snat_to_gateway);
        let nodes = cluster.nodes.values();
        let all = nodes.flat_map(|it| [false, true].map(|v6| gateway_address(&it.prefixes, v6)));
        let has_changed = std::mem::replace(&mut self.all, all.flatten().collect()) != self.all;
        if has_changed {
            self.find_taken(&cluster.pods);
        }
        std::mem::replace(&mut self.is_on, is_on) != is_on || has_changed
    }

    /// Reads the changed Pods. Returns whether `taken` has changed.
    pub(crate) fn update_pods(&mut self, [old, new]: [&Objects<ObjectName, Pod>; 2]) -> bool {
        let pods = changes(old, new).flat_map(|it| it.1.into_iter().chain(it.2));
        let mut addresses = pods.flat_map(|it| &it.addresses);
        addresses.any(|it| self.all.contains(it)) && self.find_taken(new)
    }

    fn find_taken(&mut self, pods: &Objects<ObjectName, Pod>) -> bool {
        let pods = pods.values().filter(|it| !it.host_network);
        let addresses = pods.flat_map(|it| &it.addresses).copied();
        let taken = addresses.filter(|it| self.all.contains(it)).collect();
        std::mem::replace(&mut self.taken, taken) != self.taken
    }

    /// Widens each overlay address in the CIDRs of `rules` to cover the node's gateway address. An
    /// `ipBlock` thus treats SNATed clients alike with and without Cilium's policies.
    pub(crate) fn include_in(&self, rules: &mut [RuleMatch]) {
        for peers in rules.iter_mut().flat_map(|it| &mut it.peers) {
            if let PolicyPeers::Block { prefix, except } = peers {
                *prefix = self.widened(*prefix, false).unwrap_or(*prefix);
                for cidr in except.iter_mut() {
                    *cidr = self.widened(*cidr, true).unwrap_or(*cidr);
                }
            }
        }
    }

    fn widened(&self, cidr: IpNet, denies: bool) -> Option<IpNet> {
        let pair = cidr.supernet()?;
        let (overlay, gateway) = (IpNet::from(pair.network()), pair.broadcast());
        let is_free = !self.taken.contains(&gateway);
        // The annotation can be late, and a Pod object can be stale, so a denial needs only one.
        let is_source = if denies {
            self.is_on || is_free
        } else {
            self.is_on && is_free
        };
        (cidr == overlay && self.all.contains(&gateway) && is_source).then_some(pair)
    }
}
