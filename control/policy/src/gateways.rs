//! The gateway addresses, to which nodes with Cilium's policies SNAT external clients, and
//! the podCIDRs' last addresses, to which they SNAT granted sources.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use viaduct_ir::{PolicyPeers, RuleMatch, changes, gateway_address, last_address};
use viaduct_model::{Cluster, ObjectName, Objects, Pod};

/// The last address of a node's podCIDR.
#[derive(Debug, PartialEq, Eq)]
struct LastAddress {
    address: IpAddr,
    /// Whether the node advertises that its granted sources have this address.
    is_advertised: bool,
}

/// The gateway and last addresses of all nodes.
#[derive(Debug, Default)]
pub(crate) struct Gateways {
    by_gateway: BTreeMap<IpAddr, LastAddress>,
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
        let found = cluster.nodes.values().flat_map(|node| {
            [false, true].map(|ipv6| {
                let last = LastAddress {
                    address: last_address(&node.prefixes, ipv6)?,
                    is_advertised: node.vtep.as_ref().is_some_and(|it| it.snat_grants_to_last),
                };
                Some((gateway_address(&node.prefixes, ipv6)?, last))
            })
        });
        let found = found.flatten().collect();
        let has_changed = std::mem::replace(&mut self.by_gateway, found) != self.by_gateway;
        if has_changed {
            let pairs = self.by_gateway.iter();
            self.all = pairs.flat_map(|(it, last)| [*it, last.address]).collect();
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

    /// Returns the addresses to deny for the granted sources of the node that has `gateway`. The
    /// last address is always among them, because the annotation can be late.
    pub(crate) fn granted_sources(&self, gateway: IpAddr) -> impl Iterator<Item = IpAddr> {
        let last = self.by_gateway.get(&gateway);
        let gateway = last.filter(|it| !it.is_advertised).map(|_| gateway);
        let both = gateway.into_iter().chain(last.map(|it| it.address));
        both.filter(|it| !self.taken.contains(it))
    }

    /// Widens each overlay address in the CIDRs of `rules` to cover the node's gateway address, and
    /// that to cover its last address. An `ipBlock` thus treats SNATed clients alike with and
    /// without Cilium's policies.
    pub(crate) fn include_in(&self, rules: &mut [RuleMatch]) {
        for rule in rules {
            let mut added = Vec::new();
            for peers in &mut rule.peers {
                let PolicyPeers::Block { prefix, except } = peers else {
                    continue;
                };
                *prefix = self.widened(*prefix, false).unwrap_or(*prefix);
                for cidr in except.iter_mut() {
                    *cidr = self.widened(*cidr, true).unwrap_or(*cidr);
                }
                let excepted = except.iter().filter_map(|it| self.missing_last(*it, true));
                let excepted: Vec<_> = excepted.collect();
                let allowed = self.missing_last(*prefix, false);
                added.extend(allowed.filter(|it| !excepted.contains(it)));
                except.extend(excepted.into_iter().filter(|it| prefix.contains(it)));
            }
            let blocks = added.into_iter().map(|prefix| PolicyPeers::Block {
                prefix,
                except: Vec::new(),
            });
            rule.peers.extend(blocks);
        }
    }

    /// Returns the last address of the podCIDR, if `cidr` has only its gateway address.
    fn missing_last(&self, cidr: IpNet, denies: bool) -> Option<IpNet> {
        let mut gateways = self.by_gateway.range(cidr.network()..=cidr.broadcast());
        let last = gateways.next()?.1.address;
        (!cidr.contains(&last) && self.is_source(last, denies)).then(|| last.into())
    }

    fn widened(&self, cidr: IpNet, denies: bool) -> Option<IpNet> {
        let pair = cidr.supernet()?;
        let (overlay, gateway) = (IpNet::from(pair.network()), pair.broadcast());
        let is_node = cidr == overlay && self.by_gateway.contains_key(&gateway);
        (is_node && self.is_source(gateway, denies)).then_some(pair)
    }

    /// Returns whether a rule has to take `address` for SNATed clients.
    fn is_source(&self, address: IpAddr, denies: bool) -> bool {
        let is_free = !self.taken.contains(&address);
        // The annotation can be late, and a Pod object can be stale, so a denial needs only one.
        if denies {
            self.is_on || is_free
        } else {
            self.is_on && is_free
        }
    }
}
