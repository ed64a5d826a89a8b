//! The forwarding table (FIB), which the control plane writes and the datapath reads. Start at
//! [`Fib`].
//!
//! The control plane owns a [`FibPublisher`], stages [`FibUpdate`]s and publishes them atomically.
//! Each worker owns a [`FibReader`] and takes a [`FibSnapshot`] once per batch. The FIB has two
//! copies (left-right), and workers read one while the other is updated. A reader therefore never
//! waits, allocates or frees, and the cost of an update depends only on what it changes.

#![forbid(unsafe_code)]

mod copies;
mod entry;
mod fib;
mod ids;
mod lpm;
mod modify;
mod publisher;
mod reader;
mod update;

pub use entry::{BandwidthLimits, Network, NextHop, NextHopState, PodInterface, select_path};
pub use fib::{Fib, FibCounts};
pub use ids::{
    ALLOWED_PRIORITY, BACKEND_HASH_SEED, CONNTRACK_MARK, DECRYPTED_MARK, DECRYPTED_PRIORITY,
    DNAT_MARK, DNS_CLIENT_MARKS, DNS_HEARTBEAT, DNS_PROXY_HEARTBEAT, DSR_MAC, DSR_MARK, DSR_VNI,
    EGRESS_MARK, EGRESS_VNI, FAST_PATH_SNAT_PORTS, FIRST_CLIENT_PORT, FLOW_MARK, FLOW_MARK_MASK,
    HOST_REPLY_PRIORITY, HeartbeatMarks, InterfaceId, KNOWN_BIT, KNOWN_SENDER_MARK, MAX_INTERFACES,
    MAX_NETWORKS, MAX_TUNNELS, NAT_REPLY_MARK, NetworkId, PERMITTED_BIT, POD_DNAT_MARK,
    POLICY_GENERATIONS, RELATED_MARK, REPLY_BIT, REVERSE_NAT_MARK, TunnelId, VALIDATED_MARK,
};
pub use publisher::{FibPublisher, ReaderStuck};
pub use reader::{FibReader, FibReaderFactory, FibSnapshot};
pub use update::{FibUpdate, FibUpdateError};
