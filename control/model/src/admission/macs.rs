//! Leaves a VTEP MAC to the first Node whose annotation has it.
//!
//! The kernel's FDB maps a MAC to one VTEP, so only one of two nodes with that MAC can have routes.

use std::collections::BTreeSet;
use std::sync::Arc;

use viaduct_ir::changes;

use crate::node::Node;
use crate::object::Objects;
use crate::vtep::format_mac;

/// Starts an entry of [`MacHolders::held`].
pub(super) const HELD_PREFIX: &str = "MAC ";

/// Sets [`Node::has_copied_mac`] in successive snapshots of the Nodes.
#[derive(Debug, Default)]
pub(super) struct MacHolders {
    input: Objects<String, Node>,
    output: Objects<String, Node>,
    /// The Nodes that have another's MAC.
    copiers: BTreeSet<String>,
    /// `MAC VNI FAMILY ADDRESS NODE` for each MAC and its holder.
    pub(super) held: BTreeSet<String>,
}

impl MacHolders {
    pub(super) fn apply(&mut self, nodes: &mut Objects<String, Node>) {
        let before = std::mem::replace(&mut self.input, nodes.clone());
        let claim = |node: Option<&Arc<Node>>| {
            let node = node?;
            (node.vtep.as_ref()).map(|it| (it.vni, it.mac, it.mac6, node.created))
        };
        if changes(&before, nodes).any(|(_, old, new)| claim(old) != claim(new)) {
            self.decide();
        }
        for (name, _, new) in changes(&before, nodes) {
            match new.map(|it| self.marked(name, it)) {
                Some(node) => self.output.insert(name.clone(), node),
                None => self.output.remove(name),
            };
        }
        nodes.clone_from(&self.output);
    }

    fn marked(&self, name: &str, node: &Arc<Node>) -> Arc<Node> {
        let mut node = Arc::clone(node);
        let has_copied_mac = self.copiers.contains(name);
        if node.has_copied_mac != has_copied_mac {
            Arc::make_mut(&mut node).has_copied_mac = has_copied_mac;
        }
        node
    }

    fn decide(&mut self) {
        let mut claims = Vec::new();
        for (name, node) in &self.input {
            let Some(vtep) = &node.vtep else { continue };
            for (family, mac) in [("IPv4", vtep.mac), ("IPv6", vtep.mac6)] {
                let mac = format!("{HELD_PREFIX}{} {family} {}", vtep.vni, format_mac(mac));
                let is_new = !self.held.contains(&format!("{mac} {name}"));
                // A Node from the cache has the previous agent's decision.
                claims.push((mac, (is_new, node.has_copied_mac, node.created), name));
            }
        }
        claims.sort_unstable();
        self.held.clear();
        let mut copiers = BTreeSet::new();
        for claimants in claims.chunk_by(|(one, ..), (other, ..)| one == other) {
            let (mac, _, holder) = &claimants[0];
            self.held.insert(format!("{mac} {holder}"));
            copiers.extend(claimants[1..].iter().map(|(.., name)| String::clone(name)));
        }
        let before = std::mem::replace(&mut self.copiers, copiers);
        for name in before.symmetric_difference(&self.copiers) {
            if let Some(node) = self.input.get(name) {
                let node = self.marked(name, node);
                self.output.insert(name.clone(), node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Admission, Cluster, Node, VTEP_ANNOTATION, Vtep, claim_list};

    /// Returns the Nodes `old` and `young`, which have the same MAC.
    fn cluster() -> Cluster {
        let vtep = r#"{"addresses":["192.0.2.1"],"vni":1,"mac":"02:00:00:00:00:01"}"#;
        let annotations = [(VTEP_ANNOTATION.to_owned(), vtep.to_owned())].into();
        let mut cluster = Cluster::default();
        for (name, created) in [("old", 1), ("young", 2)] {
            let node = Node {
                created,
                vtep: Vtep::from_annotations(&annotations, &mut Vec::new()),
                ..Node::default()
            };
            cluster.nodes.insert(name.to_owned(), node.into());
        }
        cluster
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
            let written = admission.held_macs().chain(cluster.refused_nodes());
            let written = written.chain(["tenant/*".to_owned()]).collect();
            assert_eq!(claim_list::encode(&written), fixture, "{kind}");
        }
    }

    #[test]
    fn only_a_change_of_a_claim_decides_again() {
        let (mut input, mut macs) = (cluster().nodes, super::MacHolders::default());
        macs.apply(&mut input.clone());
        // A decision would fill the list again.
        macs.held.clear();
        let young = input.get_mut("young").expect("a Node");
        std::sync::Arc::make_mut(young).unschedulable = true;
        let mut output = input.clone();
        macs.apply(&mut output);
        assert!(macs.held.is_empty());
        assert!(output["young"].unschedulable && output["young"].has_copied_mac);

        input.remove("old");
        macs.apply(&mut input);
        assert!(input.values().map(|it| it.has_copied_mac).eq([false]));
    }
}
