//! The model of the DNS proxy: the queries that it gets, and the servers to which it relays them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::domains::{DnsAccess, DomainSet, NameScope};
use crate::services::{Frontend, Protocol};

/// The queries that pass through the agent's DNS proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DnsProxyPlan {
    /// The proxy's addresses, at most one per family.
    pub listen: Vec<SocketAddr>,
    /// The Services and node-local servers at which pods may query.
    pub frontends: BTreeMap<Frontend, DnsFrontend>,
    /// The servers of the cluster's DNS, whose responses count for all rules.
    pub cluster_servers: BTreeSet<SocketAddr>,
    /// The addresses of the agent's own DNS server.
    pub local_servers: Vec<SocketAddr>,
    /// The local pods whose rules have domain names or `rules.dns`.
    pub clients: Vec<Arc<DnsClient>>,
}

/// The servers that a query to a frontend would reach without the proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DnsFrontend {
    /// The servers.
    pub servers: Arc<[SocketAddr]>,
    /// Whether a pod keeps its server.
    pub has_affinity: bool,
}

/// A local pod whose queries need the proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DnsClient {
    /// The pod's namespace.
    pub namespace: Arc<str>,
    /// The pod's name.
    pub name: Arc<str>,
    /// The pod's addresses.
    pub addresses: Vec<IpAddr>,
    /// The packet mark by which nftables gives a proxied query the pod's source address.
    pub mark: u32,
    /// The sets that the pod's rules have as peers, those of audit-only policies included.
    pub domains: BTreeSet<Arc<DomainSet>>,
    /// The frontends at which the proxy gets the pod's queries, each with one of its servers.
    pub frontends: BTreeMap<Frontend, ReachableDnsServer>,
    /// The first and last ports of the pod's `rules.dns`.
    pub ports: BTreeSet<(u16, u16)>,
    /// Whether the proxy can get any of the pod's queries over UDP.
    pub has_server: bool,
    /// Whether another rule allows all names at a server for which `rules.dns` restricts them.
    pub has_lifted_filter: bool,
}

impl DnsClient {
    /// Returns the protocols over which the proxy may get queries: for `rules.dns`, or for a
    /// frontend whose server `is_wanted`.
    pub fn protocols(&self, is_wanted: impl Fn(&ReachableDnsServer) -> bool) -> BTreeSet<Protocol> {
        if !self.ports.is_empty() {
            return [Protocol::Tcp, Protocol::Udp].into();
        }
        let frontends = self.frontends.iter().filter(|it| is_wanted(it.1));
        frontends.map(|it| it.0.protocol).collect()
    }
}

/// A DNS server, and one pod's access to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReachableDnsServer {
    /// The server's address.
    pub address: SocketAddr,
    /// The access under the enforced policies.
    pub enforced: DnsAccess,
    /// The access if the audit-only policies were enforced too.
    pub audited: DnsAccess,
    /// The rules for which the server's responses count.
    pub scopes: BTreeSet<NameScope>,
}
