//! Leaves a VTEP MAC to the first Node whose annotation has it.
//!
//! The kernel's FDB maps a MAC to one VTEP, so only one of two nodes with that MAC can have routes.

use std::collections::BTreeSet;
use std::sync::Arc;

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
    /// `MAC VNI FAMILY ADDRESS NODE` for each MAC and its holder.
    pub(super) held: BTreeSet<String>,
}

impl MacHolders {
    pub(super) fn apply(&mut self, nodes: &mut Objects<String, Node>) {
        if std::mem::replace(&mut self.input, nodes.clone()) != *nodes {
            self.decide();
        }
        nodes.clone_from(&self.output);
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
            copiers.extend(claimants[1..].iter().map(|(.., name)| *name));
        }
        self.output.clone_from(&self.input);
        for (name, node) in &self.input {
            let has_copied_mac = copiers.contains(name);
            if node.has_copied_mac != has_copied_mac {
                let node = Node {
                    has_copied_mac,
                    ..Node::clone(node)
                };
                self.output.insert(name.clone(), Arc::new(node));
            }
        }
    }
}
