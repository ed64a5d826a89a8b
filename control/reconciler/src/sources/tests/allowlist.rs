//! Tests of allowlists and moved pods.

use super::*;

#[test]
fn claims_are_limited_by_allowlists() {
    let mut ruled = sources_with_rules();
    ruled.announced = vec![
        node(
            "a",
            &["192.0.2.1"],
            &["10.244.1.128/25", "10.244.4.0/24", "10.244.0.0/23"],
        ),
        node(
            "c",
            &["192.0.2.3"],
            &[
                "10.244.1.0/25",
                "10.244.5.0/24",
                "10.244.16.0/24",
                "10.244.14.0/23",
            ],
        ),
        certified(
            node("d", &["192.0.2.4"], &["10.244.6.0/24", "10.244.99.0/24"]),
            &["10.244.99.0/24"],
        ),
        certified(node("node-b", &["192.0.2.2"], &["10.244.2.0/24"]), &[]),
    ];
    let all = merged_of(&ruled);
    assert_eq!(
        rejections(&all),
        [
            "a 10.244.0.0/23: part of it is outside the prefixes allowed for a; the rest of it is \
             used",
            "a 10.244.4.0/24: it is outside the prefixes allowed for a",
            "c 10.244.1.0/25: only a may announce 10.244.1.0/24",
            "c 10.244.16.0/24: it lies outside allowed_prefixes",
            "d 10.244.6.0/24: it is outside the prefixes allowed for d",
            "node-b 10.244.2.0/24: it is outside the prefixes allowed for node-b: other nodes \
             with this rule do not send to it",
        ]
    );
    assert_eq!(
        learned(&all),
        [
            "a 10.244.1.0/24",
            "c 10.244.5.0/24 10.244.14.0/23",
            "d 10.244.99.0/24"
        ]
    );
    // An older claim by a node without an allowlist loses only the reserved part.
    ruled.announced = vec![since(node("c", &["192.0.2.3"], &["10.244.0.0/23"]), 1)];
    assert_eq!(learned(&merged_of(&ruled)), ["c 10.244.0.0/24"]);
}

#[test]
fn moved_pod_needs_delegation_from_prefix_owner() {
    let mut owner = node("a", &["192.0.2.1"], &["10.244.1.0/24", "10.244.5.5/32"]);
    let delegation = |prefix: &str, to: &str| Delegation {
        prefix: net(prefix),
        to: to.to_owned(),
    };
    part(&mut owner).delegated = vec![
        delegation("10.244.1.7/32", "c"),
        delegation("10.244.1.0/32", "c"),
        delegation("10.244.5.5/32", "c"),
        delegation("10.244.1.32/28", "c"),
        delegation("10.244.1.40/32", "d"),
    ];
    let mut c = node("c", &["192.0.2.3"], &[]);
    part(&mut c).moved = nets(&[
        "10.244.1.0/32",
        "10.244.1.7/32",
        "10.244.1.8/32",
        "10.244.2.9/32",
        "10.244.5.5/32",
        "10.244.8.8/32",
        "10.99.0.1/32",
        "10.244.1.32/28",
        "10.244.9.1/32",
    ]);
    // A node cannot pass on a prefix that was delegated to it.
    part(&mut c).delegated = vec![delegation("10.244.1.7/32", "d")];
    let mut d = node("d", &["192.0.2.4"], &["10.244.4.0/24"]);
    part(&mut d).moved = nets(&["10.244.1.7/32", "10.244.1.40/32", "10.244.0.0/21"]);
    let all = merged(&[owner, c, d]);
    assert_eq!(
        rejections(&all),
        [
            "c 10.244.1.0/32: it includes the first address of 10.244.1.0/24, the overlay address \
             of a",
            "c 10.244.1.8/32: 10.244.1.0/24 belongs to a, which has not delegated it",
            "c 10.244.2.9/32: 10.244.2.0/24 belongs to this node, which has not delegated it",
            "c 10.244.5.5/32: it includes the first address of 10.244.5.5/32, the overlay address \
             of a",
            "c 10.244.8.8/32: it lies in no node's prefix",
            "c 10.244.9.1/32: the configuration has another route to it",
            "c 10.99.0.1/32: it lies outside the cluster's prefixes",
            "d 10.244.0.0/21: 10.244.1.7/32 belongs to c, which has not delegated it",
            "d 10.244.1.40/32: 10.244.1.32/28 belongs to c, which has not delegated it",
            "d 10.244.1.7/32: 10.244.1.7/32 belongs to c, which has not delegated it",
        ]
    );
    assert_eq!(
        learned(&all),
        [
            "a 10.244.5.5/32 10.244.1.0/24",
            "c 10.244.1.7/32 10.244.1.32/28",
            "d 10.244.4.0/24"
        ]
    );
}

/// Checks which node gets a pod's address when one node claims the enclosing prefix and a second
/// node announces that it hosts the moved pod. The address must be routed to the node whose
/// allowlist has the longer prefix match for the address. If the matches are equally long, the node
/// that claims the enclosing prefix wins.
#[test]
fn a_moved_pod_needs_a_narrower_list_than_the_claim() {
    let mut ruled = sources_with_rules();
    let list = |list: &[&str]| NodeGrant {
        prefixes: Some(nets(list)),
        addresses: None,
    };
    ruled
        .rules
        .nodes
        .insert("c".to_owned(), list(&["10.244.1.7/32", "10.244.1.0/24"]));
    ruled
        .rules
        .nodes
        .insert("d".to_owned(), list(&["10.244.1.7/32"]));
    let a = node("a", &["192.0.2.1"], &["10.244.1.0/24"]);
    let moved = |name: &str, vtep: &str, prefix: &str| {
        let mut node = node(name, &[vtep], &[]);
        part(&mut node).moved = nets(&[prefix]);
        node
    };
    ruled.announced = vec![a.clone(), moved("c", "192.0.2.3", "10.244.1.7/32")];
    let all = merged_of(&ruled);
    assert_eq!(learned(&all), ["a 10.244.1.0/24", "c 10.244.1.7/32"]);
    ruled.announced = vec![a, moved("c", "192.0.2.3", "10.244.1.0/24")];
    let all = merged_of(&ruled);
    assert_eq!(learned(&all), ["a 10.244.1.0/24"]);
    assert_eq!(rejections(&all).len(), 1);
    // Both nodes' allowlists contain the prefix.
    ruled.announced = vec![
        node("d", &["192.0.2.4"], &["10.244.1.7/32"]),
        moved("c", "192.0.2.3", "10.244.1.7/32"),
    ];
    assert_eq!(learned(&merged_of(&ruled)), ["d 10.244.1.7/32"]);
}
