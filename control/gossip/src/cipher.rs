//! Authenticated encryption of datagrams with the cluster key, and replay protection.
//!
//! ```text
//! 0        1        5                21              29              -16     end
//! | version | key id | session        | counter       | sealed        | tag   |
//! |------------------ associated data ----------------|
//! ```
//!
//! A sender picks a random session ID at startup. The session key is HKDF-SHA256 of the cluster
//! key, the cluster name and the session ID, so the counter alone is a unique nonce (RFC 5116,
//! section 3.2; RFC 5869). The cipher is AEAD_CHACHA20_POLY1305 (RFC 8439).

use std::collections::{HashMap, VecDeque};

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, KeyType, Prk, Salt};

use crate::datagram_error::DatagramError;

/// The protocol version, which is the first byte of each datagram.
const VERSION: u8 = 2;
/// The length of the cleartext header: version, key ID, session ID and counter.
const HEADER_LEN: usize = 1 + 4 + 16 + 8;
/// The number of bytes that the header and the authentication tag add to a message.
pub(super) const OVERHEAD: usize = HEADER_LEN + 16;
/// The maximum UDP payload of a gossip datagram, in bytes. With this payload, an IPv4 packet has
/// 1,228 bytes and an IPv6 packet has 1,248 bytes. Both are below the minimum IPv6 MTU of 1,280
/// (RFC 8200, section 5).
pub const MAX_DATAGRAM: usize = 1200;
/// A UDP payload size, in bytes, that fits the MTU of every network path. With this payload, an
/// IPv4 packet has no more than 576 bytes (RFC 1122, section 3.3.3).
pub const SMALL_DATAGRAM: usize = 540;
/// The maximum size of a plaintext message in bytes.
pub(super) const MAX_MESSAGE: usize = MAX_DATAGRAM - OVERHEAD;
/// The size in bytes of the largest plaintext message that still fits every path MTU after
/// encryption. Only messages that contain whole node records are larger.
pub(super) const SMALL_MESSAGE: usize = SMALL_DATAGRAM - OVERHEAD;
/// The maximum number of peer sessions for which a replay window is kept. When this limit is
/// exceeded, the oldest session's window is evicted. Replays of that session's datagrams can then
/// go undetected.
const MAX_SESSIONS: usize = 65_536;

/// A public identifier for a cluster key, derived by HKDF from the key and the cluster name.
pub type KeyId = [u8; 4];
/// The random ID that a sender picks at startup.
pub(super) type SessionId = [u8; 16];

/// A secret that all nodes of a cluster share, with its ID.
#[derive(Clone, Debug)]
struct ClusterKey {
    id: KeyId,
    secret: Prk,
}

struct HkdfLength(usize);

impl KeyType for HkdfLength {
    fn len(&self) -> usize {
        self.0
    }
}

/// Fills `out` with bytes derived from `secret` and `info` by HKDF-Expand.
fn expand(secret: &Prk, info: &[&[u8]], out: &mut [u8]) {
    let made = secret.expand(info, HkdfLength(out.len()));
    // HKDF fails only if the output exceeds 255 hash lengths (RFC 5869, section 2.3).
    let filled = made.and_then(|okm| okm.fill(out));
    debug_assert!(filled.is_ok());
}

/// The set of shared cluster keys. The first key encrypts outgoing datagrams, and any key can
/// decrypt incoming ones, which allows key rotation.
#[derive(Clone, Debug)]
pub struct KeyRing {
    cluster: Box<str>,
    keys: Vec<ClusterKey>,
}

impl KeyRing {
    /// Derives the keys for `cluster` from `secrets`, which must not be empty. The key derived from
    /// the first secret is the encryption key. Nodes with another cluster name derive different
    /// keys.
    pub fn new(cluster: &str, secrets: &[[u8; 32]]) -> Self {
        let keys = secrets.iter().map(|secret| {
            let secret = Salt::new(HKDF_SHA256, b"viaduct gossip").extract(secret);
            let mut id = KeyId::default();
            expand(&secret, &[b"id", cluster.as_bytes()], &mut id);
            ClusterKey { id, secret }
        });
        Self {
            keys: keys.collect(),
            cluster: cluster.into(),
        }
    }

    /// Returns the key IDs, starting with that of the encryption key.
    pub fn ids(&self) -> impl Iterator<Item = KeyId> {
        self.keys.iter().map(|key| key.id)
    }

    fn get(&self, id: KeyId) -> Option<&ClusterKey> {
        self.keys.iter().find(|key| key.id == id)
    }

    fn session_key(&self, key: &ClusterKey, session: &SessionId) -> LessSafeKey {
        let mut bytes = [0; 32];
        let info: [&[u8]; 3] = [b"session", session, self.cluster.as_bytes()];
        expand(&key.secret, &info, &mut bytes);
        let unbound = UnboundKey::new(&CHACHA20_POLY1305, &bytes);
        LessSafeKey::new(unbound.expect("32 bytes, as the algorithm wants"))
    }
}

fn nonce(counter: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// A sliding replay window over the last 128 counters of a session.
#[derive(Clone, Copy, Debug, Default)]
struct ReplayWindow {
    /// The highest received counter plus 1, or 0 before the first datagram.
    end: u64,
    /// A bitmap in which bit `n` is set if counter `end - 1 - n` was received.
    seen: u128,
}

impl ReplayWindow {
    /// Marks `counter` as received. Returns `false` if it is a duplicate or older than the window.
    fn admit(&mut self, counter: u64) -> bool {
        if counter >= self.end {
            // The sender controls the counter, so it can be `u64::MAX`.
            let ahead = (counter - self.end).saturating_add(1);
            let ahead = u32::try_from(ahead).unwrap_or(u32::MAX);
            self.seen = self.seen.checked_shl(ahead).unwrap_or(0) | 1;
            self.end = counter.saturating_add(1);
            return true;
        }
        let behind = self.end - 1 - counter;
        if behind >= 128 {
            return false;
        }
        let bit = 1 << behind;
        let new = self.seen & bit == 0;
        self.seen |= bit;
        new
    }
}

/// Splits a header into key ID, session and counter.
fn parse_header(header: &[u8; HEADER_LEN]) -> (KeyId, SessionId, u64) {
    let (mut id, mut session, mut counter) = (KeyId::default(), [0; 16], [0; 8]);
    id.copy_from_slice(&header[1..5]);
    session.copy_from_slice(&header[5..21]);
    counter.copy_from_slice(&header[21..]);
    (id, session, u64::from_be_bytes(counter))
}

/// Encrypts and decrypts one node's datagrams, and rejects replays.
#[derive(Debug)]
pub struct DatagramCipher {
    ring: KeyRing,
    session: SessionId,
    counter: u64,
    /// The replay window for each key and peer session.
    windows: HashMap<(KeyId, SessionId), ReplayWindow>,
    /// The keys of `windows`, oldest first, for eviction.
    order: VecDeque<(KeyId, SessionId)>,
}

impl DatagramCipher {
    /// Creates a cipher. `session` must be a new random value each time the process starts, because
    /// otherwise nonces would repeat.
    pub fn new(ring: KeyRing, session: [u8; 16]) -> Self {
        Self {
            ring,
            session,
            counter: 0,
            windows: HashMap::new(),
            order: VecDeque::new(),
        }
    }

    /// Replaces the key ring. Keeps the replay windows of the keys that are also in the new ring.
    pub fn set_ring(&mut self, ring: KeyRing) {
        self.windows.retain(|(id, _), _| ring.get(*id).is_some());
        self.order.retain(|(id, _)| ring.get(*id).is_some());
        self.ring = ring;
    }

    /// Returns the current key ring.
    pub fn ring(&self) -> &KeyRing {
        &self.ring
    }

    /// Returns this node's session ID.
    pub(super) const fn session(&self) -> SessionId {
        self.session
    }

    /// Returns the sender's session ID if `datagram` is encrypted with a key that this node lacks.
    pub(super) fn foreign_session(&self, datagram: &[u8]) -> Option<SessionId> {
        let header = datagram.first_chunk::<HEADER_LEN>()?;
        let (id, session, _) = parse_header(header);
        let is_gossip = header[0] == VERSION && datagram.len() >= OVERHEAD;
        (is_gossip && self.ring.get(id).is_none()).then_some(session)
    }

    /// Encrypts a message of at most [`MAX_MESSAGE`] bytes into a datagram.
    pub fn encrypt(&mut self, message: &[u8]) -> Vec<u8> {
        debug_assert!(message.len() <= MAX_MESSAGE);
        let key = &self.ring.keys[0];
        let mut datagram = Vec::with_capacity(message.len() + OVERHEAD);
        datagram.push(VERSION);
        datagram.extend(key.id);
        datagram.extend(self.session);
        datagram.extend(self.counter.to_be_bytes());
        let mut sealed = message.to_vec();
        let cipher = self.ring.session_key(key, &self.session);
        cipher
            .seal_in_place_append_tag(nonce(self.counter), Aad::from(&datagram), &mut sealed)
            .expect("far below the algorithm's 256 GB");
        self.counter += 1;
        datagram.append(&mut sealed);
        datagram
    }

    /// Decrypts a datagram in place. Returns the ID of the key that decrypted the datagram, and the
    /// plaintext.
    ///
    /// # Errors
    /// Fails if the datagram is malformed, unauthenticated, replayed or from this node.
    pub fn decrypt<'a>(
        &mut self,
        datagram: &'a mut [u8],
    ) -> Result<(KeyId, &'a mut [u8]), DatagramError> {
        if datagram.len() > MAX_DATAGRAM {
            return Err(DatagramError::TooLong);
        }
        let (header, sealed) = datagram
            .split_first_chunk_mut::<HEADER_LEN>()
            .ok_or(DatagramError::TooShort)?;
        if header[0] != VERSION {
            return Err(DatagramError::OtherVersion);
        }
        let (id, session, counter) = parse_header(header);
        // No real sender reaches this counter, and the window cannot advance past it.
        if counter == u64::MAX {
            return Err(DatagramError::Malformed);
        }
        if session == self.session {
            return Err(DatagramError::OwnSession);
        }
        let key = self.ring.get(id).ok_or(DatagramError::UnknownKey)?;
        let cipher = self.ring.session_key(key, &session);
        let message = cipher
            .open_in_place(nonce(counter), Aad::from(&*header), sealed)
            .map_err(|_| DatagramError::Forged)?;
        // Only authenticated datagrams may create or advance a replay window.
        if self.window(id, session).admit(counter) {
            Ok((id, message))
        } else {
            Err(DatagramError::Replayed)
        }
    }

    fn window(&mut self, id: KeyId, session: SessionId) -> &mut ReplayWindow {
        if !self.windows.contains_key(&(id, session)) {
            if self.windows.len() >= MAX_SESSIONS
                && let Some(oldest) = self.order.pop_front()
            {
                self.windows.remove(&oldest);
            }
            self.order.push_back((id, session));
        }
        self.windows.entry((id, session)).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SECRET: [u8; 32] = [7; 32];

    fn pair() -> (DatagramCipher, DatagramCipher) {
        let ring = KeyRing::new("test", &[SECRET]);
        (
            DatagramCipher::new(ring.clone(), [1; 16]),
            DatagramCipher::new(ring, [2; 16]),
        )
    }

    #[test]
    fn datagram_decrypts_only_once() {
        let (mut a, mut b) = pair();
        let datagram = a.encrypt(b"hello");
        assert_eq!(datagram.len(), 5 + OVERHEAD);
        assert!(!datagram.windows(5).any(|w| w == b"hello"));
        let id = a.ring().ids().next().expect("a key");
        let hello = (id, &mut b"hello"[..].to_owned()[..]);
        assert_eq!(b.decrypt(&mut datagram.clone()), Ok(hello));
        assert_eq!(
            b.decrypt(&mut datagram.clone()),
            Err(DatagramError::Replayed)
        );
        assert_eq!(
            a.decrypt(&mut datagram.clone()),
            Err(DatagramError::OwnSession)
        );
        // The empty message and the largest one.
        assert_eq!(b.decrypt(&mut a.encrypt(b"")), Ok((id, &mut [][..])));
        let longest = a.encrypt(&[9; MAX_MESSAGE]);
        assert_eq!(longest.len(), MAX_DATAGRAM);
        assert!(b.decrypt(&mut longest.clone()).is_ok());
        assert_eq!(
            b.decrypt(&mut [longest, vec![0]].concat()),
            Err(DatagramError::TooLong)
        );
    }

    #[test]
    fn wrong_key_or_cluster_name_is_rejected() {
        let (mut a, _) = pair();
        for (cluster, secret) in [("test", [8; 32]), ("other", SECRET)] {
            let mut other = DatagramCipher::new(KeyRing::new(cluster, &[secret]), [3; 16]);
            let datagram = a.encrypt(b"hello");
            assert_eq!(
                other.decrypt(&mut datagram.clone()),
                Err(DatagramError::UnknownKey)
            );
        }
    }

    #[test]
    fn key_rotation_keeps_replay_protection() {
        let (mut a, mut b) = pair();
        let mut c = DatagramCipher::new(KeyRing::new("test", &[[9; 32], SECRET]), [3; 16]);
        assert!(c.decrypt(&mut a.encrypt(b"old")).is_ok());
        let new = c.encrypt(b"new");
        assert_eq!(b.decrypt(&mut new.clone()), Err(DatagramError::UnknownKey));
        let before = a.encrypt(b"before");
        assert!(b.decrypt(&mut before.clone()).is_ok());
        b.set_ring(KeyRing::new("test", &[SECRET, [9; 32]]));
        assert!(b.decrypt(&mut new.clone()).is_ok());
        assert_eq!(b.decrypt(&mut before.clone()), Err(DatagramError::Replayed));
        b.set_ring(KeyRing::new("test", &[[9; 32]]));
        assert_eq!(
            b.decrypt(&mut a.encrypt(b"old")),
            Err(DatagramError::UnknownKey)
        );
        assert_eq!(b.decrypt(&mut new.clone()), Err(DatagramError::Replayed));
    }

    #[test]
    fn replay_window_rejects_duplicate_and_old_counters() {
        let mut window = ReplayWindow::default();
        for (counter, new) in [
            (0, true),
            (0, false),
            (5, true),
            (3, true),
            (3, false),
            (5, false),
            (200, true),
            (72, false),
            (73, true),
            (199, true),
            (u64::MAX, true),
            (200, false),
        ] {
            assert_eq!(window.admit(counter), new, "{counter}");
        }
    }

    proptest! {
        /// Checks the replay window against a set of all received counters. The window must accept
        /// a counter only if the counter is not in the set and is within the last 128 counter
        /// values.
        #[test]
        fn replay_window_matches_a_set(counters in prop::collection::vec(0u64..300, 1..400)) {
            let (mut window, mut set) = (ReplayWindow::default(), std::collections::HashSet::new());
            for counter in counters {
                let highest = set.iter().max().copied().unwrap_or(0);
                let expected = set.insert(counter) && counter + 128 > highest;
                prop_assert_eq!(window.admit(counter), expected);
            }
        }

        #[test]
        fn modified_datagrams_are_rejected(at in 0usize..OVERHEAD + 20, bit in 0u8..8) {
            let (mut a, mut b) = pair();
            let mut datagram = a.encrypt(&[1; 20]);
            datagram[at] ^= 1 << bit;
            prop_assert!(b.decrypt(&mut datagram).is_err());
        }

        #[test]
        fn random_bytes_are_rejected(mut noise in prop::collection::vec(any::<u8>(), 0..1500)) {
            let (mut a, _) = pair();
            prop_assert!(a.decrypt(&mut noise).is_err());
            prop_assert!(a.windows.is_empty());
        }
    }
}
