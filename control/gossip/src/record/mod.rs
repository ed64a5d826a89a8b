//! The signed record in which a node advertises its VTEPs and pod prefixes.
//!
//! A record that does not fit in one datagram is split into a head and further parts. Each change
//! creates a new version, which replaces the whole part. An entry stays in its part, so parts can
//! arrive in any order without an entry going missing. The head gives the number of parts, and
//! parts beyond that number are ignored.
//!
//! Pods are advertised in separate parts, numbered from [`MAX_PARTS`]. The head encodes their
//! number as the port of a network with VNI 0.
//! That network's delegations are the record's [extensions](NetworkPart::from_extensions).

mod signed;

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

pub use self::signed::SignedRecord;
use crate::certificate::{Certificate, is_valid_node_name};
use crate::pods::{PodGroup, is_usable_address};

/// The maximum size of a signed record in bytes. A message that contains one record of this size
/// fits in a datagram.
pub const MAX_RECORD: usize = 1100;

/// The maximum number of datagram-sized parts in a node's signed record of its addresses and
/// prefixes, enough for about 14,000 IPv4 prefixes.
pub const MAX_PARTS: u16 = 256;

/// The VNI of a placeholder network entry in a node's signed record of its prefixes and pods. The
/// entry's port field holds the number of datagram-sized parts that list the node's pods. No
/// Viaduct release allows this VNI for a real network.
const PODS_VNI: u32 = 0;

/// The upper bound for a prefix claim's Unix timestamp, and for the incarnation number of a
/// previously unknown node. As a Unix time, the bound is thousands of years in the future. The
/// bound is still low enough that adding to such a timestamp or number cannot overflow.
pub const MAX_SECONDS: u64 = 1 << 40;
/// A Unix time that no clock reaches, and that leaves ample room below [`MAX_SECONDS`].
pub(crate) const FAR_FUTURE: u64 = MAX_SECONDS / 2;
/// The limit, in seconds, on how far a received incarnation number can be ahead. The number is
/// compared with the node's stored incarnation or the local Unix time, whichever is higher.
/// Incarnations can be compared with times because a starting node sets its incarnation to the Unix
/// time, or to its previous incarnation plus 1 if that is higher.
pub const MAX_JUMP: u64 = 30 * 24 * 3600;

/// The version of a record. A higher version replaces a lower one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RecordVersion {
    /// A number that increases each time the node starts.
    pub incarnation: u64,
    /// A counter that increases with each change to the record while `incarnation` stays the same.
    pub change: u64,
}

/// One datagram-sized part of the state that a node advertises through gossip: its addresses,
/// prefixes and pods. The fields `name`, `part` and `version` must come first, because they are
/// sometimes decoded without the remaining fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The node's name.
    pub name: String,
    /// The index of this datagram-sized part within the node's signed record of its prefixes and
    /// pods. Part 0 is called the head.
    pub part: u16,
    /// The version of this datagram-sized part of the node's advertised state.
    pub version: RecordVersion,
    /// A random number chosen at startup, which distinguishes two nodes with the same name.
    pub instance: u64,
    /// The node's incarnation number at startup. The incarnation in `version` is higher than this
    /// if the node has had to refute a record issued under its name.
    pub started: u64,
    /// The node's certificate, if the cluster has a CA. Only the head (part 0) of a record includes
    /// the certificate.
    pub certificate: Option<Certificate>,
    /// The payload.
    pub content: RecordContent,
}

/// The payload of a record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordContent {
    /// The first datagram-sized part of the record of a node that is currently in the cluster.
    Here {
        /// The node's gossip address.
        gossip: SocketAddr,
        /// The node's underlay addresses. The first of each family is its VTEP.
        vteps: Vec<IpAddr>,
        /// The number of datagram-sized parts that hold the node's addresses and prefixes,
        /// including this first one. Ranges from 1 to [`MAX_PARTS`].
        parts: u16,
        /// The node's tunnel parameters and prefixes in each overlay network.
        networks: Vec<NetworkPart>,
    },
    /// A further datagram-sized part of a node's signed record. It holds the prefixes, moved pod
    /// IPs and delegations that do not fit in the first part.
    More {
        /// The additional prefixes, moved pod IPs and delegations, by network. Each network's VNI,
        /// port and MACs are the same as in the first datagram-sized part of the node's advertised
        /// state.
        networks: Vec<NetworkPart>,
    },
    /// A tombstone which states that the node and its pods have left the cluster.
    Gone,
    /// A tombstone that another node signed because an operator ran `forget`. It frees the node
    /// name for use with a different signing key.
    Forgotten,
    /// One datagram-sized part of the list of the node's pods.
    Pods {
        /// The pods, grouped by identity.
        groups: Vec<PodGroup>,
    },
}

/// A node's tunnel parameters and prefixes in one overlay network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkPart {
    /// VXLAN network identifier (RFC 7348, section 5).
    pub vni: u32,
    /// The VXLAN UDP port.
    pub port: u16,
    /// The VTEP MAC for an IPv4 underlay.
    pub mac: [u8; 6],
    /// The VTEP MAC for an IPv6 underlay.
    pub mac6: [u8; 6],
    /// The prefixes from which the node allocates pod IPs.
    pub prefixes: Vec<PrefixClaim>,
    /// The IPs of pods that have moved to this node, but whose addresses lie in other nodes'
    /// prefixes.
    pub moved: Vec<IpNet>,
    /// The parts of this node's prefixes that it delegates to other nodes.
    pub delegated: Vec<Delegation>,
}

/// A prefix that a node advertises as its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PrefixClaim {
    /// The claimed prefix.
    pub prefix: IpNet,
    /// The Unix time at which the node first claimed the prefix, by that node's own clock. If two
    /// claims conflict, the older one wins.
    pub since: u64,
}

/// A subrange of a node's prefix that is delegated to another node, because a pod with an IP in
/// that subrange has moved to the other node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Delegation {
    /// The delegated prefix, usually a single IP.
    pub prefix: IpNet,
    /// The name of the node that the prefix is delegated to.
    pub to: String,
}

impl NetworkPart {
    /// Encodes pairs of a kind and a value, which releases without that kind relay and ignore.
    /// Returns `None` without any. `KIND-VALUE` must be valid as a node name, and the node must
    /// advertise its pods.
    pub fn from_extensions<'a>(all: impl Iterator<Item = (&'a str, String)>) -> Option<Self> {
        let entries = all.map(|(kind, value)| Delegation {
            prefix: IpNet::default(),
            to: format!("{kind}-{value}"),
        });
        Some(Self::placeholder(entries.collect())).filter(|it| !it.delegated.is_empty())
    }

    const fn placeholder(delegated: Vec<Delegation>) -> Self {
        Self {
            vni: PODS_VNI,
            port: 0,
            mac: [0; 6],
            mac6: [0; 6],
            prefixes: Vec::new(),
            moved: Vec::new(),
            delegated,
        }
    }

    /// Returns a copy of this network's description with empty lists of prefixes, moved pods and
    /// delegations.
    #[must_use]
    pub fn without_entries(&self) -> Self {
        Self {
            prefixes: Vec::new(),
            moved: Vec::new(),
            delegated: Vec::new(),
            ..self.clone()
        }
    }

    /// Appends the prefixes, moved pods and delegations of `other`, which describes the same
    /// network in another datagram-sized part of the record.
    fn append(&mut self, other: &Self) {
        self.prefixes.extend_from_slice(&other.prefixes);
        self.moved.extend_from_slice(&other.moved);
        self.delegated.extend_from_slice(&other.delegated);
    }
}

/// The reason why a record is invalid.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
pub enum RecordError {
    /// One signed part of a node's advertised state exceeds [`MAX_RECORD`] bytes, or that state
    /// needs more than [`MAX_PARTS`] parts.
    #[error("it does not fit in {MAX_PARTS} parts of {MAX_RECORD} bytes; announce fewer prefixes")]
    TooLong,
    /// The record cannot be decoded, or has trailing bytes.
    #[error("it is malformed")]
    Malformed,
    /// The node name is invalid.
    #[error(
        "its node name is empty, too long, or has characters other than a-z, 0-9, '.', '-', '_'"
    )]
    BadName,
    /// A field is invalid: for example a prefix with host bits, a prefix with a timestamp in the
    /// far future, a VNI of more than 24 bits, an unusable address or a malformed pod label.
    #[error("it has an invalid prefix, timestamp, VNI, address or label")]
    Impossible,
    /// The signature does not match the key.
    #[error("its signature is invalid")]
    BadSignature,
}

impl RecordError {
    /// Returns the label under which this error is counted.
    pub const fn label(self) -> &'static str {
        match self {
            Self::TooLong => "record-too-long",
            Self::Malformed => "record-malformed",
            Self::BadName => "bad-name",
            Self::Impossible => "impossible",
            Self::BadSignature => "bad-signature",
        }
    }
}

impl NodeRecord {
    /// Returns the lookup key under which this datagram-sized record part is stored.
    pub fn id(&self) -> NameHash {
        NameHash::of_part(&self.name, self.part)
    }

    /// Returns the number of datagram-sized parts that hold the node's addresses and prefixes. Only
    /// the first part declares that number, so this returns 0 for any other part and for a
    /// tombstone.
    pub fn parts(&self) -> u16 {
        match self.content {
            RecordContent::Here { parts, .. } => parts,
            _ => 0,
        }
    }

    /// Returns the number of datagram-sized parts that list the node's pods, as declared in `self`,
    /// the first part of the node's signed record of its prefixes and pods. `None` means that the
    /// node neither advertises its own pods nor accepts pod lists from other nodes.
    pub(super) fn pod_parts(&self) -> Option<u16> {
        let RecordContent::Here { networks, .. } = &self.content else {
            return None;
        };
        let marker = networks.iter().find(|it| it.vni == PODS_VNI)?;
        Some(marker.port.min(MAX_PARTS))
    }

    /// Stores in a record's first datagram-sized part the number of parts that list the node's
    /// pods.
    pub(super) fn declare_pod_parts(&mut self, parts: u16) {
        if let RecordContent::Here { networks, .. } = &mut self.content {
            match networks.iter_mut().find(|it| it.vni == PODS_VNI) {
                Some(extension) => extension.port = parts,
                None => networks.push(NetworkPart {
                    port: parts,
                    ..NetworkPart::placeholder(Vec::new())
                }),
            }
        }
    }

    /// Returns the values of one `kind` of [`NetworkPart::from_extensions`].
    pub fn extensions<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a str> {
        let networks = self.networks().iter().filter(|it| it.vni == PODS_VNI);
        let entries = networks.flat_map(|it| &it.delegated);
        entries.filter_map(move |it| it.to.strip_prefix(kind)?.strip_prefix('-'))
    }

    /// Returns the networks, with their prefixes, that this part of a node's advertised state
    /// lists. Tombstones and parts that list pods have none.
    pub fn networks(&self) -> &[NetworkPart] {
        match &self.content {
            RecordContent::Here { networks, .. } | RecordContent::More { networks } => networks,
            RecordContent::Gone | RecordContent::Forgotten | RecordContent::Pods { .. } => &[],
        }
    }

    /// Merges the networks and prefixes of `other` into `self`. Both are datagram-sized parts of
    /// one node's advertised state: `self` is the first part, and `other` is a later one.
    pub(super) fn append(&mut self, other: &Self) {
        let RecordContent::Here { networks, .. } = &mut self.content else {
            return;
        };
        for part in other.networks() {
            match networks.iter_mut().find(|own| own.vni == part.vni) {
                Some(own) => own.append(part),
                None => networks.push(part.clone()),
            }
        }
    }

    pub(super) fn validate(&self) -> Result<(), RecordError> {
        if !is_valid_node_name(&self.name) {
            return Err(RecordError::BadName);
        }
        let content_valid = match &self.content {
            RecordContent::Here {
                gossip,
                vteps,
                parts,
                ..
            } => {
                self.part == 0
                    && (1..=MAX_PARTS).contains(parts)
                    && is_usable_address(gossip.ip())
                    && vteps.iter().copied().all(is_usable_address)
            }
            RecordContent::More { .. } => (1..MAX_PARTS).contains(&self.part),
            RecordContent::Gone | RecordContent::Forgotten => self.part == 0,
            RecordContent::Pods { groups } => {
                (MAX_PARTS..2 * MAX_PARTS).contains(&self.part)
                    && groups.iter().all(PodGroup::is_valid)
            }
        };
        let is_valid_network = |part: &NetworkPart| {
            part.vni < 1 << 24
                && (part.mac[0] | part.mac6[0]) & 1 == 0
                && (part.prefixes.iter())
                    .all(|p| p.prefix.trunc() == p.prefix && p.since <= MAX_SECONDS)
                && part.moved.iter().all(|p| p.trunc() == *p)
                && (part.delegated.iter())
                    .all(|d| d.prefix.trunc() == d.prefix && is_valid_node_name(&d.to))
        };
        if content_valid && self.networks().iter().all(is_valid_network) {
            Ok(())
        } else {
            Err(RecordError::Impossible)
        }
    }
}

/// The lookup key of one datagram-sized part of a node's signed record of its prefixes and pods. It
/// is the first 64 bits of the SHA-256 of the node name and the part number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NameHash(pub u64);

impl NameHash {
    /// Returns the lookup key for the first datagram-sized part of the state that node `name`
    /// advertises.
    pub fn of(name: &str) -> Self {
        Self::of_part(name, 0)
    }

    /// Returns the lookup key for one datagram-sized part, number `part`, of the state that node
    /// `name` advertises.
    pub fn of_part(name: &str, part: u16) -> Self {
        let mut context = ring::digest::Context::new(&ring::digest::SHA256);
        context.update(name.as_bytes());
        if part > 0 {
            // NUL is a safe separator, because no name contains it.
            context.update(&[0]);
            context.update(&part.to_be_bytes());
        }
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&context.finish().as_ref()[..8]);
        Self(u64::from_be_bytes(bytes))
    }
}

#[cfg(test)]
pub(super) mod tests;
