//! Recognizes the DNS queries that nftables redirects to the agent's proxy.

use std::net::{IpAddr, SocketAddr};

use viaduct_ir::ReachableDnsServer;

use crate::kubernetes::dns_service::PORT;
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
        let plan = state.domains.as_ref()?.plan()?;
        let proxy = *plan.listen.iter().find(|it| it.is_ipv4() == to.is_ipv4())?;
        if to != proxy && !(to.port() == PORT && plan.frontends.contains(&to.ip())) {
            return None;
        }
        let client = plan
            .clients
            .iter()
            .find(|it| it.addresses.contains(&from))?;
        let servers = (client.servers.iter()).filter(|it| it.protocol.number() == protocol);
        let server = servers
            .min_by_key(|it| it.address.is_ipv4() != to.is_ipv4())?
            .clone();
        Some(Self { proxy, server })
    }
}
