//! Keeps the learned addresses, their nftables sets and their journal in step.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use viaduct_config::Config;
use viaduct_dns::{AddressSink, Resolution};
use viaduct_ir::{DnsClient, DomainSet, NameScope, ResolvedName};
use viaduct_model::ObjectName;
use viaduct_nftables::{LiveSets, NftError};
use viaduct_policy::domains::{DomainLists, LearnedAddresses, Limits};

use super::journal::{Journal, rewrite, unix_seconds};

pub(super) fn now() -> u64 {
    unix_seconds(SystemTime::now())
}

pub(super) fn pod_name(client: &DnsClient) -> ObjectName {
    ObjectName {
        namespace: Arc::clone(&client.namespace),
        name: Arc::clone(&client.name),
    }
}

pub(super) struct Store {
    /// The minimum lifetime of an address, in seconds.
    min_ttl: u64,
    state: Mutex<State>,
    pub(super) sets: LiveSets,
}

/// The lock on this state is never held during an nftables transaction.
pub(super) struct State {
    pub(super) learned: LearnedAddresses,
    pub(super) journal: Journal,
    /// The error of the last transaction, if it failed.
    pub(super) failure: Option<NftError>,
}

impl AsMut<Journal> for State {
    fn as_mut(&mut self) -> &mut Journal {
        &mut self.journal
    }
}

impl Store {
    pub(super) fn new(config: &Config) -> Self {
        let learned = LearnedAddresses::new(Limits {
            per_pod: config.domains.max_per_pod,
            per_namespace: config.domains.max_per_namespace,
        });
        Self {
            min_ttl: config.domains.min_ttl.as_secs(),
            state: Mutex::new(State {
                learned,
                journal: Journal::new(config.runtime.domains_path(&config.node.name)),
                failure: None,
            }),
            sets: LiveSets::default(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state. The kernel gets the result with the next [`Self::flush`].
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock();
        let result = change(&mut state);
        let (sets, version) = state.learned.sets();
        self.sets.set_desired(sets, version);
        result
    }

    /// Commits the pending changes. Blocks.
    pub(super) fn flush(&self) {
        let result = self.sets.commit();
        self.lock().failure = result.err();
    }

    /// Applies the pods' current rules, whose domain peers have these `numbers` in nftables.
    pub(super) fn set_clients(
        &self,
        clients: &[Arc<DnsClient>],
        numbers: &BTreeMap<Arc<DomainSet>, u32>,
    ) {
        let number = |set| Some((*numbers.get(set)?, Arc::clone(set)));
        let mut changed = BTreeMap::new();
        for client in clients {
            let mut lists: DomainLists = client.domains.iter().filter_map(number).collect();
            // This empty list, which no rule has, keeps the lookups of a pod with only `rules.dns`.
            lists.entry(0).or_default();
            changed.insert(pod_name(client), (client.addresses.clone(), lists));
        }
        let mut deselected = Vec::new();
        for (pod, addresses, lists) in self.lock().learned.pods() {
            match changed.get(pod) {
                Some(new) if new.0 == addresses && new.1.keys().eq(lists.keys()) => {
                    changed.remove(pod);
                }
                None if !lists.is_empty() => {
                    deselected.push((pod.clone(), (addresses.to_vec(), DomainLists::new())));
                }
                _ => {}
            }
        }
        // A selected pod comes last, because it may have taken over another's address.
        for (pod, (addresses, lists)) in deselected.into_iter().chain(changed) {
            let names = (self.lock().learned.of_pod(&pod, None).map(|it| it.name)).collect();
            let matches = LearnedAddresses::match_names(&lists, names);
            self.change(|it| (it.learned).set_pod(&pod, (&addresses, lists), matches, now()));
        }
    }

    /// Loads the previous agent's addresses for the current pods. A pod may have resolved a name
    /// again since that agent's end, so the addresses that were valid then get a new lifetime.
    pub(super) fn restore(&self) {
        self.change(|state| {
            let ((records, ended), now) = (state.journal.read(), now());
            for (pod, mut learned) in records {
                if learned.expires > ended {
                    learned.expires = learned.expires.max(now + self.min_ttl);
                }
                let address = (learned.address, learned.expires);
                state.learned.learn((&pod, &learned.name), [address], now);
            }
        });
        self.maintain_journal();
    }

    /// Expires addresses. Blocks.
    pub(super) fn expire(&self) {
        self.change(|state| state.learned.expire(now()));
        self.flush();
        self.maintain_journal();
    }

    /// Forgets the expired addresses that have none of `connections`, also for the next agent.
    pub(super) fn sweep(&self, connections: &BTreeSet<(IpAddr, IpAddr)>) {
        self.change(|state| {
            let size = state.learned.size();
            state.learned.sweep(connections);
            state.journal.is_outdated |= state.learned.size() < size;
        });
    }

    fn maintain_journal(&self) {
        let mut state = self.lock();
        let size = state.learned.size();
        let Some(path) = state.journal.check(size) else {
            return;
        };
        let learned = &state.learned;
        let records: Vec<_> = (learned.pods())
            .flat_map(|(pod, ..)| learned.of_pod(pod, None).map(|it| (pod.clone(), it)))
            .collect();
        drop(state);
        rewrite(&path, &records, || self.lock());
    }
}

impl AddressSink for Store {
    fn record(
        &self,
        client: &DnsClient,
        scope: &NameScope,
        resolution: &Resolution,
    ) -> Option<u64> {
        let (pod, now) = (pod_name(client), now());
        let name = ResolvedName {
            name: resolution.name.as_str().into(),
            scope: scope.clone(),
        };
        // `now` is rounded down.
        let addresses = (resolution.addresses.iter())
            .map(|&(address, ttl)| (address, now + 1 + self.min_ttl.max(ttl.into())));
        let version = self.change(|state| {
            let (changed, version) = state.learned.learn((&pod, &name), addresses, now);
            let records: Vec<_> = changed.into_iter().map(|it| (pod.clone(), it)).collect();
            state.journal.append(&records);
            version
        });
        (version > self.sets.installed_version()).then_some(version)
    }

    fn commit(&self, version: u64) -> bool {
        if version > self.sets.installed_version() {
            self.flush();
        }
        version <= self.sets.installed_version()
    }
}
