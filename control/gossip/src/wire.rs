//! The gossip messages, which are encoded with postcard and then encrypted.

use std::net::SocketAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::cipher::{MAX_MESSAGE, SMALL_MESSAGE};
use crate::datagram_error::DatagramError;
use crate::record::{NameHash, SignedRecord};
use crate::store::{StoreError, SummaryRange};

/// The payload bytes available in a message, after its type and length fields.
pub(super) const MAX_PAYLOAD: usize = MAX_MESSAGE - 16;
/// The payload bytes available in a message that must fit every path MTU.
pub(super) const SMALL_PAYLOAD: usize = SMALL_MESSAGE - 16;
/// The number of bucket hashes that one digest message carries.
pub(super) const BUCKETS_PER_MESSAGE: usize = 64;
/// The maximum number of record keys in a [`GossipMessage::Request`]. The limit ensures that the
/// message fits every path MTU.
pub(super) const MAX_NAMES: usize = 45;

/// A node's identity in the SWIM membership protocol.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Member {
    /// The node's name.
    pub name: String,
    /// The node's gossip address.
    pub address: SocketAddr,
    /// A number that increases each time the node starts.
    pub incarnation: u64,
    /// A random number chosen at startup.
    pub instance: u64,
    /// A counter that increases each time the node rejoins after SWIM has declared the node down.
    pub renewal: u16,
}

impl foca::Identity for Member {
    type Addr = SocketAddr;

    fn renew(&self) -> Option<Self> {
        Some(Self {
            renewal: self.renewal.wrapping_add(1),
            ..self.clone()
        })
    }

    fn addr(&self) -> SocketAddr {
        self.address
    }

    fn win_addr_conflict(&self, other: &Self) -> bool {
        let rank = |m: &Self| (m.incarnation, m.instance, m.renewal);
        rank(self) > rank(other)
    }
}

/// A peer's reply to a node that asks whether it has been removed from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AbsenceVote {
    /// The replying peer has not considered the node removed in the last 60 seconds.
    No,
    /// The node was stale. Only release 0.3.0 sends this, and then reassigns the node's prefixes.
    Silent,
    /// The node was removed from the cluster by the `forget` command.
    Forgotten,
}

/// A node's claim to a prefix, as its record states it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Claim {
    /// The network's VNI.
    pub vni: u32,
    /// The claimed prefix.
    pub prefix: IpNet,
    /// The claimant's name.
    pub node: String,
    /// The claim's timestamp.
    pub since: u64,
}

/// A vote on a contested claim: the timestamp that would rank it behind the rivals that came first,
/// or 0 if none did. A voter that saw the claims arrive together abstains with `None`.
pub(crate) type Ballot = Option<u64>;

/// A gossip protocol message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GossipMessage {
    /// Probes whether a node is listening at an address. The message carries the sender's SWIM
    /// identity.
    Hello(Member),
    /// Replies to [`Hello`](Self::Hello) with the responder's identity.
    Welcome(Member),
    /// A SWIM packet, encoded by foca.
    Swim(#[serde(with = "crate::bytes")] Vec<u8>),
    /// Gossip records that the sender either pushes unsolicited or sends in reply to a request.
    Records(Vec<SignedRecord>),
    /// A digest of the sender's node records, with one hash per bucket of records. The receiver
    /// replies with [`Ranges`](Self::Ranges) for the buckets whose hashes differ from its own.
    Digest {
        /// The index of the first bucket in `hashes`.
        first: u8,
        /// The upper 32 bits of each bucket's hash.
        hashes: Vec<u32>,
    },
    /// Summaries of the sender's records in the buckets whose hashes differ from those in the
    /// receiver's digest.
    Ranges(Vec<SummaryRange>),
    /// Requests the records with these keys.
    Request(Vec<NameHash>),
    /// Requests records in small pieces, because whole records do not fit the path MTU.
    RequestPieces(Vec<NameHash>),
    /// A fragment of a record.
    Piece {
        /// An ID that distinguishes the fragmented record from other records that the same peer
        /// sends.
        record: u64,
        /// The index of this piece, from 0.
        number: u8,
        /// The total number of pieces.
        of: u8,
        /// A slice of the postcard encoding of a [`SignedRecord`].
        #[serde(with = "crate::bytes")]
        bytes: Vec<u8>,
    },
    /// Reports that the sender has rejected the receiver's own record.
    NotTaken {
        /// The node name in the rejected record.
        node: String,
        /// The reason for the rejection.
        why: StoreError,
    },
    /// Asks the receiver whether the sender recently failed to respond to the receiver's probes.
    /// The string is the sender's node name.
    WasAway(String),
    /// Replies to [`WasAway`](Self::WasAway).
    Missed(AbsenceVote),
    /// A [`Digest`](Self::Digest) of pod records (nodes' signed lists of their pods). Sent only to
    /// nodes that advertise pods.
    PodDigest {
        /// The index of the first bucket in `hashes`.
        first: u8,
        /// The upper 32 bits of each bucket's hash.
        hashes: Vec<u32>,
    },
    /// Summaries of the sender's pod records, in reply to [`PodDigest`](Self::PodDigest). A pod
    /// record is a signed list of some of a node's pods.
    PodRanges(Vec<SummaryRange>),
    /// Asks for the receiver's vote on a claim that overlaps claims with later timestamps.
    ClaimQuery {
        /// The contested claim.
        claim: Claim,
        /// A random number.
        nonce: u64,
    },
    /// Replies to [`ClaimQuery`](Self::ClaimQuery).
    ClaimBallot {
        /// The contested claim.
        claim: Claim,
        /// The query's nonce.
        nonce: u64,
        /// The vote.
        ballot: Ballot,
    },
    /// States since when the sender's machine has had the name that it shares with the receiver.
    Tenure {
        /// The sender's incarnation at its first start on that machine.
        since: u64,
        /// Whether the receiver must reply with its own tenure.
        wants_reply: bool,
    },
}

impl GossipMessage {
    /// Encodes the message. The caller must keep it within [`MAX_MESSAGE`] bytes.
    pub fn to_bytes(&self) -> Vec<u8> {
        // postcard fails only on sequences of unknown length, and this type has none.
        postcard::to_stdvec(self).unwrap_or_default()
    }

    /// Decodes a message.
    ///
    /// # Errors
    /// Returns [`DatagramError::Malformed`] unless `bytes` is exactly one message.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, DatagramError> {
        match postcard::take_from_bytes(bytes) {
            Ok((message, [])) => Ok(message),
            _ => Err(DatagramError::Malformed),
        }
    }
}
