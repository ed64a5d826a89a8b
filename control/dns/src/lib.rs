//! A node-local DNS server for Kubernetes cluster names.
//!
//! Start at [`DnsServer`], which owns the sockets and forwards all other names to upstream servers.
//! [`answer`] is the pure core: it resolves a query against [`ClusterRecords`], an index of the
//! cluster's Services and endpoints.
//!
//! A forwarded query passes through `exchange`, `lookup` (CNAME chains), `upstream` (stub zones and
//! the cache), `resolver` (failover and loops) and `transport` (UDP, TCP and EDNS).
//!
//! [`DnsProxy`] relays the queries of pods whose network policies have domain names.

#![forbid(unsafe_code)]

mod answer;
mod cache;
mod clients;
mod counters;
mod decode;
mod encode;
mod exchange;
mod framing;
mod hosts;
mod limits;
mod listener;
mod lookup;
mod names;
mod proxy;
mod query;
mod resolver;
mod server;
mod service;
mod stats;
mod tcp;
mod transport;
mod udp;
mod upstream;

pub use answer::{ClusterAnswer, answer};
pub use cache::CacheStats;
pub use counters::Outcome;
pub use hickory_proto::op::Query;
pub use hickory_proto::rr::{Name, Record, RecordType};
pub use hosts::StaticHost;
pub use listener::DnsHeartbeat;
pub use names::ClusterRecords;
pub use proxy::{AddressSink, DnsProxy, ProxyCounts, ProxyOptions, Resolution};
pub use server::{DnsOptions, DnsServer, DnsServerStatus};
pub use stats::{LatencyHistogram, ResponseStats};
pub use upstream::{StubZone, Upstreams};
