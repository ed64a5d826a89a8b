//! The nftables rules that let a pod reach the DNS proxy if it may reach a server behind it.

use viaduct_ir::{DnsAccess, DnsProxyPlan};
use viaduct_nftables::Field::{Daddr, Dport, L4Proto, Saddr};
use viaduct_nftables::{Family, Key, Rule, Set, Table};

use super::base_chains::{AUDIT, TO_HOST};
use super::names::for_family;

/// Adds the rules to the chains for enforced and for audit-only policies, which `table` has.
pub(super) fn admit_clients(table: &mut Table, plan: &DnsProxyPlan) {
    for (chain, set) in [(TO_HOST, "dns_proxy_allowed"), (AUDIT, "dns_proxy_audited")] {
        for proxy in &plan.listen {
            let family = Family::of(proxy.ip());
            let (set, key) = (for_family(set, family), [Saddr(family), L4Proto]);
            table.add_set(&*set, Set::new(key));
            for client in &plan.clients {
                let servers = client.servers.iter();
                for server in servers.filter(|it| chain != AUDIT || it.audited != DnsAccess::Denied)
                {
                    let sources = client.addresses.iter().copied();
                    for source in sources.filter(|it| Family::of(*it) == family) {
                        table.insert(&set, Key::new(source).and(server.protocol).element());
                    }
                }
            }
            let to_proxy = (Rule::new().is(Daddr(family), proxy.ip())).is(Dport, proxy.port());
            table.prepend_rule(chain, to_proxy.in_set(key, set).return_to_caller());
        }
    }
}
