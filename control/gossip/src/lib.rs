//! The gossip protocol. Starting from the address of one peer, a node uses it to discover all other
//! nodes, and to exchange signed records of their VTEPs and prefixes.
//! docs/internals/gossip-protocol.md is the specification.
//!
//! Start reading at [`Engine`], the protocol's state machine, which keeps each node's
//! [`NodeRecord`] in a [`RecordStore`]. The engine takes time and randomness as arguments and does
//! no I/O, so simulated clusters run the same code as real nodes. [`Gossip`] runs an engine on a
//! UDP socket, and [`GossipHandle`] controls it.

#![forbid(unsafe_code)]

mod bytes;
mod certificate;
mod cipher;
mod claims;
mod datagram_error;
mod departure;
mod engine;
mod identifiers;
mod identity;
mod keys;
mod node;
mod pods;
mod record;
mod record_cache;
mod record_v1;
mod signature_cache;
mod store;
mod transport;
mod trust;
mod unchecked;
mod wire;

pub use ring::signature::Ed25519KeyPair;

pub use certificate::{
    Certificate, CertificateBody, CertificateError, MAX_NAME, PublicKey, is_valid_node_name,
    public_key,
};
pub use cipher::{DatagramCipher, KeyId, KeyRing, MAX_DATAGRAM, SMALL_DATAGRAM};
pub use datagram_error::DatagramError;
pub use departure::Departure;
pub use engine::{
    Announcement, Engine, EngineOptions, ForgetError, GossipEvent, Membership, NodeSnapshot,
    OneWayPeer, OwnRejections, RejectedRecord, SwimTimings,
};
pub use identifiers::{mac_claim_key, wireguard_key_age};
pub use identity::{
    IdentityError, NodeIdentity, load_key, load_or_create_node_key, raise_claim_timestamps, random,
    unix_seconds, update_claim_timestamps,
};
pub use keys::{
    ClusterKeyStatus, KeyChange, KeyError, KeyFile, MAX_KEYS, encode_hex, format_key_id,
    parse_hex_key, parse_key_id,
};
pub use node::{ClaimAges, Exclusion, GossipNodeState, GossipNodes, STALE_AFTER};
pub use pods::{NodePods, PodGroup, PodIdentity, PodPort, PodsByNode};
pub use record::{
    Delegation, MAX_JUMP, MAX_PARTS, MAX_RECORD, MAX_SECONDS, NameHash, NetworkPart, NodeRecord,
    PrefixClaim, RecordContent, RecordError, RecordVersion, SignedRecord,
};
pub use record_cache::{
    RecordCache, RecordCacheError, decode as decode_record_cache, encode as encode_record_cache,
};
pub use signature_cache::{DecodedRecord, SignatureCache};
pub use store::{
    OfferOutcome, RecordStore, RecordSummary, RecordTable, StoreError, StoredRecord, SummaryRange,
    TOMBSTONE_TTL, TableKind, ValidatedRecord,
};
pub use transport::{
    Gossip, GossipError, GossipHandle, GossipOptions, GossipStatus, OneWayStatus, PeerStatus,
    RejectedRecordStatus,
};
pub use trust::{GossipAddresses, TrustError, TrustPolicy};
pub use wire::{AbsenceVote, Claim, GossipMessage, Member};
