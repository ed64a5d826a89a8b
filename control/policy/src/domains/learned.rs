//! The addresses that each local pod has resolved, with their expiry and limits. Times are Unix
//! seconds.
//!
//! An address admits new connections until it expires. It then admits only the open ones, until a
//! sweep finds none. For `toFQDNs`, it admits new ones until that sweep too.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem::take;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use viaduct_ir::{DomainSet, ResolvedName};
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
    pub name: ResolvedName,
    /// The address.
    pub address: IpAddr,
    /// The time from which it admits no new connections.
    pub expires: u64,
}

type Key = (IpAddr, ResolvedName);

#[derive(Clone, Debug)]
struct Entry {
    expires: u64,
    is_valid: bool,
    /// The numbers of the current and former lists that have the name. Without any, the address is
    /// kept only for diagnostics, and for a later rule.
    lists: Arc<[u32]>,
    /// The number of the last use: a response, or a connection that a sweep found.
    last_use: u64,
    /// A version of the nftables sets that has the entry's elements.
    version: u64,
}

impl Entry {
    /// Returns the order of eviction: unmatched entries go first, then the least recently used.
    fn rank(&self) -> (bool, u64) {
        (!self.lists.is_empty(), self.last_use)
    }
}

#[derive(Debug, Default)]
struct PodEntries {
    addresses: Vec<IpAddr>,
    lists: DomainLists,
    /// The lists before the last changes, newest first.
    former_lists: Vec<DomainLists>,
    changed: u64,
    entries: BTreeMap<Key, Entry>,
    by_rank: BTreeMap<(bool, u64), Key>,
    /// No valid entry expires before this time.
    next_expiry: u64,
    /// The count to which the limits apply.
    size: usize,
    last_eviction: Option<(Limit, u64)>,
}

fn matching<'a>(lists: &'a DomainLists, name: &'a ResolvedName) -> impl Iterator<Item = u32> + 'a {
    let lists = lists.iter().filter(|(_, set)| set.admits(name));
    lists.map(|(number, _)| *number)
}

impl PodEntries {
    fn current<'a>(&'a self, lists: &'a [u32]) -> impl Iterator<Item = u32> + 'a {
        (lists.iter().copied()).filter(|it| self.lists.contains_key(it))
    }

    fn weight(&self, lists: &[u32]) -> usize {
        self.current(lists).count().max(1)
    }

    fn has_unmatched(&self) -> bool {
        self.by_rank.keys().next().is_some_and(|it| !it.0)
    }

    /// Adds an entry, or replaces the one of that key. Returns the entry's version.
    fn insert(&mut self, key: Key, mut entry: Entry, elements: &mut DomainElements) -> u64 {
        // An element of both entries stays in its set.
        elements.add(&entry.lists, &self.addresses, key.0, entry.is_valid);
        let version = match self.remove(&key, elements) {
            _ if entry.lists.is_empty() => 0,
            Some(old) if old.is_valid && old.lists == entry.lists => old.version,
            _ => elements.version(),
        };
        entry.version = version;
        if entry.is_valid {
            self.next_expiry = self.next_expiry.min(entry.expires);
        }
        self.size += self.weight(&entry.lists);
        self.by_rank.insert(entry.rank(), key.clone());
        self.entries.insert(key, entry);
        version
    }

    fn remove(&mut self, key: &Key, elements: &mut DomainElements) -> Option<Entry> {
        let entry = self.entries.remove(key)?;
        elements.remove(&entry.lists, &self.addresses, key.0, entry.is_valid);
        self.size -= self.weight(&entry.lists);
        self.by_rank.remove(&entry.rank());
        Some(entry)
    }

    /// Removes all entries, and returns them with the last to be evicted first.
    fn drain(&mut self, elements: &mut DomainElements) -> Vec<(Key, Entry)> {
        let keys = take(&mut self.by_rank).into_values().rev();
        keys.filter_map(|key| self.remove(&key, elements).map(|entry| (key, entry)))
            .collect()
    }

    fn select(&self, is_wanted: impl Fn(IpAddr, &Entry) -> bool) -> Vec<(Key, Entry)> {
        let wanted = self.entries.iter().filter(|it| is_wanted(it.0.0, it.1));
        wanted.map(|it| (it.0.clone(), it.1.clone())).collect()
    }

    fn expire(&mut self, now: u64, elements: &mut DomainElements) {
        self.last_eviction
            .take_if(|it| it.1 + REPORT_SECONDS <= now);
        if self.changed + GRACE_SECONDS <= now && !take(&mut self.former_lists).is_empty() {
            let has_former = |_, it: &Entry| self.current(&it.lists).count() < it.lists.len();
            for (key, mut entry) in self.select(has_former) {
                entry.lists = self.current(&entry.lists).collect();
                self.insert(key, entry, elements);
            }
        }
        if self.next_expiry <= now {
            for (key, mut entry) in self.select(|_, it| it.is_valid && it.expires <= now) {
                entry.is_valid = false;
                self.insert(key, entry, elements);
            }
            let valid = self.entries.values().filter(|it| it.is_valid);
            self.next_expiry = valid.map(|it| it.expires).min().unwrap_or(u64::MAX);
        }
    }
}

/// The addresses that this node's pods have resolved.
#[derive(Debug)]
pub struct LearnedAddresses {
    limits: Limits,
    pods: BTreeMap<ObjectName, PodEntries>,
    elements: DomainElements,
    uses: u64,
    evictions: u64,
}

impl LearnedAddresses {
    /// Creates a store without pods.
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            pods: BTreeMap::new(),
            elements: DomainElements::default(),
            uses: 0,
            evictions: 0,
        }
    }

    /// Returns the nftables sets, and their version.
    pub fn sets(&self) -> (Table, u64) {
        (self.elements.table(), self.elements.version())
    }

    /// Lists the pods, with their addresses and lists.
    pub fn pods(&self) -> impl Iterator<Item = (&ObjectName, &[IpAddr], &DomainLists)> {
        (self.pods.iter()).map(|(name, it)| (name, &it.addresses[..], &it.lists))
    }

    /// Returns the numbers of the `lists` that have each name. This is the slow part of
    /// [`Self::set_pod`], and needs no access to the store.
    pub fn match_names(
        lists: &DomainLists,
        names: Vec<ResolvedName>,
    ) -> HashMap<ResolvedName, Vec<u32>> {
        let numbers = |name: ResolvedName| (name.clone(), matching(lists, &name).collect());
        names.into_iter().map(numbers).collect()
    }

    /// Adds a pod, or changes its addresses and lists. `matches` comes from [`Self::match_names`],
    /// and may be incomplete. A pod without lists is soon forgotten, and a former owner of the
    /// addresses at once.
    pub fn set_pod(
        &mut self,
        name: &ObjectName,
        (addresses, lists): (&[IpAddr], DomainLists),
        mut matches: HashMap<ResolvedName, Vec<u32>>,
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
            let current = (matches.entry(key.1.clone()))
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
            pod.insert(key, entry, &mut self.elements);
        }
        self.make_room(name, 0, true, now);
    }

    /// Records that a pod has resolved `domain` to `addresses`, each with its expiry. Returns those
    /// that are new or expire later than they did, and a version of the sets that allows all.
    pub fn learn(
        &mut self,
        (name, domain): (&ObjectName, &ResolvedName),
        addresses: impl IntoIterator<Item = (IpAddr, u64)>,
        now: u64,
    ) -> (Vec<LearnedAddress>, u64) {
        let (mut changed, mut version) = (Vec::new(), 0);
        let Some(pod) = self.pods.get(name) else {
            return (changed, version);
        };
        let lists = pod.former_lists.iter().chain([&pod.lists]);
        let lists: BTreeSet<u32> = lists.flat_map(|it| matching(it, domain)).collect();
        let lists: Arc<[u32]> = lists.into_iter().collect();
        let weight = pod.weight(&lists);
        // Further addresses would only evict the first ones.
        let room = self.limits.per_pod.min(self.limits.per_namespace) / weight;
        for (index, (address, expires)) in addresses.into_iter().enumerate() {
            let key = (address, domain.clone());
            let known = self.pods[name].entries.get(&key).map(|it| it.expires);
            let fits = known.is_some()
                || (index < room && self.make_room(name, weight, !lists.is_empty(), now));
            let Some(pod) = self.pods.get_mut(name) else {
                break;
            };
            if !fits {
                if !lists.is_empty() {
                    pod.last_eviction = Some((Limit::Pod, now));
                    self.evictions += 1;
                }
                continue;
            }
            self.uses += 1;
            let expires = expires.max(known.unwrap_or(0));
            let entry = Entry {
                expires,
                is_valid: expires > now,
                lists: Arc::clone(&lists),
                last_use: self.uses,
                version: 0,
            };
            version = version.max(pod.insert(key, entry, &mut self.elements));
            changed.extend((known != Some(expires)).then(|| LearnedAddress {
                name: domain.clone(),
                address,
                expires,
            }));
        }
        (changed, version)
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
                let largest = neighbours
                    .into_iter()
                    .max_by_key(|it| (it.1.has_unmatched(), it.1.size));
                (Limit::Namespace, largest)
            } else {
                return true;
            };
            let Some((_, victim)) = victim.filter(|it| is_matched || it.1.has_unmatched()) else {
                return false;
            };
            let Some(((was_matched, _), key)) = victim.by_rank.pop_first() else {
                return false;
            };
            victim.remove(&key, &mut self.elements);
            if was_matched {
                victim.last_eviction = Some((limit, now));
                self.evictions += 1;
            }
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
        self.forget(|_, pod| pod.lists.is_empty() && pod.changed + GRACE_SECONDS <= now);
        for pod in self.pods.values_mut() {
            pod.expire(now, &mut self.elements);
        }
    }

    /// Forgets the expired addresses, except those in `connections`: pairs of a pod and its peer.
    pub fn sweep(&mut self, connections: &BTreeSet<(IpAddr, IpAddr)>) {
        for pod in self.pods.values_mut() {
            let own = pod.addresses.clone();
            let is_connected = |peer| own.iter().any(|it| connections.contains(&(*it, peer)));
            for (key, mut entry) in pod.select(|peer, it| !it.is_valid || is_connected(peer)) {
                if is_connected(key.0) {
                    self.uses += 1;
                    entry.last_use = self.uses;
                    pod.insert(key, entry, &mut self.elements);
                } else {
                    pod.remove(&key, &mut self.elements);
                }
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
        pod.flat_map(move |it| it.entries.range((first, ResolvedName::default())..))
            .take_while(move |(key, _)| peer.is_none_or(|it| it == key.0))
            .map(|((address, name), entry)| LearnedAddress {
                name: name.clone(),
                address: *address,
                expires: entry.expires,
            })
    }

    /// Returns whether a pod has `name` in `toFQDNs`, where an address outlives its expiry.
    pub fn outlives_expiry(&self, pod: &ObjectName, name: &ResolvedName) -> bool {
        let mut sets = self
            .pods
            .get(pod)
            .into_iter()
            .flat_map(|it| it.lists.values());
        sets.any(|it| it.policy.is_some() && it.admits(name))
    }

    /// Returns the number of addresses, as the limits count them.
    pub fn size(&self) -> usize {
        self.pods.values().map(|it| it.size).sum()
    }

    /// Lists each pod with the count to which the limits apply.
    pub fn sizes(&self) -> impl Iterator<Item = (&ObjectName, usize)> {
        self.pods.iter().map(|(name, pod)| (name, pod.size))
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
