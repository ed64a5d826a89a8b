//! Detects overlaps between the cluster CIDRs and the host's addresses, gateways, routes, resolvers
//! and TCP connections. The check is read-only.
//!
//! A cluster CIDR gets no `unreachable` route if it contains a resolver or a TCP peer of the host,
//! or is wider than /12 (IPv4) or /32 (IPv6).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use viaduct_netlink::{ForeignRoute, InterfaceAddress, Kernel, KernelError, PROTOCOL};

use crate::options::AgentOptions;

/// An IPv4 cluster CIDR with this prefix length or a shorter one is considered larger than any real
/// cluster needs. A route of type `unreachable` for such a CIDR could hide destinations that the
/// host reaches through its default route. No other check detects that problem.
const WIDE_V4: u8 = 11;
const WIDE_V6: u8 = 31;

/// The overlaps between the cluster CIDRs and the host's own networking.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CidrOverlaps {
    /// Error messages for overlaps between a cluster CIDR and the host's networking that would make
    /// nodes unreachable or defeat encryption. The agent does not start if there is any such error.
    pub errors: Vec<String>,
    /// Messages for overlaps that need an operator's attention.
    pub warnings: Vec<String>,
    /// Informational messages about kinds of overlap that occur commonly.
    pub notes: Vec<String>,
    /// The cluster CIDRs for which the agent installs no route of type `unreachable`. The host
    /// might depend on an address inside such a CIDR, and reach that address through a less
    /// specific route.
    pub exempt_prefixes: BTreeSet<IpNet>,
}

/// A snapshot of the host's network configuration.
#[derive(Debug, Default)]
struct HostNetwork {
    /// Interface names, by ifindex.
    names: BTreeMap<u32, String>,
    /// The ifindexes of pod interfaces and VXLAN devices.
    overlay_interfaces: BTreeSet<u32>,
    addresses: Vec<InterfaceAddress>,
    routes: Vec<ForeignRoute>,
    resolvers: Vec<IpAddr>,
    /// Remote addresses of TCP connections that are not routed through `overlay_interfaces`.
    connections: Vec<IpAddr>,
}

impl CidrOverlaps {
    /// Inspects the host for overlaps with the cluster CIDRs in `options`.
    ///
    /// # Errors
    ///
    /// Fails if a netlink request fails.
    pub async fn find(kernel: &Kernel, options: &AgentOptions) -> Result<Self, KernelError> {
        let mut host = HostNetwork::default();
        let (links, devices) = kernel.links().await?;
        host.overlay_interfaces = devices.iter().map(|device| device.link.index).collect();
        for link in links {
            if options
                .interfaces
                .iter()
                .any(|pod| pod.interface == link.name)
            {
                host.overlay_interfaces.insert(link.index);
            }
            host.names.insert(link.index, link.name);
        }
        host.addresses = kernel.all_addresses().await?;
        host.routes = kernel.foreign_routes().await?;
        let resolvers = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
        host.resolvers = nameservers(&resolvers).collect();
        let inside = |address: &IpAddr| {
            let mut networks = options.networks.iter();
            networks.any(|n| n.cluster_prefixes.iter().any(|p| p.contains(address)))
        };
        for address in tcp_peers().into_iter().filter(inside) {
            let routes = kernel.next_hops_to(address).await?;
            if routes
                .iter()
                .all(|way| !host.overlay_interfaces.contains(&way.interface))
                && !routes.is_empty()
            {
                host.connections.push(address);
            }
        }
        Ok(find_overlaps(&host, options))
    }
}

fn find_overlaps(host: &HostNetwork, options: &AgentOptions) -> CidrOverlaps {
    let mut found = CidrOverlaps::default();
    for network in &options.networks {
        for &cluster in &network.cluster_prefixes {
            let own = |net: &IpNet| network.pod_prefixes.iter().any(|p| p.contains(net));
            let prefix = ClusterCidrCheck { cluster, own: &own };
            prefix.check_nodes(&mut found, host, options);
            prefix.check_addresses(&mut found, host, options);
            prefix.check_routes(&mut found, host);
            prefix.check_dependencies(&mut found, host);
        }
    }
    if options.underlay.requires_encryption() {
        found.errors.extend(encapsulating_routes(host, options));
    }
    found
}

/// Reports the routes that would hide packets for pods or nodes from the encryption programs.
fn encapsulating_routes(
    host: &HostNetwork,
    options: &AgentOptions,
) -> impl Iterator<Item = String> {
    let covers_cluster = |to: &IpNet| {
        let mut pods = options.networks.iter().flat_map(|it| &it.cluster_prefixes);
        let mut nodes =
            (options.routes.iter()).flat_map(|it| it.addresses.iter().chain([&it.vtep]));
        pods.any(|it| it.contains(to) || to.contains(it)) || nodes.any(|it| to.contains(it))
    };
    let routes =
        (host.routes.iter()).filter(move |it| it.encapsulates && covers_cluster(&it.destination));
    routes.map(|route| {
        format!(
            "the host's route to {} (table {}) has an `encap` option, so pod traffic on it would \
             not be encrypted: remove that route",
            route.destination, route.table
        )
    })
}

/// A cluster CIDR to check for overlaps with the host's networking. Also holds a function that
/// tests whether a prefix lies in this node's podCIDRs.
struct ClusterCidrCheck<'a> {
    cluster: IpNet,
    own: &'a dyn Fn(&IpNet) -> bool,
}

impl ClusterCidrCheck<'_> {
    /// Reports an error for each underlay address, default gateway, gossip peer and VTEP that lies
    /// inside the cluster CIDR.
    fn check_nodes(&self, found: &mut CidrOverlaps, host: &HostNetwork, options: &AgentOptions) {
        let cluster = self.cluster;
        let mut refuse = |address: IpAddr, what: String| {
            if cluster.contains(&address) {
                found.errors.push(format!(
                    "cluster prefix {cluster} contains {address}, {what}: it would be treated as \
                     a pod address; choose other cluster_prefixes"
                ));
            }
        };
        let underlay = &options.underlay.name;
        for it in &host.addresses {
            if host.names.get(&it.interface) == Some(underlay) {
                refuse(
                    it.address.addr(),
                    format!("an address of this host on {underlay}"),
                );
            }
        }
        for route in host
            .routes
            .iter()
            .filter(|r| r.destination.prefix_len() == 0)
        {
            for &gateway in &route.gateways {
                refuse(
                    gateway,
                    "the gateway of the host's default route".to_owned(),
                );
            }
        }
        for &peer in &options.peers {
            refuse(peer, "a peer in gossip.peers".to_owned());
        }
        let mut vteps = BTreeSet::new();
        for route in &*options.routes {
            vteps.extend(route.ips().identifying());
        }
        for vtep in vteps {
            refuse(vtep, "another node's underlay address".to_owned());
        }
    }

    fn check_addresses(
        &self,
        found: &mut CidrOverlaps,
        host: &HostNetwork,
        options: &AgentOptions,
    ) {
        let cluster = self.cluster;
        for it in &host.addresses {
            let address = it.address.addr();
            let name = host.names.get(&it.interface).map_or("?", |name| name);
            let known = host.overlay_interfaces.contains(&it.interface)
                || it.protocol == Some(PROTOCOL)
                || name == options.underlay.name
                || (self.own)(&address.into());
            if !known && cluster.contains(&address) {
                found.warnings.push(format!(
                    "{address}, an address of {name}, is inside cluster prefix {cluster}: hosts \
                     behind {name} cannot be distinguished from pods"
                ));
            }
        }
    }

    fn check_routes(&self, found: &mut CidrOverlaps, host: &HostNetwork) {
        let cluster = self.cluster;
        let foreign = host.routes.iter().filter(|route| {
            let carrying = route
                .interface
                .is_some_and(|it| host.overlay_interfaces.contains(&it));
            // The kernel adds a route for a pod interface's IPv6 gateway address.
            let is_ours = (host.addresses.iter())
                .any(|it| it.protocol == Some(PROTOCOL) && it.address == route.destination);
            route.destination.prefix_len() > 0 && !carrying && !is_ours
        });
        for route in foreign {
            let to = route.destination;
            let name = route.interface.and_then(|it| host.names.get(&it));
            let by = name.map_or_else(String::new, |name| format!(" on {name}"));
            let table = route.table;
            if cluster.contains(&to) && !(self.own)(&to) {
                found.warnings.push(format!(
                    "the host has a route to {to}{by} (table {table}), inside cluster prefix \
                     {cluster}: the host uses that route and cannot reach pods in {to} on other \
                     nodes; remove the route, or choose other cluster_prefixes"
                ));
            } else if to.contains(&cluster) && route.gateways.is_empty() && !by.is_empty() {
                found.warnings.push(format!(
                    "cluster prefix {cluster} is inside {to}, the host's connected network{by}: \
                     hosts there with addresses in the cluster prefix are unreachable"
                ));
            } else if to.contains(&cluster) {
                found.notes.push(format!(
                    "cluster prefix {cluster} is inside the host's route to {to}{by}: \
                     destinations there with addresses in the cluster prefix are unreachable"
                ));
            }
        }
    }

    /// Exempts the cluster CIDR from getting a route of type `unreachable` if the host might depend
    /// on an address inside the CIDR. Such a dependency is assumed if the CIDR is very large, or if
    /// it contains one of the host's DNS resolvers or TCP peers.
    fn check_dependencies(&self, found: &mut CidrOverlaps, host: &HostNetwork) {
        let cluster = self.cluster;
        let mut spare = |what: String| {
            found.exempt_prefixes.insert(cluster);
            found.warnings.push(format!(
                "{what}: packets to addresses in {cluster} that no node owns follow the host's \
                 routes instead of being rejected; choose other cluster_prefixes"
            ));
        };
        let wide = if cluster.addr().is_ipv4() {
            WIDE_V4
        } else {
            WIDE_V6
        };
        if cluster.prefix_len() <= wide {
            spare(format!(
                "cluster prefix {cluster} is unusually large, and may contain addresses that this \
                 host needs"
            ));
        }
        let inside =
            |address: &&IpAddr| cluster.contains(*address) && !(self.own)(&(**address).into());
        for resolver in host.resolvers.iter().filter(inside) {
            spare(format!(
                "cluster prefix {cluster} contains the resolver {resolver} of /etc/resolv.conf"
            ));
        }
        let others: BTreeSet<_> = host.connections.iter().filter(inside).collect();
        if let Some(first) = others.first() {
            spare(format!(
                "cluster prefix {cluster} contains {first}, with which the host has a TCP connection"
            ));
        }
    }
}

/// Parses the nameserver addresses from resolv.conf(5) text.
fn nameservers(text: &str) -> impl Iterator<Item = IpAddr> {
    text.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let address = words
            .next()
            .filter(|word| *word == "nameserver")
            .and(words.next())?;
        // Strip the zone of a link-local address.
        address.split('%').next()?.parse().ok()
    })
}

/// Returns the remote addresses of this namespace's established TCP connections.
fn tcp_peers() -> BTreeSet<IpAddr> {
    let of = |name: &str| {
        let text = fs::read_to_string(format!("/proc/thread-self/net/{name}")).unwrap_or_default();
        text.lines().filter_map(parse_tcp_peer).collect::<Vec<_>>()
    };
    of("tcp").into_iter().chain(of("tcp6")).collect()
}

/// Parses the remote address from a line of `/proc/net/tcp` or `tcp6`, if the connection is
/// established. Addresses are 32-bit words in host byte order (Linux
/// `Documentation/networking/proc_net_tcp.rst`).
fn parse_tcp_peer(line: &str) -> Option<IpAddr> {
    let mut words = line.split_whitespace().skip(2);
    let (remote, state) = (words.next()?, words.next()?);
    if state != "01" {
        return None;
    }
    let (hex, _) = remote.split_once(':')?;
    let mut bytes = Vec::new();
    for word in 0..hex.len() / 8 {
        let word = hex.get(word * 8..word * 8 + 8)?;
        bytes.extend(u32::from_str_radix(word, 16).ok()?.to_ne_bytes());
    }
    let v4 = <[u8; 4]>::try_from(bytes.as_slice()).map(Ipv4Addr::from);
    let address = match v4 {
        Ok(address) => IpAddr::V4(address),
        Err(_) => Ipv6Addr::from(<[u8; 16]>::try_from(bytes.as_slice()).ok()?).to_canonical(),
    };
    Some(address)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::testing;

    const ETH1: u32 = testing::UNDERLAY;
    const DOCKER: u32 = 7;
    const VXLAN: u32 = 9;

    fn host_network() -> HostNetwork {
        let names = [(ETH1, "eth1"), (DOCKER, "docker0"), (VXLAN, "viaduct.1")];
        HostNetwork {
            names: names.map(|(index, name)| (index, name.into())).into(),
            overlay_interfaces: [VXLAN].into(),
            ..HostNetwork::default()
        }
    }

    fn address(interface: u32, address: &str) -> InterfaceAddress {
        InterfaceAddress {
            interface,
            address: address.parse().unwrap(),
            flags: 0,
            is_floating: false,
            protocol: None,
        }
    }

    fn route(to: &str, interface: u32, gateway: Option<&str>) -> ForeignRoute {
        ForeignRoute {
            destination: to.parse().unwrap(),
            table: 254,
            encapsulates: false,
            interface: Some(interface),
            gateways: gateway.iter().map(|g| g.parse().unwrap()).collect(),
        }
    }

    type Change = fn(&mut HostNetwork, &mut AgentOptions);

    fn overlaps_after(change: impl FnOnce(&mut HostNetwork, &mut AgentOptions)) -> CidrOverlaps {
        let (mut facts, mut options) = (host_network(), testing::options());
        facts.addresses.push(address(ETH1, "192.0.2.1/24"));
        facts.addresses.push(address(VXLAN, "10.42.1.0/32"));
        facts
            .routes
            .push(route("0.0.0.0/0", ETH1, Some("192.0.2.254")));
        facts.routes.push(route("192.0.2.0/24", ETH1, None));
        facts
            .routes
            .push(route("10.42.7.0/24", VXLAN, Some("10.42.7.0")));
        facts.resolvers.push("192.0.2.53".parse().unwrap());
        change(&mut facts, &mut options);
        find_overlaps(&facts, &options)
    }

    #[test]
    fn host_without_overlaps_reports_nothing() {
        assert_eq!(overlaps_after(|_, _| {}), CidrOverlaps::default());
        // A pod bridge may use this node's own podCIDR.
        let own = overlaps_after(|facts, _| {
            facts.addresses.push(address(DOCKER, "10.42.1.1/24"));
            facts.routes.push(route("10.42.1.0/24", DOCKER, None));
        });
        assert_eq!(own, CidrOverlaps::default());
        // `viaduct check` does not know a podCIDR that comes from the Node.
        let gateway = overlaps_after(|facts, _| {
            let mut gateway = address(DOCKER, "fd00:42:9::1/128");
            gateway.protocol = Some(PROTOCOL);
            facts.addresses.push(gateway);
            facts.routes.push(route("fd00:42:9::1/128", DOCKER, None));
        });
        assert_eq!(gateway, CidrOverlaps::default());
    }

    #[test]
    fn overlaps_with_node_addresses_are_errors() {
        let cases: [(Change, &str); 5] = [
            (
                |f, _| f.addresses.push(address(ETH1, "10.42.0.5/24")),
                "10.42.0.5, an address",
            ),
            (
                |f, _| f.addresses.push(address(ETH1, "fd00:42:9::5/64")),
                "fd00:42:9::5, an",
            ),
            (
                |f, _| f.routes.push(route("0.0.0.0/0", ETH1, Some("10.42.0.1"))),
                "10.42.0.1, the gateway",
            ),
            (
                |_, o| o.peers.push([10, 42, 9, 9].into()),
                "10.42.9.9, a peer",
            ),
            (
                |_, o| Arc::make_mut(&mut o.routes)[0].vtep = [10, 42, 9, 8].into(),
                "10.42.9.8, another node",
            ),
        ];
        for (change, part) in cases {
            let found = overlaps_after(change);
            assert_eq!(found.errors.len(), 1, "{found:?}");
            assert!(found.errors[0].contains(part), "{part}: {found:?}");
        }
    }

    #[test]
    fn other_overlaps_are_warnings_or_notes() {
        let cases: [(Change, &str, bool); 7] = [
            (
                |f, _| f.addresses.push(address(DOCKER, "10.42.9.1/24")),
                "an address of docker0",
                false,
            ),
            (
                |f, _| f.routes.push(route("10.42.9.0/24", DOCKER, None)),
                "10.42.9.0/24 on docker0",
                false,
            ),
            (
                |f, _| f.routes.push(route("10.0.0.0/8", ETH1, None)),
                "is inside 10.0.0.0/8",
                false,
            ),
            (
                |f, _| f.resolvers.push([10, 42, 0, 53].into()),
                "the resolver 10.42.0.53",
                true,
            ),
            (
                |f, _| f.connections.push([10, 42, 0, 7].into()),
                "10.42.0.7, with which",
                true,
            ),
            (
                |_, o| o.networks[0].cluster_prefixes[0] = "10.0.0.0/8".parse().unwrap(),
                "10.0.0.0/8 is unusually large",
                true,
            ),
            (
                |_, o| o.networks[0].cluster_prefixes[1] = "fd00::/8".parse().unwrap(),
                "fd00::/8 is unusually large",
                true,
            ),
        ];
        for (change, part, spared) in cases {
            let found = overlaps_after(change);
            assert_eq!(found.warnings.len(), 1, "{found:?}");
            assert!(found.warnings[0].contains(part), "{part}: {found:?}");
            assert_eq!(!found.exempt_prefixes.is_empty(), spared, "{found:?}");
            assert!(found.errors.is_empty(), "{found:?}");
        }
        let wide =
            overlaps_after(|f, _| f.routes.push(route("10.0.0.0/8", ETH1, Some("192.0.2.7"))));
        assert_eq!((wide.notes.len(), wide.warnings.len()), (1, 0), "{wide:?}");
    }

    #[test]
    fn parses_resolv_conf_and_proc_net_tcp() {
        let text = "# nameserver 192.0.2.9\nnameserver 10.42.0.53\nnameserver fe80::1%eth0\nsearch x\nnameserver\n";
        let all: Vec<_> = nameservers(text).map(|it| it.to_string()).collect();
        assert_eq!(all, ["10.42.0.53", "fe80::1"]);
        let line = "   0: 0100007F:1F90 0700090A:0016 01 00000000:00000000 00:00000000 00000000";
        let expected = if cfg!(target_endian = "little") {
            [10, 9, 0, 7]
        } else {
            [7, 0, 9, 10]
        };
        assert_eq!(parse_tcp_peer(line), Some(expected.into()));
        assert_eq!(parse_tcp_peer(&line.replace(" 01 ", " 0A ")), None);
        let six = "   0: 0:1F90 0000000000000000FFFF00000700090A:0016 01 0:0";
        assert_eq!(parse_tcp_peer(six), Some(expected.into()));
        for length in 0..line.len() {
            let _ = parse_tcp_peer(&line[..length]);
        }
    }
}
