//! The subnets of the underlay interface, whose network and broadcast addresses are not for
//! Services.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use viaduct_config::{Config, LoadBalancerConfig};

use crate::util::host_addresses::HostAddresses;

/// Returns the subnets of the underlay interface, or none if the load balancer is off.
pub(super) fn of_underlay(config: &Config, host: &HostAddresses) -> BTreeSet<IpNet> {
    let is_on = config.load_balancer.is_some();
    let all = host.all.iter();
    let on_underlay = all.filter(|it| is_on && it.label == config.underlay.interface);
    on_underlay.map(|it| it.subnet).collect()
}

/// Returns two sets of special addresses in `subnets`. The first holds the addresses that
/// load-balancer IP pools avoid. The second holds the broadcast addresses that cannot work as
/// load-balancer IPs.
///
/// Some clients cannot use a subnet's first address: it is IPv4's network address, and IPv6's
/// Subnet-Router anycast address (RFC 4291 section 2.6.1). No client sends ARP requests for the
/// broadcast address, but a host route to it can work. Point-to-point subnets have neither
/// (RFC 3021, RFC 6164).
pub(super) fn special_addresses(
    config: &LoadBalancerConfig,
    subnets: &BTreeSet<IpNet>,
) -> (BTreeSet<IpAddr>, BTreeSet<IpAddr>) {
    let (mut avoided, mut broadcast) = (BTreeSet::new(), BTreeSet::new());
    for subnet in subnets {
        if subnet.prefix_len() + 1 >= subnet.max_prefix_len() {
            continue;
        }
        avoided.insert(subnet.network());
        if subnet.addr().is_ipv4() {
            broadcast.insert(subnet.broadcast());
        }
    }
    if !config.layer2 || config.route_table.is_some() {
        avoided.append(&mut broadcast);
    }
    (avoided, broadcast)
}
