//! Tests policies and references that exceed a size limit.

use std::sync::Arc;

use viaduct_kubernetes::decode_manifest;
use viaduct_model::{Admission, Cluster, Endpoint, EndpointSlice, ObjectName};
use viaduct_policy::{PolicyCompiler, policies};

use crate::{OBJECTS, check, cluster, egress, group, policy, reached, reaches};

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
