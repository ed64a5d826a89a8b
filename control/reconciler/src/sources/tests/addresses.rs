//! Tests of the assignment of underlay addresses and VTEP MACs to nodes.

use super::*;

/// Checks that a remote node cannot take an address that belongs to a pod, another remote node, the
/// local node or a static route.
#[test]
fn an_address_has_one_node() {
    let me = node("node-b", &["192.0.2.2"], &["10.244.2.0/24"]);
    let a = node("a", &["192.0.2.1"], &["10.244.1.0/24"]);
    let liar = node(
        "liar",
        &[
            "192.0.2.6",
            "10.244.3.7",
            "192.0.2.1",
            "192.0.2.2",
            "192.0.2.9",
            "203.0.113.9",
        ],
        &["10.244.6.0/24"],
    );
    let all = merged(&[me, a.clone(), liar]);
    assert_eq!(
        rejections(&all),
        [
            "liar 10.244.3.7: a VTEP cannot be inside the cluster prefix 10.244.0.0/16",
            "liar 192.0.2.1: it is not verified as the node's: the node gossips from another \
             address",
            "liar 192.0.2.2: it is this node's own address",
            "liar 192.0.2.9: a route from the configuration uses this address for another node",
            "liar 203.0.113.9: it is not verified as the node's: the node gossips from another \
             address",
        ]
    );
    assert_eq!(learned(&all), ["a 10.244.1.0/24", "liar 10.244.6.0/24"]);
    assert!(all.0.routes.iter().all(|route| route.addresses.is_empty()));

    // The liar announces another node's gossip address. The node whose datagrams come from there
    // wins.
    let mut liar = since(node("liar", &["192.0.2.1"], &["10.244.6.0/24"]), 1);
    liar.last_source_ip = Some(ip("192.0.2.6"));
    part(&mut liar).mac = [2, 0, 0, 0, 0, 6];
    let all = merged(&[a.clone(), liar.clone()]);
    assert_eq!(learned(&all), ["a 10.244.1.0/24"]);
    assert_eq!(rejections(&all), ["liar 192.0.2.1: it is a's address"]);
    // If no datagrams come from that address, the older claim wins.
    let mut silent = since(a.clone(), 1);
    (silent.reachable, silent.overdue) = (false, true);
    silent.last_source_ip = None;
    liar = since(liar, 2);
    assert_eq!(
        learned(&merged(&[silent.clone(), liar.clone()])),
        ["a 10.244.1.0/24"]
    );
    // A node with a new name takes over the machine of a dead one.
    liar.last_source_ip = Some(ip("192.0.2.1"));
    let all = merged(&[silent.clone(), liar.clone()]);
    assert_eq!(learned(&all), ["liar 10.244.6.0/24"]);
    assert_eq!(all.1[0].mend, None);
    // The takeover fails if the address is reserved for the dead node.
    let mut ruled = sources();
    let grant = NodeGrant {
        prefixes: None,
        addresses: Some(nets(&["192.0.2.1/32"])),
    };
    ruled.rules.nodes.insert("a".to_owned(), grant);
    ruled.announced = vec![silent, liar];
    let all = merged_of(&ruled);
    assert_eq!(learned(&all), ["a 10.244.1.0/24"]);
    assert_eq!(rejections(&all), ["liar 192.0.2.1: only a may use it"]);
}

/// Both nodes are reachable at one address, or neither is, as after this node's restart.
#[test]
fn the_older_node_keeps_a_shared_vtep() {
    for (first, later) in [("a", "c"), ("c", "a")] {
        for reachable in [true, false] {
            let claimant = |name, prefix, time| NodeAnnouncement {
                reachable,
                ..since(node(name, &["192.0.2.1"], &[prefix]), time)
            };
            let all = merged(&[
                claimant(first, "10.244.1.0/24", 1),
                claimant(later, "10.244.3.0/24", 2),
            ]);
            assert_eq!(learned(&all), [format!("{first} 10.244.1.0/24")]);
        }
    }
}

#[test]
fn additional_address_needs_an_allowlist() {
    let a = || {
        let mut a = node("a", &["192.0.2.1", "2001:db8::1"], &["10.244.1.0/24"]);
        let record = Arc::make_mut(&mut a.record);
        record.certificate = Some(certificate("a", None, &["2001:db8::1/128"]));
        a
    };
    let mut rules = sources();
    rules.announced = vec![a()];
    let further = |sources: &Sources| {
        let all = merged_of(sources);
        let route = all.0.routes.iter().find(|r| r.vtep == ip("192.0.2.1"));
        let notices = all.1.iter().filter(|refused| refused.notice).count();
        assert_eq!(notices, all.1.len());
        route.expect("a route").addresses.len()
    };
    assert_eq!(further(&rules), 0, "no authority is configured");
    rules.rules.certified = true;
    assert_eq!(further(&rules), 1);
    rules.rules.certified = false;
    rules.rules.addresses = nets(&["2001:db8::/64"]);
    assert_eq!(further(&rules), 1);
    // A gossip address outranks another node's additional address.
    let mut other = since(node("c", &["2001:db8::1"], &["10.244.3.0/24"]), 9);
    part(&mut other).mac = [2, 0, 0, 0, 0, 3];
    rules.own.v6 = Some("2001:db8::2".parse().expect("one"));
    rules.announced.push(other);
    let all = merged_of(&rules);
    assert_eq!(learned(&all), ["a 10.244.1.0/24", "c 10.244.3.0/24"]);
    assert!(rejections(&all).contains(&"a 2001:db8::1: it is c's address".to_owned()));
}

#[test]
fn a_mac_has_one_vtep() {
    let a = node("a", &["192.0.2.1"], &["10.244.1.0/24"]);
    let mut c = since(node("c", &["192.0.2.3"], &["10.244.3.0/24"]), 9);
    part(&mut c).mac = [2, 0, 0, 0, 0, 1];
    let mut d = node("d", &["192.0.2.4"], &["10.244.4.0/24"]);
    part(&mut d).mac = testing::options().networks[0].vtep_macs.v4.0;
    let mut e = node("e", &["192.0.2.5"], &["10.244.5.0/24"]);
    part(&mut e).mac = [2, 0, 0, 0, 9, 9];
    let all = merged(&[a, c, d, e]);
    assert_eq!(learned(&all), ["a 10.244.1.0/24"]);
    assert_eq!(
        rejections(&all),
        [
            "c VTEP MAC 02:00:00:00:00:01: a uses it in network default: each VTEP needs its own \
             MAC",
            "d VTEP MAC 02:00:00:00:00:a1: it is this node's own in network default",
            "e VTEP MAC 02:00:00:00:09:09: a static route in network default uses it for VTEP \
             192.0.2.9",
        ]
    );
}

/// The holder has the younger prefix, and its MAC for IPv6 is younger than the copy.
#[test]
fn only_the_age_of_the_contested_mac_counts() {
    let mut copier = node("a", &["192.0.2.1"], &["10.244.1.0/24"]);
    let mut holder = since(node("c", &["192.0.2.3"], &["10.244.3.0/24"]), 9);
    part(&mut copier).mac = part(&mut holder).mac;
    for (node, mac_age, mac6_age) in [(&mut copier, 20, 5), (&mut holder, 9, 30)] {
        let network = part(node);
        let key = |mac| viaduct_gossip::mac_claim_key(network.vni, mac);
        let ages = [(key(network.mac), mac_age), (key(network.mac6), mac6_age)];
        node.ages = Arc::new(ages.into());
    }
    assert_eq!(learned(&merged(&[copier, holder])), ["c 10.244.3.0/24"]);
}

#[test]
fn an_older_node_cannot_take_a_default_mac() {
    let mut older = node("a", &["192.0.2.1"], &["10.244.1.0/24"]);
    let mut holder = since(node("c", &["192.0.2.3"], &["10.244.3.0/24"]), 9);
    let mac = viaduct_config::derive_vtep_mac("c", part(&mut holder).vni).0;
    for node in [&mut older, &mut holder] {
        part(node).mac = mac;
        part(node).mac6 = mac;
    }
    assert_eq!(learned(&merged(&[older, holder])), ["c 10.244.3.0/24"]);
}

#[test]
fn static_route_overrides_announced_vtep() {
    // The static route lists 192.0.2.8 as an additional address of node-c, which announces it as
    // its VTEP.
    let mut sources = sources();
    let mut route = static_route("10.244.8.0/24", "192.0.2.7", 7, Some("node-c"));
    route.route.addresses = vec![ip("192.0.2.8")];
    sources.file.routes.push(route);
    sources.announced = vec![node("node-c", &["192.0.2.8"], &["10.244.3.0/24"])];
    let all = merged_of(&sources);
    assert_eq!(learned(&all), [""; 0]);
    let text = "a static route assigns 192.0.2.8 to the node with VTEP 192.0.2.7";
    assert_eq!(rejections(&all), [format!("node-c its VTEP: {text}")]);

    // If the node also announces the static VTEP, that VTEP is used and 192.0.2.8 stays an
    // additional address.
    sources.rules.addresses = nets(&["192.0.2.0/28"]);
    let said = node("node-c", &["192.0.2.8", "192.0.2.7"], &["10.244.3.0/24"]);
    sources.announced = vec![said];
    let mac = MacAddr([2, 0, 0, 0, 9, 7]);
    part(&mut sources.announced[0]).mac = mac.0;
    let (wanted, refused) = merged_of(&sources);
    assert_eq!(refused, []);
    let route = wanted.routes.last().expect("a route");
    assert_eq!((route.vtep, route.vtep_mac), (ip("192.0.2.7"), mac));
    assert_eq!(route.addresses, [ip("192.0.2.8")]);
}

#[test]
fn a_node_has_a_mac_for_each_family() {
    let mut sources = sources();
    sources.own.v6 = Some("fd99::2".parse().expect("an address"));
    let own = testing::mac(0xa6);
    sources.networks[0].vtep_macs.v6 = own;
    let four = node("c", &["192.0.2.3"], &["10.244.3.0/24"]);
    let six = node("d", &["fd99::4"], &["10.244.4.0/24"]);
    // This node's MAC for IPv6 is reserved only on the IPv6 underlay. Over IPv4, any node may use
    // it.
    let mut both = [four, six];
    part(&mut both[0]).mac = own.0;
    part(&mut both[1]).mac = sources.networks[0].vtep_macs.v4.0;
    sources.announced = both.to_vec();
    let all = merged_of(&sources);
    let macs = all.0.routes[1..].iter().map(|route| route.vtep_mac);
    let expected = [own, MacAddr([2, 0, 0, 0, 6, 4])];
    assert_eq!(macs.collect::<Vec<_>>(), expected);
    assert_eq!(all.1, []);

    part(&mut sources.announced[1]).mac6 = own.0;
    let all = merged_of(&sources);
    assert_eq!(learned(&all), ["c 10.244.3.0/24"]);
    let text = format!("d VTEP MAC {own}: it is this node's own in network default");
    assert_eq!(rejections(&all), [text]);
}
