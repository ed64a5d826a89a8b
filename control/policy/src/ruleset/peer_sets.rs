//! The pod addresses that policy rules select as peers, as lists in one nftables set per address
//! family. Adding or removing a pod changes only the elements for that pod.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdSet;
use imbl::ordset::DiffItem;
use viaduct_ir::{DirectionRules, PodSets, PolicyAction, PolicyPeers};
use viaduct_nftables::Field::Saddr;
use viaduct_nftables::{Family, Field, ListSet, Rule, Table};

use super::names::{PEER_PODS, for_family};

/// The sets of pod addresses that policy rules refer to, by their keys in [`PodSets`].
#[derive(Debug)]
pub(super) struct PeerSets {
    sets: BTreeMap<Arc<str>, PeerSet>,
    /// The addresses of all pod sets, for each of [`Family::ALL`].
    lists: [ListSet; 2],
}

/// The addresses in a pod set.
#[derive(Debug)]
struct PeerSet {
    /// The number of the pod set's list, for each of [`Family::ALL`].
    numbers: [u32; 2],
    /// Whether a policy rule with the action `Deny` or `Pass` uses this set, or a rule excludes it.
    /// If so, adding a pod to the set can make policies stricter.
    may_deny: bool,
    pods: OrdSet<IpAddr>,
}

impl PeerSet {
    /// Replaces the addresses in the set, and in its lists in `lists`. Returns whether the change
    /// might have made policies stricter.
    fn update(&mut self, pods: &OrdSet<IpAddr>, lists: &mut [ListSet; 2]) -> bool {
        let mut stricter = false;
        for item in self.pods.diff(pods) {
            match item {
                DiffItem::Add(&address) => {
                    let family = usize::from(address.is_ipv6());
                    lists[family].insert(self.numbers[family], address);
                    stricter |= self.may_deny;
                }
                DiffItem::Remove(&address) => {
                    let family = usize::from(address.is_ipv6());
                    lists[family].remove(self.numbers[family], address);
                    stricter = true;
                }
            }
        }
        self.pods.clone_from(pods);
        stricter
    }
}

impl Default for PeerSets {
    fn default() -> Self {
        Self {
            sets: BTreeMap::new(),
            lists: Family::ALL.map(|family| ListSet::new(Saddr(family))),
        }
    }
}

impl PeerSets {
    /// Returns the match that looks `address`, a field of `family`, up in the pod set `key`. A new
    /// set is empty until the next [`Self::update`].
    pub(super) fn lookup(&mut self, key: &Arc<str>, family: Family, address: Field) -> Rule {
        let key = ListSet::key(self.number(key, family), address);
        Rule::new().in_set(key, for_family(PEER_PODS, family))
    }

    /// Like [`Self::lookup`], but matches the addresses that are not in the set.
    pub(super) fn inverse_lookup(
        &mut self,
        key: &Arc<str>,
        family: Family,
        address: Field,
    ) -> Rule {
        let key = ListSet::key(self.number(key, family), address);
        Rule::new().not_in_set(key, for_family(PEER_PODS, family))
    }

    fn number(&mut self, key: &Arc<str>, family: Family) -> u32 {
        let set = self.sets.entry(Arc::clone(key)).or_insert_with(|| PeerSet {
            numbers: self.lists.each_mut().map(ListSet::add_list),
            may_deny: false,
            pods: OrdSet::new(),
        });
        set.numbers[usize::from(family == Family::V6)]
    }

    /// Drops the sets that none of `all_rules` refers to, and records which sets can deny.
    pub(super) fn retain_used_by<'a>(
        &mut self,
        all_rules: impl Iterator<Item = &'a DirectionRules>,
    ) {
        let mut may_deny = BTreeMap::<&str, bool>::new();
        for (action, rule) in all_rules.flat_map(|it| it.admin.iter().chain(&it.regular)) {
            if let Some(key) = rule.excluded.as_ref().and_then(|it| it.set.as_deref()) {
                may_deny.insert(key, true);
            }
            for peers in &rule.peers {
                if let PolicyPeers::Pods(key) = peers {
                    *may_deny.entry(&**key).or_default() |= *action != PolicyAction::Accept;
                }
            }
        }
        self.sets.retain(|key, set| {
            let usage = may_deny.get(&**key).copied();
            set.may_deny = usage == Some(true);
            if usage.is_none() {
                for (lists, number) in self.lists.iter_mut().zip(set.numbers) {
                    lists.remove_list(number);
                }
            }
            usage.is_some()
        });
    }

    /// Replaces the addresses in all sets. Returns whether the change might have made policies
    /// stricter.
    pub(super) fn update(&mut self, pod_sets: &PodSets) -> bool {
        let (empty, mut stricter) = (OrdSet::new(), false);
        for (key, set) in &mut self.sets {
            stricter |= set.update(pod_sets.get(key).unwrap_or(&empty), &mut self.lists);
        }
        stricter
    }

    pub(super) fn add_to(&self, table: &mut Table) {
        for (family, lists) in Family::ALL.into_iter().zip(&self.lists) {
            table.add_set(for_family(PEER_PODS, family), lists.set());
        }
    }
}
