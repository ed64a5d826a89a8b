//! Tests that the size of the ruleset follows the size of a policy, and not its products.

use std::net::Ipv4Addr;
use std::sync::Arc;

use serde_json::{Value, json};

use super::PolicyRules;

fn cidr(number: u32) -> String {
    format!("{}/32", Ipv4Addr::from_bits(0xac10_0000 + 2 * number))
}

fn list(count: u32, item: impl Fn(u32) -> Value) -> Value {
    (0..count).map(item).collect()
}

fn ports(count: u32) -> Value {
    list(count, |n| json!({ "port": 1000 + 2 * n }))
}

fn block(number: u32) -> Value {
    json!({ "ipBlock": { "cidr": cidr(number) } })
}

fn selector(number: u32) -> Value {
    json!({ "podSelector": { "matchLabels": { "a": format!("v{number}") } } })
}

/// Returns the `nft` script for one pod with these ingress `rules`.
fn script(rules: &Value) -> String {
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "db" },
        "spec": { "nodeName": "a" }, "status": { "podIP": "10.0.0.1" },
    });
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": { "name": "big" }, "spec": { "ingress": rules },
    });
    let objects = json!({ "apiVersion": "v1", "kind": "List", "items": [pod, policy] });
    let cluster = viaduct_kubernetes::decode_manifest(&objects.to_string()).expect("valid");
    let policies = Arc::new(crate::policies(&cluster, "a"));
    PolicyRules::new(&policies, &[]).ruleset().table.script()
}

/// Counts the lines and the set elements that `rules` add to the script.
fn size(rules: &Value) -> usize {
    let count = |text: String| text.lines().count() + text.matches(", ").count();
    count(script(rules)) - count(script(&json!([])))
}

#[test]
fn peers_and_ports_add_up() {
    let blocks = size(&json!([{ "from": list(500, block), "ports": ports(500) }]));
    assert!((1_000..1_020).contains(&blocks), "{blocks}");
    let selectors = size(&json!([{ "from": list(500, selector), "ports": ports(500) }]));
    assert!((500..520).contains(&selectors), "{selectors}");
}

#[test]
fn an_exception_costs_one_element() {
    // As prefixes, the gaps between these addresses would need about 100 elements each.
    let except = list(500, |n| format!("2001:db8:{n:x}::1/128").into());
    let peer = json!({ "ipBlock": { "cidr": "2001:db8::/32", "except": except } });
    let from = json!([peer, block(1), block(2), block(3), block(4)]);
    let size = size(&json!([{ "from": from, "ports": ports(10) }]));
    assert!((500..550).contains(&size), "{size}");
}

#[test]
fn many_rules_share_their_port_list() {
    let rules = list(100, |n| json!({ "from": [selector(n)], "ports": ports(2) }));
    let script = script(&rules);
    assert_eq!(script.matches("1 . 1000, 1 . 1002").count(), 1, "{script}");
    let lookups = script.lines().filter(|it| it.contains("@policy_ports"));
    assert_eq!(lookups.count(), 400);
}

/// The kernel's time to write a table grows with its sets multiplied by its rules.
#[test]
fn selectors_and_single_ports_need_no_sets_of_their_own() {
    let sets = |rules: &Value| script(rules).matches(" set policy_").count();
    let rule =
        |n| json!({ "from": [selector(n)], "ports": [{ "port": 80 }, { "port": 1000 + n }] });
    assert_eq!(sets(&list(100, rule)), sets(&json!([])));
}
