//! The table of peers, which the workers share.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ahash::AHashMap;
use ipnet::IpNet;

use crate::key::PublicKey;
use crate::session::{Identity, Session};

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerConfig {
    /// The node's public key.
    pub public_key: PublicKey,
    /// The address to which messages are sent. Unlike in other implementations, it does not roam.
    pub endpoint: SocketAddr,
    /// The node's addresses, which select it as a destination and are allowed as sources.
    pub addresses: Vec<IpAddr>,
    /// Further allowed sources.
    pub prefixes: Vec<IpNet>,
}

impl PeerConfig {
    pub(crate) fn allows(&self, source: IpAddr) -> bool {
        self.addresses.contains(&source) || self.prefixes.iter().any(|it| it.contains(&source))
    }
}

/// A peer with its session, which survives changes of the configuration.
pub(crate) struct Peer {
    pub(crate) config: PeerConfig,
    index: u32,
    session: Arc<Mutex<Session>>,
}

impl Peer {
    pub(crate) fn session(&self) -> MutexGuard<'_, Session> {
        self.session.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An immutable set of peers. A change creates a new table.
pub(crate) struct PeerTable {
    pub(crate) identity: Arc<Identity>,
    pub(crate) by_key: AHashMap<PublicKey, Arc<Peer>>,
    by_index: AHashMap<u32, Arc<Peer>>,
    pub(crate) by_address: AHashMap<IpAddr, Arc<Peer>>,
}

impl PeerTable {
    pub(crate) fn new(identity: Arc<Identity>) -> Self {
        Self {
            identity,
            by_key: AHashMap::new(),
            by_index: AHashMap::new(),
            by_address: AHashMap::new(),
        }
    }

    /// Returns the peer that a message's receiver index belongs to.
    pub(crate) fn by_receiver(&self, receiver: u32) -> Option<&Arc<Peer>> {
        self.by_index.get(&(receiver >> 8))
    }

    /// Builds a table of `peers`, with the sessions that they have in this one.
    pub(crate) fn with_peers(&self, peers: &[PeerConfig]) -> Self {
        let mut table = Self::new(Arc::clone(&self.identity));
        for config in peers {
            let key = config.public_key;
            let (index, session) = if let Some(known) = self.by_key.get(&key) {
                (known.index, Arc::clone(&known.session))
            } else {
                // A random index differs from those of the previous agent's sessions.
                let is_free = |it: &u32| {
                    [self, &table]
                        .iter()
                        .all(|of| !of.by_index.contains_key(it))
                };
                let mut random = std::iter::repeat_with(|| rand::random::<u32>() >> 8);
                let index = random.find(is_free).unwrap_or_default();
                let session = Session::new(Arc::clone(&self.identity), key, index);
                (index, Arc::new(Mutex::new(session)))
            };
            let peer = Arc::new(Peer {
                config: config.clone(),
                index,
                session,
            });
            let addresses = config.addresses.iter();
            (table.by_address).extend(addresses.map(|it| (*it, Arc::clone(&peer))));
            table.by_index.insert(index, Arc::clone(&peer));
            table.by_key.insert(key, peer);
        }
        table
    }
}
