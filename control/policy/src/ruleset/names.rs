//! Names of the policy chains and sets: their numbers and their address-family suffixes.

use std::collections::{BTreeMap, BTreeSet};

use viaduct_nftables::Family;

/// The chain that evaluates audit-only policies.
pub(super) const AUDIT: &str = "policies_audited";
/// The set of the pod IPs that an enforced or an audit-only policy selects.
pub(super) const SELECTED: &str = "policed";
/// The set that pairs each IP of [`SELECTED`] with itself. It matches a pod's connections to
/// itself.
pub(super) const SELF_PAIRS: &str = "policed_itself";
/// The set of the pod IPs that an enforced policy selects.
pub(super) const ISOLATED: &str = "policies_hold";
/// The set of the lists of pod IPs that rules select as peers.
pub(super) const PEER_PODS: &str = "policy_pods";
/// The set of the rules' port lists.
pub(super) const PORTS: &str = "policy_ports";
/// The map from a flow mark to the one that contains the policy generation.
pub(super) const PERMITTED: &str = "permitted";

/// Returns the name of the IPv4 or the IPv6 twin of `set`.
pub(super) fn for_family(set: &str, family: Family) -> String {
    format!("{set}{}", family.suffix())
}

/// Assigns the numbers that appear in the names of nftables chains or sets, which are identified by
/// their contents. Each keeps its number for as long as it is needed, and numbers are never reused.
#[derive(Debug)]
pub(super) struct NameAllocator<T> {
    numbers: BTreeMap<T, u64>,
    last_number: u64,
}

impl<T> Default for NameAllocator<T> {
    fn default() -> Self {
        Self {
            numbers: BTreeMap::new(),
            last_number: 0,
        }
    }
}

impl<T: Ord> NameAllocator<T> {
    /// Returns the number of `contents`. If equal contents already have a number, the first copy
    /// stays, so that successive tables share it and compare cheaply.
    pub(super) fn number(&mut self, contents: T) -> u64 {
        *self.numbers.entry(contents).or_insert_with(|| {
            self.last_number += 1;
            self.last_number
        })
    }

    /// Forgets the contents whose numbers are not in `needed`.
    pub(super) fn retain(&mut self, needed: &BTreeSet<u64>) {
        self.numbers.retain(|_, number| needed.contains(number));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&T, u64)> {
        self.numbers.iter().map(|(it, number)| (it, *number))
    }
}
