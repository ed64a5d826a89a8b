//! Tests the rules for clients that a node SNATs.

use std::net::IpAddr;

use viaduct_ir::Protocol;
use viaduct_policy::{PolicyCompiler, policies};

use crate::{DB, cluster, policy};

#[test]
fn snat_is_reported_only_where_it_widens_a_deny_rule() {
    let text = policy("spec: {@, ingressDeny: [{fromCIDR: [192.0.2.7/32]}]}")
        + "---
apiVersion: v1
kind: Service
metadata: {name: db, namespace: shop}
spec: {clusterIP: 10.96.0.9, type: NodePort, ports: [{nodePort: 30080, port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: db, namespace: shop, labels: {kubernetes.io/service-name: db}}
addressType: IPv4
ports: [{port: 80}]
endpoints: [{addresses: [10.0.1.2], targetRef: {kind: Pod, name: db, namespace: shop}}]
";
    for (from, to, count) in [
        ("", "", 1),
        ("ingressDeny", "ingress", 0),
        ("32]", "32], toPorts: [{ports: [{port: '80'}]}]", 1),
        (
            "32]",
            "32], toPorts: [{ports: [{port: '79'}, {port: '81'}]}]",
            0,
        ),
        (
            "32]",
            "32], toPorts: [{ports: [{port: '1', endPort: 99}]}]",
            1,
        ),
        (
            "32]",
            "32], toPorts: [{ports: [{port: '80', protocol: UDP}]}]",
            0,
        ),
        ("32]", "32], toPorts: [{ports: [{port: http}]}]", 1),
        ("32]", "32], toPorts: [{ports: [{port: admin}]}]", 0),
        ("32]", "32], icmps: [{fields: [{type: 8}]}]", 0),
        ("192.0.2.7/32", "0.0.0.0/0", 0),
        ("Selector: {}", "Selector: {matchLabels: {a: b}}", 0),
        ("one, namespace: shop", "one, namespace: bank", 0),
        ("NodePort,", "NodePort, externalTrafficPolicy: Local,", 0),
        ("type: NodePort, ports: [{nodePort: 30080, ", "ports: [{", 0),
    ] {
        let problems = cluster(&text.replacen(from, to, 1)).snat_problems();
        assert_eq!(problems.len(), count, "{to}");
    }
}

#[test]
fn gateway_addresses_follow_other_nodes_settings_and_pods() {
    check_snat_address(1);
}

#[test]
fn last_addresses_count_as_gateway_addresses() {
    check_snat_address(255);
}

/// Checks the verdicts on the address 10.0.3.`host`, to which node c may SNAT clients.
fn check_snat_address(host: u8) {
    let objects = r#"---
apiVersion: v1
kind: Node
metadata:
  name: c
  annotations:
    viaduct/vtep: '{"addresses":["192.0.2.3"],"vni":1,"mac":"02:00:00:00:00:03","snat_to_gateway":%}'
spec: {podCIDRs: [10.0.3.0/24]}
status: {addresses: [{type: InternalIP, address: 192.0.2.3}]}
---
{apiVersion: v1, kind: Pod, metadata: {name: odd}, spec: {nodeName: c}, status: {podIP: 10.0.3.@}}
"#;
    let ip_block = |block| {
        format!(
            "---\napiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
             metadata: {{name: one, namespace: shop}}\n\
             spec: {{ingress: [{{from: [{{ipBlock: {{cidr: {block}}}}}]}}]}}\n"
        )
    };
    let deny =
        "spec: {@, ingress: [{fromEntities: [all]}], ingressDeny: [{fromEntities: [world]}]}";
    // The setting on node c, and the last byte of its pod's address.
    let taken = host.to_string();
    let states = [("false", "9"), ("true", "9"), ("true", &*taken)];
    for (rules, expected) in [
        (ip_block("192.0.2.3/32"), [false, true, false]),
        (ip_block("10.0.3.254/32"), [false; 3]),
        (ip_block("10.0.3.0/30, except: [10.0.3.1/32]"), [false; 3]),
        (ip_block("10.0.0.0/8, except: [10.0.3.0/32]"), [false; 3]),
        (
            policy("spec: {@, ingress: [{fromEntities: [world]}]}"),
            [true, true, false],
        ),
        (policy(deny), [false; 3]),
    ] {
        let mut compiler = PolicyCompiler::default();
        for state in [0, 1, 2, 1, 0, 2] {
            let (setting, pod) = states[state];
            let cluster = cluster(&(objects.replace('%', setting).replace('@', pod) + &rules));
            let all = compiler.update(&cluster, "a");
            assert_eq!(*all, policies(&cluster, "a"));
            let ingress = all.isolated[&IpAddr::from(DB)]
                .ingress
                .as_ref()
                .expect("isolated");
            let accepts = ingress.accepts(&all.sets, [10, 0, 3, host].into(), Protocol::Tcp, 80);
            assert_eq!(accepts, expected[state], "{state} {rules}");
        }
    }
}
