//! Finds the next hops for a router that is not on the underlay's link, and so cannot resolve the
//! underlay's addresses.

use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::SockaddrStorage;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::peer::Peer;

const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// An interface other than the underlay, to which a peer is directly connected.
pub(crate) struct Link {
    pub(crate) name: String,
    /// Its address in the family that the connection does not use.
    pub(crate) next_hop: Option<IpAddr>,
}

impl Link {
    /// Returns the link of the connection from `local` to `peer`, if it is such an interface.
    pub(crate) async fn find(peer: &Peer, local: IpAddr) -> Option<Self> {
        let is_underlay = |address| peer.next_hops.iter().any(|it| it == address);
        if is_underlay(local) {
            return None;
        }
        // The dump can wait for the RTNL lock, which must not delay BFD.
        let all = spawn_blocking(addresses).await.ok()?;
        let is_shared = |it: IpNet| it.addr() == local && it.contains(&peer.address.ip());
        let name = all.iter().find(|it| is_shared(it.1))?.0.clone();
        let mut own: Vec<_> = all
            .iter()
            .filter(|it| it.0 == name)
            .map(|it| it.1)
            .collect();
        if own.iter().any(|it| is_underlay(it.addr())) {
            return None;
        }
        own.retain(|it| match it.addr() {
            IpAddr::V4(_) => local.is_ipv6(),
            IpAddr::V6(it) => local.is_ipv4() && !it.is_unicast_link_local(),
        });
        // The oldest address with a subnet is the least likely to be temporary or a floating IP.
        // The kernel lists the newest IPv6 address first.
        if local.is_ipv4() {
            own.reverse();
        }
        own.sort_by_key(|it| it.prefix_len() == it.max_prefix_len());
        let next_hop = own.first().map(IpNet::addr);
        Some(Self { name, next_hop })
    }

    /// Waits until the interface has another next hop.
    pub(crate) async fn changed(&self, peer: &Peer, local: IpAddr) {
        loop {
            sleep(RECHECK_INTERVAL).await;
            let current = Self::find(peer, local).await;
            if current.is_some_and(|it| it.next_hop != self.next_hop) {
                return;
            }
        }
    }
}

/// Returns the host's addresses, each with the name of its interface.
fn addresses() -> Vec<(String, IpNet)> {
    let ip = |it: SockaddrStorage| {
        let v4 = it.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
        v4.or_else(|| it.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip())))
    };
    let all = getifaddrs().into_iter().flatten().filter_map(|it| {
        let address = IpNet::with_netmask(ip(it.address?)?, ip(it.netmask?)?).ok()?;
        // An IPv4 address can have a label, such as `eth1:0`.
        Some((it.interface_name.split(':').next()?.to_owned(), address))
    });
    all.collect()
}
