//! Tests of egress policies in manifest files.

use std::fs;

use super::{
    ManifestConsumer, ManifestDirectory, Manifests, Site, assert_reports, load, problems, replaced,
};
use crate::optional_api::OptionalApi::{CiliumPolicies, EgressPolicies};

const EGRESS: &str = "\
apiVersion: cilium.io/v2
kind: CiliumEgressGatewayPolicy
metadata: {name: partner}
spec:
  selectors:
  - podSelector: {matchLabels: {app: web}}
  destinationCIDRs: [192.0.2.0/24]
  egressGateway: {nodeSelector: {}, egressIP: 198.51.100.1}
";

#[test]
fn rejected_policy_keeps_its_last_good_version_or_drops() {
    for (from, to, destinations) in [("100.1", "100.256", 1), ("0/24]", "0/24", 2)] {
        let mut site = Site::new();
        site.write("file.yaml", EGRESS);
        let good = site.start();
        assert_eq!(problems(&good), "");
        assert_eq!(good.cluster.egress.policies.len(), 1);
        site.write("file.yaml", replaced(EGRESS, from, to));
        assert_eq!(site.start().cluster.egress, good.cluster.egress);
        let state = site.reboot();
        assert_reports(&state, "file.yaml:");
        assert_reports(&state, "the traffic that it may select is dropped");
        let stand_in = state.cluster.egress.policies.values().next();
        let stand_in = stand_in.expect("a stand-in");
        assert!(stand_in.gateways.is_empty());
        assert_eq!(stand_in.destinations.len(), destinations);
    }
}

#[test]
fn rejected_pod_is_isolated() {
    let pod = "apiVersion: v1\nkind: Pod\nmetadata: {name: new, labels: [a]}\n";
    assert!(load(pod).cluster.cluster_policies.is_empty());
    let state = load(format!("{EGRESS}---\n{pod}"));
    assert_eq!(state.cluster.cluster_policies.len(), 1);
}

#[test]
fn policy_is_reported_while_the_key_is_off() {
    let site = Site::new();
    site.write("file.yaml", EGRESS);
    let consumer = ManifestConsumer {
        node: "a".to_owned(),
        services: false,
        policies: true,
        apis: vec![CiliumPolicies],
    };
    let state = Manifests::open(site.path("").into(), consumer).state();
    assert!(state.cluster.egress.policies.is_empty());
    assert_reports(&state, "`egress_gateways` is off");
}

#[test]
fn cache_that_lacks_an_enforced_kind_does_not_replace_an_unreadable_file() {
    for api in [CiliumPolicies, EgressPolicies] {
        let mut site = Site::new();
        site.write("file.yaml", EGRESS);
        let directory = ManifestDirectory {
            cache: Some(site.cache()),
            ..ManifestDirectory::from(site.path(""))
        };
        let consumer = ManifestConsumer {
            node: "a".to_owned(),
            services: true,
            policies: true,
            apis: vec![api],
        };
        Manifests::open(directory, consumer).save();
        fs::remove_file(site.path("file.yaml")).expect("removed");
        fs::create_dir(site.path("file.yaml")).expect("a directory");
        for _ in 0..2 {
            assert_reports(&site.start(), "all pods are isolated");
        }
    }
}
