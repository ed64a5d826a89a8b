//! Maps addresses to remote nodes by longest-prefix match.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use ahash::HashMap;
use ipnet::IpNet;
use viaduct_ir::{gateway_address, last_address};
use viaduct_router::node_number;

use crate::orchestrator::StateSnapshot;

/// A prefix and the remote node that owns it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CachedRoute {
    pub(crate) prefix: IpNet,
    /// The node's name, or its VTEP address if the name is unknown.
    pub(crate) node: Arc<str>,
    pub(crate) vtep: IpAddr,
    /// Whether the prefix starts with an address of the node itself.
    starts_with_host: bool,
}

impl CachedRoute {
    /// Returns whether `address` is the node's own, its overlay address or one for SNAT.
    pub(crate) fn is_host(&self, address: IpAddr) -> bool {
        let snat = [gateway_address, last_address].map(|it| it(&[self.prefix], address.is_ipv6()));
        self.starts_with_host && (address == self.prefix.network() || snat.contains(&Some(address)))
    }
}

/// The routes of one network.
#[derive(Default)]
pub(super) struct CachedRoutes {
    by_prefix: HashMap<IpNet, Arc<CachedRoute>>,
    /// The distinct prefix lengths in `by_prefix`.
    lengths: BTreeSet<u8>,
    /// Node names, by the number that identifies the node in the eBPF programs.
    nodes: HashMap<u32, Arc<str>>,
}

impl CachedRoutes {
    /// Builds the routes of every network, in configuration order.
    pub(super) fn from_state(state: &StateSnapshot) -> Vec<Self> {
        let networks = state.desired.config().networks.len();
        let mut all: Vec<Self> = (0..networks).map(|_| Self::default()).collect();
        let wanted = &state.merged.wanted;
        for (route, origin) in wanted.routes.iter().zip(&wanted.origins) {
            let node = origin.node.clone();
            let node: Arc<str> = node.unwrap_or_else(|| route.vtep.to_string()).into();
            let Some(network) = all.get_mut(route.network) else {
                continue;
            };
            let number = node_number(route.vtep);
            network.nodes.insert(number, Arc::clone(&node));
            // The remote host sends from these addresses.
            let own = route.ips().in_cluster().map(IpNet::from);
            for prefix in route.prefixes.iter().copied().chain(own) {
                let route = CachedRoute {
                    prefix,
                    node: Arc::clone(&node),
                    vtep: route.vtep,
                    starts_with_host: prefix.prefix_len() < prefix.max_prefix_len()
                        || route.ips().in_cluster().any(|it| it == prefix.addr()),
                };
                network.lengths.insert(prefix.prefix_len());
                network.by_prefix.insert(prefix, Arc::new(route));
            }
        }
        all
    }

    /// Returns the route with the longest prefix that contains `address`.
    pub(super) fn lookup(&self, address: IpAddr) -> Option<&Arc<CachedRoute>> {
        self.lengths.iter().rev().find_map(|length| {
            let prefix = IpNet::new(address, *length).ok()?;
            self.by_prefix.get(&prefix.trunc())
        })
    }

    /// Returns whether any route points to a node with this name.
    pub(super) fn has_node(&self, named: &str) -> bool {
        self.nodes.values().any(|it| **it == *named)
    }

    pub(super) fn node(&self, number: u32) -> Option<&Arc<str>> {
        self.nodes.get(&number)
    }
}
