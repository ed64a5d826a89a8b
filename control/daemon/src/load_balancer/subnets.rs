//! The subnets of the underlay interface, whose network and broadcast addresses are not for
//! Services.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::SockaddrStorage;
use viaduct_config::LoadBalancerConfig;

/// Returns the subnets of the addresses on `interface`. On failure, logs the error and returns an
/// empty set.
pub(super) fn of_interface(interface: &str) -> BTreeSet<IpNet> {
    let all = getifaddrs()
        .inspect_err(|error| tracing::warn!("cannot list the subnets of {interface}: {error}"));
    let all = all.into_iter().flatten();
    all.filter(|it| it.interface_name == interface)
        .filter_map(|it| IpNet::with_netmask(ip(&it.address?)?, ip(&it.netmask?)?).ok())
        .map(|it| it.trunc())
        .collect()
}

fn ip(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip())))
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
