//! A snapshot of the host's IP addresses.

use std::net::IpAddr;

use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;

/// An IP address on one of the host's interfaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HostAddress {
    pub(crate) ip: IpAddr,
    pub(crate) subnet: IpNet,
    /// The interface's name, or the label of an IPv4 address, such as `eth0:1`.
    pub(crate) label: String,
    pub(crate) flags: InterfaceFlags,
}

impl HostAddress {
    pub(crate) fn interface(&self) -> &str {
        self.label.split(':').next().unwrap_or_default()
    }
}

/// The host's IP addresses, in the kernel's order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HostAddresses {
    pub(crate) all: Vec<HostAddress>,
    /// The interface of the default route. [`Self::read`] leaves it unset, because finding it reads
    /// the whole routing table.
    pub(crate) default_interface: Option<String>,
}

impl HostAddresses {
    /// Lists all interfaces. Returns `None` if the request fails.
    pub(crate) fn read() -> Option<Self> {
        let all = getifaddrs().ok()?.filter_map(|entry| {
            let ip = ip_of(&entry.address?)?;
            let subnet = IpNet::with_netmask(ip, ip_of(&entry.netmask?)?).ok()?;
            Some(HostAddress {
                ip,
                subnet: subnet.trunc(),
                label: entry.interface_name,
                flags: entry.flags,
            })
        });
        Some(Self {
            all: all.collect(),
            default_interface: None,
        })
    }

    /// Returns the node's own addresses: all but those for loopback, and the Services' addresses
    /// that kube-proxy adds in IPVS mode.
    pub(crate) fn own(&self) -> impl Iterator<Item = IpAddr> {
        let all = self.all.iter().filter(|it| it.label != "kube-ipvs0");
        all.map(|it| it.ip).filter(|it| !it.is_loopback())
    }
}

/// Returns whether `ip` is in `fe80::/10`. Each pod interface adds such an address.
pub(crate) fn is_ipv6_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(it) if it.is_unicast_link_local())
}

fn ip_of(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip())))
}
