//! Decides which node to route a pod's address to when the pod has moved away from the node that
//! owns the enclosing prefix.
//!
//! Such an address is accepted if the prefix's owner delegates it, or if the announcing node's
//! allowlist covers it with a longer prefix than the owner's does. This node's own pods must pass
//! the same rule, because a local pod takes precedence over every route.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;

use super::addresses::NetworkMember;
use super::claims::PrefixOwnership;
use super::{Merger, PrefixOwner, RejectedEntry, Source, Sources, with_merger};

/// Takes from this node's moved pods the addresses that another node owns and has not delegated.
/// Such a pod keeps its interface, so that anti-spoofing still applies to it.
pub(super) fn without_undelegated(sources: &Sources) -> (Cow<'_, Sources>, Vec<RejectedEntry>) {
    let reasons = undelegated(sources);
    let (mut sources, mut rejected) = (Cow::Borrowed(sources), Vec::new());
    if reasons.is_empty() {
        return (sources, rejected);
    }
    let all = sources.to_mut();
    for (source, entries) in [
        (Source::File, &mut all.file),
        (Source::Command, &mut all.command),
    ] {
        for pod in entries.interfaces.iter_mut().map(|it| &mut it.endpoint) {
            pod.addresses.retain(|address| {
                let why = reasons.get(&(pod.network, *address));
                rejected.extend(why.map(|why| RejectedEntry {
                    node: all.node.clone(),
                    what: format!("{address} of pod {}", pod.name),
                    why: why.clone(),
                    source,
                    mend: Some("add [[delegations]] on its owner, or remove the pod".to_owned()),
                    notice: false,
                }));
                why.is_none()
            });
        }
    }
    (sources, rejected)
}

/// Returns the reason against each address of a moved pod, by network. A pod keeps its address
/// while the owner or its delegations are unknown, so that it outlives the control plane.
fn undelegated(sources: &Sources) -> BTreeMap<(usize, IpAddr), String> {
    let pods = sources
        .file
        .interfaces
        .iter()
        .chain(&sources.command.interfaces);
    let addresses: Vec<_> = (pods.filter(|it| it.moved))
        .flat_map(|pod| pod.addresses.iter().map(|it| (pod.network, *it)))
        .collect();
    if addresses.is_empty() {
        return BTreeMap::new();
    }
    let mut others = sources.clone();
    for entries in [&mut others.file, &mut others.command] {
        entries.interfaces.retain(|it| !it.moved);
    }
    // An unreachable owner's last delegations stay in force.
    for node in &mut others.announced {
        node.reachable = true;
    }
    let gossips = |name: &str| sources.announced.iter().any(|it| it.name() == name);
    with_merger(&others, |mut merger, fixed, parts| {
        let ownership = merger.resolve_claims(fixed, parts);
        let reason = |(network, address): (usize, IpAddr)| {
            let PrefixOwner::Node(owner) = ownership.claim_owner(network, address.into())? else {
                return None;
            };
            let is_known = sources.announced.is_empty()
                || (gossips(&sources.node) && gossips(merger.node_name(owner)));
            let why = merger.check_own_move(network, address, parts, &ownership)?;
            is_known.then_some(((network, address), why))
        };
        addresses.into_iter().filter_map(reason).collect()
    })
}

impl<'a> Merger<'a> {
    /// Returns the reason why the other nodes would not route `address` to a pod on this node.
    pub(super) fn check_own_move(
        &self,
        network: usize,
        address: IpAddr,
        parts: &[NetworkMember<'a>],
        ownership: &PrefixOwnership<'_>,
    ) -> Option<String> {
        let mut announced = self.sources.announced.iter();
        let Some(me) = announced.position(|it| it.name() == self.sources.node) else {
            return Some("only gossip can delegate it to this node".to_owned());
        };
        self.check_moved_pod(me, network, address.into(), parts, ownership)
    }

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
    fn check_moved_pod(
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
