//! Leaves a VTEP address, a VTEP MAC or a podCIDR to the first Node that has it, although an older
//! Node can be edited to claim it too.
//!
//! A dead Node may outlive its machine, so the next claimant may use its address until it returns.
//! The kernel's FDB maps a MAC to one VTEP, so only one of two nodes with that MAC can have routes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use viaduct_ir::changes;

use crate::node::Node;
use crate::object::Objects;
use crate::vtep::{Vtep, format_mac};

/// Returns whether an entry of a claim list belongs to [`NodeClaims::held`].
pub(super) fn is_held_entry(entry: &str) -> bool {
    matches!(entry.split_once(' '), Some(("IP" | "MAC" | "CIDR", _)))
}

/// Returns the entry of a claim list that refuses a Node's VTEP MACs. It includes them, so that a
/// stale list does not refuse the Node's next MACs.
pub(super) fn mac_refusal(name: &str, node: &Node) -> String {
    let macs = node
        .vtep
        .as_ref()
        .map(|it| [it.mac, it.mac6].map(format_mac));
    format!("Node {name} MAC {}", macs.unwrap_or_default().join(","))
}

pub(super) fn vtep_address_refusal(name: &str, node: &Node) -> String {
    let addresses = node.vtep.iter().flat_map(|it| &it.addresses);
    let addresses: Vec<_> = addresses.map(ToString::to_string).collect();
    format!("Node {name} IP {}", addresses.join(","))
}

pub(super) fn pod_cidr_refusal(name: &str, node: &Node) -> String {
    let prefixes: Vec<_> = node.prefixes.iter().map(ToString::to_string).collect();
    format!("Node {name} {}", prefixes.join(","))
}

fn address_claims(vtep: &Vtep) -> Vec<String> {
    vtep.addresses.iter().map(|it| format!("IP {it}")).collect()
}

fn mac_claims(vtep: &Vtep) -> Vec<String> {
    let claim = |(family, mac)| format!("MAC {} {family} {}", vtep.vni, format_mac(mac));
    [("IPv4", vtep.mac), ("IPv6", vtep.mac6)].map(claim).into()
}

fn is_dead(node: &Node) -> bool {
    node.ready == Some(false)
}

/// A part of a VTEP that only one Node can use.
struct VtepPart {
    claims_of: fn(&Vtep) -> Vec<String>,
    is_marked: fn(&Node) -> bool,
    /// Returns whether a holder lets the next claimant hold the part too.
    yields: fn(&Node) -> bool,
}

const ADDRESSES: VtepPart = VtepPart {
    claims_of: address_claims,
    is_marked: |it| it.has_copied_address,
    yields: is_dead,
};

const MACS: VtepPart = VtepPart {
    claims_of: mac_claims,
    is_marked: |it| it.has_copied_mac,
    yields: |_| false,
};

/// Sets [`Node::has_copied_address`], [`Node::has_copied_mac`] and [`Node::has_copied_prefix`] in
/// successive snapshots of the Nodes.
#[derive(Debug, Default)]
pub(super) struct NodeClaims {
    input: Objects<String, Node>,
    output: Objects<String, Node>,
    /// The Nodes that have another's address, MAC and podCIDR.
    copiers: [BTreeSet<String>; 3],
    /// `IP ADDRESS NODE`, `MAC VNI FAMILY ADDRESS NODE` and `CIDR PREFIX NODE` for each claim and
    /// its holders.
    pub(super) held: BTreeSet<String>,
    /// The order of arrival of the Nodes that claim one address or MAC, by entry as in `held`.
    pub(super) positions: BTreeMap<String, usize>,
    /// The Node that loses a tie between two claims that are not held.
    pub(super) new_node: Option<String>,
}

impl NodeClaims {
    pub(super) fn apply(&mut self, nodes: &mut Objects<String, Node>) {
        let before = std::mem::replace(&mut self.input, nodes.clone());
        // Readiness changes often, and matters only between several claimants.
        let is_contested = !self.positions.is_empty();
        let claims = |node: Option<&Arc<Node>>| {
            let node = node?;
            let vtep = node.vtep.as_ref();
            let vtep = vtep.map(|it| (it.addresses.clone(), it.vni, it.mac, it.mac6));
            let yields = is_contested && is_dead(node);
            Some((vtep, node.prefixes.clone(), node.created, yields))
        };
        let mut changed: Vec<_> = changes(&before, nodes).map(|it| it.0.clone()).collect();
        if changes(&before, nodes).any(|(_, old, new)| claims(old) != claims(new)) {
            let held = std::mem::take(&mut self.held);
            let positions = std::mem::take(&mut self.positions);
            let copiers = [
                self.decide_vteps(&held, &positions, &ADDRESSES),
                self.decide_vteps(&held, &positions, &MACS),
                self.decide_prefixes(&held),
            ];
            for (old, new) in self.copiers.iter().zip(&copiers) {
                changed.extend(old.symmetric_difference(new).cloned());
            }
            self.copiers = copiers;
        }
        for name in changed {
            match nodes.get(&name).map(|it| self.marked(&name, it)) {
                Some(node) => self.output.insert(name, node),
                None => self.output.remove(&name),
            };
        }
        nodes.clone_from(&self.output);
    }

    fn marked(&self, name: &str, node: &Arc<Node>) -> Arc<Node> {
        let mut node = Arc::clone(node);
        let marks = self.copiers.each_ref().map(|it| it.contains(name));
        if [
            node.has_copied_address,
            node.has_copied_mac,
            node.has_copied_prefix,
        ] != marks
        {
            let node = Arc::make_mut(&mut node);
            [
                node.has_copied_address,
                node.has_copied_mac,
                node.has_copied_prefix,
            ] = marks;
        }
        node
    }

    fn age(&self, name: &str, node: &Node) -> (u64, bool) {
        (node.created, self.new_node.as_deref() == Some(name))
    }

    /// Records the holders of each address or MAC, given the last decision. Returns the other
    /// claimants.
    fn decide_vteps(
        &mut self,
        held: &BTreeSet<String>,
        positions: &BTreeMap<String, usize>,
        part: &VtepPart,
    ) -> BTreeSet<String> {
        let mut claims = Vec::new();
        for (name, node) in &self.input {
            for claim in node.vtep.iter().flat_map(part.claims_of) {
                let entry = format!("{claim} {name}");
                let is_new = !held.contains(&entry);
                let position = positions.get(&entry).copied().unwrap_or(usize::MAX);
                // A Node from the cache has the previous agent's decision. Of two holders, the
                // one that yields came first.
                let decided = ((part.is_marked)(node), !(part.yields)(node));
                let rank = (is_new, position, decided, self.age(name, node));
                claims.push((claim, rank, name, entry));
            }
        }
        claims.sort_unstable();
        claims.dedup();
        let mut copiers = BTreeSet::new();
        for claimants in claims.chunk_by(|(one, ..), (other, ..)| one == other) {
            let mut is_taken = false;
            for (position, (.., name, entry)) in claimants.iter().enumerate() {
                if is_taken {
                    copiers.insert(String::clone(name));
                } else {
                    self.held.insert(entry.clone());
                    is_taken = !(part.yields)(&self.input[*name]);
                }
                if claimants.len() > 1 {
                    self.positions.insert(entry.clone(), position);
                }
            }
        }
        copiers
    }

    /// Like [`Self::decide_vteps`], for podCIDRs, which conflict if they overlap.
    fn decide_prefixes(&mut self, held: &BTreeSet<String>) -> BTreeSet<String> {
        let mut claims = Vec::new();
        for (name, node) in &self.input {
            for prefix in &node.prefixes {
                let entry = format!("CIDR {prefix} {name}");
                let is_new = !held.contains(&entry);
                let rank = (is_new, node.has_copied_prefix, self.age(name, node));
                claims.push((rank, name, prefix, entry));
            }
        }
        claims.sort_unstable();
        // The last address of each accepted prefix, by its first one.
        let mut taken = BTreeMap::<IpAddr, IpAddr>::new();
        let mut copiers = BTreeSet::new();
        for (_, name, prefix, entry) in claims {
            let nearest = taken.range(..=prefix.broadcast()).next_back();
            if nearest.is_some_and(|(_, last)| *last >= prefix.network()) {
                copiers.insert(name.clone());
            } else {
                taken.insert(prefix.network(), prefix.broadcast());
                self.held.insert(entry);
            }
        }
        copiers
    }
}

#[cfg(test)]
mod tests {
    use crate::{Admission, Cluster, Node, VTEP_ANNOTATION, Vtep, claim_list};

    /// Returns the Nodes `old` and `young`, with these last bytes in their addresses and MACs.
    fn cluster_with(addresses: [u8; 2], macs: [u8; 2]) -> Cluster {
        let mut cluster = Cluster::default();
        for (index, (name, created)) in [("old", 1), ("young", 2)].into_iter().enumerate() {
            let (ip, mac) = (addresses[index], macs[index]);
            let vtep = format!(
                r#"{{"addresses":["192.0.2.{ip}"],"vni":1,"mac":"02:00:00:00:00:0{mac}"}}"#
            );
            let annotations = [(VTEP_ANNOTATION.to_owned(), vtep)].into();
            let node = Node {
                created,
                vtep: Vtep::from_annotations(&annotations, &mut Vec::new()),
                ..Node::default()
            };
            cluster.nodes.insert(name.to_owned(), node.into());
        }
        cluster
    }

    /// Returns two Nodes that have the same MAC.
    fn cluster() -> Cluster {
        cluster_with([1, 2], [1, 1])
    }

    #[test]
    fn the_first_node_keeps_a_vtep_address() {
        let fixture = include_str!("../../../../tests/compat/version-1-addresses.refused");
        for kind in ["IP ", "Node "] {
            let (mut cluster, mut admission) = (cluster_with([2, 2], [1, 2]), Admission::default());
            let mut listed = claim_list::decode(fixture);
            listed.retain(|it| it.starts_with(kind));
            admission.follow(&cluster, &listed);
            admission.apply(&mut cluster);
            let held = admission.held_by_nodes().filter(|it| it.starts_with("IP "));
            let written = held.chain(cluster.refused_nodes()).collect();
            assert_eq!(claim_list::encode(&written), fixture, "{kind}");
        }
    }

    #[test]
    fn version_1_of_the_entries_is_read_and_written() {
        let fixture = include_str!("../../../../tests/compat/version-1-nodes.refused");
        let entries = claim_list::decode(fixture);
        let is_marked = |namespace| crate::has_unlisted_refusals(&entries, namespace);
        assert_eq!(["tenant", "shop"].map(is_marked), [true, false]);
        for kind in ["MAC ", "Node "] {
            let (mut cluster, mut admission) = (cluster(), Admission::default());
            let listed = entries.iter().filter(|it| it.starts_with(kind));
            admission.follow(&cluster, &listed.cloned().collect());
            admission.apply(&mut cluster);
            let held = admission
                .held_by_nodes()
                .filter(|it| !it.starts_with("IP "));
            let written = held.chain(cluster.refused_nodes());
            let written = written.chain(["tenant/*".to_owned()]).collect();
            assert_eq!(claim_list::encode(&written), fixture, "{kind}");
        }
    }

    #[test]
    fn the_first_node_keeps_an_overlapping_pod_cidr() {
        let fixture = include_str!("../../../../tests/compat/version-1-cidrs.refused");
        for (held, copiers) in [(fixture, [true, false]), ("version 1\n", [false, true])] {
            let (mut cluster, mut admission) = (Cluster::default(), Admission::default());
            let nodes = [("old", 1, "10.0.0.0/16"), ("young", 2, "10.0.2.0/24")];
            for (name, created, prefix) in nodes {
                let node = Node {
                    created,
                    prefixes: vec![prefix.parse().expect("a prefix")],
                    ..Node::default()
                };
                cluster.nodes.insert(name.to_owned(), node.into());
            }
            admission.follow(&cluster, &claim_list::decode(held));
            admission.apply(&mut cluster);
            let marks = cluster.nodes.values().map(|it| it.has_copied_prefix);
            assert!(marks.eq(copiers), "{held}");
            let written = claim_list::encode(&admission.held_by_nodes().collect());
            assert_eq!(written == fixture, held == fixture);
        }
    }

    #[test]
    fn a_node_with_a_copied_mac_keeps_its_pod_cidr() {
        let (mut cluster, mut admission) = (cluster(), Admission::default());
        for name in ["old", "young"] {
            let node = std::sync::Arc::make_mut(cluster.nodes.get_mut(name).expect("a Node"));
            node.prefixes = vec!["10.0.2.0/24".parse().expect("a prefix")];
        }
        let refused = [
            "Node old 10.0.2.0/24",
            "Node young MAC 02:00:00:00:00:01,02:00:00:00:00:01",
        ]
        .map(str::to_owned);
        admission.follow(&cluster, &refused.clone().into());
        admission.apply(&mut cluster);
        assert!(cluster.refused_nodes().eq(refused));
    }

    #[test]
    fn only_a_change_of_a_claim_decides_again() {
        let (mut input, mut claims) = (cluster().nodes, super::NodeClaims::default());
        claims.apply(&mut input.clone());
        // A decision would fill the list again.
        claims.held.clear();
        let young = input.get_mut("young").expect("a Node");
        std::sync::Arc::make_mut(young).unschedulable = true;
        let mut output = input.clone();
        claims.apply(&mut output);
        assert!(claims.held.is_empty());
        assert!(output["young"].unschedulable && output["young"].has_copied_mac);

        input.remove("old");
        claims.apply(&mut input);
        assert!(input.values().map(|it| it.has_copied_mac).eq([false]));
    }
}
