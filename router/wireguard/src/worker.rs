//! A worker's loop, and the state that the workers share.

use std::fs::File;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::counters::Counters;
use crate::decrypt::{Context, Decryptor};
use crate::encrypt::Encryptor;
use crate::fairness::{ReceivePressure, Rounds, Shedder};
use crate::offload::{PLAIN_HEADER_LEN, TUNNEL_HEADER_LEN};
use crate::peers::PeerTable;
use crate::session::MAX_HANDSHAKE_LEN;
use crate::socket::{Sockets, Sources};

/// The scheduled handshakes that a worker starts in one timer round. More would delay its packets.
const HANDSHAKES_PER_ROUND: usize = 32;

/// A worker's TAP device.
pub struct TapQueue {
    /// The device's queue, in non-blocking mode and with a virtio header.
    pub file: File,
    /// Whether the virtio header has its tunnel fields.
    pub tunnel_gso: bool,
    /// Starts the round with the given number, in which each sender gets a new share of the queue.
    pub start_round: Box<dyn Fn(u32) + Send>,
}

/// The state that the workers share with each other and with the engine.
pub(crate) struct Shared {
    pub(crate) table: Mutex<Arc<PeerTable>>,
    pub(crate) sources: Mutex<Sources>,
    pub(crate) counters: Vec<Counters>,
    /// The time of each worker's last timer round.
    pub(crate) rounds: Mutex<Vec<Instant>>,
    pub(crate) interval: Duration,
    pub(crate) heartbeat: Box<dyn Fn(Duration) -> bool + Send + Sync>,
    pub(crate) pressure: ReceivePressure,
    pub(crate) is_stopping: AtomicBool,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    pub(crate) fn table(&self) -> Arc<PeerTable> {
        Arc::clone(&lock(&self.table))
    }

    /// Records that a worker is alive, and reports the age of the oldest such record.
    pub(crate) fn beat(&self, worker: usize) {
        let mut rounds = lock(&self.rounds);
        rounds[worker] = Instant::now();
        let age = rounds.iter().map(Instant::elapsed).max();
        drop(rounds);
        if (self.heartbeat)(age.unwrap_or_default()) {
            for peer in self.table().by_key.values() {
                peer.session().request_handshake(true);
            }
        }
    }
}

/// Runs worker number `index` until the engine stops, or until its TAP device is deleted.
pub(crate) fn run(
    index: usize,
    tap: &TapQueue,
    sockets: &Sockets,
    vxlan_ports: &[u16],
    shared: &Shared,
) {
    let virtio_len = if tap.tunnel_gso {
        TUNNEL_HEADER_LEN
    } else {
        PLAIN_HEADER_LEN
    };
    let mut encryptor = Encryptor::new(virtio_len);
    let mut decryptor = Decryptor::new(virtio_len, vxlan_ports);
    let mut rounds = Rounds::new(&*tap.start_round);
    let mut shedders = [(); 2].map(|()| Shedder::new(shared.pressure, vxlan_ports));
    let files = [tap.file.as_fd()]
        .into_iter()
        .chain(sockets.iter().map(AsFd::as_fd));
    let mut files: Vec<_> = files.map(|it| PollFd::new(it, PollFlags::POLLIN)).collect();
    let mut round_at = Instant::now();
    while !shared.is_stopping.load(Ordering::Relaxed) {
        let wait = round_at.saturating_duration_since(Instant::now()) + Duration::from_millis(1);
        if poll(
            &mut files,
            PollTimeout::try_from(wait).unwrap_or(PollTimeout::ZERO),
        )
        .is_err()
        {
            continue;
        }
        let table = shared.table();
        sockets.sources.set(*lock(&shared.sources));
        let context = Context {
            tap: &tap.file,
            sockets,
            table: &table,
            counters: &shared.counters[index],
        };
        // The timers come first, so that a worker that was stalled encrypts with no expired key.
        if Instant::now() >= round_at {
            round_at = Instant::now() + shared.interval;
            // The kernel may have lost the stamped frames.
            if files[0].any() == Some(false) {
                rounds.advance();
            }
            shared.beat(index);
            run_timers(context, index, shared.counters.len());
        }
        match files[0].revents() {
            Some(events) if events.contains(PollFlags::POLLERR) => return,
            Some(events) if events.is_empty() => {}
            _ => encryptor.run(context.tap, &mut rounds, sockets, &table, context.counters),
        }
        for ((socket, file), shedder) in sockets.iter().zip(&files[1..]).zip(&mut shedders) {
            if file.any().unwrap_or(true) {
                decryptor.run(socket, shedder, context);
            }
        }
    }
}

/// Runs the timers of the peers for which this worker encrypts.
fn run_timers(context: Context<'_>, index: usize, workers: usize) {
    context.table.identity.limiter.reset_count();
    let (mut out, mut sent) = ([0; MAX_HANDSHAKE_LEN], 0);
    let peers = context.table.by_key.iter();
    for (_, peer) in peers.filter(|(key, _)| key.worker(workers) == index) {
        let may_initiate = sent < HANDSHAKES_PER_ROUND;
        if let Some(message) = peer
            .session()
            .run_timers(&mut out, may_initiate, context.counters)
        {
            context.send(message, peer.config.endpoint);
            sent += 1;
        }
    }
}
