//! Ends a deleted pod's tracked flows, session affinity and conntrack quota, so that the next
//! pod with its IP inherits none of them.
//!
//! A pod has ended when its interface is gone, or when another interface gets its IP. A pod that is
//! only detached keeps its state. The nftables table records each IP's ifindex, so the next agent
//! notices the pods that ended while none was running. If that table was flushed, the checkpoint
//! still has the ifindex of each pod that CNI or a command added. Any other pod has ended if its
//! interface lacks the gateway address.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::net::if_::if_indextoname;
use tokio::task::JoinHandle;
use tracing::warn;
use viaduct_netlink::{Kernel, KernelEntry, LinkInfo, retain_conntrack_entries};
use viaduct_nftables::Field::{Mark, Saddr};
use viaduct_nftables::{Family, KernelSets, Key, NftError, Set, Table, query};
use viaduct_services::ruleset::{ServiceRuleset, client_hash, client_map_name};

use super::quota_samples::{self, PAUSE_FACTOR, leading_address};
use super::{Fallback, GATEWAY_V4};
use crate::binding::InterfaceBinding;
use crate::data_plane::TrackedFlows;
use crate::options::InterfaceOptions;

/// The ifindex of a pod that has ended, until its state is deleted.
const ENDED: u32 = 0;
const RETRY_PAUSE: Duration = Duration::from_secs(30);

/// Returns the name of the set of IPs and ifindexes. Another layout needs another version.
const fn set_name(family: Family) -> &'static str {
    match family {
        Family::V4 => "address_owners_v1",
        Family::V6 => "address_owners6_v1",
    }
}

/// nix returns an empty name for an unknown ifindex.
fn exists(ifindex: u32) -> bool {
    if_indextoname(ifindex).is_ok_and(|name| !name.is_empty())
}

/// Returns the interfaces that have the pods' gateway address, or `None` if no agent has set up this
/// host.
async fn interfaces_with_gateway(kernel: &Kernel) -> Option<BTreeSet<u32>> {
    let entries = kernel.entries(&BTreeSet::new()).await.ok()?;
    let interfaces = entries.keys().filter_map(|entry| match entry {
        KernelEntry::Address { interface, address } if address.addr() == GATEWAY_V4 => {
            Some(*interface)
        }
        _ => None,
    });
    (entries.values().any(|is_ours| *is_ours)).then(|| interfaces.collect())
}

/// The interface that has, or last had, each pod IP of the default network.
#[derive(Debug, Default)]
pub(super) struct AddressOwners {
    ifindexes: BTreeMap<IpAddr, u32>,
    /// The running deletion and its IPs. It returns the earliest time for the next one, unless it fails.
    deletion: Option<(JoinHandle<Option<Instant>>, BTreeSet<IpAddr>)>,
    paused_until: Option<Instant>,
    /// The reused IPs whose old state could not be deleted.
    inherited: BTreeSet<IpAddr>,
    /// Whether the previous agent's pods have been recorded.
    has_restored_pods: bool,
    /// The interfaces that the previous agent has set up, if its record was flushed.
    survivors: Option<BTreeSet<u32>>,
}

impl AddressOwners {
    /// Reads the previous agent's record. Call this before the table is written.
    pub(super) async fn load(&mut self, kernel: &Kernel, sets: &KernelSets) {
        for family in Family::ALL {
            // The writer reports a kernel without nftables.
            let Ok(keys) = sets.keys(set_name(family)).await else {
                return;
            };
            self.ifindexes.extend(keys.iter().filter_map(|key| {
                Some((
                    leading_address(key, family)?,
                    u32::from_ne_bytes(*key.last_chunk()?),
                ))
            }));
        }
        if matches!(query::table_comment().await, Ok(None)) {
            self.survivors = interfaces_with_gateway(kernel).await;
        }
    }

    /// Adds the record to `table`.
    pub(super) fn fill(&self, table: &mut Table) {
        for family in Family::ALL {
            table.add_set(set_name(family), Set::new([Saddr(family), Mark]));
        }
        for (&address, &index) in &self.ifindexes {
            table.insert(
                set_name(Family::of(address)),
                Key::new(address).and(index).element(),
            );
        }
    }

    /// Records the current pods. If one reuses an IP that still has state, waits until that state is
    /// deleted. Call this before the pods get their routes.
    pub(super) async fn update(
        &mut self,
        pods: &[InterfaceOptions],
        links: &[LinkInfo],
        state: PodState,
    ) {
        if self.record(pods, links) {
            // The running deletion would hit the new pod's flows.
            if let Some((task, _)) = self.deletion.take() {
                task.abort();
            }
            let ended = self.ended();
            if state.delete(&ended).await || state.delete(&ended).await {
                self.ifindexes.retain(|_, index| *index != ENDED);
                self.inherited.retain(|it| !ended.contains(it));
            } else {
                // A later attempt would end the new pods' flows, so only the unused IPs get one.
                let in_use = pods.iter().flat_map(|it| &it.addresses);
                for address in in_use.filter(|it| ended.contains(*it)) {
                    self.ifindexes.remove(address);
                    self.inherited.insert(*address);
                }
            }
            self.record(pods, links);
        }
        self.inherited.retain(|it| self.ifindexes.contains_key(it));
    }

    /// Returns a message for each pod that may have its predecessor's state.
    pub(super) fn problems(&self) -> impl Iterator<Item = String> {
        self.inherited
            .iter()
            .map(|it| format!("the pod at {it} may receive a deleted pod's flows; recreate it"))
    }

    /// Adds new IPs, and marks those of ended pods. Returns whether a pod needs one of the latter.
    fn record(&mut self, pods: &[InterfaceOptions], links: &[LinkInfo]) -> bool {
        let by_name: HashMap<_, _> = links.iter().map(|it| (&*it.name, it.index)).collect();
        let existing: BTreeSet<_> = links.iter().map(|it| it.index).collect();
        if !std::mem::replace(&mut self.has_restored_pods, true) {
            for pod in pods.iter().filter(|it| it.network == 0) {
                let current = by_name.get(&*pod.interface);
                let has_ended = (self.survivors.as_ref())
                    .is_some_and(|all| current.is_none_or(|it| !all.contains(it)));
                let previous = match &pod.binding {
                    InterfaceBinding::Interface(Some(known)) if current.is_none() => known.index,
                    InterfaceBinding::Name if has_ended => ENDED,
                    _ => continue,
                };
                for &address in &pod.addresses {
                    self.ifindexes.entry(address).or_insert(previous);
                }
            }
        }
        for index in self.ifindexes.values_mut() {
            // An interrupted dump can miss an interface.
            if *index != ENDED && !existing.contains(index) && !exists(*index) {
                *index = ENDED;
            }
        }
        let mut is_reused = false;
        for pod in pods.iter().filter(|it| it.network == 0) {
            let Some(&index) = by_name.get(&*pod.interface) else {
                continue;
            };
            for &address in &pod.addresses {
                let owner = self.ifindexes.entry(address).or_insert(index);
                if *owner != index {
                    (*owner, is_reused) = (ENDED, true);
                }
            }
        }
        is_reused
    }

    fn ended(&self) -> BTreeSet<IpAddr> {
        let ended = self.ifindexes.iter().filter(|it| *it.1 == ENDED);
        ended.map(|it| *it.0).collect()
    }

    /// Deletes the ended pods' state in the background, in batches. Call this periodically. Returns
    /// whether the record has changed.
    pub(super) async fn maintain(&mut self, state: PodState) -> bool {
        if let Some((task, deleted)) = self.deletion.take_if(|it| it.0.is_finished()) {
            self.paused_until = task.await.ok().flatten();
            if self.paused_until.is_none() {
                self.paused_until = Some(Instant::now() + RETRY_PAUSE);
                return false;
            }
            self.ifindexes
                .retain(|address, _| !deleted.contains(address));
            return true;
        }
        let (ended, began) = (self.ended(), Instant::now());
        if !ended.is_empty() && self.deletion.is_none() && self.paused_until <= Some(began) {
            let pods = ended.clone();
            let task = tokio::spawn(async move {
                (state.delete(&pods).await).then(|| Instant::now() + began.elapsed() * PAUSE_FACTOR)
            });
            self.deletion = Some((task, ended));
        }
        false
    }
}

/// Access to the kernel's state that is keyed by pod IPs.
pub(super) struct PodState {
    sets: KernelSets,
    services: Option<Arc<ServiceRuleset>>,
    flows: Option<Arc<dyn TrackedFlows>>,
}

impl PodState {
    pub(super) fn of(fallback: &Fallback) -> Self {
        Self {
            sets: fallback.firewall.table.kernel_sets(),
            services: fallback.services.clone(),
            flows: fallback.tracked_flows.clone(),
        }
    }

    /// Returns whether all of the pods' state is deleted.
    async fn delete(&self, pods: &BTreeSet<IpAddr>) -> bool {
        let mut ids = BTreeSet::new();
        let conntrack = retain_conntrack_entries(|entry| {
            let is_stale = pods.contains(&entry.client) || pods.contains(&entry.server);
            ids.extend(is_stale.then_some(entry.id));
            !is_stale
        })
        .await;
        let flows = self.flows.iter().try_for_each(|it| it.forget(pods));
        let quota = quota_samples::forget(&self.sets, pods, &ids).await;
        let sets = quota.and(self.delete_affinity(pods).await);
        if let Err(error) = conntrack.and(flows).and(sets.map_err(io::Error::other)) {
            warn!(%error, ?pods, "cannot delete the flows of deleted pods; new pods may inherit them");
            return false;
        }
        true
    }

    async fn delete_affinity(&self, pods: &BTreeSet<IpAddr>) -> Result<(), NftError> {
        let Some(ruleset) = &self.services else {
            return Ok(());
        };
        for family in Family::ALL {
            let mut hashes = BTreeSet::new();
            for (frontend, service) in &ruleset.services {
                if service.affinity.is_some() && Family::of(frontend.address) == family {
                    let clients = pods.iter().filter(|it| Family::of(**it) == family);
                    hashes.extend(clients.map(|it| client_hash(*it, frontend.address)));
                }
            }
            let is_stale =
                |key: &[u8]| key.first_chunk::<4>().is_some_and(|it| hashes.contains(it));
            self.sets.delete(&client_map_name(family), is_stale).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::binding::InterfaceId;
    use crate::testing;

    #[test]
    fn a_restored_pod_without_its_interface_ends_once_without_a_record() {
        let mut pod = testing::options().interfaces.remove(0);
        let (index, mac) = (2_000_000_000, None);
        pod.binding = InterfaceBinding::Interface(Some(InterfaceId { index, mac }));
        let addresses: BTreeSet<IpAddr> = pod.addresses.iter().copied().collect();
        let (pods, mut owners) = ([pod], AddressOwners::default());
        assert!(!owners.record(&pods, &[]));
        assert_eq!(owners.ended(), addresses);
        owners.ifindexes.clear();
        owners.record(&pods, &[]);
        assert!(owners.ended().is_empty());
    }
}
