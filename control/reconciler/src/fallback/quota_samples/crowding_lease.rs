//! Suspends the [rules for a crowded conntrack table](crate::ruleset::conntrack_quota::crowding)
//! while new flows find room: the agent evicts closed connections, and the kernel unanswered flows.

use std::io;
use std::time::{Duration, Instant};

use tracing::debug;
use viaduct_nftables::{KernelSets, NftError};

use super::{PAUSE_FACTOR, prune};
use crate::ruleset::conntrack_quota::crowding::{CROWDED, CROWDED_PERCENT, LEASE};
use crate::ruleset::conntrack_quota::{SAMPLES, sampling_intervals};
use crate::sysctls::conntrack_size;

const LEASE_TIME: Duration = Duration::from_secs(3);
/// The intervals between checks, with and without a lease to renew.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const CALM_INTERVAL: Duration = Duration::from_secs(2);

/// Renews the lease forever. It starts at half of the table, so that it precedes a burst's end.
/// `publish` gets `true` while the lease is withheld.
pub(super) async fn run(sets: &KernelSets, publish: impl Fn(bool)) {
    let mut prune_at = Instant::now();
    loop {
        let size = conntrack_size::current().unwrap_or(u32::MAX);
        let is_half_full = conntrack_size::used() > Some(size / 2);
        if !is_half_full && sets.keys(CROWDED).await.unwrap_or_default().is_empty() {
            publish(false);
            tokio::time::sleep(CALM_INTERVAL).await;
            continue;
        }
        match renew(sets, size).await {
            Ok(is_renewed) => publish(!is_renewed),
            Err(error) => debug!(%error, "cannot renew the conntrack quota's lease; will retry"),
        }
        let began = Instant::now();
        if !is_half_full && began >= prune_at {
            if let Err(error) = end_crowding(sets, size).await {
                debug!(%error, "cannot check the conntrack quota's samples; will retry");
            }
            prune_at = Instant::now() + began.elapsed() * PAUSE_FACTOR;
        }
        tokio::time::sleep(BUSY_INTERVAL.saturating_sub(began.elapsed())).await;
    }
}

/// Renews or ends the lease, and returns whether it holds.
async fn renew(sets: &KernelSets, size: u32) -> Result<bool, NftError> {
    let [interval, _] = sampling_intervals(size);
    let pinned = sets.keys(SAMPLES).await?.len() * interval as usize;
    // With fewer buckets, the kernel's search sees more entries.
    let buckets = conntrack_size::buckets().map_or(size, |it| it.min(size));
    let needed = buckets / 100 * (100 - CROWDED_PERCENT);
    let has_room = pinned < (size - needed) as usize;
    if has_room {
        sets.renew(LEASE, vec![0; 4], LEASE_TIME).await?;
    } else {
        sets.delete(LEASE, |_| true).await?;
    }
    Ok(has_room)
}

async fn end_crowding(sets: &KernelSets, size: u32) -> io::Result<()> {
    prune(sets, size).await?;
    (sets.delete(CROWDED, |_| true).await).map_err(io::Error::other)
}
