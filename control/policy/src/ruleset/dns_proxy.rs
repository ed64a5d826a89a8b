//! The nftables rules that select the queries for the DNS proxy, and let them reach it. A query that
//! the pod's policies deny keeps its usual path, where it is dropped and counted.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdMap;
use ipnet::IpNet;
use viaduct_fib::DNS_CLIENT_MARKS;
use viaduct_ir::{DirectionRules, DnsAccess, DnsProxyPlan, Isolation, Policies, PolicyAction};
use viaduct_nftables::Field::{CtStatus, Daddr, DaddrType, Dport, L4Proto, Mark, Saddr};
use viaduct_nftables::{Chain, Element, Family, Key, Rule, Set, Table, Value};

use super::base_chains::TO_HOST;
use super::granted::FirstChains;
use super::names::{AUDIT, for_family};
use super::variant::{ChainVariant, PeerRole};

/// The name of the chain that returns if a packet, before its DNAT, is a query for the proxy. It
/// accepts all other packets.
pub const SELECT_QUERIES: &str = "dns_proxy_select";
/// The name of the chain that evaluates a query from the proxy, after NAT and with its mark.
pub const CHECK_RELAYED_QUERY: &str = "dns_proxy_relayed";

/// Adds the chains to `table`, which has the base chains.
pub(super) fn fill(table: &mut Table, plan: &DnsProxyPlan, chains: &FirstChains) {
    select_queries(table, plan);
    admit_queries(table, plan);
    let variant = ChainVariant::Request;
    let ingress = variant.dispatch_opposite(PeerRole::Client);
    // After a DNAT, as for a `hostPort`, the server is not the one that the proxy has evaluated.
    let mask = DNS_CLIENT_MARKS.end - DNS_CLIENT_MARKS.start - 1;
    let egress = plan.clients.iter().filter_map(|client| {
        let chain = chains.get(&(*client.addresses.first()?, variant, PeerRole::Server))?;
        let own = Rule::new().is(Mark.masked(mask), client.mark & mask);
        Some(
            own.has_flag(CtStatus, Value::DNAT)
                .jump(variant.chain_name(*chain)),
        )
    });
    table.add_chain(
        CHECK_RELAYED_QUERY,
        Chain::new(ingress.into_iter().chain(egress)),
    );
}

fn select_queries(table: &mut Table, plan: &DnsProxyPlan) {
    const SETS: [&str; 3] = [
        "dns_proxy_queries",
        "dns_proxy_frontends",
        "dns_proxy_direct",
    ];
    let mut rules = Vec::new();
    for family in Family::ALL {
        let [queries, frontends, direct] = SETS.map(|it| for_family(it, family));
        let frontend = [Daddr(family), L4Proto, Dport];
        let query = [Daddr(family), L4Proto, Dport, Saddr(family)];
        table.add_set(&*queries, Set::new(query));
        table.add_set(&*frontends, Set::new(frontend));
        table.add_set(&*direct, Set::new([Saddr(family)]));
        let is_of_family = |address: IpAddr| Family::of(address) == family;
        for at in plan.frontends.keys().filter(|it| is_of_family(it.address)) {
            table.insert(&frontends, Key::from(*at).element());
        }
        for client in &plan.clients {
            for &source in client.addresses.iter().filter(|it| is_of_family(**it)) {
                for at in client
                    .frontends
                    .keys()
                    .filter(|it| is_of_family(it.address))
                {
                    table.insert(&queries, Key::from(*at).and(source).element());
                }
                if !client.ports.is_empty() {
                    table.insert(&direct, Element::new(source));
                }
            }
        }
        let multicast = match family {
            Family::V4 => IpNet::new_assert([224, 0, 0, 0].into(), 4),
            Family::V6 => IpNet::new_assert([0xff00, 0, 0, 0, 0, 0, 0, 0].into(), 8),
        };
        rules.extend([
            Rule::new().in_set(query, queries).return_to_caller(),
            Rule::new().in_set(frontend, frontends).accept(),
            Rule::new().not_in_set(Saddr(family), direct).accept(),
            Rule::new().is(Daddr(family), multicast).accept(),
        ]);
    }
    // The proxy would take a pod past the host's firewall, to any port of the node.
    rules.push(
        (Rule::new()
            .is_not(Dport, 53_u16)
            .is(DaddrType, Value::LOCAL))
        .accept(),
    );
    rules.extend(ChainVariant::DnsQuery.dispatch_opposite(PeerRole::Server));
    table.add_chain(SELECT_QUERIES, Chain::new(rules));
}

/// Exempts the redirected queries from the enforced policies, which the proxy applies. An audit
/// counts them if it would leave the pod no server.
fn admit_queries(table: &mut Table, plan: &DnsProxyPlan) {
    for (chain, set) in [(TO_HOST, "dns_proxy_allowed"), (AUDIT, "dns_proxy_audited")] {
        for proxy in &plan.listen {
            let family = Family::of(proxy.ip());
            let (set, key) = (for_family(set, family), [Saddr(family), L4Proto]);
            table.add_set(&*set, Set::new(key));
            for client in &plan.clients {
                for protocol in
                    client.protocols(|it| chain != AUDIT || it.audited != DnsAccess::Denied)
                {
                    let sources = client.addresses.iter().copied();
                    for source in sources.filter(|it| Family::of(*it) == family) {
                        table.insert(&set, Key::new(source).and(protocol).element());
                    }
                }
            }
            let to_proxy = (Rule::new().is(Daddr(family), proxy.ip())).is(Dport, proxy.port());
            let redirected = to_proxy.has_flag(CtStatus, Value::DNAT);
            table.prepend_rule(chain, redirected.in_set(key, set).return_to_caller());
        }
    }
}

/// Returns the rules of [`ChainVariant::DnsQuery`]. They accept the servers that a pod's `rules.dns`
/// cover, unless a deny rule takes precedence.
pub(super) fn proxied_servers(policies: &Policies) -> OrdMap<IpAddr, Arc<Isolation>> {
    let compile = |pod: IpAddr| {
        let mut rules = DirectionRules::default();
        if let Some(enforced) = policies
            .isolated
            .get(&pod)
            .and_then(|it| it.egress.as_ref())
        {
            rules.admin.clone_from(&enforced.admin);
            for rule in rules
                .admin
                .iter_mut()
                .filter(|it| it.0 == PolicyAction::Accept)
            {
                rule.0 = PolicyAction::Pass;
            }
            let denials = enforced
                .regular
                .iter()
                .take_while(|it| it.1.denied_by.is_some());
            rules.regular.extend(denials.cloned());
        }
        let covered = policies.dns_rules(pod).map(|it| it.servers.clone());
        rules
            .regular
            .extend(covered.map(|it| (PolicyAction::Accept, it)));
        Arc::new(Isolation {
            ingress: None,
            egress: Some(rules.into()),
        })
    };
    let mut shared = HashMap::new();
    let pods = policies
        .addresses()
        .filter(|it| policies.dns_rules(*it).next().is_some());
    pods.map(|pod| {
        let key = [&policies.isolated, &policies.audited].map(|it| it.get(&pod).map(Arc::as_ptr));
        (
            pod,
            Arc::clone(shared.entry(key).or_insert_with(|| compile(pod))),
        )
    })
    .collect()
}
