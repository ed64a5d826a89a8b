//! Tests policies that are read from a cache.

use std::fs;

use viaduct_kubernetes::{
    ClusterCacheFile, ManifestConsumer, ManifestDirectory, Manifests, OptionalApi,
    read_cluster_cache,
};
use viaduct_model::{Admission, Cluster};

use crate::{OBJECTS, cluster, egress, group, policy, reached};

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
        let start = |text: &str, cache: &str, is_on: bool| {
            fs::write(root.path().join("all.yaml"), [OBJECTS, text].concat()).expect("written");
            let directory = ManifestDirectory {
                cache: Some(root.path().join(cache)),
                ..root.path().to_owned().into()
            };
            let consumer = ManifestConsumer {
                node: "a".to_owned(),
                services: false,
                policies: true,
                apis: Vec::from_iter(is_on.then_some(OptionalApi::CiliumPolicies)),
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
        include_str!("../../../../tests/compat/version-4.cluster"),
    )
    .expect("written");
    for file in [new, old] {
        let (mut cluster, _) = read_cluster_cache(&file).expect("a cache");
        Admission::default().apply(&mut cluster);
        assert_eq!(reached(&cluster), "proxy remote world");
    }
}
