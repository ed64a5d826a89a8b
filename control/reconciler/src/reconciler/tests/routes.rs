//! Tests for next hops, neighbours and the underlay.

use super::*;

#[test]
fn next_hops_follow_the_neighbour() {
    let mut node = start();
    let epoch = node.settle();
    node.see_vtep(&vtep(NeighbourState::Valid, mac(0xb3)));
    assert_eq!(node.settle(), epoch + 1);
    assert_eq!(node.next_hop(), tunnel(0xe0, 0xb3));
    node.see_vtep(&vtep(NeighbourState::Failed, mac(0xb3)));
    node.settle();
    assert_eq!(node.next_hop(), NextHopState::Unresolved);
    let RouteState::Unresolved { reason, .. } = node.route_state() else {
        panic!("{:?}", node.route_state());
    };
    assert!(reason.contains("did not respond"), "{reason}");
}

#[test]
fn probe_interval_depends_on_neighbour_state() {
    let probe = NeighbourProbe {
        interface: UNDERLAY,
        address: VTEP.into(),
    };
    let mut node = start();
    assert_eq!(node.reconciler.due_probes(node.now), []);
    node.now += 15_000 * MS;
    assert_eq!(node.reconciler.due_probes(node.now), [probe]);
    assert_eq!(node.reconciler.due_probes(node.now), []);
    // A lost neighbour is probed at once, then every second.
    node.see_vtep(&vtep(NeighbourState::Incomplete, mac(0xb2)));
    assert_eq!(node.reconciler.due_probes(node.now), [probe]);
    node.now += 999 * MS;
    assert_eq!(node.reconciler.due_probes(node.now), []);
    node.now += MS;
    assert_eq!(node.reconciler.due_probes(node.now), [probe]);
    // Without a route there is no neighbour to probe.
    node.see_vtep(&ObservedVtep::default());
    node.now += 1_000 * MS;
    assert_eq!(node.reconciler.due_probes(node.now), []);
}

#[test]
fn shared_gateway_is_probed_once() {
    let router: IpAddr = [192, 0, 2, 254].into();
    let seen = ObservedVtep {
        paths: vec![path(Some(router), NeighbourState::Incomplete, mac(0xb2))],
        ..vtep(NeighbourState::Incomplete, mac(0xb2))
    };
    let mut options = options();
    let mut other = options.routes[0].clone();
    other.vtep = [198, 51, 100, 3].into();
    other.prefixes = vec!["10.42.3.0/24".parse().unwrap()];
    Arc::make_mut(&mut options.routes).push(other);
    let mut observed = observed();
    observed.vteps = options
        .routes
        .iter()
        .map(|r| (r.vtep, seen.clone()))
        .collect();
    let mut node = start_of(options, &observed);
    let probe = NeighbourProbe {
        interface: UNDERLAY,
        address: router,
    };
    assert_eq!(node.reconciler.due_probes(node.now), [probe]);
    assert_eq!(
        node.reconciler
            .route_index
            .vteps_via_neighbour(router)
            .count(),
        2
    );
    assert_eq!(
        node.reconciler
            .route_index
            .vteps_via_neighbour(VTEP.into())
            .count(),
        0
    );
}

#[test]
fn flows_are_spread_over_resolved_ecmp_paths() {
    let routers: [IpAddr; 2] = [[192, 0, 2, 253].into(), [192, 0, 2, 254].into()];
    let ecmp_route = |second| ObservedVtep {
        paths: vec![
            path(Some(routers[0]), NeighbourState::Valid, mac(0xc1)),
            path(Some(routers[1]), second, mac(0xc2)),
        ],
        ..vtep(second, mac(0xc2))
    };
    let mut node = start();
    node.see_vtep(&ecmp_route(NeighbourState::Valid));
    node.settle();
    let NextHopState::Multipath(slots) = node.next_hop() else {
        panic!("{:?}", node.next_hop());
    };
    let of = |last| match tunnel(0xe0, last) {
        NextHopState::Resolved(tunnel) => tunnel,
        other => panic!("{other:?}"),
    };
    assert_eq!(slots[..], [of(0xc1), of(0xc2)]);
    let RouteState::Resolved { next_hops, .. } = node.route_state() else {
        panic!("unresolved");
    };
    assert_eq!(next_hops.len(), 2);
    assert_eq!(
        node.reconciler
            .route_index
            .vteps_via_neighbour(routers[1])
            .count(),
        1
    );

    // When one gateway fails, the other takes all flows and the failed one is probed every second.
    node.see_vtep(&ecmp_route(NeighbourState::Failed));
    node.settle();
    assert_eq!(node.next_hop(), tunnel(0xe0, 0xc1));
    node.now += 1_000 * MS;
    assert_eq!(node.reconciler.due_probes(node.now).len(), 2);
    node.now += 1_000 * MS;
    assert_eq!(node.reconciler.due_probes(node.now).len(), 2);
    node.see_vtep(&ecmp_route(NeighbourState::Valid));
    node.settle();
    assert!(matches!(node.next_hop(), NextHopState::Multipath(_)));
    node.now += 1_000 * MS;
    assert_eq!(node.reconciler.due_probes(node.now), []);
}

#[test]
fn tunnels_and_mtu_follow_the_underlay() {
    let mut node = start();
    let mut changed = underlay();
    let mut interface = link(UNDERLAY, "eth1");
    interface.mac = Some(mac(0xe5));
    interface.mtu = 9000;
    changed.link = Some(interface);
    node.reconciler.observe_underlay(&changed, node.now);
    node.settle();
    assert_eq!(node.next_hop(), tunnel_of(0xe5, 0xb2, 9000));

    changed.addresses.clear();
    node.reconciler.observe_underlay(&changed, node.now);
    node.settle();
    assert_eq!(node.next_hop(), NextHopState::Unresolved);
    changed.addresses = underlay().addresses;
    node.reconciler.observe_underlay(&changed, node.now);
    node.settle();
    assert_eq!(node.next_hop(), tunnel_of(0xe5, 0xb2, 9000));
}

#[test]
fn new_route_probes_its_neighbour_at_once() {
    let probe = NeighbourProbe {
        interface: UNDERLAY,
        address: VTEP.into(),
    };
    let mut node = start();
    node.see_vtep(&ObservedVtep::default());
    node.reconciler.due_probes(node.now);
    node.now += 10 * MS;
    node.see_vtep(&vtep(NeighbourState::Incomplete, mac(0xb2)));
    assert_eq!(node.reconciler.due_probes(node.now), [probe], "at once");
    // A new gateway is also probed at once.
    let router: IpAddr = [192, 0, 2, 254].into();
    let seen = ObservedVtep {
        paths: vec![path(Some(router), NeighbourState::Incomplete, mac(0xb2))],
        ..vtep(NeighbourState::Incomplete, mac(0xb2))
    };
    node.see_vtep(&seen);
    let asked = node.reconciler.due_probes(node.now);
    assert_eq!(asked.len(), 1);
    assert_eq!(asked[0].address, router);
}

#[test]
fn change_selects_only_the_affected_vteps() {
    let mut options = options();
    for n in [3, 4] {
        let mut other = options.routes[0].clone();
        other.vtep = [198, 51, 100, n].into();
        other.prefixes = vec![format!("10.42.{n}.0/24").parse().unwrap()];
        Arc::make_mut(&mut options.routes).push(other);
    }
    let mut observed = observed();
    let known = vtep(NeighbourState::Valid, mac(0xb2));
    let mut elsewhere = known.clone();
    elsewhere.interfaces = vec![7];
    let last: IpAddr = [198, 51, 100, 4].into();
    observed.vteps.insert([198, 51, 100, 3].into(), known);
    observed.vteps.insert(last, elsewhere);
    let mut node = start_of(options, &observed);
    let inside = |node: &ReconcilerFixture, prefix: &str| {
        let prefix = prefix.parse().unwrap();
        node.reconciler.route_index.vteps_in(prefix).count()
    };
    assert_eq!(inside(&node, "0.0.0.0/0"), 3);
    assert_eq!(inside(&node, "198.51.100.0/24"), 2);
    assert_eq!(inside(&node, "192.0.2.2/32"), 1);
    assert_eq!(inside(&node, "192.0.2.0/31"), 0);
    assert_eq!(inside(&node, "::/0"), 0);
    let by = |node: &ReconcilerFixture, interface| {
        node.reconciler
            .route_index
            .vteps_via_interface(interface)
            .collect::<Vec<_>>()
    };
    assert_eq!(by(&node, 7), [last]);
    assert_eq!(by(&node, 8), [] as [IpAddr; 0]);
    // Any interface may provide a route to a VTEP that has none.
    let now = node.now;
    node.reconciler
        .observe_vtep(last, &ObservedVtep::default(), now);
    assert_eq!(by(&node, 8), [last]);
}

#[test]
fn replaced_underlay_is_reattached() {
    let mut node = start();
    node.reconciler.link_removed(UNDERLAY, node.now);
    node.settle();
    assert_eq!(node.next_hop(), NextHopState::Unresolved);
    assert_eq!(node.log.take(), ["no underlay"]);
    let other = ObservedUnderlay {
        link: Some(link(UNDERLAY + 1, "eth1")),
        ..underlay()
    };
    // The first attempt to attach fails.
    node.log.fail(Some("underlay 3"));
    node.reconciler.observe_underlay(&other, node.now);
    node.reconciler.observe_underlay(&other, node.now);
    assert_eq!(node.log.take(), ["underlay 3"], "tried once");
    let problem = node.reconciler.underlay.state().unwrap_err().to_string();
    assert_eq!(problem, "told to fail");
    node.log.fail(None);
    assert!(!node.reconciler.underlay.is_due(node.now));
    node.now += 16 * MS;
    assert!(node.reconciler.underlay.is_due(node.now));
    node.reconciler.observe_underlay(&other, node.now);
    assert_eq!(node.log.take(), ["underlay 3"]);
    let mut seen = vtep(NeighbourState::Valid, mac(0xb2));
    seen.paths[0].route.interface = UNDERLAY + 1;
    node.see_vtep(&seen);
    node.settle();
    assert_eq!(node.next_hop(), tunnel(0xe0, 0xb2));
}

#[test]
fn underlay_is_reattached_when_its_queues_change() {
    let mut node = start();
    node.log.queues_changed();
    let epoch = node.settle();
    node.reconciler.observe_underlay(&underlay(), node.now);
    assert_eq!(node.log.take(), ["no underlay", "underlay 2"]);
    assert_eq!(node.settle(), epoch, "the table is as it was");
}

#[test]
fn the_underlay_stays_attached_with_a_large_mtu() {
    let mut node = start();
    let mut long = underlay();
    long.link.as_mut().unwrap().mtu = 9001;
    node.reconciler.observe_underlay(&long, node.now);
    assert!(node.log.take().is_empty());
}

#[test]
fn the_nodes_address_is_followed_unless_it_is_fixed() {
    let mut node = start();
    let mut moved = underlay();
    let other: IpAddr = [192, 0, 2, 77].into();
    moved.addresses = on_underlay(&["192.0.2.77/24", "192.0.2.1/24"]);
    node.reconciler.observe_underlay(&moved, node.now);
    assert!(node.log.take().is_empty(), "kept while it is there");
    moved.addresses = on_underlay(&["192.0.2.77/24"]);
    node.reconciler.observe_underlay(&moved, node.now);
    assert_eq!(node.log.take(), ["own 192.0.2.77"]);
    let status = |node: &mut ReconcilerFixture| {
        node.settle();
        node.reconciler.status().get()
    };
    assert_eq!(status(&mut node).underlay_addresses, [other]);

    let mut options = options();
    options.underlay.fixed = options.underlay.addresses;
    let mut node = start_of(options, &observed());
    node.log.take();
    node.reconciler.observe_underlay(&moved, node.now);
    assert!(node.log.take().is_empty());
    let problem = status(&mut node).underlay_problem.clone().unwrap();
    assert!(problem.contains("192.0.2.1"), "{problem}");
}

#[test]
fn a_stuck_worker_delays_a_change_and_does_not_lose_it() {
    let mut node = start();
    let reader = node.readers.reader();
    let held = reader.load();
    node.see_vtep(&vtep(NeighbourState::Valid, mac(0xb3)));
    node.settle();
    node.see_vtep(&vtep(NeighbourState::Valid, mac(0xb4)));
    node.settle();
    let again = node.reconciler.next_due().unwrap();
    assert_eq!(again, node.now + Duration::from_secs(1));
    drop(held);
    node.now = again;
    node.settle();
    assert_eq!(node.next_hop(), tunnel(0xe0, 0xb4));
}
