//! The nftables sets of the addresses that pods have resolved. A key consists of the number of a
//! rule's domain peers, the pod's address and the resolved address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use viaduct_fib::KNOWN_BIT;
use viaduct_ir::DomainSet;
use viaduct_nftables::Field::{Constant, CtStatus, Daddr, IpFamily, L4Proto, Saddr};
use viaduct_nftables::{Element, Family, Field, Key, RefCountedSet, Rule, Set, Table, Value};

use super::PolicyRuleset;
use super::connection_state::is_not_syn;
use super::names::for_family;
use super::offload::has_flow_mark;
use super::variant::{ChainVariant, PeerRole};

/// The set of the addresses that admit open connections, and its subset that admits new ones too.
const SETS: [&str; 2] = ["domains_known", "domains_valid"];

/// The numbers of the rules' domain peers. A number is not reused, because its elements outlive it.
#[derive(Debug, Default)]
pub(super) struct DomainNumbers {
    pub(super) by_set: Arc<BTreeMap<Arc<DomainSet>, u32>>,
    last: u32,
}

impl DomainNumbers {
    pub(super) fn number(&mut self, set: &Arc<DomainSet>) -> u32 {
        let entry = Arc::make_mut(&mut self.by_set).entry(Arc::clone(set));
        *entry.or_insert_with(|| {
            self.last = self.last.wrapping_add(1);
            self.last
        })
    }

    pub(super) fn retain(&mut self, used: &BTreeSet<&Arc<DomainSet>>) {
        Arc::make_mut(&mut self.by_set).retain(|set, _| used.contains(set));
    }
}

impl PolicyRuleset {
    /// Returns the set and the element by which the domain peers `names` admit the open connections
    /// from `pod` to `peer`. Returns `None` if no rule has these peers.
    pub fn domain_element(
        &self,
        names: &DomainSet,
        pod: IpAddr,
        peer: IpAddr,
    ) -> Option<(String, Element)> {
        let key = Key::new(*self.domain_numbers.get(names)?)
            .and(pod)
            .and(peer);
        Some((for_family(SETS[0], Family::of(peer)), key.element()))
    }
}

/// Returns the matches for the servers that the domain peers `set`, with this `number`, allow.
pub(super) fn matches(
    variant: ChainVariant,
    family: Family,
    set: &DomainSet,
    number: u32,
) -> Vec<Rule> {
    let [pod, peer] = [PeerRole::Client, PeerRole::Server].map(|it| variant.address(it, family));
    let key = [Constant(number), pod, peer];
    let [known, valid] = SETS.map(|set| Rule::new().in_set(key, for_family(set, family)));
    // Chains sort their rules. This match puts a rule before the one for flows between pods.
    let first = Rule::new().is(IpFamily, family);
    if set.policy.is_some() {
        // As in Cilium, an address admits new connections while it is in use.
        return vec![first.then(&known)];
    }
    // Neither conntrack nor the flow table records a connection that was never allowed.
    let is_tracked = first.clone().has_flag(CtStatus, Value::CONFIRMED);
    vec![
        is_tracked.then(&known),
        first.then(&valid),
        // A SYN has this mark even if it opens a connection.
        has_flow_mark(KNOWN_BIT).then(&is_not_syn()).then(&known),
        (has_flow_mark(KNOWN_BIT).is_not(L4Proto, Value::TCP)).then(&known),
    ]
}

/// The elements of the sets. Several names can have one address.
#[derive(Debug, Default)]
pub(crate) struct DomainElements {
    /// The [`SETS`] of each of [`Family::ALL`].
    sets: [[RefCountedSet; 2]; 2],
    changes: u64,
}

impl DomainElements {
    /// Adds `peer` to a pod's lists.
    pub(crate) fn add(&mut self, lists: &[u32], pod: &[IpAddr], peer: IpAddr, is_valid: bool) {
        self.change(RefCountedSet::add, (lists, pod, peer), is_valid);
    }

    /// Undoes [`Self::add`].
    pub(crate) fn remove(&mut self, lists: &[u32], pod: &[IpAddr], peer: IpAddr, is_valid: bool) {
        self.change(RefCountedSet::remove, (lists, pod, peer), is_valid);
    }

    fn change(
        &mut self,
        change: fn(&mut RefCountedSet, &Element),
        (lists, pod, peer): (&[u32], &[IpAddr], IpAddr),
        is_valid: bool,
    ) {
        let sets = &mut self.sets[usize::from(peer.is_ipv6())][..=usize::from(is_valid)];
        for &source in pod.iter().filter(|it| it.is_ipv6() == peer.is_ipv6()) {
            for &list in lists {
                let element = Key::new(list).and(source).and(peer).element();
                for set in &mut *sets {
                    let size = set.elements().len();
                    change(set, &element);
                    self.changes += u64::from(set.elements().len() != size);
                }
            }
        }
    }

    /// Returns a number above 0 that grows with each change.
    pub(crate) const fn version(&self) -> u64 {
        self.changes + 1
    }

    pub(crate) fn table(&self) -> Table {
        let mut table = Table::default();
        for (family, sets) in Family::ALL.into_iter().zip(&self.sets) {
            for (name, set) in SETS.into_iter().zip(sets) {
                let declared = Set::new([Field::INDEX, Saddr(family), Daddr(family)]);
                let set = declared.with_elements(set.elements().clone());
                table.add_set(for_family(name, family), set);
            }
        }
        table
    }
}
