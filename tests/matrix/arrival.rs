//! The external host's routes to pods and load-balancer IPs: static, or from the agents by BGP.

use super::axes::{Arrival, Combination, Services};
use super::model::{Family, Service};
use crate::bgp::routers::Router;
use crate::common::{TopologyBuilder, pod_prefixes};

const POOL: [&str; 2] = ["203.0.113.0/24", "fd00:97::/64"];

/// Adds the static routes, or starts a router and appends the agents' tables to `config`.
pub(super) fn prepare(
    hosts: &TopologyBuilder,
    combination: Combination,
    config: &mut String,
) -> Option<Router> {
    let outside = &hosts.outside;
    outside.ip(&[
        "route add default via 192.0.2.1",
        "route add ::/0 via fd00:99::1",
    ]);
    for n in [1, 2] {
        let gateways = [format!("192.0.2.{n}"), format!("fd00:99::{n}")];
        for (prefix, gateway) in pod_prefixes(n).iter().zip(gateways) {
            outside.run(&match combination.arrival() {
                Arrival::StaticRoutes => format!("ip route add {prefix} via {gateway}"),
                // The default route must not hide a missing BGP route.
                Arrival::Bgp => format!("ip route add unreachable {prefix} metric 9999"),
            });
        }
    }
    if combination.arrival() == Arrival::StaticRoutes {
        return None;
    }
    *config += "\n[[bgp.peers]]\nmy_asn = 65001\npeer_asn = 65000\npeer_address = '192.0.2.50'\n\
                [[bgp.advertisements]]\npod_cidrs = true\n";
    if has_load_balancer(combination) {
        let pool = format!("pools = [{{ name = 'routed', addresses = {POOL:?} }}]");
        config.extend([
            "[[bgp.advertisements]]\n[load_balancer]\nlayer2 = false\n",
            &pool,
        ]);
        for prefix in POOL {
            outside.run(&format!("ip route add unreachable {prefix}"));
        }
    }
    // The model expects external clients at the first node.
    let second = "192.0.2.2 as 65001; ipv4 { preference 90; }; ipv6 { preference 90; }";
    Some(Router::bird(
        &hosts.bed,
        outside,
        &["192.0.2.1 as 65001", second],
    ))
}

/// With manifest files, `[load_balancer]` needs Viaduct's Services.
fn has_load_balancer(combination: Combination) -> bool {
    combination.services() != Services::KubeProxy
}

pub(super) fn await_routes(router: &Router, combination: Combination) {
    for n in [1, 2] {
        router.await_next_hops(&pod_prefixes(n).each_ref().map(String::as_str), &[n]);
    }
    for service in Service::ALL
        .iter()
        .filter(|_| has_load_balancer(combination))
    {
        let [v4, v6] = Family::BOTH.map(|it| service.load_balancer_ip(it).to_string());
        router.await_next_hops(&[&v4, &v6], &[1]);
    }
}
