//! Finds the servers to which the DNS proxy may relay a query.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::dns_proxy::{DnsProxyPlan, ReachableDnsServer};
use crate::domains::{DnsAccess, NameScope};
use crate::policies::{DnsRule, Policies};
use crate::services::{Frontend, Protocol};

impl Policies {
    /// Iterates over the `rules.dns` of a pod, those of audit-only policies included.
    pub fn dns_rules(&self, pod: IpAddr) -> impl Iterator<Item = &DnsRule> {
        let isolation = self.audited.get(&pod).or_else(|| self.isolated.get(&pod));
        let egress = isolation.and_then(|it| it.egress.as_ref());
        egress.into_iter().flat_map(|it| &it.dns_rules)
    }

    /// Iterates over the servers for a query from the pod `source` to `to`. There are none if the
    /// query is denied, or does not pass through the proxy.
    pub fn dns_servers<'a>(
        &'a self,
        plan: &'a DnsProxyPlan,
        source: IpAddr,
        to: Frontend,
    ) -> impl Iterator<Item = ReachableDnsServer> + 'a {
        let (frontend, protocol) = (plan.frontends.get(&to), to.protocol);
        let backends = frontend
            .into_iter()
            .flat_map(|it| it.servers.iter().copied());
        // nftables applies a local server's ingress rules to the relayed query in any case.
        let backends = backends.filter(move |server| {
            let rules = self
                .isolated
                .get(&server.ip())
                .and_then(|it| it.ingress.as_ref());
            rules.is_none_or(|it| it.accepts(&self.sets, source, protocol, server.port()))
        });
        let direct = Some(SocketAddr::new(to.address, to.port))
            .filter(|it| frontend.is_none() && !self.scopes(source, protocol, *it).is_empty());
        (backends.chain(direct))
            .filter(move |it| {
                is_routable(it.ip()) && it.ip() != source && !plan.listen.contains(it)
            })
            .filter_map(move |it| self.dns_server(plan, source, protocol, it))
    }

    /// Returns the policies whose `rules.dns` cover a server.
    fn scopes(
        &self,
        source: IpAddr,
        protocol: Protocol,
        server: SocketAddr,
    ) -> BTreeSet<NameScope> {
        let rules = self
            .dns_rules(source)
            .filter(|it| it.covers(&self.sets, protocol, server));
        rules
            .map(|it| NameScope::Policy(Arc::clone(&it.policy)))
            .collect()
    }

    fn dns_server(
        &self,
        plan: &DnsProxyPlan,
        source: IpAddr,
        protocol: Protocol,
        address: SocketAddr,
    ) -> Option<ReachableDnsServer> {
        let scopes = if plan.cluster_servers.contains(&address) {
            [NameScope::All].into()
        } else {
            Some(self.scopes(source, protocol, address)).filter(|it| !it.is_empty())?
        };
        let [enforced, mut audited] = [&self.isolated, &self.audited].map(|preferred| {
            let rules = preferred
                .get(&source)
                .or_else(|| self.isolated.get(&source));
            let egress = rules.and_then(|it| it.egress.as_ref());
            egress.map_or(DnsAccess::All, |it| {
                it.dns_access(&self.sets, protocol, address)
            })
        });
        let ingress = self
            .audited
            .get(&address.ip())
            .and_then(|it| it.ingress.as_ref());
        if ingress.is_some_and(|it| !it.accepts(&self.sets, source, protocol, address.port())) {
            audited = DnsAccess::Denied;
        }
        (enforced != DnsAccess::Denied).then_some(ReachableDnsServer {
            address,
            enforced,
            audited,
            scopes,
        })
    }
}

/// Returns whether `address` is the same host for a pod and for its node.
fn is_routable(address: IpAddr) -> bool {
    let is_special = match address {
        IpAddr::V4(it) => it.is_broadcast(),
        IpAddr::V6(it) => it.is_unicast_link_local() || it.to_ipv4_mapped().is_some(),
    };
    !(is_special || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_query_is_relayed_to_the_nodes_loopback() {
        let is_relayed = |text: &str| is_routable(text.parse().expect("an address"));
        assert!(["169.254.20.10", "fd00::53"].into_iter().all(is_relayed));
        let local = ["127.0.0.53", "0.0.0.0", "::", "::1", "::ffff:127.0.0.1"];
        assert!(!local.into_iter().any(is_relayed));
    }
}
