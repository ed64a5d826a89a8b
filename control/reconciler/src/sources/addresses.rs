//! Assigns underlay addresses and VTEP MACs to nodes.
//!
//! No node can have an address inside a cluster prefix. This node's own addresses and those of
//! static routes take precedence. A node may use its gossip address, and others only if an
//! allowlist permits them. If several nodes claim one address, these criteria decide, in order:
//!
//! 1. The node's own allowlist contains the address.
//! 2. Its Node object is ready, or it meets criterion 5. A dead Node may outlive its machine.
//! 3. Its Node object had the address first, or it meets criterion 5.
//! 4. It is the node's gossip address rather than an additional one.
//! 5. The node is reachable, and its datagrams come from that address.
//! 6. The node has the oldest prefix claim.

use std::collections::BTreeMap;
use std::net::IpAddr;

use viaduct_config::derive_vtep_mac;
use viaduct_encap::MacAddr;
use viaduct_gossip::{NetworkPart, mac_claim_key};

use super::allowlist::Allowlist;
use super::static_entries::{StaticNode, StaticReservations};
use super::{ClusterNode, Merger, NodeAnnouncement, Source};
use crate::options::{MAX_NODE_ROUTES, unusable_vtep};

/// A remote node's membership in one of this node's networks, with the remote node's validated
/// addresses and MAC.
pub(super) struct NetworkMember<'a> {
    /// The node's index in [`Sources::announced`](super::Sources::announced).
    pub(super) node: usize,
    pub(super) network: usize,
    /// The remote node's VTEP IP. `None` if none of the remote node's usable addresses has the same
    /// address family as an address of this node's underlay interface.
    pub(super) vtep: Option<IpAddr>,
    /// The remote node's second VTEP IP, if the node uses a separate VTEP IP for each address
    /// family. This IP is used to reach the pod addresses whose family differs from the family of
    /// `vtep`.
    pub(super) other_vtep: Option<IpAddr>,
    /// The node's additional underlay addresses.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) announced: &'a NetworkPart,
}

impl NetworkMember<'_> {
    /// Returns the node's VTEP MAC for the address family of `vtep`.
    pub(super) const fn mac_over(&self, vtep: IpAddr) -> MacAddr {
        MacAddr(match vtep {
            IpAddr::V4(_) => self.announced.mac,
            IpAddr::V6(_) => self.announced.mac6,
        })
    }
}

/// The sort key that ranks nodes that claim the same address. The node with the lowest key gets the
/// address.
type AddressRank<'a> = (bool, bool, bool, bool, bool, u64, &'a str);

/// Returns the timestamp of the oldest claim that `node` has made to a prefix, or `u64::MAX` if the
/// node claims no prefix.
fn oldest_claim(node: &NodeAnnouncement) -> u64 {
    let networks = node.record.networks().iter();
    let claims = networks.flat_map(|network| network.prefixes.iter().map(|c| (network.vni, c)));
    let ages = claims.map(|(vni, claim)| node.since(vni, claim));
    ages.min().unwrap_or(u64::MAX)
}

impl<'a> Merger<'a> {
    /// Returns the sort key of nodes that have the same VTEP MAC. The lowest key keeps it. No member
    /// can forge the default MAC, which derives from the node's name, or the age of a Node object.
    /// `member` has the contested MAC, and `listed` the Node objects, by name.
    fn mac_rank<'n>(
        &self,
        node: &'n NodeAnnouncement,
        member: Option<&NetworkMember<'_>>,
        listed: &BTreeMap<&str, &ClusterNode>,
    ) -> (bool, bool, bool, u64, &'n str) {
        let name = node.name();
        let is_local = |vni| self.sources.networks.iter().any(|it| it.vni.get() == vni);
        let has_chosen_mac = node.record.networks().iter().any(|it| {
            is_local(it.vni) && [it.mac, it.mac6] != [derive_vtep_mac(name, it.vni).0; 2]
        });
        let mac_age = member.and_then(|it| {
            let key = mac_claim_key(it.announced.vni, it.mac_over(it.vtep?).0);
            node.ages.get(&key).copied()
        });
        (
            has_chosen_mac,
            !listed.contains_key(name),
            listed.get(name).is_some_and(|it| it.has_copied_mac),
            mac_age.unwrap_or_else(|| oldest_claim(node)),
            name,
        )
    }

    /// Validates the addresses and MACs that other nodes announce. Returns one entry for each
    /// combination of a remote node and a local network that the node belongs to.
    pub(super) fn resolve_members(
        &mut self,
        statics: &StaticReservations,
    ) -> Vec<NetworkMember<'a>> {
        let allowed = Allowlist::new(self.sources, &self.sources.rules);
        let owners = self.assign_addresses(statics, &allowed);
        let mut order: Vec<_> = (self.sources.announced.iter().enumerate())
            .filter(|(_, node)| node.name() != self.sources.node)
            .collect();
        let listed = self.sources.cluster.iter().flatten();
        let listed: BTreeMap<_, _> = listed.map(|it| (&*it.name, it)).collect();
        order.sort_by_cached_key(|(_, node)| self.mac_rank(node, None, &listed));
        let mut candidates = Vec::new();
        for (index, node) in order {
            let Some((_, all)) = node.addresses() else {
                continue;
            };
            let mut owned: Vec<IpAddr> = Vec::new();
            for address in all.iter().filter(|a| owners.get(a) == Some(&index)) {
                if !owned.contains(address) {
                    owned.push(*address);
                }
            }
            if owned.is_empty() {
                if all.is_empty() {
                    self.reject_announced(index, &"its VTEP", "the node has no address".to_owned());
                }
                continue;
            }
            let vtep = self.select_vtep(index, &owned, statics);
            let addresses: Vec<_> = (owned.into_iter())
                .filter(|a| vtep.is_some_and(|vtep| vtep != *a && statics.may_have(vtep, *a)))
                .collect();
            let mut seen = Vec::new();
            for announced in node.record.networks() {
                let networks = &self.sources.networks;
                let here = networks.iter().position(|n| n.vni.get() == announced.vni);
                let Some(network) = here else {
                    self.check_unknown_vni(index, node, announced);
                    continue;
                };
                if seen.contains(&network) {
                    let why = "it is listed twice; the first entry is used".to_owned();
                    self.reject_announced(index, &format!("VNI {}", announced.vni), why);
                    continue;
                }
                seen.push(network);
                let part = NetworkMember {
                    node: index,
                    network,
                    vtep,
                    other_vtep: None,
                    addresses: addresses.clone(),
                    announced,
                };
                candidates.push((candidates.len(), node, part));
            }
        }
        candidates.sort_by_cached_key(|(_, node, part)| self.mac_rank(node, Some(part), &listed));
        let mut macs = BTreeMap::new();
        let mut parts = BTreeMap::new();
        for (position, node, mut part) in candidates {
            let (index, vtep) = (part.node, part.vtep);
            if let Some((what, why)) = self.check_member(&part, vtep, statics, &mut macs) {
                self.report_lost_mac(node, &part, &listed);
                self.reject_announced(index, &what, why);
                continue;
            }
            if node.by_family
                && let Some(other) = self.other_family_vtep(&part)
            {
                match self.check_member(&part, Some(other), statics, &mut macs) {
                    Some((what, why)) => self.reject_announced(index, &what, why),
                    None => part.other_vtep = Some(other),
                }
                part.addresses.retain(|address| *address != other);
            }
            parts.insert(position, part);
        }
        parts.into_values().collect()
    }

    /// Reports a conflict if `node` has this node's VTEP MAC, and the other nodes leave it to `node`.
    fn report_lost_mac(
        &mut self,
        node: &NodeAnnouncement,
        part: &NetworkMember<'_>,
        listed: &BTreeMap<&str, &ClusterNode>,
    ) {
        let sources = self.sources;
        let me = sources
            .announced
            .iter()
            .find(|it| it.name() == sources.node);
        let (Some(me), Some(vtep), Some(network)) =
            (me, part.vtep, sources.networks.get(part.network))
        else {
            return;
        };
        let mac = network.vtep_macs.for_underlay(vtep);
        // A node does not announce a new MAC while another node has it.
        let is_held_back = me.record.networks().iter().any(|it| {
            let announced = if vtep.is_ipv4() { it.mac } else { it.mac6 };
            it.vni == network.vni.get() && announced != mac.0
        });
        let rank = |it| self.mac_rank(it, Some(part), listed);
        let is_ahead = is_held_back || rank(node) < rank(me);
        if mac == part.mac_over(vtep) && is_ahead {
            let why = format!(
                "node {} had it first, so other nodes do not route here",
                node.name()
            );
            self.reject(Source::Gossip, me.name(), &format!("VTEP MAC {mac}"), why);
            if let Some(refused) = self.rejected.last_mut() {
                refused.mend = Some("give this node another `vtep_mac` in [[networks]]".to_owned());
            }
        }
    }

    /// Reports a VNI that this node lacks, if it has the prefixes of a network that `node` lacks.
    fn check_unknown_vni(
        &mut self,
        index: usize,
        node: &NodeAnnouncement,
        announced: &NetworkPart,
    ) {
        let (sources, theirs) = (self.sources, node.record.networks());
        let meant = sources.networks.iter().enumerate().find(|(_, network)| {
            let mut claims = announced.prefixes.iter();
            let cluster = &network.cluster_prefixes;
            theirs.iter().all(|it| it.vni != network.vni.get())
                && claims.any(|claim| cluster.iter().any(|it| it.contains(&claim.prefix)))
        });
        let Some((position, network)) = meant else {
            return;
        };
        let (name, own, vni) = (&network.name, network.vni.get(), announced.vni);
        let why = format!("network {name} has VNI {own} here and {vni} there");
        self.reject_announced(index, &format!("VNI {vni}"), why);
        if let Some(refused) = self.rejected.last_mut() {
            refused.mend = Some("set the same `vni` in [[networks]] on all nodes".to_owned());
            // Different tenants' networks may use the same addresses.
            refused.notice = position > 0;
        }
    }

    /// Picks a remote node's VTEP IP from `owned`, that node's addresses. The result is the first
    /// address that meets two conditions: this node has an underlay address of the same address
    /// family, and no static route assigns the address to a different VTEP.
    fn select_vtep(
        &mut self,
        node: usize,
        owned: &[IpAddr],
        statics: &StaticReservations,
    ) -> Option<IpAddr> {
        let own = self.sources.own;
        let reachable = || owned.iter().filter(|a| own.same_family_as(**a).is_some());
        let vtep = reachable().find(|a| statics.may_have(**a, **a));
        if vtep.is_none() {
            let why = match reachable().find_map(|a| Some((a, statics.vtep_by_address.get(a)?))) {
                Some((address, end)) => {
                    format!("a static route assigns {address} to the node with VTEP {end}")
                }
                None => "this node's underlay shares no IP family with that node".to_owned(),
            };
            self.reject_announced(node, &"its VTEP", why);
        }
        vtep.copied()
    }

    /// Returns an IPv6 address of the remote node if the node's VTEP IP is IPv4, or an IPv4 address
    /// if its VTEP IP is IPv6. Returns `None` if the local node has no underlay address in that
    /// other family.
    fn other_family_vtep(&self, part: &NetworkMember<'_>) -> Option<IpAddr> {
        let v4 = part.vtep?.is_ipv4();
        let mut others = part.addresses.iter().filter(|it| it.is_ipv4() != v4);
        others
            .find(|it| self.sources.own.same_family_as(**it).is_some())
            .copied()
    }

    /// Validates a node's UDP port and VTEP MAC in one network, and reserves the MAC in `macs`. On
    /// failure, returns the rejected item and the reason.
    fn check_member(
        &self,
        part: &NetworkMember<'_>,
        vtep: Option<IpAddr>,
        statics: &StaticReservations,
        macs: &mut BTreeMap<(usize, bool, MacAddr), usize>,
    ) -> Option<(String, String)> {
        let network = self.sources.networks.get(part.network)?;
        let (announced, name) = (part.announced, &network.name);
        if network.udp_port != announced.port {
            let why = format!(
                "network {name} has UDP port {} here and {} there",
                network.udp_port, announced.port
            );
            return Some((format!("VNI {}", announced.vni), why));
        }
        // Without a VTEP there is no MAC to check.
        let vtep = vtep?;
        let mac = part.mac_over(vtep);
        let what = format!("VTEP MAC {mac}");
        if mac == network.vtep_macs.for_underlay(vtep) {
            return Some((what, format!("it is this node's own in network {name}")));
        }
        let key = (part.network, vtep.is_ipv4(), mac);
        if let Some(other) = statics.macs.get(&key).filter(|other| **other != vtep) {
            let why = format!("a static route in network {name} uses it for VTEP {other}");
            return Some((what, why));
        }
        if let Some(other) = statics.mac_of(part.network, vtep).filter(|m| *m != mac) {
            let why = format!("a static route in network {name} has MAC {other} for {vtep}");
            return Some((what, why));
        }
        if macs.len() + self.merged.routes.len() >= MAX_NODE_ROUTES {
            let why = format!("there are {MAX_NODE_ROUTES} routes already");
            return Some((format!("VNI {}", announced.vni), why));
        }
        match macs.insert(key, part.node) {
            Some(other) => {
                macs.insert(key, other);
                let other = self.describe_owner(super::PrefixOwner::Node(other));
                Some((
                    what,
                    format!("{other} uses it in network {name}: each VTEP needs its own MAC"),
                ))
            }
            None => None,
        }
    }

    /// Assigns each announced address to at most one node. Returns a map from each address to the
    /// index of its node in the list of announcements.
    fn assign_addresses(
        &mut self,
        statics: &StaticReservations,
        allowed: &Allowlist<'_>,
    ) -> BTreeMap<IpAddr, usize> {
        let sources = self.sources;
        let listed = sources.cluster.iter().flatten();
        let listed: BTreeMap<_, _> = listed.map(|it| (&*it.name, it)).collect();
        let mut claims: BTreeMap<IpAddr, Vec<(AddressRank<'_>, usize)>> = BTreeMap::new();
        for (index, node) in sources.announced.iter().enumerate() {
            let Some((gossip, vteps)) = node.addresses() else {
                continue;
            };
            let name = node.name();
            if name == sources.node {
                continue;
            }
            for &address in vteps {
                if let Some(why) = self.check_address_claim(node, address, statics, allowed) {
                    let notice = why == UNPROVEN && !self.is_claimed_by_another(index, address);
                    self.reject_announced(index, &address, why);
                    if let Some(refused) = self.rejected.last_mut().filter(|_| notice) {
                        refused.notice = true;
                        let help = "allow it: `allowed_addresses` in [gossip], [[gossip.nodes]] or the node's certificate";
                        refused.mend = Some(help.to_owned());
                    }
                    continue;
                }
                let direct = node.reachable && node.last_source_ip == Some(address);
                let object = listed.get(name).filter(|_| !direct);
                let rank = (
                    !allowed.grants_address(name, address),
                    object.is_some_and(|it| it.ready == Some(false)),
                    object.is_some_and(|it| it.has_copied_address),
                    address != gossip,
                    !direct,
                    oldest_claim(node),
                    name,
                );
                claims.entry(address).or_default().push((rank, index));
            }
        }
        let mut owners = BTreeMap::new();
        for (address, mut claimants) in claims {
            claimants.sort_unstable();
            claimants.dedup();
            let Some((&(_, first), others)) = claimants.split_first() else {
                continue;
            };
            for &(_, other) in others.iter().filter(|(_, other)| *other != first) {
                let first = super::PrefixOwner::Node(first);
                let why = format!("it is {}'s address", self.describe_owner(first));
                self.reject_announced(other, &address, why);
                let fix = self.suggest_fix(first);
                if let Some(refused) = self.rejected.last_mut() {
                    refused.mend = fix;
                }
            }
            owners.insert(address, first);
        }
        owners
    }

    fn is_claimed_by_another(&self, node: usize, address: IpAddr) -> bool {
        let mut others = self.sources.announced.iter().enumerate();
        others.any(|(index, other)| {
            let mut all = other.addresses().into_iter().flat_map(|(_, all)| all);
            index != node && all.any(|one| *one == address)
        })
    }

    /// Returns the reason why `node` is not allowed to use `address`, or `None` if it is allowed.
    /// Other nodes' claims to the same address are not considered.
    fn check_address_claim(
        &self,
        node: &NodeAnnouncement,
        address: IpAddr,
        statics: &StaticReservations,
        allowed: &Allowlist<'_>,
    ) -> Option<String> {
        let name = node.name();
        if let Some(kind) = unusable_vtep(address) {
            return Some(format!("it is {kind}, which a VTEP cannot use"));
        }
        if self.sources.own.same_family_as(address) == Some(address) {
            return Some("it is this node's own address".to_owned());
        }
        if let Some(cluster) = self.cluster_prefix_of(address) {
            return Some(format!(
                "a VTEP cannot be inside the cluster prefix {cluster}"
            ));
        }
        if let Some(fixed) = statics
            .node_at(address)
            .filter(|fixed| !self.is_same_node(node, fixed))
        {
            let source = fixed.source;
            return Some(format!(
                "a route from {source} uses this address for another node"
            ));
        }
        if let Some(other) = allowed.address_of_another(name, address)
            && !allowed.grants_address(name, address)
        {
            return Some(format!("only {other} may use it"));
        }
        let gossip = node.addresses().map(|(gossip, _)| gossip);
        let may = gossip == Some(address)
            || allowed.grants_address(name, address)
            || allowed.pool_contains(address);
        (!may).then(|| UNPROVEN.to_owned())
    }

    /// Returns whether the announcement `node` and the static route target `statics` describe the
    /// same node. They are compared by node name. If the static route has no node name, they are
    /// compared by VTEP MAC.
    fn is_same_node(&self, node: &NodeAnnouncement, statics: &StaticNode) -> bool {
        if let Some(name) = &statics.name {
            return name == node.name();
        }
        node.record.networks().iter().any(|announced| {
            let mut networks = self.sources.networks.iter().enumerate();
            let mut has = [(true, announced.mac), (false, announced.mac6)].into_iter();
            networks.any(|(network, here)| {
                let known = |(v4, mac)| statics.macs.contains(&(network, v4, MacAddr(mac)));
                here.vni.get() == announced.vni && has.any(known)
            })
        })
    }
}

/// The reason that is given for rejecting an extra address that a node announces. It is used when
/// the address differs from the node's gossip address and no allowlist permits the address.
const UNPROVEN: &str = "it is not verified as the node's: the node gossips from another address";
