//! Tests of static pods, routes and delegations, and of their interaction with announcements.

use super::*;

/// Checks that a static route to a node is combined with the prefixes that the same node announces.
#[test]
fn a_node_of_the_file_may_announce_more() {
    let mut fixed_node = node(
        "fixed",
        &["192.0.2.9"],
        &["10.244.9.0/24", "10.244.10.0/24"],
    );
    part(&mut fixed_node).mac = [2, 0, 0, 0, 9, 9];
    let all = merged(&[fixed_node.clone()]);
    assert_eq!(learned(&all), ["fixed 10.244.10.0/24"]);
    part(&mut fixed_node).mac = [2, 0, 0, 0, 9, 8];
    let all = merged(&[fixed_node]);
    assert_eq!(learned(&all), [""; 0]);
    assert!(
        rejections(&all)[0].contains("has MAC 02:00:00:00:09:09 for 192.0.2.9"),
        "{all:?}"
    );
}

#[test]
fn entries_of_commands_are_refused_one_by_one() {
    let mut all = sources();
    let endpoint = testing::options().interfaces.remove(0);
    let with = |name: &str, interface: &str, address: &str| InterfaceOptions {
        endpoint: viaduct_config::Endpoint {
            name: name.to_owned(),
            interface: interface.to_owned(),
            addresses: vec![ip(address)],
            ..viaduct_config::Endpoint::default()
        },
        ..endpoint.clone()
    };
    let mut far = with("far", "veth-far", "10.244.2.9");
    far.endpoint.network = 4;
    all.file.interfaces = vec![with("web", "veth-web", "10.244.2.2")];
    all.command.interfaces = vec![
        with("api", "veth-api", "10.244.2.3"),
        with("two", "veth-web", "10.244.2.4"),
        with("web", "veth-x", "10.244.2.5"),
        with("x", "veth-x", "10.244.2.2"),
        far,
    ];
    all.command.routes = vec![
        static_route("10.244.7.0/24", "192.0.2.7", 7, None),
        static_route("10.244.8.0/24", "192.0.2.8", 7, None),
        static_route("10.244.9.0/24", "192.0.2.9", 9, None),
        static_route("10.244.10.0/24", "192.0.2.9", 8, None),
        static_route("10.244.2.0/25", "192.0.2.11", 11, None),
        static_route("10.245.2.0/25", "192.0.2.11", 11, None),
        static_route("10.244.11.0/24", "192.0.2.2", 12, None),
        static_route("10.244.11.0/24", "10.244.0.1", 12, None),
    ];
    let merged = merged_of(&all);
    assert_eq!(
        rejections(&merged),
        [
            "node-b 10.244.10.0/24: VTEP 192.0.2.9 has the MAC 02:00:00:00:09:09 in another route \
             of network default: a VTEP can have only one MAC",
            "node-b 10.244.11.0/24: its VTEP 10.244.0.1 is inside the cluster prefix 10.244.0.0/16",
            "node-b 10.244.11.0/24: its VTEP 192.0.2.2 is this node's own address",
            "node-b 10.244.2.0/25: it overlaps this node's own 10.244.2.0/24",
            "node-b 10.244.8.0/24: VTEP 192.0.2.7 already has the MAC 02:00:00:00:09:07 in \
             network default: each VTEP needs its own MAC",
            "node-b 10.244.9.0/24: another route has this prefix",
            "node-b 10.245.2.0/25: it lies outside the cluster's prefixes",
            "node-b far: its network does not exist",
            "node-b two: its interface veth-web is another pod's",
            "node-b web: another pod has its name",
            "node-b x: 10.244.2.2 is another pod's",
        ]
    );
    let wanted = &merged.0;
    assert_eq!(wanted.interfaces.len(), 2);
    assert_eq!(wanted.routes.len(), 2);
    assert_eq!(wanted.origins[1].source, Source::Command);
    let mend = merged.1[0].mend.as_deref();
    assert_eq!(mend, Some("viaduct route del 10.244.10.0/24"));
}

/// Checks that a pod that has moved to this node keeps its address, even if other nodes announce
/// that address.
#[test]
fn local_pod_overrides_announcements() {
    let mut all = sources();
    let mut interface = testing::options().interfaces.remove(0);
    interface.endpoint.addresses = vec![ip("10.244.1.7")];
    all.file.interfaces = vec![interface];
    let mut a = node("a", &["192.0.2.1"], &["10.244.1.0/24", "10.244.1.7/32"]);
    let mut c = node("c", &["192.0.2.3"], &[]);
    let to = "c".to_owned();
    part(&mut a).delegated = vec![Delegation {
        prefix: net("10.244.1.7/32"),
        to,
    }];
    part(&mut c).moved = nets(&["10.244.1.7/32"]);
    all.announced = vec![a, c];
    let merged = merged_of(&all);
    assert_eq!(learned(&merged), ["a 10.244.1.0/24"]);
    assert_eq!(
        rejections(&merged),
        ["c 10.244.1.7/32: a pod on this node uses it"]
    );
}

#[test]
fn a_moved_pod_has_its_address_unless_the_owner_withholds_it() {
    let mut all = sources();
    let mut interface = testing::options().interfaces.remove(0);
    interface.endpoint.addresses = vec![ip("10.244.1.7")];
    interface.endpoint.moved = true;
    all.file.interfaces = vec![interface];
    let has_address = |all: &Sources| {
        let (wanted, rejected) = merged_of(all);
        let has_address = !wanted.interfaces[0].addresses.is_empty();
        assert_eq!(rejected.is_empty(), has_address, "{rejected:?}");
        has_address
    };
    let me = node("node-b", &["192.0.2.2"], &["10.244.2.0/24"]);
    all.announced = vec![me.clone()];
    assert!(has_address(&all), "the owner is unknown");
    for (to, reachable) in [
        ("node-b", true),
        ("node-b", false),
        ("c", true),
        ("c", false),
    ] {
        let mut owner = node("a", &["192.0.2.1"], &["10.244.1.0/24"]);
        owner.reachable = reachable;
        part(&mut owner).delegated = vec![Delegation {
            prefix: net("10.244.1.7/32"),
            to: to.to_owned(),
        }];
        all.announced = vec![me.clone(), owner];
        assert_eq!(has_address(&all), to == "node-b");
    }
}

/// Checks that this node can delegate an IP in its own prefix to another node, as happens when a
/// pod moves to that node.
#[test]
fn a_part_of_ones_own_prefix_may_be_delegated() {
    let mut all = sources();
    let delegated = |prefix: &str| DelegatedPrefix {
        network: 0,
        prefix: net(prefix),
        to: "c".to_owned(),
    };
    all.file.delegations = vec![delegated("10.244.2.7/32"), delegated("10.244.2.0/32")];
    let mut c = node("c", &["192.0.2.3"], &[]);
    part(&mut c).moved = nets(&["10.244.2.7/32", "10.244.2.0/32", "10.244.2.8/32"]);
    all.announced = vec![c];
    let merged = merged_of(&all);
    assert_eq!(learned(&merged), ["c 10.244.2.7/32"]);
    assert_eq!(rejections(&merged).len(), 2);
}
