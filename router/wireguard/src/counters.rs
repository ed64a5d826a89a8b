//! The workers' packet counters.

use std::sync::atomic::{AtomicU64, Ordering};

/// An outcome for which the workers count packets. A GSO packet counts once per segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counter {
    /// Encrypted.
    Encrypted,
    /// Decrypted.
    Decrypted,
    /// Dropped: no handshake with the destination completed in time, or its key was just removed.
    NoSession,
    /// Dropped: not WireGuard, not authentic, replayed, or of an unknown session.
    Invalid,
    /// Dropped after decryption: the source address does not belong to the sending node.
    WrongSource,
    /// Dropped: the socket's buffer was full, or the sender exceeded its share of it.
    QueueFull,
    /// Dropped: the kernel did not take the packet, or passed one with inconsistent offloads.
    Io,
}

const COUNTERS: usize = Counter::Io as usize + 1;

/// The counters of one worker, on a cache line of their own.
#[derive(Debug, Default)]
#[repr(align(64))]
pub(crate) struct Counters([AtomicU64; COUNTERS]);

impl Counters {
    pub(crate) fn add(&self, counter: Counter, packets: usize) {
        self.0[counter as usize].fetch_add(packets as u64, Ordering::Relaxed);
    }

    pub(crate) fn get(&self, counter: Counter) -> u64 {
        self.0[counter as usize].load(Ordering::Relaxed)
    }
}
