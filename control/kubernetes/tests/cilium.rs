//! Tests the meaning of Cilium's policies and of domain names, from manifests to verdicts.

use std::fs;
use std::net::IpAddr;
use std::sync::Arc;

use viaduct_ir::{DnsAccess, Protocol};
use viaduct_kubernetes::{
    ClusterCacheFile, ManifestConsumer, ManifestDirectory, Manifests, decode_manifest,
    read_cluster_cache,
};
use viaduct_model::{Admission, Cluster, Endpoint, EndpointSlice, ObjectName};
use viaduct_policy::{Connection, ConnectionEnd, PolicyCompiler, policies, why};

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

/// Returns a policy with `fields`, which are written as in `cilium_cases.txt`.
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

fn cluster_policy(tier: &str, action: &str, peer: &str) -> String {
    format!(
        "---\napiVersion: policy.networking.k8s.io/v1beta1\nkind: ClusterNetworkPolicy\n\
         metadata: {{name: one}}\nspec: {{tier: {tier}, priority: 1, subject: {{namespaces: {{}}}}, \
         egress: [{{action: {action}, to: [{{{peer}}}]}}]}}\n"
    )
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

#[test]
fn rules_have_ciliums_meaning_or_fail_closed() {
    let lines = include_str!("cilium_cases.txt").lines();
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

#[test]
fn oversized_policies_fail_closed() {
    for (rule, item, limit, unit) in [
        ("%", "{}", 999, "policy rules"),
        ("%", "{toFQDNs: [{matchName: a}]}", 100, "rules with domain"),
        ("{toFQDNs: [%]}", "{matchName: a}", 2_500, "domain names"),
        ("{toFQDNs: [%]}", "{matchPattern: 'a*'}", 250, "wildcards"),
        ("{toEntities: [%]}", "kube-apiserver", 250, "references"),
        ("{toCIDRSet: [%]}", "{cidrGroupRef: lan}", 125, "CIDRs"),
    ] {
        for (count, peers, report) in [(limit, "all", ""), (limit + 1, "", unit)] {
            let rules = rule.replace('%', &vec![item; count].join(", "));
            let rules = egress(&format!("{{toEntities: [all]}}, {rules}"));
            check(&(rules + &group(&["'::1'"; 200].join(", "))), peers, report);
        }
    }
    let denials = "{}, ".repeat(1_001);
    let spec =
        format!("! spec: {{@, enableDefaultDeny: {{egress: false}}, egressDeny: [{denials}]}}");
    check(&policy(&spec), "", "deny everything");
}

#[test]
fn a_broken_manifest_keeps_its_last_version_or_fails_closed() {
    let valid = group("198.51.100.0/24")
        + &policy(
            "spec: {@, egress: [{toEntities: [world]}], egressDeny: [{toCIDRSet: [{cidrGroupRef: lan}]}]}",
        );
    for (from, to) in [
        ("toEntities", "toEntitys"),
        ("egressDeny", "egresDeny"),
        ("[world]", "[world"),
        ("v2, ", "v1, "),
        ("spec: {end", "spek: {end"),
        ("0/24", "0/42"),
    ] {
        let root = tempfile::tempdir().expect("a directory");
        let start = |text: &str, cache: &str, cilium_policies| {
            fs::write(root.path().join("all.yaml"), [OBJECTS, text].concat()).expect("written");
            let directory = ManifestDirectory {
                cache: Some(root.path().join(cache)),
                ..root.path().to_owned().into()
            };
            let consumer = ManifestConsumer {
                node: "a".to_owned(),
                services: false,
                policies: true,
                cilium_policies,
                egress_gateways: false,
                host_policies: false,
            };
            let mut manifests = Manifests::open(directory, consumer);
            let state = manifests.state();
            manifests.save();
            assert_eq!(
                state.problems.is_empty() && state.object_problems.is_empty(),
                text == valid,
                "{to}"
            );
            let mut cluster = Cluster::clone(&state.cluster);
            Admission::default().apply(&mut cluster);
            reached(&cluster)
        };
        let broken = valid.replace(from, to);
        assert_eq!(start(&valid, "cache", true), "world");
        assert_eq!(start(&broken, "cache", true), "world", "{to}");
        assert_eq!(start(&broken, "empty", true), "", "{to}");
        assert_eq!(start(&broken, "cache", false), "all", "{to}");
    }
}

/// Also covers cilium#23978: the API servers are known right after a restart.
#[test]
fn version_4_of_the_cache_holds_ciliums_objects() {
    let objects = [
        egress("{toEntities: [kube-apiserver, ingress]}, {toFQDNs: [{matchName: a.com}]}"),
        policy("! spec: {@, egress: [{toCIDRSet: [{cidrGroupRef: lan}]}]}"),
        group("192.0.2.0/24"),
    ];
    let directory = tempfile::tempdir().expect("a directory");
    let [new, old] = ["new", "old"].map(|it| directory.path().join(it));
    ClusterCacheFile::new(&new).update(&cluster(&objects.concat()), 1, true);
    fs::write(
        &old,
        include_str!("../../../tests/compat/version-4.cluster"),
    )
    .expect("written");
    for file in [new, old] {
        let (mut cluster, _) = read_cluster_cache(&file).expect("a cache");
        Admission::default().apply(&mut cluster);
        assert_eq!(reached(&cluster), "proxy remote world");
    }
}

/// Returns the objects with `policy`, and a selectorless Service `big` in `namespace`.
fn with_big_service(policy: &str, namespace: &str, endpoints: u32) -> Cluster {
    let mut cluster = decode_manifest(&format!("{OBJECTS}{policy}")).expect("valid");
    let [namespace, name] = [namespace, "big"].map(Arc::from);
    let name = ObjectName { namespace, name };
    let mut slice = EndpointSlice::clone(cluster.slices.values().next().expect("a slice"));
    let endpoints = (0..endpoints).map(|it| Endpoint {
        address: it.to_be_bytes().into(),
        ..slice.endpoints[0].clone()
    });
    (slice.endpoints, slice.service) = (endpoints.collect(), "big".into());
    cluster.slices.insert(name.clone(), slice.into());
    cluster.services.insert(name, Arc::default());
    cluster
}

#[test]
fn only_admitted_policies_copy_endpoints() {
    let one = egress("{toServices: [{k8sService: {serviceName: big}}]}");
    let all: Vec<_> = (0..2_000)
        .map(|it| one.replace("one", &format!("p{it:04}")))
        .collect();
    let mut source = with_big_service(&all.concat(), "shop", 24_000);
    let mut admission = Admission::default();
    for _ in 0..2 {
        let mut cluster = source.clone();
        admission.apply(&mut cluster);
        let rules = cluster.cilium.policies().flat_map(|it| it.1.rules());
        assert_eq!(rules.map(|it| it.resolved.len()).sum::<usize>(), 96_000);
        assert_eq!(
            cluster.refused_policies().count(),
            source.policy_count() - 4
        );
        source.cilium.namespaced = source.cilium.namespaced.without_min().1;
    }
}

#[test]
fn a_policy_whose_references_grow_displaces_no_other() {
    let with_first = |first: &str| {
        let services = [first, "big", "big", "big", "big"].into_iter().enumerate();
        let policies = services.map(|(number, service)| {
            let rule = "{toServices: [{k8sService: {serviceName: %}}]}".replace('%', service);
            egress(&rule).replace("one", &format!("p{number}"))
        });
        with_big_service(&policies.collect::<String>(), "shop", 24_000)
    };
    let mut admission = Admission::resume(with_first("missing"));
    for _ in 0..2 {
        let mut cluster = with_first("big");
        admission.apply(&mut cluster);
        let refused = cluster.refused_policies().map(|it| it.object.to_string());
        assert_eq!(refused.collect::<Vec<_>>(), ["CiliumNetworkPolicy shop/p0"]);
        admission = Admission::resume(cluster);
    }
}

#[test]
fn another_namespace_cannot_get_a_policy_refused() {
    let all = "[{toServices: [{k8sServiceSelector: {selector: {}}}]}]";
    for (spec, peers) in [
        ("spec: {@, egress: %}", "dns"),
        (
            "! spec: {@, egress: [{toEntities: [cluster, world]}], egressDeny: %}",
            "web host remote world",
        ),
    ] {
        let mut cluster = with_big_service(&policy(&spec.replace('%', all)), "viaduct", 99_975);
        Admission::default().apply(&mut cluster);
        assert_eq!(reached(&cluster), peers);
        let problems = cluster.policy_problems(true);
        assert!(matches!(&problems[..], [it] if it.cause.contains("namespace viaduct")));
    }
}

#[test]
fn the_specs_of_a_refused_policy_are_merged() {
    for (namespace, peers) in [("shop", ""), ("bank", "all")] {
        let spec =
            "{endpointSelector: {matchLabels: {io.kubernetes.pod.namespace: %}}, egress: [{}]}";
        let specs: Vec<_> = (0..1_001)
            .map(|it| spec.replace('%', &format!("{namespace}, app: a{it}")))
            .collect();
        let cluster = cluster(&policy(&format!("! specs: [{}]", specs.join(", "))));
        assert!(cluster.cilium.policies().map(|it| it.1.specs.len()).eq([1]));
        assert_eq!(reached(&cluster), peers);
    }
}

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
fn deny_rules_over_the_budget_share_one_set_that_tracks_the_endpoints() {
    let services = ["{k8sService: {serviceName: big}}"; 100].join(", ");
    let rule = format!("{{toServices: [{services}]}}");
    let spec =
        format!("spec: {{@, egress: [{{toEntities: [all]}}], egressDeny: [{rule}, {rule}]}}");
    let (mut admission, mut compiler) = (Admission::default(), PolicyCompiler::default());
    for (count, sets) in [(600, 1), (601, 1), (599, 1), (5, 0)] {
        let mut cluster = with_big_service(&policy(&spec), "bank", count);
        admission.apply(&mut cluster);
        assert!(!reaches(&cluster, (count - 1).to_be_bytes(), 80));
        assert!(reaches(&cluster, count.to_be_bytes(), 80));
        let rules = compiler.update(&cluster, "a");
        assert_eq!(*rules, policies(&cluster, "a"));
        assert_eq!(
            rules.sets.values().filter(|it| it.len() > 500).count(),
            sets
        );
    }
}

#[test]
fn prefixes_replace_an_oversized_set_of_denied_endpoints() {
    let services = ["{k8sService: {serviceName: big}}"; 200].join(", ");
    let deny = format!("[{{toServices: [{services}]}}]");
    let spec = format!("spec: {{@, egress: [{{toEntities: [all]}}], egressDeny: {deny}}}");
    let (mut cluster, mut admission) = (
        with_big_service(&policy(&spec), "bank", 600),
        Admission::default(),
    );
    admission.apply(&mut cluster.clone());
    // The set would also hold the endpoints of a Service that the rule does not name.
    let slices = with_big_service("", "bank", 250_000).slices;
    let (name, slice) = slices
        .iter()
        .find(|it| &*it.0.name == "big")
        .expect("a slice");
    let (mut name, mut slice) = (name.clone(), EndpointSlice::clone(slice));
    (name.name, slice.service) = ("other".into(), "other".into());
    cluster.slices.insert(name, slice.into());
    admission.apply(&mut cluster);
    assert!(
        policies(&cluster, "a")
            .sets
            .values()
            .all(|it| it.len() < 500)
    );
    for (address, is_allowed) in [(1_u32, false), (599, false), (608, true)] {
        assert_eq!(reaches(&cluster, address.to_be_bytes(), 80), is_allowed);
    }
}

#[test]
fn gateway_addresses_follow_other_nodes_settings_and_pods() {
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
    let states = [("false", "9"), ("true", "9"), ("true", "1")];
    for (rules, expected) in [
        (ip_block("192.0.2.3/32"), [false, true, false]),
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
            let accepts = ingress.accepts(&all.sets, [10, 0, 3, 1].into(), Protocol::Tcp, 80);
            assert_eq!(accepts, expected[state], "{state} {rules}");
        }
    }
}
