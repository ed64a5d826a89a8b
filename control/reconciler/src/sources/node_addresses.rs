//! Adds the addresses in a Node object to the routes to that node.
//!
//! A node announces only its VTEP IPs. It replies to other nodes' pods through the tunnel, from
//! whichever address the pod contacted. Anti-spoofing must therefore accept its other addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::{ClusterNode, Merger, RejectedEntry, Source};
use crate::options::unusable_vtep;

/// The maximum number of addresses that are copied from one Kubernetes Node object into the routes
/// to that node.
pub const MAX_ADDED_ADDRESSES: usize = 16;

impl Merger<'_> {
    /// Adds the `InternalIP` and `ExternalIP` addresses of each Kubernetes Node to the route to
    /// that node in the default network. Call this method after all routes have been merged.
    ///
    /// An address is skipped if a route already has it, or if several Nodes list it. Nodes share
    /// addresses behind one NAT gateway, and on host-local bridges.
    pub(super) fn add_node_addresses(&mut self) {
        let sources = self.sources;
        let Some(nodes) = &sources.cluster else {
            return;
        };
        let routed = self
            .merged
            .routes
            .iter()
            .flat_map(|it| it.ips().identifying());
        let mut taken: BTreeSet<IpAddr> = routed.chain(sources.own.iter()).collect();
        let mut first_listed_by = BTreeMap::new();
        // A dead Node may outlive its machine, whose successor lists the same addresses.
        let is_dead = |node: &ClusterNode| node.ready == Some(false);
        let living = nodes.iter().filter(|it| !is_dead(it));
        let living: BTreeSet<IpAddr> = living.flat_map(|it| it.ips().listed()).collect();
        let claimed = |node: &ClusterNode| {
            let addresses = node.ips().listed();
            addresses
                .filter(|it| !is_dead(node) || !living.contains(it))
                .collect::<Vec<_>>()
        };
        for node in nodes {
            for address in claimed(node) {
                if *first_listed_by.entry(address).or_insert(&node.name) != &node.name {
                    taken.insert(address);
                }
            }
        }
        let mut by_node = BTreeMap::new();
        for node in nodes.iter().filter(|it| it.name != sources.node) {
            let mut added: Vec<IpAddr> = claimed(node)
                .into_iter()
                .filter(|it| taken.insert(*it) && self.may_use(node, *it))
                .collect();
            if let Some(first_ignored) = added.get(MAX_ADDED_ADDRESSES) {
                self.rejected.push(RejectedEntry {
                    node: node.name.clone(),
                    what: format!("the Node's addresses from {first_ignored} on"),
                    why: format!(
                        "only {MAX_ADDED_ADDRESSES} secondary addresses are reachable from other \
                         nodes' pods without masquerading"
                    ),
                    source: Source::Kubernetes,
                    mend: None,
                    notice: true,
                });
                added.truncate(MAX_ADDED_ADDRESSES);
            }
            let is_primary = |it: &IpAddr| node.ips().primary.contains(it);
            by_node.insert(&node.name, added.into_iter().partition(is_primary));
        }
        for (route, origin) in self.merged.routes.iter_mut().zip(&self.merged.origins) {
            if route.network == 0
                && let Some(added) = origin.node.as_ref().and_then(|it| by_node.remove(it))
            {
                (route.primary_ips, route.external_ips) = added;
            }
        }
    }

    /// Returns whether `address` is a valid underlay address for `node`. A node's allowlist in the
    /// configuration overrides its Node object.
    fn may_use(&self, node: &ClusterNode, address: IpAddr) -> bool {
        let grant = self.secondary_rules.nodes.get(&node.name);
        let allowlist = grant.and_then(|it| it.addresses.as_ref());
        unusable_vtep(address).is_none()
            && self.cluster_prefix_of(address).is_none()
            && allowlist.is_none_or(|list| list.iter().any(|it| it.contains(&address)))
    }
}
