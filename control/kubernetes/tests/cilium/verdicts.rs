//! Tests the verdicts of rules, tiers, domain names and references.

use std::sync::Arc;

use viaduct_kubernetes::decode_manifest;
use viaduct_model::Admission;
use viaduct_policy::{PolicyCompiler, policies};

use crate::{OBJECTS, check, cluster, egress, group, policy, reached, reaches};

fn cluster_policy(tier: &str, action: &str, peer: &str) -> String {
    format!(
        "---\napiVersion: policy.networking.k8s.io/v1beta1\nkind: ClusterNetworkPolicy\n\
         metadata: {{name: one}}\nspec: {{tier: {tier}, priority: 1, subject: {{namespaces: {{}}}}, \
         egress: [{{action: {action}, to: [{{{peer}}}]}}]}}\n"
    )
}

#[test]
fn rules_have_ciliums_meaning_or_fail_closed() {
    let lines = include_str!("cases.txt").lines();
    for line in lines.filter(|it| !it.starts_with('#')) {
        let cells: Vec<_> = line.split('|').map(str::trim).collect();
        check(&policy(cells[2]), cells[0], cells[1]);
    }
}

#[test]
fn domain_names_only_accept_and_span_labels() {
    for (action, names, peers, report) in [
        ("Accept", "'*.Example.com.'", "all", ""),
        ("Accept", "'*.a.b.example.com', example.com", "", ""),
        ("Accept", "'a.*.example.com', '*'", "", "accepts nothing"),
        ("Accept", "'a b', a.b.example.com", "all", "accepts nothing"),
        ("Pass", "other.com", "", "denies all"),
    ] {
        let admin = cluster_policy("Admin", action, &format!("domainNames: [{names}]"));
        check(&(admin + &egress("{}")), peers, report);
    }
}

#[test]
fn cilium_policies_share_the_tier_of_network_policies() {
    let additive = policy(
        "spec: {@, enableDefaultDeny: {egress: false}, \
         egress: [{toEndpoints: [{}]}], egressDeny: [{toEntities: [host]}]}",
    );
    // cilium#20550: an `ipBlock` matches the API server on a node.
    let standard = "---\napiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
        metadata: {name: one, namespace: shop}\n\
        spec: {egress: [{to: [{ipBlock: {cidr: 192.0.2.0/30}}]}]}\n";
    let all = "networks: [0.0.0.0/0]";
    for (other, peers) in [
        (standard.to_owned(), "web remote"),
        (
            cluster_policy("Admin", "Pass", all) + standard,
            "web remote",
        ),
        (cluster_policy("Admin", "Accept", all), "all"),
        (cluster_policy("Baseline", "Deny", all), "web"),
    ] {
        check(&(other + &additive), peers, "");
    }
}

#[test]
fn the_nodes_dns_server_counts_as_the_dns_pods() {
    let server = [169, 254, 20, 10];
    for (rules, expected) in [
        ("egress: [{toEntities: [host]}]", [false, true]),
        ("egress: [{toEntities: [world]}]", [false, false]),
        (
            "egress: [{toEndpoints: [{matchLabels: {io.kubernetes.pod.namespace: kube-system, c: d}}]}]",
            [true, false],
        ),
        (
            "egress: [{toEndpoints: [{matchLabels: {io.kubernetes.pod.namespace: kube-system, \
             io.cilium.k8s.policy.serviceaccount: coredns}}]}]",
            [true, false],
        ),
        (
            "egress: [{toServices: [{k8sService: {serviceName: kube-dns}}]}]",
            [true, false],
        ),
        ("egress: [{toCIDR: [169.254.20.10/32]}]", [true, false]),
        (
            "egress: [{toEntities: [host], toPorts: [{ports: [{port: '53'}]}]}]",
            [true, false],
        ),
        (
            "egress: [{toEndpoints: [{matchLabels: {io.kubernetes.pod.namespace: kube-system, c: e}}]}]",
            [false, false],
        ),
        (
            "egress: [{toEntities: [all]}], \
             egressDeny: [{toEntities: [host], toPorts: [{ports: [{port: '53'}]}]}]",
            [true, true],
        ),
        (
            "egress: [{toEntities: [cluster]}], egressDeny: [{toEntities: [host, world]}]",
            [true, false],
        ),
    ] {
        let mut cluster = cluster(&policy(&format!("spec: {{@, {rules}}}")));
        cluster.name_servers = Arc::new([server.into()]);
        assert_eq!(
            [53, 80].map(|it| reaches(&cluster, server, it)),
            expected,
            "{rules}"
        );
    }
}

#[test]
fn references_follow_their_objects() {
    let rules = egress(
        "{toEntities: [kube-apiserver, ingress]}, {toCIDRSet: [{cidrGroupRef: lan}]}, \
         {toEndpoints: [{matchLabels: {io.cilium.k8s.policy.serviceaccount: new}}]}",
    );
    let mut text = [OBJECTS, &rules, &group("198.51.100.0/24")].concat();
    let (mut admission, mut compiler) = (Admission::default(), PolicyCompiler::default());
    for (from, to, peers) in [
        ("", "", "proxy remote"),
        ("[192.0.2.2]", "[192.0.2.1]", "proxy host"),
        ("selector: {app: proxy}", "selector: {app: new}", "host"),
        ("198.51.100.0", "192.0.2.0", "host world"),
        ("address: 192.0.2.2", "address: 192.0.2.50", "host remote"),
        (
            "1.3}",
            "1.3}, spec: {serviceAccountName: new}",
            "web host remote",
        ),
        // Both Nodes have one address, and then only the second.
        (
            "address: 192.0.2.1",
            "address: 192.0.2.50",
            "web host remote",
        ),
        ("address: 192.0.2.50", "address: 192.0.2.2", "web host"),
    ] {
        text = text.replacen(from, to, 1);
        let mut cluster = decode_manifest(&text).expect("valid");
        admission.apply(&mut cluster);
        assert_eq!(reached(&cluster), peers, "{to}");
        assert_eq!(*compiler.update(&cluster, "a"), policies(&cluster, "a"));
    }
}
