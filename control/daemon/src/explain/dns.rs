//! Explains destinations that are domain names, and queries that pass through the DNS proxy.

use std::net::IpAddr;
use std::sync::Arc;

use viaduct_ir::DnsAccess;
use viaduct_policy::ConnectionEnd;

use super::context::EvaluatedCase;
use super::packet::transport_protocol;
use super::{ExplainInputs, PacketTemplate, ProbeProtocol, service};
use crate::ipcache::{NamedDestination, ProxiedQuery};

impl PacketTemplate<'_> {
    /// Returns the name and an address of `to`, if that is a domain name and nothing else.
    pub(super) fn domain_destination(&self, from: &str, to: &str) -> Option<(Arc<str>, IpAddr)> {
        let (view, cluster) = (self.inputs.view, self.inputs.policy_view?);
        let sources = self.directory.addresses(from).ok()?;
        let client = ConnectionEnd::resolve(sources[0], cluster).pod?;
        let domains = view.state.domains.as_deref();
        let found = NamedDestination::find(to, cluster, domains.zip(Some(&client)))?;
        let is_service = service::from_dns_name(to, None)
            .is_some_and(|it| service::exists(&service::known_services(view), &it));
        let address = found.address(&sources);
        (!is_service && self.directory.matching(to).is_empty()).then_some((found.name, address))
    }
}

impl ExplainInputs<'_> {
    pub(super) fn proxied_query(
        &self,
        from: IpAddr,
        to: (IpAddr, u16),
        protocol: ProbeProtocol,
    ) -> Option<ProxiedQuery> {
        let protocol = transport_protocol(protocol)?.number();
        ProxiedQuery::find(self.view.state, (from, to.into()), protocol)
    }
}

impl EvaluatedCase<'_> {
    /// Describes the path through the proxy, or the origin of a domain name's address.
    pub(super) fn dns(&self) -> Option<String> {
        if let Some(ProxiedQuery { proxy, server }) = &self.query {
            let filter = match server.enforced {
                DnsAccess::Names(_) => ". It refuses names that the pod's `rules.dns` omit",
                _ => "",
            };
            return Some(format!(
                "a domain rule selects the pod, so the query goes to the agent's DNS proxy at \
                 {proxy}, which relays it to a server such as {}{filter}",
                server.address
            ));
        }
        let (name, to) = (self.case.domain.as_ref()?, &self.policy.as_ref()?.to);
        let address = &to.address;
        Some(if to.placeholder {
            format!("the agent has seen no lookup of {name} by the pod, so {address} stands in")
        } else {
            format!("the pod has resolved {name} to {address}")
        })
    }
}
