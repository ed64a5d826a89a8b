//! Tests of FIB lookups, and of the error messages for rejected updates.

mod common;

use common::{
    interface, ip, network, next_hop, put_interface, put_local, put_network, put_next_hop,
    put_remote, remove_local, remove_remote, vni,
};
use viaduct_fib::{
    FibCounts, FibPublisher, FibUpdate, FibUpdateError, InterfaceId, MAX_INTERFACES, MAX_NETWORKS,
    MAX_TUNNELS, NetworkId, TunnelId,
};

/// Returns a FIB publisher with staged updates that add two networks, three pod interfaces and two
/// next hops. The two networks have overlapping addresses.
fn publisher() -> (FibPublisher, viaduct_fib::FibReaderFactory) {
    let (mut publisher, factory) = FibPublisher::new();
    for update in [
        put_network(0, 1),
        put_network(1, 7),
        put_interface(1, 0),
        put_interface(2, 0),
        put_interface(3, 1),
        put_local(0, "10.244.1.2", 1),
        put_local(0, "fd00::2", 1),
        put_local(1, "10.244.1.2", 3),
        put_next_hop(0, 9),
        put_next_hop(1, 8),
        put_remote(0, "10.244.2.0/24", 0),
        put_remote(0, "10.244.2.7/32", 1),
        put_remote(0, "fd00:2::/64", 0),
    ] {
        publisher.apply(update).expect("a consistent update");
    }
    (publisher, factory)
}

/// Asserts that `update` is rejected without changing the FIB, and returns the error message.
#[track_caller]
fn rejection_message(update: FibUpdate) -> String {
    let (mut publisher, _factory) = publisher();
    let before = publisher.fib().clone();
    let error = publisher.apply(update).expect_err("refused");
    assert_eq!(*publisher.fib(), before);
    error.to_string()
}

#[test]
fn lookups_return_published_entries() {
    let (mut publisher, factory) = publisher();
    let reader = factory.reader();
    assert_eq!(reader.load().epoch(), 0);
    assert_eq!(reader.load().counts(), FibCounts::default());
    assert_eq!(publisher.publish(), Ok(1));

    let fib = reader.load();
    assert_eq!(fib.epoch(), 1);
    assert_eq!(fib.network(NetworkId(1)), Some(&network(7)));
    assert_eq!(fib.network(NetworkId(2)), None);
    assert_eq!(fib.network_by_vni(vni(7)), Some(NetworkId(1)));
    assert_eq!(fib.network_by_vni(vni(2)), None);
    assert_eq!(fib.interface(InterfaceId(3)), Some(&interface(1, 0)));
    assert_eq!(fib.interface(InterfaceId::UNDERLAY), None);
    assert_eq!(fib.interface(InterfaceId(u16::MAX)), None);
    assert_eq!(
        fib.local(NetworkId(0), ip("10.244.1.2")),
        Some(InterfaceId(1))
    );
    assert_eq!(
        fib.local(NetworkId(1), ip("10.244.1.2")),
        Some(InterfaceId(3))
    );
    assert_eq!(fib.local(NetworkId(0), ip("fd00::2")), Some(InterfaceId(1)));
    assert_eq!(fib.local(NetworkId(1), ip("fd00::2")), None);
    let remote = |address| fib.remote(NetworkId(0), ip(address));
    assert_eq!(remote("10.244.2.6"), Some(TunnelId(0)));
    assert_eq!(remote("10.244.2.7"), Some(TunnelId(1)));
    assert_eq!(remote("10.244.3.1"), None);
    assert_eq!(remote("fd00:2::1"), Some(TunnelId(0)));
    assert_eq!(fib.remote(NetworkId(1), ip("10.244.2.6")), None);
    assert_eq!(fib.next_hop(TunnelId(0)), Some(&next_hop(9)));
    assert_eq!(fib.next_hop(TunnelId(u32::MAX)), None);

    let counts = FibCounts {
        networks: 2,
        interfaces: 3,
        locals: 3,
        remotes: 3,
        next_hops: 2,
    };
    assert_eq!(fib.counts(), counts);
    assert_eq!(fib.networks().count(), 2);
    assert_eq!(
        fib.interfaces().map(|(id, _)| id.0).collect::<Vec<_>>(),
        [1, 2, 3]
    );
    assert_eq!(fib.locals().count(), 3);
    assert_eq!(fib.remotes().count(), 3);
    assert_eq!(fib.next_hops().count(), 2);
}

#[test]
fn put_replaces_existing_entries() {
    let (mut publisher, factory) = publisher();
    for update in [
        put_network(1, 8),                 // another VNI
        put_network(0, 7),                 // the VNI that is free now
        put_next_hop(0, 10),               // the node has moved
        put_remote(0, "10.244.2.7/32", 0), // the pod has moved
        put_local(0, "10.244.1.2", 1),     // unchanged
        put_interface(2, 1),               // an interface without addresses changes its network
    ] {
        publisher.apply(update).expect("a consistent update");
    }
    assert_eq!(publisher.publish(), Ok(1));
    let reader = factory.reader();
    let fib = reader.load();
    assert_eq!(fib.network_by_vni(vni(8)), Some(NetworkId(1)));
    assert_eq!(fib.network_by_vni(vni(7)), Some(NetworkId(0)));
    assert_eq!(fib.network_by_vni(vni(1)), None);
    assert_eq!(fib.next_hop(TunnelId(0)), Some(&next_hop(10)));
    let pod = ip("10.244.2.7");
    assert_eq!(fib.remote(NetworkId(0), pod), Some(TunnelId(0)));
    assert_eq!(
        fib.local(NetworkId(0), ip("10.244.1.2")),
        Some(InterfaceId(1))
    );
    assert_eq!(
        fib.interface(InterfaceId(2))
            .map(|interface| interface.network.0),
        Some(1)
    );
}

#[test]
fn everything_can_be_removed_again() {
    let (mut publisher, factory) = publisher();
    assert_eq!(publisher.publish(), Ok(1));
    let interfaces = [1, 2, 3].map(|id| FibUpdate::RemoveInterface {
        id: InterfaceId(id),
    });
    let tunnels = [0, 1].map(|id| FibUpdate::RemoveNextHop {
        tunnel: TunnelId(id),
    });
    let networks = [0, 1].map(|id| FibUpdate::RemoveNetwork { id: NetworkId(id) });
    let entries = [
        remove_local(0, "10.244.1.2"),
        remove_local(0, "fd00::2"),
        remove_local(1, "10.244.1.2"),
        remove_remote(0, "10.244.2.7/32"),
        remove_remote(0, "10.244.2.0/24"),
        remove_remote(0, "fd00:2::/64"),
    ];
    for update in entries
        .into_iter()
        .chain(interfaces)
        .chain(tunnels)
        .chain(networks)
    {
        publisher.apply(update).expect("nothing uses it any more");
    }
    assert_eq!(publisher.publish(), Ok(2));
    assert_eq!(factory.reader().load().counts(), FibCounts::default());
}

#[test]
fn numbers_out_of_range() {
    assert_eq!(
        rejection_message(put_network(MAX_NETWORKS, 99)),
        "cannot add network 1024: at most 1024 networks are supported; use a lower number"
    );
    assert_eq!(
        rejection_message(put_interface(MAX_INTERFACES, 0)),
        "cannot add interface 4096: at most 4096 interfaces are supported; use a lower number"
    );
    assert_eq!(
        rejection_message(put_next_hop(MAX_TUNNELS, 1)),
        "cannot add tunnel 65536: at most 65536 tunnels are supported; use a lower number"
    );
    assert_eq!(
        rejection_message(put_interface(0, 0)),
        "cannot add a pod as interface 0: that is the underlay's; number pods from 1"
    );
}

#[test]
fn unknown_references_are_rejected() {
    let network = "network 5 is unknown: add it first";
    assert_eq!(rejection_message(put_interface(4, 5)), network);
    assert_eq!(rejection_message(put_local(5, "10.0.0.1", 1)), network);
    assert_eq!(rejection_message(put_remote(5, "10.0.0.0/24", 0)), network);
    assert_eq!(rejection_message(remove_local(5, "10.0.0.1")), network);
    assert_eq!(rejection_message(remove_remote(5, "10.0.0.0/24")), network);
    assert_eq!(
        rejection_message(FibUpdate::RemoveNetwork { id: NetworkId(5) }),
        network
    );
    let message = "interface 9 is unknown: add it first";
    assert_eq!(rejection_message(put_local(0, "10.0.0.1", 9)), message);
    assert_eq!(
        rejection_message(FibUpdate::RemoveInterface { id: InterfaceId(9) }),
        message
    );
    let tunnel = "tunnel 9 is unknown: add its next hop first";
    assert_eq!(rejection_message(put_remote(0, "10.0.0.0/24", 9)), tunnel);
    assert_eq!(
        rejection_message(FibUpdate::RemoveNextHop {
            tunnel: TunnelId(9)
        }),
        tunnel
    );
    assert_eq!(
        rejection_message(remove_local(0, "10.244.1.3")),
        "cannot remove 10.244.1.3 from network 0: no local pod has it"
    );
    assert_eq!(
        rejection_message(remove_remote(0, "10.244.2.0/25")),
        "cannot remove 10.244.2.0/25 from network 0: it has no such route"
    );
}

#[test]
fn conflicts() {
    assert_eq!(
        rejection_message(put_network(2, 7)),
        "cannot give VNI 7 to network 2: network 1 has it; choose another or remove that network"
    );
    assert_eq!(
        rejection_message(put_local(0, "10.244.1.2", 2)),
        "cannot give 10.244.1.2 in network 0 to interface 2: interface 1 has it; remove it from there first"
    );
    assert_eq!(
        rejection_message(put_local(0, "10.244.1.9", 3)),
        "cannot give 10.244.1.9 in network 0 to interface 3: that interface is in network 1"
    );
    let meant = "10.244.3.1/24 is not a prefix: bits beyond its length are set; use 10.244.3.0/24";
    assert_eq!(rejection_message(put_remote(0, "10.244.3.1/24", 0)), meant);
    assert_eq!(rejection_message(remove_remote(0, "10.244.3.1/24")), meant);
}

#[test]
fn entries_in_use_cannot_be_removed() {
    assert_eq!(
        rejection_message(FibUpdate::RemoveNetwork { id: NetworkId(0) }),
        "cannot remove network 0: it still has 2 interfaces and 3 remote prefixes; remove these first"
    );
    let message = "cannot remove interface 1 or change its network: it still has 2 addresses; \
                remove these first";
    assert_eq!(
        rejection_message(FibUpdate::RemoveInterface { id: InterfaceId(1) }),
        message
    );
    assert_eq!(rejection_message(put_interface(1, 1)), message);
    assert_eq!(
        rejection_message(FibUpdate::RemoveNextHop {
            tunnel: TunnelId(0)
        }),
        "cannot remove the next hop of tunnel 0: 2 prefixes use it; remove these first"
    );
}

#[test]
fn rejected_update_keeps_earlier_staged_updates() {
    let (mut publisher, factory) = publisher();
    let refused = publisher.apply(put_interface(4, 5));
    assert_eq!(refused, Err(FibUpdateError::UnknownNetwork(NetworkId(5))));
    assert_eq!(publisher.publish(), Ok(1));
    assert_eq!(factory.reader().load().counts().interfaces, 3);
}
