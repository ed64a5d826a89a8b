//! Drops the packets to a routed load-balancer IP that no Service has DNATed. The node would
//! forward them back to the router, and they would loop until their TTL expires.

use ipnet::IpNet;
use viaduct_nftables::Field::{CtStatus, Daddr, Saddr};
use viaduct_nftables::{Chain, Family, Hook, Rule, RuleDrop, Table, Value, priority};

use super::of_family;

const CHAIN: &str = "unused_ports";
/// After the rules that refuse a Service without backends, which may be kube-proxy's.
const PRIORITY: i32 = priority::FILTER + 10;

/// Adds the chain if any prefix is `routed` to the nodes. The node's own `pods` are exempt, because
/// the router may have a more specific route.
pub(super) fn fill(table: &mut Table, routed: &[IpNet], pods: &[IpNet]) {
    if routed.is_empty() {
        return;
    }
    let served = Rule::new().has_flag(CtStatus, Value::DNAT).accept();
    let [v4, v6] = Family::ALL.map(|family| {
        Rule::new()
            .is_any_of(Daddr(family), of_family(routed, family))
            .is_none_of(Saddr(family), of_family(pods, family))
            .drop(RuleDrop::UnusedPort)
    });
    table.add_chain(
        CHAIN,
        Chain::filter(Hook::Forward, PRIORITY, [served, v4, v6]),
    );
}
