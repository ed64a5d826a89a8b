//! Tests the meaning of Cilium's policies and of domain names, from manifests to verdicts.

mod limits;
mod snat;
mod stored;
mod verdicts;

use viaduct_ir::{DnsAccess, Protocol};
use viaduct_kubernetes::decode_manifest;
use viaduct_model::{Admission, Cluster};
use viaduct_policy::{Connection, ConnectionEnd, policies, why};

const OBJECTS: &str = "
apiVersion: v1
kind: PodList
items:
- metadata: {name: db, namespace: shop}
  spec: {containers: [{ports: [{name: http, containerPort: 80}]}]}
  status: {podIP: 10.0.1.2}
- {metadata: {name: web, namespace: shop}, status: {podIP: 10.0.1.3}}
- {metadata: {name: dns, namespace: kube-system, labels: {k8s-app: kube-dns, a: b, c: d}}, status: {podIP: 10.0.1.4}}
- {metadata: {name: proxy, namespace: viaduct, labels: {app: proxy}}, status: {podIP: 10.0.1.5}}
---
apiVersion: v1
kind: NodeList
items:
- metadata: {name: a, labels: {role: control}}
  spec: {podCIDRs: [10.0.1.0/24]}
  status: {addresses: [{type: InternalIP, address: 192.0.2.1}]}
- metadata: {name: b, labels: {role: control}}
  status: {addresses: [{type: InternalIP, address: 192.0.2.2}]}
---
apiVersion: v1
kind: ServiceList
items:
- {metadata: {name: kube-dns, namespace: kube-system}, spec: {selector: {k8s-app: kube-dns, a: b}}}
- {metadata: {name: viaduct-ingress, namespace: viaduct}, spec: {selector: {app: proxy}}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSliceList
items:
- metadata: {name: dns, namespace: kube-system, labels: {kubernetes.io/service-name: kube-dns}}
  addressType: IPv4
  endpoints: [{addresses: [10.0.1.4]}]
- metadata: {name: kubernetes, labels: {kubernetes.io/service-name: kubernetes}}
  addressType: IPv4
  endpoints: [{addresses: [192.0.2.2]}]
";
const DB: [u8; 4] = [10, 0, 1, 2];
const PEERS: [(&str, [u8; 4]); 7] = [
    ("web", [10, 0, 1, 3]),
    ("dns", [10, 0, 1, 4]),
    ("proxy", [10, 0, 1, 5]),
    ("unknown-pod", [10, 0, 1, 9]),
    ("host", [192, 0, 2, 1]),
    ("remote", [192, 0, 2, 2]),
    ("world", [192, 0, 2, 50]),
];

/// Returns a policy with `fields`, which are written as in `cases.txt`.
fn policy(fields: &str) -> String {
    let scope = if fields.contains('!') {
        "Clusterwide"
    } else {
        ""
    };
    let fields = fields.replace('!', "").replace('@', "endpointSelector: {}");
    format!(
        "---\n{{apiVersion: cilium.io/v2, kind: Cilium{scope}NetworkPolicy, \
         metadata: {{name: one, namespace: shop}}, {fields}}}\n"
    )
}

fn egress(rules: &str) -> String {
    policy(&format!("spec: {{@, egress: [{rules}]}}"))
}

fn group(cidrs: &str) -> String {
    format!(
        "---\napiVersion: cilium.io/v2\nkind: CiliumCIDRGroup\nmetadata: {{name: lan}}\n\
         spec: {{externalCIDRs: [{cidrs}]}}\n"
    )
}

fn cluster(more: &str) -> Cluster {
    let mut cluster = decode_manifest(&format!("{OBJECTS}{more}")).expect(more);
    Admission::default().apply(&mut cluster);
    cluster
}

/// Returns whether `why` lets `db` connect. Asserts that the compiled rules agree.
fn reaches(cluster: &Cluster, peer: [u8; 4], port: u16) -> bool {
    let [from, to] = [DB, peer].map(|it| ConnectionEnd::resolve(it.into(), cluster));
    let compiled = policies(cluster, "a");
    let rules = compiled
        .isolated
        .get(&from.address)
        .and_then(|it| it.egress.as_ref());
    let access = rules.map(|it| it.dns_access(&compiled.sets, Protocol::Tcp, (peer, port).into()));
    let is_allowed = access != Some(DnsAccess::Denied);
    let mut connection = Connection {
        from,
        to,
        port: Some((Protocol::Tcp, port)),
        names: Vec::new(),
    };
    assert_eq!(why(cluster, &connection, |_| false)[0].allows(), is_allowed);
    connection.names.push("a.b.example.com".into());
    why(cluster, &connection, |_| false)[0].allows()
}

fn reached(cluster: &Cluster) -> String {
    let peers = PEERS.iter().filter(|it| reaches(cluster, it.1, 80));
    match peers.map(|it| it.0).collect::<Vec<_>>() {
        all if all.len() == PEERS.len() => "all".to_owned(),
        some => some.join(" "),
    }
}

#[track_caller]
fn check(manifest: &str, peers: &str, report: &str) {
    let cluster = cluster(manifest);
    assert_eq!(reached(&cluster), peers, "{manifest:.500}");
    let mut problems = cluster.policy_problems(true);
    problems.extend(cluster.cilium_selector_problems("default"));
    let problems: String = problems.iter().map(ToString::to_string).collect();
    assert!(
        problems.contains(report) && problems.is_empty() == report.is_empty(),
        "{manifest:.500}: {problems}"
    );
}
