//! Kubernetes objects from manifests and from the caches on disk, compiled to nftables rules.

use std::sync::Arc;

use ipnet::IpNet;
use viaduct_ir::{Policies, Services};
use viaduct_kubernetes::{
    ClusterCacheFile, ClusterState, ManifestCheck, ManifestConsumer, ManifestDirectory, Manifests,
    OptionalApi, read_cluster_cache,
};
use viaduct_model::{Admission, Cluster};
use viaduct_policy::ruleset::PolicyRules;
use viaduct_services::ruleset::ServiceRules;

use crate::{NODE, Scratch};

const MANIFEST: &str = "manifests/input.yaml";
/// A manifest with a syntax error, which leaves the cached objects in effect.
const BROKEN: &[u8] = b"{";

fn prefixes(texts: [&str; 2]) -> Vec<IpNet> {
    Vec::from(texts.map(|it| it.parse::<IpNet>().expect("a prefix")))
}

/// Applies the size limits, and compiles the Service and policy models.
fn compile(cluster: &Cluster) -> (Services, Arc<Policies>) {
    let mut cluster = cluster.clone();
    Admission::default().apply(&mut cluster);
    let services = viaduct_services::services(&cluster, NODE, true);
    (services, Arc::new(viaduct_policy::policies(&cluster, NODE)))
}

/// Builds the nftables rules for `cluster`. Asserts that their text is at most 1 MiB, plus 4 KiB
/// for each byte of `input`.
fn check_rules(cluster: &Cluster, input: &[u8]) {
    let (services, policies) = compile(cluster);
    let cluster_prefixes = prefixes(["10.244.0.0/16", "fd00:10:244::/48"]);
    let (nat, dsr) = (
        ServiceRules::new(&services, false),
        ServiceRules::new(&services, true),
    );
    let filter = PolicyRules::new(&policies, &cluster_prefixes);
    for script in [
        nat.ruleset().table.script(),
        dsr.ruleset().table.script(),
        filter.ruleset().table.script(),
    ] {
        let size = script.len();
        assert!(size <= (1 << 20) + (input.len() << 12), "{size} bytes");
    }
}

/// Reads the manifests and their cache as a starting agent does, and then updates the cache.
fn start(scratch: &Scratch) -> ClusterState {
    let directory = ManifestDirectory {
        path: scratch.path("manifests"),
        service_prefixes: prefixes(["10.96.0.0/16", "fd00:96::/108"]),
        cache: Some(scratch.path("cache")),
        refusals: None,
    };
    let consumer = ManifestConsumer {
        node: NODE.to_owned(),
        services: true,
        policies: true,
        apis: OptionalApi::ALL.into(),
    };
    let mut manifests = Manifests::open(directory, consumer);
    let state = manifests.state();
    manifests.save();
    state
}

/// Compiles a manifest to rules. Asserts that the agent reports a problem if validation finds an
/// error. Also asserts that a valid manifest stays in effect if it is broken during a restart.
pub(crate) fn check_manifest(data: &[u8]) -> bool {
    let scratch = Scratch::new();
    scratch.write(MANIFEST, data);
    let state = start(&scratch);
    check_rules(&state.cluster, data);
    if !state.problems.is_empty() || !state.object_problems.is_empty() {
        return false;
    }
    assert_eq!(ManifestCheck::of(MANIFEST, data).errors, [""; 0]);
    scratch.write(MANIFEST, BROKEN);
    assert_eq!(compile(&start(&scratch).cluster), compile(&state.cluster));
    !state.cluster.pods.is_empty()
}

/// Restores a broken manifest's objects from its cache entry, and compiles them to rules.
pub(crate) fn check_manifest_cache(data: &[u8]) -> bool {
    let scratch = Scratch::new();
    let index = br#"{"files": ["input.yaml"], "cluster_ips": {}}"#;
    scratch.write("cache/index-v1", index);
    scratch.write("cache/input.yaml", data);
    scratch.write(MANIFEST, BROKEN);
    let state = start(&scratch);
    assert!(!state.problems.is_empty(), "the manifest is broken");
    check_rules(&state.cluster, data);
    !state.cluster.pods.is_empty()
}

/// Compiles the objects in `NODE.cluster` to rules. Asserts that the objects survive a rewrite.
pub(crate) fn check_cluster_cache(data: &[u8]) -> bool {
    let scratch = Scratch::new();
    let file = scratch.write("node.cluster", data);
    let Some((cluster, at)) = read_cluster_cache(&file) else {
        return false;
    };
    check_rules(&cluster, data);
    let copy = scratch.path("copy.cluster");
    ClusterCacheFile::new(&copy).update(&cluster, at, true);
    assert_eq!(read_cluster_cache(&copy), Some((cluster, at)));
    true
}
