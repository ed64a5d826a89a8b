//! Encrypts and queues outgoing datagrams, and decrypts incoming ones.

use std::collections::HashMap;
use std::mem;
use std::net::SocketAddr;
use std::time::Duration;

use crate::cipher::{DatagramCipher, KeyId, KeyRing, MAX_MESSAGE};
use crate::datagram_error::DatagramError;
use crate::wire::GossipMessage;

pub(crate) struct Channel {
    cipher: DatagramCipher,
    /// The time of the last datagram received under each cluster key.
    key_last_seen: HashMap<KeyId, Duration>,
    outbox: Vec<(SocketAddr, Vec<u8>)>,
    /// This node's gossip address. Nothing is sent while it is unspecified.
    source: SocketAddr,
}

impl Channel {
    pub(super) fn new(cipher: DatagramCipher, source: SocketAddr) -> Self {
        Self {
            cipher,
            key_last_seen: HashMap::new(),
            outbox: Vec::new(),
            source,
        }
    }

    pub(super) fn set_source(&mut self, source: SocketAddr) {
        self.source = source;
    }

    pub(crate) fn cipher(&self) -> &DatagramCipher {
        &self.cipher
    }

    /// Replaces the cluster keys that encrypt and decrypt datagrams.
    pub(crate) fn set_keys(&mut self, keys: KeyRing) {
        self.key_last_seen
            .retain(|id, _| keys.ids().any(|known| known == *id));
        self.cipher.set_ring(keys);
    }

    /// Returns the ID of each cluster key, with the time at which this node last received a
    /// datagram encrypted with that key. The first entry is the key that this node uses for
    /// encryption.
    pub(crate) fn keys(&self) -> impl Iterator<Item = (KeyId, Option<Duration>)> {
        let ids = self.cipher.ring().ids();
        ids.map(|id| (id, self.key_last_seen.get(&id).copied()))
    }

    /// Decrypts a datagram in place, and records that its key is in use.
    pub(super) fn decrypt<'a>(
        &mut self,
        datagram: &'a mut [u8],
        now: Duration,
    ) -> Result<&'a [u8], DatagramError> {
        let (key, bytes) = self.cipher.decrypt(datagram)?;
        self.key_last_seen.insert(key, now);
        Ok(bytes)
    }

    pub(super) fn send(&mut self, to: SocketAddr, message: &GossipMessage) {
        self.send_bytes(to, &message.to_bytes());
    }

    pub(super) fn send_bytes(&mut self, to: SocketAddr, message: &[u8]) {
        if self.source.ip().is_unspecified() {
            return;
        }
        debug_assert!(message.len() <= MAX_MESSAGE, "{message:?}");
        self.outbox.push((to, self.cipher.encrypt(message)));
    }

    pub(super) fn take_datagrams(&mut self) -> Vec<(SocketAddr, Vec<u8>)> {
        mem::take(&mut self.outbox)
    }
}
