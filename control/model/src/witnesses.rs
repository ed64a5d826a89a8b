//! Shares refused claims with the nodes that did not see the order of the claims.
//!
//! The API server keeps no trustworthy history: an old object can be edited to claim anything, and
//! its author can write `managedFields`. The oldest ready nodes are therefore *witnesses*, which
//! list their refusals in a Node annotation. All nodes follow the majority, so that one stale or
//! misconfigured witness decides nothing.
//!
//! The annotation has a limited size. A witness *marks* each namespace whose refused addresses do
//! not all fit, so that a namespace cannot hide one refusal behind others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crate::cluster::Cluster;
use crate::node::Node;
use crate::object::ObjectName;

/// The Node annotation with a witness's refusals, as a [`claim_list`](crate::claim_list).
pub const REFUSALS_ANNOTATION: &str = "viaduct/refusals";

const WITNESSES: usize = 3;
/// A refusal has at most 350 bytes, and all annotations of a Node at most 256 KiB.
const MAX_REFUSALS: usize = 500;
/// A mark has at most 66 bytes.
const MAX_MARKS: usize = 1_000;
/// Ends a namespace's mark. On its own, it marks all namespaces.
const MARK: &str = "/*";

/// Returns the entry for a Service that has lost `address`, in a list of refusals.
pub fn address_refusal(service: &ObjectName, address: IpAddr) -> String {
    format!("{service} {address}")
}

/// Returns whether the `witnessed` refusals may lack an address that `namespace` has lost.
pub fn has_unlisted_refusals(witnessed: &BTreeSet<String>, namespace: &str) -> bool {
    witnessed.contains(MARK) || witnessed.contains(&format!("{namespace}{MARK}"))
}

/// Interleaves the items by namespace, so that none can displace the others from a limited list.
fn round_robin<T>(
    items: impl Iterator<Item = (Arc<str>, T)>,
) -> impl Iterator<Item = (Arc<str>, T)> {
    let mut turns = BTreeMap::<_, usize>::new();
    let mut all = Vec::new();
    for item in items {
        let turn = turns.entry(item.0.clone()).or_default();
        all.push((*turn, item));
        *turn += 1;
    }
    all.sort_by_key(|(turn, _)| *turn);
    all.into_iter().map(|(_, item)| item)
}

impl Cluster {
    fn refusals_by_namespace(&self) -> impl Iterator<Item = (Arc<str>, String)> {
        let problems = self.refused_policies().chain(self.refused_services());
        problems.map(|it| (it.object.name.namespace.clone(), it.object.to_string()))
    }

    /// Returns the kind and name of each object that [`Admission`](crate::Admission) has rejected.
    /// Namespaces take turns.
    pub fn refused_objects(&self) -> impl Iterator<Item = String> {
        round_robin(self.refusals_by_namespace()).map(|(_, refusal)| refusal)
    }

    fn witnesses(&self) -> Vec<(&String, &Node)> {
        let mut all: Vec<_> = (self.nodes.iter())
            .filter(|(_, it)| it.has_ready_agent() && it.ready != Some(false))
            .map(|(name, it)| (name, &**it))
            .collect();
        if all.len() > WITNESSES {
            all.select_nth_unstable_by_key(WITNESSES, |(name, it)| (it.created, *name));
        }
        all.truncate(WITNESSES);
        all
    }

    /// Returns the refusals that `node` must publish, given the WireGuard `keys` and the
    /// `addresses` that it has refused. An entry of `keys` is `NODE KEY`.
    pub fn refusals_to_publish(
        &self,
        node: &str,
        keys: &[String],
        addresses: &BTreeSet<(ObjectName, IpAddr)>,
    ) -> BTreeSet<String> {
        if !self.witnesses().iter().any(|(name, _)| *name == node) {
            return BTreeSet::new();
        }
        // A namespace's addresses come first, because only they are contested across namespaces.
        let addresses = (addresses.iter())
            .map(|(name, ip)| (name.namespace.clone(), (address_refusal(name, *ip), true)));
        let objects =
            (self.refusals_by_namespace()).map(|(namespace, it)| (namespace, (it, false)));
        let of_nodes = keys.iter().cloned().chain(self.refused_nodes());
        let mut listed: BTreeSet<_> = of_nodes.take(MAX_REFUSALS).collect();
        let mut marks = BTreeSet::new();
        for (namespace, (refusal, is_address)) in round_robin(addresses.chain(objects)) {
            if listed.len() < MAX_REFUSALS {
                listed.insert(refusal);
            } else if is_address {
                marks.insert(format!("{namespace}{MARK}"));
            }
        }
        if marks.len() > MAX_MARKS {
            marks = [MARK.to_owned()].into();
        }
        listed.extend(marks);
        listed
    }

    /// Returns the refusals that most witnesses list, and the marks of any witness. One witness may
    /// list a refusal for which another has only a mark.
    pub fn witnessed_refusals(&self) -> BTreeSet<String> {
        let witnesses = self.witnesses();
        let mut votes = BTreeMap::<_, usize>::new();
        for refusal in witnesses.iter().flat_map(|(_, it)| &it.refusals) {
            *votes.entry(refusal).or_default() += 1;
        }
        votes.retain(|it, count| 2 * *count > witnesses.len() || it.ends_with(MARK));
        votes.into_keys().cloned().collect()
    }
}
