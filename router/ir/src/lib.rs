//! The intermediate representation (IR) of Services, network policies and domain rules. Start at
//! [`Service`] and [`Policies`].
//!
//! The control plane compiles Kubernetes objects to these types. The nftables rules, the eBPF maps
//! and the DNS proxy are programmed from them, so the datapath needs no control plane crate.

#![forbid(unsafe_code)]

mod bandwidth;
mod diff;
mod dns_proxy;
mod dns_routing;
mod domains;
mod node_ips;
mod policies;
mod policy_tables;
mod rule_drop;
mod services;

pub use bandwidth::{Policer, Shaper};
pub use diff::changes;
pub use dns_proxy::{DnsClient, DnsFrontend, DnsProxyPlan, ReachableDnsServer};
pub use domains::{DnsAccess, DomainSet, NameScope, ResolvedName, domain_name};
pub use node_ips::{NodeIps, gateway_address, last_address};
pub use policies::{
    DirectionRules, DnsRule, ExcludedPeers, HostPolicies, Isolation, PodSets, Policies,
    PolicyAction, PolicyPeers, PolicyPortRange, RuleMatch,
};
pub use policy_tables::{PolicyTables, TableRule};
pub use rule_drop::RuleDrop;
pub use services::{
    BackendOrder, DnsFallbacks, ExternalBackends, FastPathBackends, Frontend, NoBackendAction,
    Protocol, Service, Services,
};
