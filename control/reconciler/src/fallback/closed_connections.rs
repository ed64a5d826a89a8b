//! Evicts the heaviest clients' closed TCP connections from a nearly full conntrack table.
//!
//! Their entries are assured, so a new flow cannot evict them. The kernel's garbage collector can,
//! but only after a flow has been dropped, and its next run may be a minute away.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tracing::debug;
use viaduct_netlink::retain_conntrack_entries;
use viaduct_nftables::KernelSets;

use crate::ruleset::conntrack_quota::crowding::ID_SETS;
use crate::ruleset::conntrack_quota::{CLOSED, sampling_intervals};
use crate::sysctls::conntrack_size;

/// The values of `enum tcp_conntrack` that may yield, each with the name of its timeout.
const STATES: [(u8, &str); 4] = [
    (4, "fin_wait"),
    (6, "last_ack"),
    (7, "time_wait"),
    (8, "close"),
];
/// The seconds for which an entry stays after its last packet. They cover a few retransmissions.
const MIN_IDLE: u32 = 3;
/// The elements of [`CLOSED`] that make a dump worthwhile. They stand for 3 to 6 % of the table.
const MIN_SAMPLES: usize = 16;
/// The intervals between checks, below and above half of the table.
const CALM_INTERVAL: Duration = Duration::from_secs(2);
const BUSY_INTERVAL: Duration = Duration::from_millis(250);

/// Returns each of the [`STATES`] with the host's timeout, in seconds.
fn timeouts() -> impl Iterator<Item = (u8, u32)> {
    let states = STATES.into_iter();
    states.filter_map(|(state, name)| Some((state, conntrack_size::tcp_timeout(name)?)))
}

/// Returns the longest timeout that tells a closed connection from an established one.
pub(super) fn longest_timeout() -> Duration {
    let established = conntrack_size::tcp_timeout("established");
    let shorter = timeouts().filter(|(_, seconds)| Some(*seconds) < established);
    let longest = shorter.map(|(_, seconds)| seconds).max();
    Duration::from_secs(longest.unwrap_or(0).into())
}

/// Watches the table forever. A dump that frees little is followed by a pause that is `pause_factor`
/// times as long.
pub(super) async fn run(sets: &KernelSets, pause_factor: u32) {
    loop {
        let percent = conntrack_size::current().unwrap_or(u32::MAX) / 100;
        let used = conntrack_size::used().unwrap_or(0);
        let mut pause = if used > 50 * percent {
            BUSY_INTERVAL
        } else {
            CALM_INTERVAL
        };
        if used > 90 * percent && (sets.keys(CLOSED).await).is_ok_and(|it| it.len() >= MIN_SAMPLES)
        {
            let began = Instant::now();
            let evicted = evict(sets, percent).await;
            debug!(?evicted, "evicting closed connections from conntrack");
            if evicted.unwrap_or(0) < percent {
                pause += began.elapsed() * pause_factor;
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// Deletes all but `kept` of each client's closed connections, and returns the number deleted.
async fn evict(sets: &KernelSets, kept: u32) -> io::Result<u32> {
    let timeouts: HashMap<_, _> = timeouts().collect();
    let mut closed = HashMap::<_, u32>::new();
    let [interval, _] = sampling_intervals(conntrack_size::current().unwrap_or(0));
    let (samples, deleted) = watch::channel(BTreeSet::new());
    let evict = retain_conntrack_entries(|entry| {
        let timeout = entry.tcp_state.and_then(|it| timeouts.get(&it));
        if timeout.is_none_or(|it| it.saturating_sub(entry.seconds_left) <= MIN_IDLE) {
            return true;
        }
        let count = closed.entry(entry.client).or_default();
        *count += 1;
        if *count > kept && u32::from_be_bytes(entry.id).is_multiple_of(interval) {
            samples.send_if_modified(|it| it.insert(entry.id));
        }
        *count <= kept
    });
    let release = async || {
        let ids = deleted.borrow().clone();
        for name in ID_SETS {
            (sets.delete(name, |key| ids.contains(key)).await).map_err(io::Error::other)?;
        }
        io::Result::Ok(())
    };
    // The quota must see the room before the dump ends, or it would deny a busy pod.
    let release_early = async {
        loop {
            tokio::time::sleep(BUSY_INTERVAL).await;
            release().await?;
        }
    };
    tokio::select! {
        result = evict => result?,
        result = release_early => return result,
    }
    release().await?;
    Ok(closed.values().map(|it| it.saturating_sub(kept)).sum())
}
