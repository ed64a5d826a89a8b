//! Recognizes the DNS queries that nftables redirects to the agent's proxy.

use std::net::{IpAddr, SocketAddr};

use viaduct_ir::{Frontend, Protocol, ReachableDnsServer};

use crate::orchestrator::StateSnapshot;

/// The path of a query through the DNS proxy.
pub(crate) struct ProxiedQuery {
    pub(crate) proxy: SocketAddr,
    /// One of the servers to which the proxy relays. Policies apply to this hop.
    pub(crate) server: ReachableDnsServer,
}

impl ProxiedQuery {
    /// Returns the path of a packet, before or after its DNAT, if it goes to the proxy.
    pub(crate) fn find(
        state: &StateSnapshot,
        (from, to): (IpAddr, SocketAddr),
        protocol: u8,
    ) -> Option<Self> {
        let policies = state.domains.as_ref()?.policies()?;
        let plan = policies.dns_proxy.as_ref()?;
        let proxy = *plan.listen.iter().find(|it| it.is_ipv4() == to.is_ipv4())?;
        let client = plan
            .clients
            .iter()
            .find(|it| it.addresses.contains(&from))?;
        let protocol = [Protocol::Tcp, Protocol::Udp]
            .into_iter()
            .find(|it| it.number() == protocol)?;
        let server = if to == proxy {
            let frontends = client
                .frontends
                .iter()
                .filter(|it| it.0.protocol == protocol);
            let servers = frontends.map(|it| it.1);
            servers
                .min_by_key(|it| it.address.is_ipv4() != to.is_ipv4())?
                .clone()
        } else {
            let to = Frontend {
                address: to.ip(),
                protocol,
                port: to.port(),
            };
            policies.dns_servers(plan, from, to).next()?
        };
        Some(Self { proxy, server })
    }
}
