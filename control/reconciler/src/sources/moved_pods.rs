//! Decides which node to route a pod's address to when the pod has moved away from the node that
//! owns the enclosing prefix.
//!
//! Such an address is accepted if the prefix's owner delegates it, or if the announcing node's
//! allowlist covers it with a longer prefix than the owner's does.

use ipnet::IpNet;

use super::addresses::NetworkMember;
use super::claims::PrefixOwnership;
use super::{Merger, PrefixOwner};

impl<'a> Merger<'a> {
    /// Accepts or rejects each announcement that a pod has moved to another node. The pods are
    /// processed in an order that does not depend on the order of the announcements.
    pub(super) fn resolve_moved_pods(
        &mut self,
        parts: &[NetworkMember<'a>],
        ownership: &mut PrefixOwnership<'_>,
    ) {
        let sources = self.sources;
        let mut moved = Vec::new();
        for part in parts {
            let Some(node) = sources.announced.get(part.node) else {
                continue;
            };
            for prefix in &part.announced.moved {
                let granted = ownership
                    .allowed
                    .for_network(part.network)
                    .grant(node.name(), *prefix)
                    .is_some();
                let rank = (!granted, node.overdue, node.name());
                moved.push((rank, part.network, *prefix, part));
            }
        }
        moved.sort_by_key(|(rank, network, prefix, _)| (*rank, *network, *prefix));
        for (_, network, prefix, part) in moved {
            if let Some(why) = self.check_moved_pod(part.node, network, prefix, parts, ownership) {
                self.reject_announced(part.node, &prefix, why);
                continue;
            }
            let owner = PrefixOwner::Node(part.node);
            if ownership.claim_owner(network, prefix) != Some(owner)
                && let Some(space) = ownership.moved.get_mut(network)
            {
                space.insert(prefix, owner);
            }
        }
    }

    /// Returns the reason for rejecting the announcement that the pod with `prefix` has moved to
    /// `node`, in the network with this `index`. Returns `None` if the announcement is accepted.
    pub(super) fn check_moved_pod(
        &self,
        node: usize,
        index: usize,
        prefix: IpNet,
        parts: &[NetworkMember<'a>],
        ownership: &PrefixOwnership<'_>,
    ) -> Option<String> {
        let network = self.sources.networks.get(index)?;
        let (claimed, moved) = (ownership.claimed.get(index)?, ownership.moved.get(index)?);
        let allowed = ownership.allowed.for_network(index);
        let me = PrefixOwner::Node(node);
        if !(network.cluster_prefixes.iter()).any(|cluster| cluster.contains(&prefix)) {
            return Some("it lies outside the cluster's prefixes".to_owned());
        }
        // Both nodes claim the pod, and one of them may be out of date.
        if self.is_local_pod(index, prefix) {
            return Some("a pod on this node uses it".to_owned());
        }
        let mut others = moved
            .covering(prefix)
            .into_iter()
            .chain(moved.within(prefix));
        if let Some((other, owner)) = others.find(|(other, owner)| *owner != me || *other != prefix)
        {
            let whose = self.describe_owner(owner);
            return Some(format!(
                "{other} belongs to {whose}, which has not delegated it"
            ));
        }
        let Some((piece, owner)) = claimed.covering(prefix) else {
            let inside = claimed.within(prefix).next();
            return match inside {
                Some((other, owner)) => Some(format!(
                    "it contains {other} of {}",
                    self.describe_owner(owner)
                )),
                None if allowed.grant(self.node_name(node), prefix).is_some() => None,
                None => Some("it lies in no node's prefix".to_owned()),
            };
        };
        if owner == me {
            return None;
        }
        if let PrefixOwner::Static(source) = owner {
            return Some(format!("{source} has another route to it"));
        }
        if let Some((inner, owner)) = claimed.within(prefix).find(|(inner, _)| *inner != piece) {
            return Some(format!(
                "it contains {inner} of {}",
                self.describe_owner(owner)
            ));
        }
        let whose = self.describe_owner(owner);
        let delegated = match owner {
            PrefixOwner::Local => (self.sources.file.delegations.iter())
                .chain(&self.sources.command.delegations)
                .any(|d| {
                    d.network == index && d.prefix.contains(&prefix) && d.to == self.node_name(node)
                }),
            _ => parts.iter().any(|of| {
                let mut delegated = of.announced.delegated.iter();
                PrefixOwner::Node(of.node) == owner
                    && of.network == index
                    && delegated.any(|d| d.prefix.contains(&prefix) && d.to == self.node_name(node))
            }),
        };
        let mine = allowed.grant(self.node_name(node), prefix);
        let theirs = allowed.grant(&allowlist_name(self, owner), prefix);
        let narrower = mine.is_some_and(|mine| {
            theirs.is_none_or(|theirs| mine.prefix_len() > theirs.prefix_len())
        });
        if !delegated && !narrower {
            return Some(format!(
                "{piece} belongs to {whose}, which has not delegated it"
            ));
        }
        // A prefix's first address is its owner's overlay address, which the kernel uses as the
        // gateway.
        (prefix.network() == piece.network()).then(|| {
            format!("it includes the first address of {piece}, the overlay address of {whose}")
        })
    }

    fn node_name(&self, node: usize) -> &'a str {
        let node = self.sources.announced.get(node);
        node.map_or("", |node| node.name())
    }
}

/// Returns the name under which the allowlists list `owner`.
fn allowlist_name(merger: &Merger<'_>, owner: PrefixOwner) -> String {
    match owner {
        PrefixOwner::Local => merger.sources.node.clone(),
        owner => merger.describe_owner(owner),
    }
}

impl PrefixOwnership<'_> {
    /// Returns the owner of the longest claimed prefix that contains `prefix`.
    fn claim_owner(&self, network: usize, prefix: IpNet) -> Option<PrefixOwner> {
        let (_, owner) = self.claimed.get(network)?.covering(prefix)?;
        Some(owner)
    }
}
