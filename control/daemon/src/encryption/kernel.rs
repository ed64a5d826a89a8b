//! Keeps the kernel's WireGuard device in line with the peers.

use std::collections::BTreeMap;
use std::io;

use ipnet::IpNet;
use viaduct_router::KernelWireguard;
use viaduct_wireguard::{PeerConfig, PrivateKey, PublicKey, SessionStatus};

/// The age at which WireGuard stops using a session (`REJECT_AFTER_TIME`).
const SESSION_LIFETIME_S: u64 = 180;

/// The device, with the peers that it is known to have.
pub(super) struct KernelDevice {
    pub(super) device: KernelWireguard,
    installed: BTreeMap<PublicKey, PeerConfig>,
}

impl KernelDevice {
    pub(super) fn open(key: &PrivateKey, port: u16) -> io::Result<Self> {
        Ok(Self {
            device: KernelWireguard::open(key.expose(), port)?,
            installed: BTreeMap::new(),
        })
    }

    /// Adds, updates and removes peers, and returns the sessions from before those changes.
    ///
    /// With `end_sessions`, every peer that has sent or received something starts afresh. A standby
    /// needs that after a takeover, because its peers move on to sessions with the workers.
    pub(super) fn sync(
        &mut self,
        peers: &[PeerConfig],
        end_sessions: bool,
    ) -> io::Result<Vec<(PublicKey, SessionStatus)>> {
        let wanted: BTreeMap<_, _> = peers.iter().map(|it| (it.public_key, it)).collect();
        let found = self.device.peers()?;
        self.installed.retain(|key, _| found.contains_key(&key.0));
        for (key, peer) in &found {
            let was_used = peer.tx_bytes > 0 || peer.rx_bytes > 0;
            if !wanted.contains_key(&PublicKey(*key)) || (end_sessions && was_used) {
                self.device.remove_peer(key)?;
                self.installed.remove(&PublicKey(*key));
            }
        }
        for (key, peer) in wanted {
            if self.installed.get(&key) != Some(peer) {
                let addresses = peer.addresses.iter().map(|it| IpNet::from(*it));
                let allowed: Vec<_> = addresses.chain(peer.prefixes.iter().copied()).collect();
                self.device.set_peer(&key.0, peer.endpoint, &allowed)?;
                self.installed.insert(key, peer.clone());
            }
        }
        let sessions = found.into_iter().map(|(key, peer)| {
            let age = peer
                .last_handshake
                .map(|it| it.elapsed().unwrap_or_default());
            let status = SessionStatus {
                handshake_age: age.filter(|it| it.as_secs() < SESSION_LIFETIME_S),
                // The kernel does not report waiting packets.
                is_waiting: false,
                rx_bytes: peer.rx_bytes,
                tx_bytes: peer.tx_bytes,
            };
            (PublicKey(key), status)
        });
        Ok(sessions.collect())
    }
}
