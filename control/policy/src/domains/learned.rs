//! The addresses that each local pod has resolved, with their expiry and limits. Times are Unix
//! seconds.
//!
//! An address admits new connections until it expires. It then admits only the open ones, until a
//! sweep finds none.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem::take;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use viaduct_fib::DomainSet;
use viaduct_model::ObjectName;
use viaduct_nftables::Table;

use crate::ruleset::domain_sets::DomainElements;

/// How long a pod's former rules still get addresses, because nftables may not have the new ones.
const GRACE_SECONDS: u64 = 30;
/// The number of a pod's rule changes that nftables may lag behind.
const MAX_FORMER_LISTS: usize = 3;
/// How long an eviction is reported.
const REPORT_SECONDS: u64 = 300;

/// The domain peers of a pod's rules, by their numbers in nftables.
pub type DomainLists = BTreeMap<u32, Arc<DomainSet>>;

/// The limits on learned addresses. An address counts once for each name and rule that has it.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The limit for one pod.
    pub per_pod: usize,
    /// The limit for a namespace's pods on this node.
    pub per_namespace: usize,
}

/// One of the [`Limits`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// [`Limits::per_pod`].
    Pod,
    /// [`Limits::per_namespace`].
    Namespace,
}

/// An address in a DNS response to a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LearnedAddress {
    /// The name that has the address.
    pub name: Arc<str>,
    /// The address.
    pub address: IpAddr,
    /// The time from which it admits no new connections.
    pub expires: u64,
}

/// The states of an address, in the order of eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    /// No rule has the name. The address is kept for diagnostics, and for a later rule.
    Unmatched,
    Expired,
    Valid,
    /// Expired, and the last sweep found a connection.
    Connected,
}

type Key = (IpAddr, Arc<str>);

#[derive(Debug)]
struct Entry {
    state: State,
    expires: u64,
    /// The numbers of the current and former lists that have the name.
    lists: Box<[u32]>,
}

#[derive(Debug, Default)]
struct PodEntries {
    addresses: Vec<IpAddr>,
    lists: DomainLists,
    /// The lists before the last changes, newest first.
    former_lists: Vec<DomainLists>,
    changed: u64,
    entries: BTreeMap<Key, Entry>,
    eviction_order: BTreeSet<(State, u64, Key)>,
    /// The count to which the limits apply.
    size: usize,
    /// The version of the elements from which on they have all of `entries`.
    version: u64,
    last_eviction: Option<(Limit, u64)>,
}

fn matching<'a>(lists: &'a DomainLists, name: &'a str) -> impl Iterator<Item = u32> + 'a {
    let lists = lists.iter().filter(|(_, set)| set.contains(name));
    lists.map(|(number, _)| *number)
}

impl PodEntries {
    fn weight(&self, entry: &Entry) -> usize {
        let current = entry.lists.iter().filter(|it| self.lists.contains_key(it));
        current.count().max(1)
    }

    /// Adds an entry, or replaces the one of that key. An element of both stays in its set.
    fn insert(&mut self, key: Key, mut entry: Entry, elements: &mut DomainElements) {
        if entry.lists.is_empty() {
            entry.state = State::Unmatched;
        }
        let is_valid = entry.state == State::Valid;
        if elements.add(&entry.lists, &self.addresses, key.0, is_valid) {
            self.version = elements.version();
        }
        self.remove(&key, elements);
        self.size += self.weight(&entry);
        (self.eviction_order).insert((entry.state, entry.expires, key.clone()));
        self.entries.insert(key, entry);
    }

    fn remove(&mut self, key: &Key, elements: &mut DomainElements) -> Option<Entry> {
        let entry = self.entries.remove(key)?;
        let is_valid = entry.state == State::Valid;
        elements.remove(&entry.lists, &self.addresses, key.0, is_valid);
        self.size -= self.weight(&entry);
        (self.eviction_order).remove(&(entry.state, entry.expires, key.clone()));
        Some(entry)
    }

    /// Removes all entries, and returns them with the last to be evicted first.
    fn drain(&mut self, elements: &mut DomainElements) -> Vec<(Key, Entry)> {
        let keys = take(&mut self.eviction_order).into_iter().rev();
        keys.filter_map(|(.., key)| self.remove(&key, elements).map(|entry| (key, entry)))
            .collect()
    }

    /// Returns the keys of the entries in `state` that expire by `time`.
    fn due(&self, state: State, time: u64) -> impl Iterator<Item = &Key> {
        let first = (state, 0, (Ipv4Addr::UNSPECIFIED.into(), Arc::default()));
        let from = self.eviction_order.range(first..);
        (from.take_while(move |it| it.0 == state && it.1 <= time)).map(|it| &it.2)
    }

    /// Gives the entries in `state` that expire by `time` the `next` state, or else removes them.
    fn advance(
        &mut self,
        (state, time): (State, u64),
        elements: &mut DomainElements,
        next: impl Fn(IpAddr) -> Option<State>,
    ) {
        for key in self.due(state, time).cloned().collect::<Vec<_>>() {
            let next = next(key.0);
            if next != Some(state)
                && let (Some(entry), Some(state)) = (self.remove(&key, elements), next)
            {
                self.insert(key, Entry { state, ..entry }, elements);
            }
        }
    }
}

/// The addresses that this node's pods have resolved.
#[derive(Debug)]
pub struct LearnedAddresses {
    limits: Limits,
    pods: BTreeMap<ObjectName, PodEntries>,
    elements: DomainElements,
    evictions: u64,
}

impl LearnedAddresses {
    /// Creates a store without pods.
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            pods: BTreeMap::new(),
            elements: DomainElements::default(),
            evictions: 0,
        }
    }

    /// Returns the nftables sets, and their version.
    pub fn sets(&self) -> (Table, u64) {
        (self.elements.table(), self.elements.version())
    }

    /// Returns the version of the sets that has all addresses of `pod`.
    pub fn version_for(&self, pod: &ObjectName) -> u64 {
        self.pods.get(pod).map_or(0, |it| it.version)
    }

    /// Lists the pods, with their addresses and lists.
    pub fn pods(&self) -> impl Iterator<Item = (&ObjectName, &[IpAddr], &DomainLists)> {
        (self.pods.iter()).map(|(name, it)| (name, &it.addresses[..], &it.lists))
    }

    /// Returns the numbers of the `lists` that have each name. This is the slow part of
    /// [`Self::set_pod`], and needs no access to the store.
    pub fn match_names(lists: &DomainLists, names: Vec<Arc<str>>) -> HashMap<Arc<str>, Vec<u32>> {
        let numbers = |name: Arc<str>| (Arc::clone(&name), matching(lists, &name).collect());
        names.into_iter().map(numbers).collect()
    }

    /// Adds a pod, or changes its addresses and lists. `matches` comes from [`Self::match_names`],
    /// and may be incomplete. A pod without lists is soon forgotten, and a former owner of the
    /// addresses at once.
    pub fn set_pod(
        &mut self,
        name: &ObjectName,
        (addresses, lists): (&[IpAddr], DomainLists),
        mut matches: HashMap<Arc<str>, Vec<u32>>,
        now: u64,
    ) {
        self.forget(|other, it| {
            other != name && it.addresses.iter().any(|it| addresses.contains(it))
        });
        let pod = self.pods.entry(name.clone()).or_default();
        let entries = pod.drain(&mut self.elements);
        let former = std::mem::replace(&mut pod.lists, lists);
        pod.former_lists.insert(0, former);
        pod.former_lists.truncate(MAX_FORMER_LISTS);
        (pod.addresses, pod.changed) = (addresses.to_vec(), now);
        for (key, mut entry) in entries {
            let current = (matches.entry(Arc::clone(&key.1)))
                .or_insert_with(|| matching(&pod.lists, &key.1).collect());
            if pod.size + current.len() > self.limits.per_pod {
                pod.last_eviction = Some((Limit::Pod, now));
                self.evictions += 1;
                continue;
            }
            let is_former = |number: &&u32| {
                !pod.lists.contains_key(number)
                    && pod.former_lists.iter().any(|it| it.contains_key(number))
            };
            let former = entry.lists.iter().filter(is_former);
            entry.lists = former.chain(&*current).copied().collect();
            if entry.state == State::Unmatched {
                entry.state = State::Valid;
            }
            pod.insert(key, entry, &mut self.elements);
        }
        self.make_room(name, 0, true, now);
    }

    /// Returns whether a rule of `pod` has `name`.
    pub fn has_rule_for(&self, pod: &ObjectName, name: &str) -> bool {
        (self.pods.get(pod)).is_some_and(|it| matching(&it.lists, name).next().is_some())
    }

    /// Records an address for a pod. Returns whether it is new, or expires later than it did.
    pub fn learn(&mut self, name: &ObjectName, learned: &LearnedAddress, now: u64) -> bool {
        let (key, expires) = ((learned.address, learned.name.clone()), learned.expires);
        let Some(pod) = self.pods.get(name) else {
            return false;
        };
        let known = pod.entries.get(&key);
        let has_expired = |it: &Entry| matches!(it.state, State::Expired | State::Connected);
        if known.is_some_and(|it| it.expires >= expires && !(has_expired(it) && expires > now)) {
            return false;
        }
        let lists = pod.former_lists.iter().chain([&pod.lists]);
        let lists: BTreeSet<u32> = lists.flat_map(|it| matching(it, &key.1)).collect();
        let entry = Entry {
            state: if expires > now {
                State::Valid
            } else {
                State::Expired
            },
            expires,
            lists: lists.into_iter().collect(),
        };
        let weight = pod.weight(&entry);
        let fits = known.is_some() || self.make_room(name, weight, !entry.lists.is_empty(), now);
        if fits && let Some(pod) = self.pods.get_mut(name) {
            pod.insert(key, entry, &mut self.elements);
        }
        fits
    }

    /// Evicts addresses until `weight` more fit into the pod `name`, and returns whether they do. A
    /// full namespace loses addresses of its largest pod. Unless the new address `is_matched`, it
    /// evicts none that a rule uses.
    fn make_room(&mut self, name: &ObjectName, weight: usize, is_matched: bool, now: u64) -> bool {
        loop {
            let neighbours = self.pods.iter_mut();
            let neighbours = neighbours.filter(|it| it.0.namespace == name.namespace);
            let neighbours: Vec<_> = neighbours.collect();
            let total: usize = neighbours.iter().map(|it| it.1.size).sum();
            let is_full = |it: &(&ObjectName, &mut PodEntries)| {
                it.0 == name && it.1.size + weight > self.limits.per_pod
            };
            let (limit, victim) = if neighbours.iter().any(is_full) {
                (Limit::Pod, neighbours.into_iter().find(is_full))
            } else if total + weight > self.limits.per_namespace {
                let largest = neighbours.into_iter().max_by_key(|it| it.1.size);
                (Limit::Namespace, largest)
            } else {
                return true;
            };
            let Some((_, victim)) = victim else {
                return false;
            };
            let first = victim.eviction_order.first().cloned();
            let is_loss = first.as_ref().is_none_or(|it| it.0 != State::Unmatched);
            if is_loss && is_matched {
                victim.last_eviction = Some((limit, now));
                self.evictions += 1;
            }
            match first.filter(|_| is_matched || !is_loss) {
                Some((.., key)) => victim.remove(&key, &mut self.elements),
                None => return false,
            };
        }
    }

    fn forget(&mut self, is_gone: impl Fn(&ObjectName, &PodEntries) -> bool) {
        self.pods.retain(|name, pod| {
            let is_gone = is_gone(name, pod);
            if is_gone {
                pod.drain(&mut self.elements);
            }
            !is_gone
        });
    }

    /// Applies the expiry of addresses, of former lists and of reports.
    pub fn expire(&mut self, now: u64) {
        let is_settled = |pod: &PodEntries| pod.changed + GRACE_SECONDS <= now;
        self.forget(|_, pod| pod.lists.is_empty() && is_settled(pod));
        let elements = &mut self.elements;
        for pod in self.pods.values_mut() {
            if is_settled(pod) {
                pod.former_lists.clear();
            }
            pod.last_eviction.take_if(|it| it.1 + REPORT_SECONDS <= now);
            pod.advance((State::Unmatched, now), elements, |_| None);
            pod.advance((State::Valid, now), elements, |_| Some(State::Expired));
        }
    }

    /// Returns the addresses of the pods that have something to [sweep](Self::sweep).
    pub fn pods_to_sweep(&self) -> BTreeSet<IpAddr> {
        let has = |pod: &PodEntries, state| pod.due(state, u64::MAX).next().is_some();
        let pods = self.pods.values();
        let pods = pods.filter(|it| has(it, State::Expired) || has(it, State::Connected));
        pods.flat_map(|it| &it.addresses).copied().collect()
    }

    /// Forgets the expired addresses, except those in `connections`: pairs of a pod and its peer.
    pub fn sweep(&mut self, connections: &BTreeSet<(IpAddr, IpAddr)>) {
        for pod in self.pods.values_mut() {
            let own = pod.addresses.clone();
            for state in [State::Connected, State::Expired] {
                pod.advance((state, u64::MAX), &mut self.elements, |peer| {
                    let is_connected = own.iter().any(|it| connections.contains(&(*it, peer)));
                    is_connected.then_some(State::Connected)
                });
            }
        }
    }

    /// Lists a pod's addresses, or only the names of `peer`. Expired ones are included.
    pub fn of_pod<'a>(
        &'a self,
        pod: &ObjectName,
        peer: Option<IpAddr>,
    ) -> impl Iterator<Item = LearnedAddress> + use<'a> {
        let first = peer.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        let pod = self.pods.get(pod).into_iter();
        pod.flat_map(move |it| it.entries.range((first, Arc::default())..))
            .take_while(move |(key, _)| peer.is_none_or(|it| it == key.0))
            .map(|((address, name), entry)| LearnedAddress {
                name: Arc::clone(name),
                address: *address,
                expires: entry.expires,
            })
    }

    /// Returns the number of addresses, as the limits count them.
    pub fn size(&self) -> usize {
        self.pods.values().map(|it| it.size).sum()
    }

    /// Returns the number of evicted addresses that a rule used.
    pub const fn evictions(&self) -> u64 {
        self.evictions
    }

    /// Lists the pods that have lately lost such an address, with the limit that caused it.
    pub fn recent_evictions(&self) -> impl Iterator<Item = (&ObjectName, Limit)> {
        (self.pods.iter()).filter_map(|(name, pod)| Some((name, pod.last_eviction?.0)))
    }
}
