//! The nftables sets of the pod addresses that policy rules select as peers. Adding or removing a
//! pod changes only the elements for that pod.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdSet;
use imbl::ordset::DiffItem;
use viaduct_fib::{DirectionRules, PodSets, PolicyAction, PolicyPeers};
use viaduct_nftables::Field::Saddr;
use viaduct_nftables::{Element, Elements, Family, Set, Table};

/// The sets of pod addresses that policy rules refer to, by their keys in [`PodSets`].
#[derive(Debug, Default)]
pub(super) struct PeerSets {
    sets: BTreeMap<Arc<str>, PeerSet>,
    /// The number of the newest set. Numbers are never reused.
    last_number: u64,
}

/// The addresses in a pod set, and their nftables elements per address family.
#[derive(Debug, Default)]
struct PeerSet {
    /// The number in the names of the two nftables sets.
    number: u64,
    /// Whether a policy rule with the action `Deny` or `Pass` uses this set of pod addresses. If
    /// so, adding a pod to the set can make policies stricter.
    may_deny: bool,
    pods: OrdSet<IpAddr>,
    /// The elements for each of [`Family::ALL`].
    elements: [Elements; 2],
}

impl PeerSet {
    fn name(&self, family: Family) -> String {
        format!("policy_pods{}_{}", family.suffix(), self.number)
    }

    /// Replaces the addresses in the set. Returns whether the change might have made policies
    /// stricter.
    fn update(&mut self, pods: &OrdSet<IpAddr>) -> bool {
        let mut stricter = false;
        for item in self.pods.diff(pods) {
            match item {
                DiffItem::Add(address) => {
                    self.elements[usize::from(address.is_ipv6())].insert(Element::new(*address));
                    stricter |= self.may_deny;
                }
                DiffItem::Remove(address) => {
                    self.elements[usize::from(address.is_ipv6())].remove(&Element::new(*address));
                    stricter = true;
                }
            }
        }
        self.pods.clone_from(pods);
        stricter
    }
}

impl PeerSets {
    /// Returns the name of the nftables set for the pod set `key`. A new set is empty until the
    /// next [`Self::update`].
    pub(super) fn name(&mut self, key: &Arc<str>, family: Family) -> String {
        let set = self.sets.entry(Arc::clone(key)).or_insert_with(|| {
            self.last_number += 1;
            PeerSet {
                number: self.last_number,
                ..PeerSet::default()
            }
        });
        set.name(family)
    }

    /// Drops the sets that none of `all_rules` refers to, and records which sets can deny.
    pub(super) fn retain_used_by<'a>(
        &mut self,
        all_rules: impl Iterator<Item = &'a DirectionRules>,
    ) {
        let mut may_deny = BTreeMap::<&str, bool>::new();
        for (action, rule) in all_rules.flat_map(|it| it.admin.iter().chain(&it.regular)) {
            for peers in &rule.peers {
                if let PolicyPeers::Pods(key) = peers {
                    *may_deny.entry(&**key).or_default() |= *action != PolicyAction::Accept;
                }
            }
        }
        self.sets.retain(|key, set| {
            let usage = may_deny.get(&**key).copied();
            set.may_deny = usage == Some(true);
            usage.is_some()
        });
    }

    /// Replaces the addresses in all sets. Returns whether the change might have made policies
    /// stricter.
    pub(super) fn update(&mut self, pod_sets: &PodSets) -> bool {
        let (empty, mut stricter) = (OrdSet::new(), false);
        for (key, set) in &mut self.sets {
            stricter |= set.update(pod_sets.get(key).unwrap_or(&empty));
        }
        stricter
    }

    pub(super) fn add_to(&self, table: &mut Table) {
        for set in self.sets.values() {
            for (family, elements) in Family::ALL.into_iter().zip(&set.elements) {
                let addresses = Set::new([Saddr(family)]).with_elements(elements.clone());
                table.add_set(set.name(family), addresses);
            }
        }
    }
}
