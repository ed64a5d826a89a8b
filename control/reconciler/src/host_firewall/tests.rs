//! Tests the problems and notes that the firewall scan reports for sample `nft -j` and
//! `iptables-save` listings.

use std::sync::Arc;

use super::*;
use crate::testing;

fn probes() -> FirewallProbes {
    let mut options = testing::options();
    options.gossip_port = Some(7946);
    options.peers = vec![[192, 0, 2, 2].into()];
    FirewallProbes::new(&options, &options.networks[0], &["viaduct.1"])
}

fn nft(chain: &str, rules: &[&str]) -> FirewallFindings {
    nft_with(&probes(), chain, rules)
}

fn nft_with(probes: &FirewallProbes, chain: &str, rules: &[&str]) -> FirewallFindings {
    let rules = rules.iter().map(|rule| {
        let (chain, expr) = rule.split_once('|').unwrap_or(("c", rule));
        format!(
            r#", {{"rule": {{"family": "inet", "table": "fw", "chain": "{chain}", "expr": [{expr}]}}}}"#
        )
    });
    let rules: Vec<String> = rules.collect();
    let rules = rules.concat();
    let text = format!(
        r#"{{"nftables": [{{"metainfo": {{}}}},
            {{"chain": {{"family": "inet", "table": "fw", "name": "c", {chain}}}}},
            {{"chain": {{"family": "inet", "table": "fw", "name": "sub"}}}}{rules}]}}"#
    );
    let listings = RuleListings {
        nft: Some(text),
        ..RuleListings::default()
    };
    evaluate(&listings, probes)
}

const INPUT_DROP: &str = r#""hook": "input", "policy": "drop""#;
const INPUT: &str = r#""hook": "input", "policy": "accept""#;
const FORWARD: &str = r#""hook": "forward", "policy": "accept""#;
const ACCEPT_GOSSIP: &str = r#"{"match": {"op": "==", "left": {"payload": {"protocol": "udp", "field": "dport"}}, "right": 7946}}, {"accept": null}"#;

fn dport(port: &str, verdict: &str) -> String {
    format!(
        r#"{{"match": {{"op": "==", "left": {{"payload": {{"protocol": "udp", "field": "dport"}}}}, "right": {port}}}}}, {{"{verdict}": null}}"#
    )
}

#[test]
fn drop_policy_is_reported_for_unaccepted_traffic() {
    let found = nft(INPUT_DROP, &[ACCEPT_GOSSIP]);
    assert_eq!(found.problems.len(), 1, "{found:?}");
    for part in [
        "inet fw c drops other nodes' tunnel packets",
        "accept UDP port 8472",
    ] {
        assert!(found.problems[0].contains(part), "{part}: {found:?}");
    }
    let ports = dport(r#"{"set": [7946, {"range": [8000, 9000]}]}"#, "accept");
    assert_eq!(nft(INPUT_DROP, &[&ports]), FirewallFindings::default());
    // Equivalent ways to accept the packets.
    for rule in [
        r#"{"match": {"op": "==", "left": {"meta": {"key": "iifname"}}, "right": "eth*"}}, {"accept": null}"#,
        r#"{"match": {"op": "==", "left": {"meta": {"key": "l4proto"}}, "right": {"set": ["udp", "tcp"]}}}, {"accept": null}"#,
        r#"{"match": {"op": "==", "left": {"payload": {"protocol": "ip", "field": "saddr"}}, "right": {"prefix": {"addr": "192.0.2.0", "len": 24}}}}, {"accept": null}"#,
        r#"{"match": {"op": "==", "left": {"payload": {"protocol": "ip", "field": "saddr"}}, "right": {"range": ["192.0.2.1", "192.0.2.9"]}}}, {"accept": null}"#,
        r#"{"match": {"op": "!=", "left": {"payload": {"protocol": "udp", "field": "dport"}}, "right": 53}}, {"accept": null}"#,
        r#"{"match": {"op": "==", "left": {"fib": {"result": "type", "flags": ["daddr"]}}, "right": "local"}}, {"accept": null}"#,
        r#"{"vmap": {"key": {"payload": {"protocol": "udp", "field": "dport"}}, "data": {"set": [[8472, {"accept": null}], [7946, {"jump": {"target": "sub"}}]]}}}"#,
    ] {
        let found = nft(
            INPUT_DROP,
            &[rule, r#"sub|{"accept": null}"#, ACCEPT_GOSSIP],
        );
        assert_eq!(found, FirewallFindings::default(), "{rule}");
    }
}

#[test]
fn only_matching_drop_rules_are_reported() {
    let found = nft(INPUT, &[&dport("8472", "drop")]);
    assert!(
        found.problems[0].contains("drops other nodes' tunnel"),
        "{found:?}"
    );
    let found = nft(INPUT, &[&dport("7946", "reject")]);
    assert!(
        found.problems[0].contains("drops other nodes' gossip"),
        "{found:?}"
    );
    let found = nft(
        INPUT,
        &[
            r#"{"jump": {"target": "sub"}}"#,
            r#"sub|{"counter": {}}, {"drop": null}"#,
        ],
    );
    assert_eq!(found.problems.len(), 2, "{found:?}");
    let output = r#""hook": "output", "policy": "accept""#;
    let found = nft(output, &[&dport("8472", "drop")]);
    assert!(
        found.problems[0].contains("drops this node's tunnel"),
        "{found:?}"
    );
    for rule in [
        dport("53", "drop"),
        r#"{"match": {"op": "==", "left": {"payload": {"protocol": "tcp", "field": "dport"}}, "right": 8472}}, {"drop": null}"#.into(),
        r#"{"match": {"op": "==", "left": {"payload": {"protocol": "ip6", "field": "saddr"}}, "right": "fd00::1"}}, {"drop": null}"#.into(),
        r#"{"match": {"op": "==", "left": {"meta": {"key": "iif"}}, "right": "docker0"}}, {"drop": null}"#.into(),
        r#"{"match": {"op": "in", "left": {"ct": {"key": "state"}}, "right": "invalid"}}, {"drop": null}"#.into(),
        r#"{"return": null}"#.into(),
    ] {
        assert_eq!(nft(INPUT, &[&rule]), FirewallFindings::default(), "{rule}");
    }
}

#[test]
fn only_certain_drops_of_wireguard_are_reported() {
    let mut options = testing::options();
    options.underlay.encryption = Some(crate::EncryptionOptions {
        port: 7960,
        standby_port: Some(7961),
        overhead: 80,
        required: true,
        interface: crate::EncryptingInterface::default(),
        frontends: crate::PeerFrontends::default(),
    });
    let probes = FirewallProbes::new(&options, &options.networks[0], &["viaduct.1"]);
    for port in ["7960", "7961"] {
        let rule = dport(port, "drop");
        let found = nft_with(&probes, INPUT, &[&rule]);
        let is_named = matches!(&found.problems[..], [only] if only.contains(port));
        assert!(is_named, "{found:?}");
        let limited = format!(r#"{{"limit": {{"rate": 1}}}}, {rule}"#);
        let found = nft_with(&probes, INPUT, &[&limited]);
        assert_eq!(found, FirewallFindings::default());
    }
}

#[test]
fn unmodelled_matches_yield_notes() {
    let unseen = r#"{"match": {"op": "==", "left": {"payload": {"protocol": "ip", "field": "saddr"}}, "right": "@nodes"}}"#;
    let accepts = format!(r#"{unseen}, {{"accept": null}}"#);
    let found = nft(INPUT_DROP, &[&accepts, ACCEPT_GOSSIP]);
    assert_eq!(
        (found.problems.len(), found.notes.len()),
        (0, 1),
        "{found:?}"
    );
    let drops = format!(r#"{unseen}, {{"drop": null}}"#);
    for rule in [
        drops.as_str(),
        r#"{"xt": {"type": "match", "name": "conntrack"}}, {"drop": null}"#,
        r#"{"limit": {"rate": 1}}, {"drop": null}"#,
        r#"{"match": {"op": "==", "left": {"meta": {"key": "mark"}}, "right": 5}}, {"drop": null}"#,
        r#"{"vmap": {"key": {"meta": {"key": "iifname"}}, "data": "@zones"}}"#,
        r#"{"something": "new"}, {"drop": null}"#,
    ] {
        let found = nft(INPUT, &[rule]);
        assert!(
            found.problems.is_empty() && !found.notes.is_empty(),
            "{rule}: {found:?}"
        );
    }
    assert_eq!(
        nft(INPUT, &[r#"{"xt": {"type": "target", "name": "LOG"}}"#]),
        FirewallFindings::default()
    );
    let found = nft(INPUT, &[r#"{"xt": {"type": "target", "name": "REJECT"}}"#]);
    assert_eq!(found.problems.len(), 2, "{found:?}");
}

#[test]
fn forward_drops_between_pods_are_reported() {
    let pair = |key: &str, address: &str| {
        format!(
            r#"{{"match": {{"op": "==", "left": {{"payload": {{"protocol": "ip", "field": "{key}"}}}}, "right": "{address}"}}}}"#
        )
    };
    let rule = |from: &str, to: &str| {
        format!(
            r#"{}, {}, {{"drop": null}}"#,
            pair("saddr", from),
            pair("daddr", to)
        )
    };
    let found = nft(FORWARD, &[&rule("10.42.1.10", "10.42.2.2")]);
    assert_eq!(
        (found.problems.len(), found.notes.len()),
        (0, 1),
        "{found:?}"
    );
    assert!(found.notes[0].contains("workers forward them"), "{found:?}");
    let found = nft(FORWARD, &[&rule("10.99.0.1", "10.42.2.2")]);
    assert_eq!(found, FirewallFindings::default());
    let found = nft(r#""hook": "forward", "policy": "drop""#, &[]);
    assert!(
        found.problems[0].contains("drops packets between pods"),
        "{found:?}"
    );
}

#[test]
fn rules_of_iptables_are_read() {
    let of = |rules: &str| {
        let text = format!(
            "# Generated\n*filter\n:INPUT ACCEPT [0:0]\n:FORWARD DROP [0:0]\n:OUTPUT ACCEPT [0:0]\n:F - [0:0]\n\
             -A FORWARD -s 10.42.0.0/16 -j ACCEPT\n-A FORWARD -d 10.42.0.0/16 -m comment --comment \"to \\\"pods\\\" -j DROP\" -j ACCEPT\n\
             {rules}\nCOMMIT\n"
        );
        let listings = RuleListings {
            legacy: [Some(text), None],
            ..RuleListings::default()
        };
        evaluate(&listings, &probes())
    };
    assert_eq!(of(""), FirewallFindings::default());
    for rule in [
        "-A INPUT -p udp -m udp --dport 8472 -j DROP",
        "-A INPUT -i eth+ -p udp -m multiport --dports 53,8000:9000 -j REJECT --reject-with icmp-port-unreachable",
        "-A INPUT ! -i lo -p udp -j F\n-A F -m state --state NEW,UNTRACKED -j DROP",
        "-A INPUT -p 17 ! -s 10.0.0.0/8 -m udp --dport 8472 -g F\n-A F -j DROP",
    ] {
        let found = of(rule);
        let tunnel = found.problems.iter().filter(|said| said.contains("tunnel"));
        assert_eq!(tunnel.count(), 1, "{rule}: {found:?}");
        assert!(
            found.problems[0].contains("ip filter (iptables-legacy) INPUT"),
            "{found:?}"
        );
    }
    for rule in [
        "-A INPUT -p udp -m udp --dport 53 -j DROP",
        "-A INPUT -m conntrack --ctstate INVALID -j DROP",
        "-A INPUT -j LOG --log-prefix \"x \"",
        "-A INPUT -i docker0 -j DROP",
        "-A INPUT -p udp --dport 8472 -j ACCEPT\n-A INPUT -p udp --dport 7946 -j ACCEPT\n-A INPUT -j DROP",
    ] {
        assert_eq!(of(rule), FirewallFindings::default(), "{rule}");
    }
    let found = of("-A INPUT -m recent --update --seconds 60 -j DROP");
    assert!(
        found.problems.is_empty() && !found.notes.is_empty(),
        "{found:?}"
    );
}

#[test]
fn malformed_listings_do_not_panic() {
    for text in [
        "",
        "{",
        "[]",
        r#"{"nftables": {}}"#,
        r#"{"nftables": [{"chain": {}}]}"#,
    ] {
        let listings = RuleListings {
            nft: Some(text.into()),
            ..RuleListings::default()
        };
        assert_eq!(evaluate(&listings, &probes()).notes.len(), 1, "{text}");
    }
    let listings = RuleListings {
        legacy: [
            Some("-A\n*\n:\n-A X\n-A INPUT !\n-A INPUT -j".into()),
            Some(":A B\n*x\n-A".into()),
        ],
        ..RuleListings::default()
    };
    evaluate(&listings, &probes());
    // Recursive chains terminate.
    let found = nft(
        INPUT,
        &[
            r#"{"jump": {"target": "sub"}}"#,
            r#"sub|{"jump": {"target": "sub"}}"#,
        ],
    );
    assert_eq!(found, FirewallFindings::default());
}

/// The kubelet installs a rule that drops packets to loopback addresses. Checks that this rule does
/// not match traffic between nodes.
#[test]
fn loopback_rule_matches_no_node() {
    let loopback = r#"{"prefix": {"addr": "127.0.0.0", "len": 8}}"#;
    let rule = format!(
        r#"{{"match": {{"op": "!=", "left": {{"payload": {{"protocol": "ip", "field": "saddr"}}}}, "right": {loopback}}}}},
           {{"match": {{"op": "==", "left": {{"payload": {{"protocol": "ip", "field": "daddr"}}}}, "right": {loopback}}}}},
           {{"match": {{"op": "in", "left": {{"ct": {{"key": "status"}}}}, "right": "dnat"}}}}, {{"drop": null}}"#
    );
    let text = format!(
        r#"{{"nftables": [
            {{"chain": {{"family": "ip", "table": "filter", "name": "OUTPUT", "hook": "output", "policy": "accept"}}}},
            {{"rule": {{"family": "ip", "table": "filter", "chain": "OUTPUT", "expr": [{rule}]}}}}]}}"#
    );
    let listings = RuleListings {
        nft: Some(text),
        ..RuleListings::default()
    };
    // No other node is known yet.
    let mut options = testing::options();
    options.routes = Arc::default();
    let probes = FirewallProbes::new(&options, &options.networks[0], &["viaduct.1"]);
    assert_eq!(evaluate(&listings, &probes), FirewallFindings::default());
}

/// Checks that rules in NAT chains are not evaluated against tunnel packets. The rule in this test
/// resembles kube-proxy's rules: it uses a named verdict map whose elements are missing from the
/// `nft` output.
#[test]
fn nat_chains_do_not_see_tunnel_packets() {
    let rule = r#"{"vmap": {"key": {"payload": {"protocol": "ip", "field": "daddr"}}, "data": "@service-ips"}}"#;
    let found = nft(
        r#""type": "filter", "hook": "output", "policy": "accept""#,
        &[rule],
    );
    assert!(!found.notes.is_empty());
    let found = nft(
        r#""type": "nat", "hook": "output", "policy": "accept""#,
        &[rule],
    );
    assert!(
        found.notes.iter().all(|note| note.contains("gossip")),
        "{found:?}"
    );
}

#[test]
fn conflicting_kube_proxy_rules_are_reported() {
    let iptables = "*nat\n:PREROUTING ACCEPT [0:0]\n:KUBE-SERVICES - [0:0]\n-A KUBE-SERVICES -d 10.96.0.1/32 -j KUBE-SVC-X\nCOMMIT\n";
    let nftables = r#"{"nftables": [{"table": {"family": "ip", "name": "kube-proxy"}},
        {"chain": {"family": "ip", "table": "kube-proxy", "name": "services"}}]}"#;
    let listings = RuleListings {
        nft: Some(nftables.to_owned()),
        legacy: [Some(iptables.to_owned()), None],
    };
    let mut probes = probes();
    let said = |probes: &FirewallProbes| evaluate(&listings, probes).problems.join("\n");
    assert_eq!(said(&probes), "");
    probes.hides_clients = true;
    assert!(said(&probes).contains("no tc program tracks"));
    probes.services = true;
    let said = said(&probes);
    for part in [
        "ip kube-proxy",
        "ip nat (iptables-legacy)",
        "kube-proxy --cleanup",
    ] {
        assert!(said.contains(part), "{part}: {said}");
    }
}

#[test]
fn filter_chains_of_kube_proxy_are_not_suspected() {
    let rules = "*filter\n:FORWARD ACCEPT [0:0]\n:KUBE-FORWARD - [0:0]\n-A FORWARD -j KUBE-FORWARD\n\
                 -A KUBE-FORWARD -m nfacct --nfacct-name invalid -j DROP\nCOMMIT\n";
    let notes = |rules: String| {
        let listings = RuleListings {
            nft: None,
            legacy: [Some(rules), None],
        };
        evaluate(&listings, &probes()).notes.len()
    };
    assert_eq!(notes(rules.to_owned()), 0);
    assert_ne!(notes(rules.replace("KUBE-FORWARD", "OTHER")), 0);
}
