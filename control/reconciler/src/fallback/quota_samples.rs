//! Reads which pods the [conntrack quota](crate::ruleset::conntrack_quota) denies, and removes the
//! samples of deleted conntrack entries. The rules cannot see a deletion, such as `conntrack -F`.

mod crowding_lease;

use std::collections::BTreeSet;
use std::io;
use std::iter::successors;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use tokio::sync::watch;
use tracing::debug;
use viaduct_netlink::retain_conntrack_entries;
use viaduct_nftables::{Family, KernelSets, NftError};

use super::closed_connections;
use crate::ruleset::conntrack_quota::crowding::{ID_SETS, RECENT_SLOTS};
use crate::ruleset::conntrack_quota::namespaces::{NAMESPACE_OWNERS, NAMESPACE_SLOTS};
use crate::ruleset::conntrack_quota::{
    BLOCKED, DENIED, FULL, OVERFLOW, SAMPLES, SLOT_OWNERS, SLOTS, named, sampling_intervals, slot,
};
use crate::sysctls::conntrack_size;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a dump of the conntrack table, as a multiple of the time that it took.
pub(super) const PAUSE_FACTOR: u32 = 20;

/// The state of the quota.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct QuotaState {
    /// The clients whose new flows are dropped. A granted prefix appears as its first address.
    pub(super) denied: BTreeSet<IpAddr>,
    /// Whether so many entries are pinned that the rules have to count unanswered flows.
    pub(super) is_crowded: bool,
}

/// Starts the tasks that publish the state and evict closed connections. They end when the receiver
/// is dropped.
pub(super) fn spawn(sets: KernelSets) -> watch::Receiver<QuotaState> {
    let (sender, receiver) = watch::channel(QuotaState::default());
    let (own_sets, own_sender) = (sets.clone(), sender.clone());
    tokio::spawn(async move {
        let publish = |is_crowded| own_sender.send_modify(|it| it.is_crowded = is_crowded);
        tokio::select! {
            () = closed_connections::run(&own_sets, PAUSE_FACTOR) => {}
            () = crowding_lease::run(&own_sets, publish) => {}
            () = own_sender.closed() => {}
        }
    });
    tokio::spawn(async move {
        let (mut prune_at, mut pruned_size) = (Instant::now(), None);
        while !sender.is_closed() {
            tokio::time::sleep(POLL_INTERVAL).await;
            if sets.keys(FULL).await.unwrap_or_default().is_empty() {
                sender.send_modify(|it| it.denied.clear());
                continue;
            }
            let denied = denied(&sets).await.unwrap_or_default();
            sender.send_modify(|it| it.denied = denied);
            // A flush or a resize ends the pause.
            let (began, size) = (Instant::now(), conntrack_size::current());
            let is_half_empty = conntrack_size::used() < size.map(|it| it / 2);
            if began >= prune_at || pruned_size != Some((size, is_half_empty)) {
                if let Err(error) = prune(&sets, size.unwrap_or(0)).await {
                    debug!(%error, "cannot check the conntrack quota's samples; will retry");
                }
                prune_at = Instant::now() + began.elapsed() * PAUSE_FACTOR;
                pruned_size = Some((size, is_half_empty));
            }
        }
    });
    receiver
}

async fn denied(sets: &KernelSets) -> Result<BTreeSet<IpAddr>, NftError> {
    let mut denied = BTreeSet::new();
    for family in Family::ALL {
        let keys = sets.keys(&named(DENIED, family)).await?;
        denied.extend(keys.iter().filter_map(|it| leading_address(it, family)));
    }
    Ok(denied)
}

/// Returns the IP with which a set's key starts.
pub(super) fn leading_address(key: &[u8], family: Family) -> Option<IpAddr> {
    match family {
        Family::V4 => key.first_chunk::<4>().copied().map(IpAddr::from),
        Family::V6 => key.first_chunk::<16>().copied().map(IpAddr::from),
    }
}

/// Removes the samples that have no conntrack entry, or that date from another table size.
pub(super) async fn prune(sets: &KernelSets, table_size: u32) -> io::Result<()> {
    let [slots, slots6] = Family::ALL.map(|it| named(SLOTS, it));
    let names = [SAMPLES, OVERFLOW, SLOT_OWNERS, &slots, &slots6];
    let names = [&names[..], &ID_SETS[..]].concat();
    // The sets are read first, so that a sample that is added meanwhile stays.
    let mut stale = BTreeSet::new();
    for name in &names {
        stale.extend(sets.keys(name).await.map_err(io::Error::other)?);
    }
    let owners = (sets.keys(NAMESPACE_OWNERS).await).map_err(io::Error::other)?;
    stale.extend(
        owners
            .iter()
            .filter_map(|it| it.last_chunk::<4>().map(Vec::from)),
    );
    let [interval, slot_interval] = sampling_intervals(table_size);
    retain_conntrack_entries(|entry| {
        let id = u32::from_be_bytes(entry.id);
        if id.is_multiple_of(interval) {
            stale.remove(&entry.id[..]);
        }
        if id.is_multiple_of(slot_interval) {
            // The key of a granted source is its prefix, of any length.
            let prefixes = successors(Some(IpNet::from(entry.client)), IpNet::supernet);
            for prefix in prefixes {
                stale.remove(&match prefix.network() {
                    IpAddr::V4(it) => [&it.octets()[..], &slot(entry.id)].concat(),
                    IpAddr::V6(it) => [&it.octets()[..], &slot(entry.id)].concat(),
                });
            }
        }
        true
    })
    .await?;
    for name in names {
        (sets.delete(name, |key| stale.contains(key)).await).map_err(io::Error::other)?;
    }
    (free_namespace_slots(sets, |id| stale.contains(&id[..])).await).map_err(io::Error::other)
}

/// Frees the namespaces' slots whose owners have been deleted.
async fn free_namespace_slots(
    sets: &KernelSets,
    is_deleted: impl Fn(&[u8; 4]) -> bool,
) -> Result<(), NftError> {
    let (mut owners, mut slots) = (BTreeSet::new(), BTreeSet::new());
    for owner in sets.keys(NAMESPACE_OWNERS).await? {
        if let Some((namespace, id)) = owner.split_last_chunk().filter(|it| is_deleted(it.1)) {
            slots.insert([namespace, &slot(*id)].concat());
            owners.insert(owner);
        }
    }
    (sets.delete(NAMESPACE_SLOTS, |key| slots.contains(key))).await?;
    (sets.delete(NAMESPACE_OWNERS, |key| owners.contains(key))).await
}

/// Removes the elements of deleted pods, whose conntrack entries had these `ids`.
pub(super) async fn forget(
    sets: &KernelSets,
    pods: &BTreeSet<IpAddr>,
    ids: &BTreeSet<[u8; 4]>,
) -> Result<(), NftError> {
    for name in [&[SAMPLES, OVERFLOW, SLOT_OWNERS][..], &ID_SETS].concat() {
        sets.delete(name, |key| ids.contains(key)).await?;
    }
    for family in Family::ALL {
        let is_stale =
            |key: &[u8]| leading_address(key, family).is_some_and(|it| pods.contains(&it));
        for name in [SLOTS, RECENT_SLOTS, DENIED, BLOCKED] {
            sets.delete(&named(name, family), is_stale).await?;
        }
    }
    free_namespace_slots(sets, |id| ids.contains(id)).await
}
