//! Finds the addresses with which this host can serve a slot.

use std::net::IpAddr;

use viaduct_model::egress::EgressSource;

use crate::util::host_addresses::{HostAddress, HostAddresses, is_ipv6_link_local};

/// Returns at most one address per family, and none that `is_floating` accepts. An `egressIP` stands
/// for its own family, and its interface supplies the other, as in Cilium.
pub(super) fn of_source(
    source: &EgressSource,
    host: &HostAddresses,
    is_floating: impl Fn(IpAddr) -> bool,
) -> Vec<IpAddr> {
    let is_usable = |ip: IpAddr| !ip.is_loopback() && !is_ipv6_link_local(ip) && !is_floating(ip);
    let usable = host.all.iter().filter(|it| is_usable(it.ip));
    let (interface, named) = match source {
        EgressSource::Ip(ip) => {
            let found = usable.clone().find(|it| it.ip == *ip);
            (found.map(HostAddress::interface), found.map(|it| it.ip))
        }
        EgressSource::Interface(name) => (Some(name.as_str()), None),
        EgressSource::DefaultRoute => (host.default_interface.as_deref(), None),
    };
    let on_interface = usable.filter(|it| Some(it.interface()) == interface);
    let all = on_interface.map(|it| it.ip);
    let v4 = named.into_iter().chain(all.clone()).find(IpAddr::is_ipv4);
    // The kernel lists the oldest IPv6 address last.
    let v6 = named.into_iter().chain(all.rev()).find(IpAddr::is_ipv6);
    v4.into_iter().chain(v6).collect()
}
