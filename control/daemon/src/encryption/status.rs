//! A snapshot of the encryption's state, which reports read without waiting for the datapath.

use std::collections::BTreeMap;
use std::net::IpAddr;

use viaduct_api::encryption::{Encryption, PeerEncryption, SessionState};
use viaduct_config::EncryptionMode;
use viaduct_wireguard::Counter;

use super::datapath::Datapath;

/// The state of the encryption, at most a second old.
#[derive(Clone, Debug, Default)]
pub(crate) struct EncryptionStatus {
    pub(crate) summary: Encryption,
    /// The other nodes, by the names that `viaduct peers` shows.
    pub(crate) nodes: BTreeMap<String, NodeStatus>,
    /// The failures that keep this node from encrypting as configured.
    pub(crate) faults: Vec<String>,
    /// This node's hostPorts that some other nodes cannot learn.
    pub(crate) unknown_host_ports: Vec<u16>,
    /// `NAME KEY` for each node that advertises another node's key.
    pub(crate) copied_keys: Vec<String>,
    /// The node that had this node's key first.
    pub(crate) key_holder: Option<String>,
}

/// The encryption of the traffic to one node.
#[derive(Clone, Debug)]
pub(crate) struct NodeStatus {
    pub(crate) session: PeerEncryption,
    pub(crate) addresses: Vec<IpAddr>,
    /// The reason why the node has no usable key, if it has none.
    pub(crate) no_key: Option<String>,
}

impl EncryptionStatus {
    /// Returns the node that has the underlay address `address`.
    pub(crate) fn node_at(&self, address: IpAddr) -> Option<&NodeStatus> {
        self.nodes
            .values()
            .find(|it| it.addresses.contains(&address))
    }

    pub(super) fn read(datapath: &mut Datapath, faults: Vec<String>) -> Self {
        if let Some(workers) = &datapath.workers {
            datapath.sessions = workers.sessions().into_iter().collect();
        }
        let nodes = datapath.plan.nodes.iter().map(|(name, node)| {
            let key = node.key.as_ref().ok();
            let session = key
                .and_then(|it| datapath.sessions.get(it).copied())
                .unwrap_or_default();
            let status = NodeStatus {
                session: PeerEncryption {
                    state: match session.handshake_age {
                        _ if key.is_none() => SessionState::NoKey,
                        Some(_) => SessionState::Established,
                        None if session.is_waiting => SessionState::NoHandshake,
                        None => SessionState::Idle,
                    },
                    public_key: key.map(ToString::to_string),
                    handshake_age_s: session.handshake_age.map(|it| it.as_secs()),
                    rx_bytes: session.rx_bytes,
                    tx_bytes: session.tx_bytes,
                },
                addresses: node.addresses.iter().copied().collect(),
                no_key: node.key.clone().err(),
            };
            (name.clone(), status)
        });
        Self {
            summary: summary(datapath),
            nodes: nodes.collect(),
            faults,
            unknown_host_ports: datapath.plan.unknown_host_ports.clone(),
            copied_keys: datapath.plan.copied_keys.iter().cloned().collect(),
            key_holder: datapath.plan.key_holder.clone(),
        }
    }
}

fn summary(datapath: &Datapath) -> Encryption {
    let (programs, workers) = (datapath.steering.counters(), datapath.workers.as_ref());
    let counts = |counter| workers.into_iter().flat_map(move |it| it.counts(counter));
    let total = |counter| counts(counter).sum();
    let named = |all: &[(&str, u64)]| {
        all.iter()
            .map(|(name, it)| ((*name).to_owned(), *it))
            .collect()
    };
    let nodes = &datapath.plan.nodes;
    let peers = nodes.values().filter(|it| it.key.is_ok()).count();
    let both_directions = counts(Counter::Encrypted).zip(counts(Counter::Decrypted));
    Encryption {
        required: datapath.config.mode == EncryptionMode::Required,
        engine: if workers.is_some() {
            "workers"
        } else {
            "kernel"
        }
        .to_owned(),
        survives_agent: datapath.kernel.is_some(),
        port: datapath.config.port,
        public_key: datapath.public_key.to_string(),
        peers,
        peers_without_key: nodes.len() - peers,
        packets: named(&[
            ("encrypted", total(Counter::Encrypted)),
            ("decrypted", total(Counter::Decrypted)),
            ("to-kernel", programs.sent_to_kernel()),
            ("plaintext", programs.sent_plaintext()),
        ]),
        worker_packets: both_directions
            .map(|(sent, received)| sent + received)
            .collect(),
        drops: named(&[
            ("no-key", programs.dropped_no_key()),
            ("not-encrypted", programs.dropped_plaintext()),
            ("no-session", total(Counter::NoSession)),
            ("invalid-message", total(Counter::Invalid)),
            ("wrong-source", total(Counter::WrongSource)),
            (
                "queue-full",
                programs.dropped_queue_full() + total(Counter::QueueFull),
            ),
            ("io-error", total(Counter::Io)),
        ]),
    }
}
