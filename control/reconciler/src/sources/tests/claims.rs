//! Tests of overlapping prefix claims.

use super::*;

/// Checks that only the overlapping part of a claimed prefix is rejected when the prefix partly
/// overlaps another owner's prefix. Also checks that this node's own prefix is never routed to
/// another node.
#[test]
fn a_prefix_that_overlaps_in_part_loses_that_part() {
    let all = merged(&[
        node("a", &["192.0.2.1"], &["10.244.1.0/24"]),
        since(
            node("c", &["192.0.2.3"], &["10.244.0.0/21", "fd00::/15"]),
            9,
        ),
    ]);
    assert_eq!(
        learned(&all),
        [
            "a 10.244.1.0/24",
            "c 10.244.0.0/24 10.244.3.0/24 10.244.4.0/22 fd00::/16",
        ]
    );
    assert_eq!(
        rejections(&all),
        [
            "c 10.244.0.0/21: 10.244.1.0/24 of a overlaps it and takes precedence; the rest of it \
             is used",
            "c 10.244.0.0/21: 10.244.2.0/24 of this node overlaps it and takes precedence; the \
             rest of it is used",
            "c fd00::/15: part of it lies outside the cluster's prefixes; the rest of it is used",
        ]
    );
}

/// Checks that there is always a route to every node while the podCIDRs are enlarged one node at a
/// time. Also checks that overlapping prefixes are merged if the same node claims them.
#[test]
fn subnets_grow_node_by_node() {
    let old_c = || since(node("c", &["192.0.2.3"], &["10.244.3.0/24"]), 5);
    let mut new_c = since(
        node("c", &["192.0.2.3"], &["10.244.0.0/21", "10.244.3.0/24"]),
        9,
    );
    let old_a = node("a", &["192.0.2.1"], &["10.244.1.0/24"]);
    part(&mut new_c).prefixes[1].since = 5;
    let new_a = since(node("a", &["192.0.2.1"], &["10.244.16.0/21"]), 20);
    let mut apart = sources();
    apart.networks[0].pod_prefixes = nets(&["10.244.200.0/24"]);
    let step = |announced: &[NodeAnnouncement]| {
        let announced = announced.to_vec();
        learned(&merged_of(&Sources {
            announced,
            ..apart.clone()
        }))
    };
    assert_eq!(
        step(&[old_a.clone(), old_c()]),
        ["a 10.244.1.0/24", "c 10.244.3.0/24"]
    );
    assert_eq!(
        step(&[old_a, new_c.clone()]),
        [
            "a 10.244.1.0/24",
            "c 10.244.0.0/24 10.244.2.0/23 10.244.4.0/22"
        ]
    );
    assert_eq!(
        step(&[new_a, new_c]),
        ["a 10.244.16.0/21", "c 10.244.0.0/21"]
    );
}

#[test]
fn mismatched_udp_port_or_vni_yields_no_route() {
    let mut other = node("a", &["192.0.2.1"], &["10.244.1.0/24"]);
    let mut interface = node("c", &["192.0.2.3"], &["10.244.3.0/24"]);
    part(&mut other).vni = 7;
    part(&mut interface).port = 4789;
    let mut unrelated = node("d", &["192.0.2.4"], &["172.16.4.0/24"]);
    part(&mut unrelated).vni = 8;
    let all = merged(&[other, interface, unrelated]);
    assert_eq!(learned(&all), [""; 0]);
    assert_eq!(
        rejections(&all),
        [
            "a VNI 7: network default has VNI 1 here and 7 there",
            "c VNI 1: network default has UDP port 8472 here and 4789 there"
        ]
    );
}

/// Checks that only the first entry is used if a node's gossip record lists one network twice, with
/// different MACs and prefixes. The second entry is rejected.
#[test]
fn a_network_that_is_listed_twice_counts_once() {
    let mut twice = node("a", &["192.0.2.1"], &["10.244.1.0/24"]);
    if let RecordContent::Here { networks, .. } = &mut Arc::make_mut(&mut twice.record).content {
        let mut again = networks[0].clone();
        (again.mac[5], again.prefixes[0].prefix) = (99, net("10.244.7.0/24"));
        networks.push(again);
    }
    let all = merged(&[twice, node("c", &["192.0.2.3"], &["10.244.3.0/24"])]);
    assert_eq!(learned(&all), ["a 10.244.1.0/24", "c 10.244.3.0/24"]);
    assert_eq!(
        rejections(&all),
        ["a VNI 1: it is listed twice; the first entry is used"]
    );
}

#[test]
fn oldest_claim_wins_even_if_its_node_is_unreachable() {
    let me = since(node("node-b", &["192.0.2.2"], &["10.244.2.0/24"]), 5);
    let a = since(node("a", &["192.0.2.1"], &["10.244.1.0/24"]), 3);
    let mut c = since(node("c", &["192.0.2.3"], &["10.244.1.0/24"]), 2);
    let d = since(node("d", &["192.0.2.4"], &["10.244.2.0/24"]), 4);
    let all = merged(&[me.clone(), a.clone(), c.clone(), d.clone()]);
    assert_eq!(learned(&all), ["c 10.244.1.0/24"]);
    assert_eq!(
        rejections(&all),
        [
            "a 10.244.1.0/24: 10.244.1.0/24 of c overlaps it and takes precedence",
            "d 10.244.2.0/24: 10.244.2.0/24 of this node overlaps it and takes precedence",
            "node-b 10.244.2.0/24: node d claimed 10.244.2.0/24 first, so other nodes route it to d",
        ]
    );
    (c.reachable, c.overdue) = (false, true);
    let all = merged(&[a.clone(), c.clone()]);
    assert_eq!(learned(&all), ["c 10.244.1.0/24"]);
    assert_eq!(all.1[0].mend.as_deref(), Some("viaduct forget c"));
    // The claim age that gossip determined overrides the one in the record.
    let mut aged = a.clone();
    aged.ages = Arc::new([((1, net("10.244.1.0/24")), 9)].into());
    let later = since(node("e", &["192.0.2.5"], &["10.244.1.0/24"]), 8);
    assert_eq!(learned(&merged(&[aged, later])), ["e 10.244.1.0/24"]);
    // Between two unreachable nodes, the older claim wins. This node gains nothing either.
    let mut silent = a;
    (silent.reachable, silent.overdue) = (false, true);
    assert_eq!(learned(&merged(&[silent, c])), ["c 10.244.1.0/24"]);
    let mut silent = d;
    (silent.reachable, silent.overdue) = (false, true);
    assert_eq!(merged(&[me, silent]).0.lost.len(), 1);
}

/// This node has widened its prefix from 10.244.2.0/24 to 10.244.0.0/21.
#[test]
fn this_node_loses_only_the_part_that_another_node_had_first() {
    let prefixes = ["10.244.0.0/21", "10.244.2.0/24"];
    let mut me = since(node("node-b", &["192.0.2.2"], &prefixes), 9);
    part(&mut me).prefixes[1].since = 5;
    let mut sources = sources();
    sources.networks[0].pod_prefixes = nets(&prefixes[..1]);
    sources.announced = vec![
        me,
        since(node("a", &["192.0.2.1"], &["10.244.1.0/24"]), 7),
        since(node("c", &["192.0.2.3"], &["10.244.2.0/25"]), 7),
    ];
    let lost = merged_of(&sources).0.lost;
    let lost: Vec<_> = lost.iter().map(|it| it.prefix).collect();
    assert_eq!(lost, nets(&["10.244.1.0/24"]));
}
