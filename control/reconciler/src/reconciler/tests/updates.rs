//! Tests that updates of pods and routes are atomic and incremental.

use proptest::prelude::*;
use viaduct_fib::{MAX_TUNNELS, Network};

use super::*;
use crate::error::AgentError;
use crate::options::{InterfaceOptions, RouteOptions};

/// The state that a rejected request must leave unchanged.
#[derive(Debug, PartialEq)]
struct ReconcilerSnapshot {
    remotes: BTreeMap<(NetworkId, ipnet::IpNet), TunnelId>,
    next_hops: Vec<(TunnelId, viaduct_fib::NextHop)>,
    networks: Vec<(NetworkId, Network)>,
    interfaces: Vec<InterfaceId>,
    routes: Vec<RouteOptions>,
    pods: Vec<InterfaceOptions>,
    vteps: Vec<IpAddr>,
    listed: String,
}

impl ReconcilerFixture {
    fn snapshot(&mut self) -> ReconcilerSnapshot {
        self.settle();
        let reconciler = &self.reconciler;
        let fib = reconciler.fib.table();
        let status = reconciler.status().get();
        ReconcilerSnapshot {
            remotes: fib.remotes().map(|(n, p, t)| ((n, p), t)).collect(),
            next_hops: fib.next_hops().map(|(id, n)| (id, n.clone())).collect(),
            networks: fib.networks().map(|(id, &n)| (id, n)).collect(),
            interfaces: reconciler.interfaces.ids().collect(),
            routes: reconciler.options.routes.to_vec(),
            pods: reconciler.options.interfaces.clone(),
            vteps: reconciler.route_index.vteps().collect(),
            listed: format!("{:?}", status.routes.iter().collect::<Vec<_>>()),
        }
    }

    fn set_routes(&mut self, routes: &[RouteOptions]) -> Result<Vec<IpAddr>, AgentError> {
        let interfaces = self.reconciler.options.interfaces.clone();
        let now = self.now;
        let changed = self
            .reconciler
            .reconfigure(interfaces, routes.to_vec(), now);
        changed.map(|(_, vteps)| vteps)
    }

    /// Returns the VTEP of each remote prefix in the FIB.
    fn table(&self) -> BTreeMap<String, IpAddr> {
        let fib = self.reconciler.fib.table();
        let remotes = fib.remotes();
        remotes
            .map(|(_, prefix, tunnel)| (prefix.to_string(), fib.next_hop(tunnel).unwrap().vtep))
            .collect()
    }
}

fn route(n: u8, prefixes: &[&str]) -> RouteOptions {
    RouteOptions {
        network: 0,
        prefixes: prefixes.iter().map(|p| p.parse().unwrap()).collect(),
        addresses: vec![format!("fd00:99::{n}").parse().unwrap()],
        primary_ips: Vec::new(),
        external_ips: Vec::new(),
        vtep: [192, 0, 2, n].into(),
        udp_checksum6: false,
        vtep_mac: mac(n),
    }
}

#[test]
fn a_refused_request_changes_nothing() {
    let mut node = start();
    let before = node.snapshot();
    let good = options().routes.to_vec();
    let mut twice = good.clone();
    twice.push(route(9, &["10.42.9.0/24", "10.42.2.0/24"]));
    let mut outside = good.clone();
    outside.insert(0, route(9, &["10.42.9.0/24", "10.99.0.0/24"]));
    let mut unknown = good.clone();
    unknown[0].network = 7;
    // Only the FIB rejects this list, after a route that it would accept.
    let mut host_bits = vec![route(9, &["10.42.9.0/24"])];
    host_bits.push(route(8, &["10.42.8.1/24"]));
    for wanted in [twice, outside, unknown, host_bits] {
        assert!(node.set_routes(&wanted).is_err(), "{wanted:?}");
        assert_eq!(node.snapshot(), before);
    }
    // Invalid pods leave the routes unchanged, and invalid routes leave the pods unchanged.
    let mut doubled = options().interfaces;
    doubled[1].endpoint.interface = doubled[0].interface.clone();
    let now = node.now;
    let routes = vec![route(9, &["10.42.9.0/24"])];
    let refused = node.reconciler.reconfigure(doubled, routes, now);
    assert!(refused.is_err());
    assert_eq!(node.snapshot(), before);
    let refused = node
        .reconciler
        .reconfigure(Vec::new(), vec![route(8, &["10.42.8.1/24"])], now);
    assert!(refused.is_err());
    assert_eq!(node.snapshot(), before);
    assert!(node.log.take().is_empty(), "the data plane was not asked");
}

#[test]
fn more_nodes_than_the_table_holds_are_refused_whole() {
    let mut node = start();
    let before = node.snapshot();
    let all: Vec<RouteOptions> = (0..=MAX_TUNNELS)
        .map(|n| RouteOptions {
            vtep: Ipv4Addr::from((203 << 24) + n).into(),
            prefixes: Vec::new(),
            addresses: Vec::new(),
            ..route(1, &[])
        })
        .collect();
    // Bypass the validation that precedes the FIB.
    let now = node.now;
    let refused = node.reconciler.set_routes(all.clone(), now);
    let error = refused.unwrap_err().to_string();
    assert!(error.contains("65536"), "{error}");
    assert_eq!(node.snapshot(), before);
    let fitting = all[2..].to_vec();
    node.reconciler.set_routes(fitting, now).unwrap();
    assert_eq!(node.reconciler.route_index.vteps().count(), 65_535);
}

#[test]
fn stuck_worker_does_not_fail_a_request() {
    let mut node = start();
    let reader = node.readers.reader();
    let held = reader.load();
    node.see_vtep(&vtep(NeighbourState::Valid, mac(0xb3)));
    node.settle();
    let wanted = [route(9, &["10.42.9.0/24"])];
    node.set_routes(&wanted).unwrap();
    node.settle();
    drop(held);
    node.now = node.reconciler.next_due().unwrap();
    node.settle();
    let prefixes: Vec<String> = node.table().into_keys().collect();
    assert_eq!(prefixes, ["10.42.9.0/24", "192.0.2.9/32", "fd00:99::9/128"]);
}

#[test]
fn a_nodes_own_address_yields_to_a_route() {
    let mut node = start();
    let mut routes = vec![route(3, &["10.42.3.0/24"]), route(4, &["10.42.4.0/24"])];
    routes[0].addresses = vec!["10.42.4.9".parse().unwrap()];
    let want = |node: &mut ReconcilerFixture, routes: &[RouteOptions]| {
        let now = node.now;
        node.reconciler.set_routes(routes.to_vec(), now).unwrap();
    };
    want(&mut node, &routes);
    let to = |node: &ReconcilerFixture| node.table().get("10.42.4.9/32").copied();
    assert_eq!(to(&node), Some(routes[0].vtep));
    let prefixes = &mut routes[1].prefixes;
    prefixes.push("10.42.4.9/32".parse().unwrap());
    want(&mut node, &routes);
    assert_eq!(to(&node), Some(routes[1].vtep));
    routes[1].prefixes.pop();
    want(&mut node, &routes);
    assert_eq!(to(&node), Some(routes[0].vtep));
}

/// Generates sequences of route lists. The routes use only a few nodes and prefixes, so that they
/// often conflict.
fn lists() -> impl Strategy<Value = Vec<Vec<(u8, bool, Vec<u8>)>>> {
    let one = (
        1..5_u8,
        any::<bool>(),
        prop::collection::vec(0..12_u8, 0..4),
    );
    prop::collection::vec(prop::collection::vec(one, 0..6), 1..12)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(64) })]

    /// Checks that updating the routes incrementally gives the same result as starting a new
    /// reconciler with those routes. Also checks that a rejected update changes nothing.
    #[test]
    fn differences_come_to_the_same_as_a_start(lists in lists()) {
        let mut node = start();
        for list in lists {
            let routes: Vec<RouteOptions> = list
                .iter()
                .map(|(n, mac, prefixes)| {
                    let prefixes: Vec<String> = prefixes.iter().map(|p| format!("10.42.{p}.0/24")).collect();
                    let prefixes: Vec<&str> = prefixes.iter().map(String::as_str).collect();
                    let mut route = route(*n, &prefixes);
                    route.vtep_mac = super::mac(0x40 + 2 * n + u8::from(*mac));
                    route
                })
                .collect();
            let wanted = AgentOptions { routes: routes.clone().into(), ..options() };
            let before = node.snapshot();
            let sound = wanted.check().is_ok();
            prop_assert_eq!(node.set_routes(&routes).is_ok(), sound);
            if !sound {
                prop_assert_eq!(node.snapshot(), before);
                continue;
            }
            let fresh = start_of(wanted, &observed());
            prop_assert_eq!(node.table(), fresh.table());
            let vteps: Vec<IpAddr> = node.reconciler.route_index.vteps().collect();
            prop_assert_eq!(vteps, fresh.reconciler.route_index.vteps().collect::<Vec<_>>());
            let nodes: Vec<IpAddr> = node.reconciler.route_index.nodes().collect();
            prop_assert_eq!(nodes, fresh.reconciler.route_index.nodes().collect::<Vec<_>>());
            let used = node.reconciler.fib.table().counts().next_hops;
            prop_assert_eq!(used, fresh.reconciler.fib.table().counts().next_hops);
            node.settle();
            let listed = node.reconciler.status().get().routes.clone();
            let prefixes: Vec<_> = listed.iter().map(|route| (route.prefix, route.vtep)).collect();
            let expected: Vec<_> = routes
                .iter()
                .flat_map(|route| route.prefixes.iter().map(|&prefix| (prefix, route.vtep)))
                .collect();
            prop_assert_eq!(prefixes, expected);
        }
    }
}
