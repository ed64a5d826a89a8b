//! Tests that Kubernetes decides which node owns each prefix, and that it supplies the routes to
//! nodes that do not gossip.

use viaduct_encap::VtepMacs;

use super::*;

/// Returns a Kubernetes node. `vtep` is the last octet of its VTEP IP, if that is known.
fn cluster_node(name: &str, prefixes: &[&str], vtep: Option<u8>) -> ClusterNode {
    ClusterNode {
        name: name.to_owned(),
        since: 7,
        ready: None,
        has_copied_address: false,
        has_copied_mac: false,
        prefixes: nets(prefixes),
        addresses: vtep
            .iter()
            .map(|last| IpAddr::from([192, 0, 2, *last]))
            .collect(),
        external_addresses: Vec::new(),
        vtep: vtep.map(|last| ClusterVtep {
            addresses: vec![[192, 0, 2, last].into()],
            vni: 1,
            port: None,
            macs: VtepMacs::both(MacAddr([2, 0, 0, 0, 0, last])),
            by_family: false,
            has_key: false,
        }),
    }
}

/// Returns route sources that contain the Kubernetes nodes in `nodes` and the announcements in
/// `announced`. The local node is added to `nodes` if it is missing.
fn in_cluster(mut nodes: Vec<ClusterNode>, announced: Vec<NodeAnnouncement>) -> Sources {
    if nodes.iter().all(|node| node.name != "node-b") {
        nodes.push(cluster_node("node-b", &["10.244.2.0/24"], Some(2)));
    }
    Sources {
        cluster: Some(nodes),
        announced,
        ..sources()
    }
}

#[test]
fn a_dead_nodes_pod_cidr_is_freed_by_deleting_its_node() {
    let nodes =
        [("a", 1), ("c", 3)].map(|(name, n)| cluster_node(name, &["10.244.1.0/24"], Some(n)));
    let mut dead = node("a", &["192.0.2.1"], &["10.244.1.0/24"]);
    dead.reachable = false;
    let (_, rejected) = merge(&in_cluster(nodes.into(), vec![dead]));
    let fixes = rejected.iter().filter_map(|it| it.mend.as_deref());
    assert!(fixes.eq(["delete the Node a"]), "{rejected:?}");
}

fn origins(all: &(MergedState, Vec<RejectedEntry>)) -> Vec<String> {
    let learned = all.0.routes.iter().zip(&all.0.origins);
    let learned = learned.filter_map(|(route, origin)| {
        let node = origin
            .node
            .as_ref()
            .filter(|_| origin.source > Source::Command)?;
        let prefixes: Vec<_> = route.prefixes.iter().map(ToString::to_string).collect();
        Some(format!(
            "{node} {} {} {:?}",
            prefixes.join(" "),
            route.vtep,
            origin.source
        ))
    });
    learned.collect()
}

#[test]
fn nodes_without_gossip_get_routes() {
    let nodes = vec![
        cluster_node("a", &["10.244.1.0/24", "fd00:1::/64"], Some(1)),
        cluster_node("c", &["10.244.3.0/24"], None),
        // Node `d` has no podCIDR yet.
        cluster_node("d", &[], None),
    ];
    let all = merged_of(&in_cluster(nodes.clone(), Vec::new()));
    assert_eq!(
        origins(&all),
        ["a fd00:1::/64 10.244.1.0/24 192.0.2.1 Kubernetes"]
    );
    let [refused] = &all.1[..] else {
        panic!("{:?}", all.1);
    };
    assert_eq!(
        (&refused.node[..], &refused.what[..]),
        ("c", "10.244.3.0/24")
    );
    assert!(
        refused.why.contains("the node's VTEP is unknown"),
        "{refused:?}"
    );
}

#[test]
fn gossip_cannot_move_a_node_that_has_a_node_object() {
    let annotated = cluster_node("a", &["10.244.1.0/24"], Some(1));
    for is_reachable in [true, false] {
        let mut elsewhere = node("a", &["192.0.2.7"], &["10.244.1.0/24"]);
        elsewhere.reachable = is_reachable;
        let mut sources = in_cluster(vec![annotated.clone()], vec![elsewhere]);
        sources.rules.addresses = nets(&["192.0.2.0/24"]);
        let all = merged_of(&sources);
        assert_eq!(origins(&all), ["a 10.244.1.0/24 192.0.2.1 Kubernetes"]);
        assert!(matches!(&all.1[..], [it] if it.what == "the gossip from 192.0.2.7"));
    }
    // A record with the right gossip address changes neither the VTEP, the MAC nor the podCIDR.
    let mut forged = node("a", &["192.0.2.7", "192.0.2.1"], &[]);
    if let RecordContent::Here { gossip, .. } = &mut Arc::make_mut(&mut forged.record).content {
        gossip.set_ip(ip("192.0.2.1"));
    }
    let mut sources = in_cluster(vec![annotated], vec![forged]);
    sources.rules.addresses = nets(&["192.0.2.0/24"]);
    let all = merged_of(&sources);
    assert_eq!(origins(&all), ["a 10.244.1.0/24 192.0.2.1 Gossip"]);
    let route = all.0.routes.last().expect("a route");
    assert_eq!(route.vtep_mac, MacAddr([2, 0, 0, 0, 0, 1]));
    assert_eq!(route.addresses, [ip("192.0.2.7")], "the operator allows it");
}

#[test]
fn a_shared_ca_key_cannot_delegate_a_pod_cidr() {
    let mut owner = node("a", &["192.0.2.1"], &["10.244.1.0/24"]);
    let mut taker = node("c", &["192.0.2.3"], &["10.244.3.0/24"]);
    let prefix = net("10.244.1.7/32");
    let to = "c".to_owned();
    part(&mut owner).delegated.push(Delegation { prefix, to });
    part(&mut taker).moved.push(prefix);
    let nodes = vec![
        cluster_node("a", &["10.244.1.0/24"], Some(1)),
        cluster_node("c", &["10.244.3.0/24"], Some(3)),
    ];
    let mut sources = in_cluster(nodes, vec![owner, taker]);
    for is_ca_shared in [false, true] {
        sources.rules.is_ca_shared = is_ca_shared;
        let routes = merged_of(&sources).0.routes;
        let has_moved = routes.iter().any(|it| it.prefixes.contains(&prefix));
        assert_eq!(has_moved, !is_ca_shared);
    }
}

#[test]
fn a_route_has_the_addresses_that_only_its_node_lists() {
    let mut a = cluster_node("a", &["10.244.1.0/24"], Some(1));
    let mut c = cluster_node("c", &["10.244.3.0/24"], Some(3));
    let shared = "203.0.113.9";
    // After the first: a pod, this node, a static route's node and loopback.
    let internal = [
        "192.0.2.50",
        "10.244.3.7",
        "192.0.2.2",
        "192.0.2.9",
        "127.0.0.1",
    ];
    a.addresses.extend(internal.map(ip));
    a.external_addresses = ["203.0.113.1", "192.0.2.50", shared].map(ip).into();
    c.external_addresses = (9..40).map(|it| [203, 0, 113, it].into()).collect();
    let gossiped = node("a", &["192.0.2.1"], &["10.244.1.0/24"]);
    for announced in [vec![], vec![gossiped]] {
        let (merged, rejected) = merged_of(&in_cluster(vec![a.clone(), c.clone()], announced));
        let addresses = |vtep| {
            let route = merged.routes.iter().find(|it| it.vtep == ip(vtep));
            let route = route.expect("a route");
            assert!(route.addresses.is_empty(), "{route:?}");
            route.ips().listed().collect::<Vec<_>>()
        };
        assert_eq!(
            addresses("192.0.2.1"),
            ["192.0.2.50", "203.0.113.1"].map(ip)
        );
        assert_eq!(addresses("192.0.2.3").len(), 16);
        assert!(matches!(&rejected[..], [it] if it.notice && it.node == "c"));
    }
}

#[test]
fn a_dead_node_does_not_take_a_secondary_address_from_its_successor() {
    let mut dead = cluster_node("a", &["10.244.1.0/24"], Some(1));
    let mut successor = cluster_node("c", &["10.244.3.0/24"], Some(3));
    (dead.ready, successor.ready) = (Some(false), Some(true));
    for node in [&mut dead, &mut successor] {
        node.addresses.push(ip("192.0.2.50"));
    }
    let (merged, _) = merged_of(&in_cluster(vec![dead, successor], Vec::new()));
    let holders = merged.routes.iter().filter(|it| !it.primary_ips.is_empty());
    assert_eq!(
        holders.map(|it| it.vtep).collect::<Vec<_>>(),
        [ip("192.0.2.3")]
    );
}

#[test]
fn claims_are_limited_to_pod_cidrs() {
    let announced = vec![
        since(
            node("a", &["192.0.2.1"], &["10.244.1.0/24", "10.244.3.0/24"]),
            1,
        ),
        // Node `z` has the oldest claim and a certificate, but is not in the cluster.
        certified(
            since(node("z", &["192.0.2.6"], &["10.244.6.0/24"]), 0),
            &["10.244.6.0/24"],
        ),
    ];
    let nodes = vec![
        cluster_node("a", &["10.244.1.0/24"], None),
        cluster_node("c", &["10.244.3.0/24", "192.168.0.0/24"], Some(3)),
    ];
    let mut all = in_cluster(nodes, announced);
    all.rules.certified = true;
    let merged = merged_of(&all);
    assert_eq!(
        origins(&merged),
        [
            "a 10.244.1.0/24 192.0.2.1 Gossip",
            "c 10.244.3.0/24 192.0.2.3 Kubernetes"
        ]
    );
    assert_eq!(
        rejections(&merged),
        [
            "a 10.244.3.0/24: it is outside the prefixes allowed for a",
            "c 192.168.0.0/24: it lies outside the cluster's prefixes",
            "z 10.244.6.0/24: neither a Node object nor an allowlist assigns it to the node",
        ]
    );
    // The configuration can admit nodes outside the cluster.
    all.rules.prefixes = Some(nets(&["10.244.6.0/24"]));
    assert_eq!(origins(&merged_of(&all)).len(), 3);
}

#[test]
fn older_node_wins_a_shared_prefix() {
    let mut young = cluster_node("a", &["10.244.1.0/24"], Some(1));
    let mut old = cluster_node("z", &["10.244.1.0/24"], Some(5));
    young.since = 9;
    // A node's backdated claim is not trusted.
    let liar = since(node("a", &["192.0.2.1"], &["10.244.1.0/24"]), 1);
    for announced in [vec![], vec![liar]] {
        let nodes = vec![young.clone(), old.clone()];
        let all = merged_of(&in_cluster(nodes, announced));
        assert_eq!(origins(&all), ["z 10.244.1.0/24 192.0.2.5 Kubernetes"]);
        assert_eq!(
            rejections(&all),
            ["a 10.244.1.0/24: 10.244.1.0/24 of z overlaps it and takes precedence"]
        );
    }
    // The older node also wins a contested address.
    old.prefixes = nets(&["10.244.5.0/24"]);
    old.addresses = vec![ip("192.0.2.1")];
    old.vtep.as_mut().expect("it has one").addresses = vec![ip("192.0.2.1")];
    let all = merged_of(&in_cluster(vec![young, old], Vec::new()));
    assert_eq!(origins(&all), ["z 10.244.5.0/24 192.0.2.1 Kubernetes"]);
}

#[test]
fn own_prefixes_must_match_the_node_object() {
    let me = |prefix: &str| vec![cluster_node("node-b", &[prefix], Some(2))];
    assert_eq!(
        merged_of(&in_cluster(me("10.244.2.0/23"), Vec::new())).1,
        []
    );
    let all = merged_of(&in_cluster(me("10.244.4.0/24"), Vec::new()));
    let [refused] = &all.1[..] else {
        panic!("{:?}", all.1);
    };
    assert_eq!(
        (&refused.node[..], &refused.what[..]),
        ("node-b", "10.244.2.0/24")
    );
    assert!(
        refused
            .mend
            .as_ref()
            .is_some_and(|it| it.contains("podCIDRs")),
        "{refused:?}"
    );
}

#[test]
fn kubernetes_does_not_restrict_secondary_networks() {
    let mut a = node("a", &["192.0.2.1"], &["10.244.1.0/24"]);
    let mut tenant = part(&mut a).clone();
    tenant.vni = 2;
    tenant.prefixes[0].prefix = net("10.244.7.0/24");
    match &mut Arc::make_mut(&mut a.record).content {
        RecordContent::Here { networks, .. } => networks.push(tenant),
        _ => panic!("it is there"),
    }
    let mut all = in_cluster(vec![cluster_node("a", &["10.244.1.0/24"], None)], vec![a]);
    let mut second = all.networks[0].clone();
    second.name = "tenant".to_owned();
    second.vni = Vni::new(2).expect("24 bits");
    second.pod_prefixes = nets(&["10.244.2.0/24"]);
    all.networks.push(second);
    let (wanted, _) = merge(&all);
    let all: Vec<_> = wanted
        .routes
        .iter()
        .map(|route| (route.network, route.prefixes[0]))
        .collect();
    assert!(all.contains(&(0, net("10.244.1.0/24"))), "{all:?}");
    assert!(all.contains(&(1, net("10.244.7.0/24"))), "{all:?}");
}

/// Checks that a node with one VTEP per address family gets separate IPv4 and IPv6 routes. This
/// matches flannel, which has a VXLAN device for each family.
#[test]
fn per_family_vteps_split_the_routes() {
    let mut node = cluster_node("a", &["10.244.1.0/24", "fd00:1::/64"], Some(1));
    let end = node.vtep.as_mut().expect("one");
    end.addresses.push(ip("2001:db8::1"));
    end.macs.v6 = MacAddr([2, 0, 0, 0, 6, 1]);
    for (by_family, own6, expected) in [
        (
            true,
            true,
            vec![
                ("192.0.2.1", vec!["10.244.1.0/24"]),
                ("2001:db8::1", vec!["fd00:1::/64"]),
            ],
        ),
        (
            true,
            false,
            vec![("192.0.2.1", vec!["fd00:1::/64", "10.244.1.0/24"])],
        ),
        (
            false,
            true,
            vec![("192.0.2.1", vec!["fd00:1::/64", "10.244.1.0/24"])],
        ),
    ] {
        let mut node = node.clone();
        node.vtep.as_mut().expect("one").by_family = by_family;
        let mut all = in_cluster(vec![node], vec![]);
        all.own.v6 = own6.then(|| "2001:db8::2".parse().expect("an address"));
        let (wanted, _) = merge(&all);
        let routes = wanted.routes.iter().skip(1);
        let routes: Vec<_> = routes.map(|it| (it.vtep, it.prefixes.clone())).collect();
        let expected = expected.iter().map(|(vtep, all)| (ip(vtep), nets(all)));
        assert_eq!(routes, expected.collect::<Vec<_>>());
    }
}

#[test]
fn a_ready_node_takes_its_address_from_an_older_node_that_is_not_ready() {
    for (old_is_ready, new_is_ready, winner) in [
        (Some(false), Some(true), "new"),
        (Some(false), None, "new"),
        (Some(true), Some(true), "dead"),
        (Some(true), Some(false), "dead"),
    ] {
        let mut old = cluster_node("dead", &["10.244.3.0/24"], Some(3));
        let mut new = cluster_node("new", &["10.244.4.0/24"], Some(3));
        (old.ready, new.ready, new.since) = (old_is_ready, new_is_ready, old.since + 1);
        let routes = origins(&merged_of(&in_cluster(vec![old, new], Vec::new())));
        assert!(
            matches!(&routes[..], [only] if only.starts_with(winner)),
            "{routes:?}"
        );
    }
}

#[test]
fn the_younger_node_object_loses_a_shared_pod_cidr() {
    for (since, has_lost) in [(6, true), (8, false)] {
        let mut other = cluster_node("z", &["10.244.2.0/24"], Some(5));
        other.since = since;
        let (merged, _) = merged_of(&in_cluster(vec![other], Vec::new()));
        assert_eq!(!merged.lost.is_empty(), has_lost, "{merged:?}");
    }
}

/// The machine without a Node object backdates its claim. It copies the MAC of this node or of `a`.
#[test]
fn a_node_object_keeps_its_vtep_mac() {
    let mut me = node("node-b", &["192.0.2.2"], &["10.244.2.0/24"]);
    let own_mac = testing::options().networks[0].vtep_macs.v4.0;
    part(&mut me).mac = own_mac;
    for mac in [own_mac, [2, 0, 0, 0, 0, 1]] {
        let mut liar = since(node("liar", &["192.0.2.6"], &["10.244.6.0/24"]), 1);
        part(&mut liar).mac = mac;
        let nodes = vec![cluster_node("a", &["10.244.1.0/24"], Some(1))];
        let all = merged_of(&in_cluster(nodes, vec![me.clone(), liar]));
        assert_eq!(origins(&all), ["a 10.244.1.0/24 192.0.2.1 Kubernetes"]);
        assert!(all.1.iter().all(|it| it.node == "liar"), "{:?}", all.1);
    }
}
