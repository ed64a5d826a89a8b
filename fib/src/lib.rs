//! The forwarding table (FIB) and the Service and policy models: the interface between the control
//! plane and the datapath. Start at [`Fib`].
//!
//! The control plane owns a [`FibPublisher`], stages [`FibUpdate`]s and publishes them atomically.
//! Each worker owns a [`FibReader`] and takes a [`FibSnapshot`] once per batch. The FIB has two
//! copies (left-right), and workers read one while the other is updated. A reader therefore never
//! waits, allocates or frees, and the cost of an update depends only on what it changes.

#![forbid(unsafe_code)]

mod copies;
mod domains;
mod entry;
mod fib;
mod ids;
mod lpm;
mod modify;
mod node_ips;
mod policies;
mod policy_tables;
mod publisher;
mod reader;
mod services;
mod shared;
mod update;

pub use domains::{DnsAccess, DnsClient, DnsProxyPlan, DomainSet, ReachableDnsServer, domain_name};
pub use entry::{BandwidthLimits, Network, NextHop, NextHopState, Port, RateLimit, select_path};
pub use fib::{Fib, FibCounts};
pub use ids::{
    ALLOWED_PRIORITY, BACKEND_HASH_SEED, CONNTRACK_MARK, DECRYPTED_MARK, DECRYPTED_PRIORITY,
    DNAT_MARK, DNS_CLIENT_MARKS, DNS_HEARTBEAT, DNS_PROXY_HEARTBEAT, DSR_MAC, DSR_MARK, DSR_VNI,
    FAST_PATH_SNAT_PORTS, FIRST_CLIENT_PORT, FLOW_MARK, FLOW_MARK_MASK, HeartbeatMarks, KNOWN_BIT,
    KNOWN_SENDER_MARK, MAX_NETWORKS, MAX_PORTS, MAX_TUNNELS, NAT_REPLY_MARK, NetworkId,
    PERMITTED_BIT, POD_DNAT_MARK, POLICY_GENERATIONS, PortId, RELATED_MARK, REPLY_BIT,
    REVERSE_NAT_MARK, TunnelId, VALIDATED_MARK,
};
pub use node_ips::NodeIps;
pub use policies::{
    DirectionRules, ExcludedPeers, Isolation, PodSets, Policies, PolicyAction, PolicyPeers,
    PolicyPortRange, RuleMatch,
};
pub use policy_tables::{PolicyTables, TableRule};
pub use publisher::{FibPublisher, ReaderStuck};
pub use reader::{FibReader, FibReaderFactory, FibSnapshot};
pub use services::{
    BackendOrder, DnsFallbacks, ExternalBackends, FastPathBackends, Frontend, NoBackendAction,
    Protocol, Service, Services,
};
pub use shared::changes;
pub use update::{FibUpdate, FibUpdateError};
