//! Selects the paths to probe from the default network's routes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use viaduct_api::routes::Routes;
use viaduct_encap::MacAddr;

/// A packet size that fits any path's MTU.
pub(super) const SMALL_PACKET_LEN: u16 = 84;

/// An overlay path to another node, for one address family.
#[derive(Debug)]
pub(super) struct OverlayPath {
    pub(super) node: String,
    /// The node's overlay address.
    pub(super) overlay_address: IpAddr,
    pub(super) vtep: IpAddr,
    pub(super) vtep_mac: MacAddr,
    /// The size, in bytes, of the largest IP packet that a pod can send on this path to a remote
    /// node.
    pub(super) pod_mtu: u16,
    /// Whether pods' packets are routed without the tunnel.
    pub(super) is_native: bool,
}

/// Selects the overlay paths to probe, one for each remote node and address family. Also returns
/// the number of unresolved routes.
pub(super) fn overlay_paths(routes: &Routes) -> (Vec<OverlayPath>, usize) {
    let Some(first) = routes.routes.first().map(|it| &it.network) else {
        return (Vec::new(), 0);
    };
    let (mut found, mut unresolved) = (BTreeMap::new(), 0);
    for route in routes.routes.iter().filter(|it| it.network == *first) {
        let (Ok(prefix), Ok(vtep), Ok(vtep_mac)) = (
            route.prefix.parse::<IpNet>(),
            route.vtep.parse::<IpAddr>(),
            route.vtep_mac.parse::<MacAddr>(),
        ) else {
            continue;
        };
        let Some(pod_mtu) = route.pod_mtu else {
            unresolved += 1;
            continue;
        };
        // A host route is for a pod that has moved, or for the node's underlay address.
        if prefix.prefix_len() == prefix.max_prefix_len() {
            continue;
        }
        let node = route.node.as_ref().unwrap_or(&route.vtep).clone();
        let path = OverlayPath {
            node: node.clone(),
            overlay_address: prefix.network(),
            vtep,
            vtep_mac,
            pod_mtu,
            is_native: route.native == Some(true),
        };
        found.entry((prefix.addr().is_ipv6(), node)).or_insert(path);
    }
    (found.into_values().collect(), unresolved)
}

/// Returns at most `limit` items, evenly spaced over the list.
pub fn sample_evenly<T>(all: Vec<T>, limit: usize) -> Vec<T> {
    let count = all.len();
    let chosen = |place: usize| place * limit / count != (place + 1) * limit / count;
    let all = all.into_iter().enumerate();
    all.filter(|(place, _)| count <= limit || chosen(*place))
        .map(|(_, it)| it)
        .collect()
}

#[cfg(test)]
mod tests {
    use viaduct_api::routes::Route;

    use super::*;

    #[test]
    fn one_path_per_node_and_family() {
        let route = |node: &str, prefix: &str, pod_mtu: Option<u16>| Route {
            network: "default".into(),
            prefix: prefix.into(),
            vtep: "192.0.2.2".into(),
            vtep_mac: "02:00:00:00:00:01".into(),
            node: Some(node.into()),
            pod_mtu,
            ..Route::default()
        };
        let routes = Routes {
            routes: vec![
                route("b", "10.244.2.0/24", Some(1450)),
                route("b", "10.244.3.0/24", Some(1450)),
                route("b", "fd00:2::/64", Some(1450)),
                route("b", "192.0.2.2/32", Some(1450)),
                route("c", "10.244.4.0/24", None),
                Route {
                    network: "other".into(),
                    ..route("d", "10.9.0.0/24", Some(1450))
                },
            ],
            ..Routes::default()
        };
        let (paths, unresolved) = overlay_paths(&routes);
        let inner: Vec<_> = paths
            .iter()
            .map(|it| it.overlay_address.to_string())
            .collect();
        assert_eq!(
            (inner, unresolved),
            (vec!["10.244.2.0".into(), "fd00:2::".into()], 1)
        );
        assert_eq!(sample_evenly((0..10).collect(), 3), [3, 6, 9]);
        assert_eq!(sample_evenly((0..101).collect(), 100).len(), 100);
        assert_eq!(sample_evenly(vec![1, 2], 0), [0; 0]);
        assert_eq!(sample_evenly(vec![1, 2], 20), [1, 2]);
    }
}
