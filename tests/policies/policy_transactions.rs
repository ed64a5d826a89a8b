//! Tests that no denied packet passes during an nftables transaction. A transaction is not atomic
//! for a packet in flight, which can see a mix of old and new rules and set elements.

use std::fs;

use crate::common::{Namespace, Receivers, Sender, TestAttachMode, Topology, wait_for};

/// Returns a policy spec that allows one UDP port in both directions.
fn allow_only_port(port: u16) -> String {
    let rules = format!("[{{ports: [{{protocol: UDP, port: {port}}}]}}]");
    format!("policyTypes: [Ingress, Egress], ingress: {rules}, egress: {rules}")
}

/// Counts the sockets that monitor nftables: `NETLINK_NETFILTER` sockets in the group
/// `NFNLGRP_NFTABLES`.
fn nft_monitor_count(host: &Namespace) -> usize {
    let listens = |line: &&str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, "12", _, groups, ..] => u32::from_str_radix(groups, 16).is_ok_and(|it| it & 0x40 != 0),
        _ => false,
    };
    let sockets = host.run("cat /proc/net/netlink");
    sockets.lines().filter(listens).count()
}

/// An nftables chain must have its rules before a map element jumps to it. Otherwise a packet can
/// find the chain empty and be accepted. A packet flood hits that race only once in hundreds of
/// changes, so this test checks the order of the transactions instead.
#[test]
fn chain_is_filled_before_an_element_jumps_to_it() {
    let shop = Topology::shop(TestAttachMode::FastPath, "");
    shop.isolate_db("", &allow_only_port(20_000));
    let host = &shop.nodes[0].namespace;
    let before = nft_monitor_count(host);
    let mut monitor = host.spawn("timeout 120 stdbuf -oL nft monitor");
    wait_for("the monitor to listen", || nft_monitor_count(host) > before);
    shop.isolate_db("", &allow_only_port(20_001));
    // The monitor's output, split by transaction.
    let mut transactions = vec![String::new()];
    while !transactions.concat().contains("delete chain") {
        let line = monitor.line();
        assert!(!line.is_empty(), "the monitor has ended: {transactions:#?}");
        *transactions.last_mut().expect("one at least") += &line;
        if line.starts_with("# new generation") {
            transactions.push(String::new());
        }
    }
    let first_with = |text| transactions.iter().position(|it| it.contains(text));
    let rule = first_with("dport 20001 ").expect("the new rule");
    let element = first_with("add element inet viaduct policies_in ").expect("its element");
    assert!(rule < element, "{transactions:#?}");
}

/// Checks that no denied packet passes while the nftables table is removed and restored. The test
/// simulates restarts of `nftables.service`, and also makes the agent rewrite its whole table. UDP
/// floods keep packets in flight during many of these transactions.
#[test]
fn no_packet_passes_while_the_table_comes_and_goes() {
    let mut shop = Topology::shop(TestAttachMode::FastPath, "");
    shop.isolate_db("", &allow_only_port(20_000));
    let [web, db, _] = &shop.pods;
    let receivers = Receivers::new([&web.namespace, &db.namespace, &shop.outside]);
    let _to_db = Sender::flood(&web.namespace, &[db.v4(), db.v6()]);
    let _from_db = Sender::flood(&db.namespace, &[web.v6(), "192.0.2.50".into()]);
    shop.agents[0].kill();
    let host = &shop.nodes[0].namespace;
    let file = shop.bed.manifests().with_file_name("ruleset.nft");
    let ruleset = format!("flush ruleset\n{}", host.run("nft list ruleset"));
    fs::write(&file, ruleset).expect("a file");
    let restore = format!("nft -f {}", file.display());
    for command in [&restore, "nft flush ruleset", &restore].repeat(25) {
        host.run(command);
        assert_eq!(receivers.reached(), 0, "after {command}");
    }
    shop.agents[0].start();
    assert_eq!(receivers.reached(), 0, "after an agent's start");
    shop.bed.remove_manifest("policy.yaml");
    wait_for("all floods to arrive", || receivers.reached() == 4);
}
