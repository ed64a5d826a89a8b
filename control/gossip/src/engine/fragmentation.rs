//! Requests and sends records in small pieces on paths whose MTU is too low for a whole record. A
//! record is a node's signed advertisement of its prefixes or pods.
//!
//! A sender cannot detect an oversized datagram if a firewall drops the ICMP error. The requester
//! can, because the record does not arrive.

use std::collections::HashMap;
use std::mem;
use std::net::SocketAddr;
use std::time::Duration;

use super::{Channel, EngineTimer, TimerQueue};
use crate::cipher::SMALL_MESSAGE;
use crate::record::{NameHash, RecordVersion, SignedRecord};
use crate::store::{RecordStore, StoredRecord};
use crate::wire::{GossipMessage, MAX_NAMES};

/// How long to wait for a requested record.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the path to a peer is assumed to have a small MTU. During this time, records are
/// transferred in fragments. Afterwards, unfragmented records are tried again.
const SMALL_PATH_TTL: Duration = Duration::from_secs(600);
/// The maximum number of outstanding record requests that are tracked.
const MAX_PENDING_REQUESTS: usize = 4096;
const MAX_PATHS: usize = 4096;
const MAX_PARTIAL: usize = 64;
/// The payload size, in bytes, of one piece of a fragmented record. It leaves room in the message
/// for the record ID, the piece index, the piece count and the length.
const PIECE_LEN: usize = SMALL_MESSAGE - 20;

/// An outstanding request for a record.
#[derive(Clone, Copy, Debug)]
struct RecordRequest {
    peer: SocketAddr,
    sent_at: Duration,
    /// The version and content hash that the local copy of the requested record had when the
    /// request was sent. `None` if there was no local copy.
    previous_rank: Option<(RecordVersion, u64)>,
    in_pieces: bool,
}

/// A record that is being reassembled from pieces.
#[derive(Debug)]
struct PartialRecord {
    pieces: Vec<Option<Vec<u8>>>,
    at: Duration,
}

/// The state for transferring records in fragments. It holds the paths that have a small MTU, the
/// outstanding requests for records, and the reassembly buffers.
#[derive(Debug, Default)]
pub(super) struct RecordTransfers {
    small_paths: HashMap<SocketAddr, Duration>,
    requests: HashMap<NameHash, RecordRequest>,
    partial: HashMap<(SocketAddr, u64), PartialRecord>,
    retry_scheduled: bool,
}

impl RecordTransfers {
    fn is_small(&self, to: SocketAddr, now: Duration) -> bool {
        let since = self.small_paths.get(&to);
        since.is_some_and(|since| now.saturating_sub(*since) < SMALL_PATH_TTL)
    }

    /// Marks the path to a peer as having a small MTU.
    pub(super) fn mark_small(&mut self, to: SocketAddr, now: Duration) {
        if self.small_paths.len() >= MAX_PATHS {
            self.small_paths
                .retain(|_, since| now.saturating_sub(*since) < SMALL_PATH_TTL);
        }
        if self.small_paths.len() < MAX_PATHS {
            self.small_paths.insert(to, now);
        }
    }

    /// Stores one piece of a fragmented record. Returns the record's reassembled bytes if this was
    /// the last missing piece.
    fn reassemble(
        &mut self,
        key: (SocketAddr, u64),
        (number, of): (u8, u8),
        bytes: Vec<u8>,
        now: Duration,
    ) -> Option<Vec<u8>> {
        let (number, of) = (usize::from(number), usize::from(of));
        if number >= of || of > MAX_PIECES {
            return None;
        }
        if !self.partial.contains_key(&key) && self.partial.len() >= MAX_PARTIAL {
            let oldest = self.partial.iter().min_by_key(|(_, partial)| partial.at);
            let oldest = oldest.map(|(key, _)| *key);
            oldest.and_then(|key| self.partial.remove(&key));
        }
        let pieces = vec![None; of];
        let partial = self
            .partial
            .entry(key)
            .or_insert(PartialRecord { pieces, at: now });
        *partial.pieces.get_mut(number)? = Some(bytes);
        if partial.pieces.iter().any(Option::is_none) {
            return None;
        }
        let whole = self.partial.remove(&key)?;
        Some(whole.pieces.into_iter().flatten().flatten().collect())
    }

    /// Requests the records in `names` from `peer`, and schedules a retry. If the path to the peer
    /// has a small MTU, the records are requested in fragments.
    pub(super) fn request(
        &mut self,
        store: &RecordStore,
        channel: &mut Channel,
        timers: &mut TimerQueue,
        peer: SocketAddr,
        names: &[NameHash],
        now: Duration,
    ) {
        let in_pieces = self.is_small(peer, now);
        for name in names {
            let had = store.get(*name).map(StoredRecord::rank);
            if self.requests.len() < MAX_PENDING_REQUESTS {
                let asked = RecordRequest {
                    peer,
                    sent_at: now,
                    previous_rank: had,
                    in_pieces,
                };
                // Keep the time of an earlier request, or its retry could be postponed forever.
                self.requests.entry(*name).or_insert(asked);
            }
        }
        send_requests(channel, peer, names, in_pieces);
        if !mem::replace(&mut self.retry_scheduled, true) {
            timers.schedule(now + REQUEST_TIMEOUT, EngineTimer::RetryRequests);
        }
    }

    /// Retries each request for a record that has timed out. The retry asks for the record in
    /// fragments, and is made only once per request.
    pub(super) fn retry(
        &mut self,
        store: &RecordStore,
        channel: &mut Channel,
        timers: &mut TimerQueue,
        now: Duration,
    ) {
        self.retry_scheduled = false;
        let mut retries: HashMap<SocketAddr, Vec<NameHash>> = HashMap::new();
        self.requests.retain(|name, asked| {
            let has = store.get(*name).map(StoredRecord::rank);
            if has != asked.previous_rank {
                return false;
            }
            if now.saturating_sub(asked.sent_at) < REQUEST_TIMEOUT {
                return true;
            }
            if !asked.in_pieces {
                retries.entry(asked.peer).or_default().push(*name);
                (asked.in_pieces, asked.sent_at) = (true, now);
                return true;
            }
            false
        });
        let mut retries: Vec<_> = retries.into_iter().collect();
        retries.sort_unstable_by_key(|(whom, _)| *whom);
        for (peer, mut names) in retries {
            names.sort_unstable();
            send_requests(channel, peer, &names, true);
        }
        if !self.requests.is_empty() {
            self.retry_scheduled = true;
            timers.schedule(now + REQUEST_TIMEOUT, EngineTimer::RetryRequests);
        }
    }

    /// Sends `records` in fragments and returns `true` if the path to the peer `to` has a small
    /// MTU. Otherwise sends nothing and returns `false`.
    pub(super) fn send_in_pieces(
        &self,
        channel: &mut Channel,
        to: SocketAddr,
        records: &[SignedRecord],
        now: Duration,
    ) -> bool {
        if !self.is_small(to, now) {
            return false;
        }
        for signed in records.iter().take(MAX_NAMES) {
            for message in split_into_pieces(signed) {
                channel.send(to, &message);
            }
        }
        true
    }

    /// Handles one received piece of a fragmented record, and returns the record once all its
    /// pieces have arrived.
    pub(super) fn handle_piece(
        &mut self,
        from: SocketAddr,
        record: u64,
        position: (u8, u8),
        bytes: Vec<u8>,
        now: Duration,
    ) -> Option<SignedRecord> {
        let whole = self.reassemble((from, record), position, bytes, now)?;
        let signed = postcard::from_bytes(&whole).ok()?;
        self.mark_small(from, now);
        Some(signed)
    }
}

/// An upper bound on the number of fragments into which a record of the maximum size is split.
const MAX_PIECES: usize = crate::record::MAX_RECORD.div_ceil(PIECE_LEN) + 1;

/// Splits a record into `Piece` messages.
fn split_into_pieces(signed: &SignedRecord) -> Vec<GossipMessage> {
    let bytes = postcard::to_stdvec(signed).unwrap_or_default();
    let of = u8::try_from(bytes.len().div_ceil(PIECE_LEN)).unwrap_or(u8::MAX);
    // The ID only has to distinguish one sender's recent records, so a signature prefix suffices.
    let mut record = [0; 8];
    let from = signed.signature.iter().zip(&mut record);
    from.for_each(|(byte, to)| *to = *byte);
    let record = u64::from_be_bytes(record);
    let piece = |(number, bytes): (u8, &[u8])| GossipMessage::Piece {
        record,
        number,
        of,
        bytes: bytes.to_vec(),
    };
    (0..).zip(bytes.chunks(PIECE_LEN)).map(piece).collect()
}

fn send_requests(channel: &mut Channel, peer: SocketAddr, names: &[NameHash], in_pieces: bool) {
    for names in names.chunks(MAX_NAMES) {
        let names = names.to_vec();
        let message = if in_pieces {
            GossipMessage::RequestPieces(names)
        } else {
            GossipMessage::Request(names)
        };
        channel.send(peer, &message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cipher::SMALL_MESSAGE;
    use crate::record::tests::{key, record};

    #[test]
    fn pieces_reassemble_to_the_original_record() {
        let signed = SignedRecord::new(&record("a", 1, 1), "test", &key(1)).expect("short");
        let from = SocketAddr::from(([192, 0, 2, 1], 9));
        for bytes in [signed.bytes.len(), crate::record::MAX_RECORD - 110] {
            let mut long = signed.clone();
            long.bytes.resize(bytes, 7);
            let mut pieces = split_into_pieces(&long);
            assert!(
                pieces
                    .iter()
                    .all(|piece| piece.to_bytes().len() <= SMALL_MESSAGE)
            );
            assert!(pieces.len() <= MAX_PIECES);
            // Deliver the pieces in reverse order, each twice.
            pieces.reverse();
            let mut small = RecordTransfers::default();
            let mut wholes = Vec::new();
            for piece in pieces.iter().flat_map(|piece| [piece, piece]) {
                let GossipMessage::Piece {
                    record,
                    number,
                    of,
                    bytes,
                } = piece.clone()
                else {
                    panic!()
                };
                let whole = small.reassemble((from, record), (number, of), bytes, Duration::ZERO);
                wholes.extend(whole.map(|whole| postcard::from_bytes::<SignedRecord>(&whole)));
            }
            assert!(wholes.iter().all(|whole| *whole == Ok(long.clone())));
            assert!(!wholes.is_empty());
        }
    }

    #[test]
    fn reassembly_is_bounded_and_rejects_bad_indices() {
        let mut small = RecordTransfers::default();
        let from = |n: u16| SocketAddr::from(([192, 0, 2, 1], n));
        for n in 0..1000 {
            let at = Duration::from_secs(u64::from(n));
            assert!(
                small
                    .reassemble((from(n), 1), (0, 3), vec![0; 400], at)
                    .is_none()
            );
            small.mark_small(from(n), at);
        }
        assert!(small.partial.len() <= MAX_PARTIAL);
        let wrong = [(3, 3), (0, 0), (0, u8::MAX)];
        for position in wrong {
            assert!(
                small
                    .reassemble((from(1), 2), position, Vec::new(), Duration::ZERO)
                    .is_none()
            );
        }
    }
}
