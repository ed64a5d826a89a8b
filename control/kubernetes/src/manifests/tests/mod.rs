//! Tests of a manifests directory, from its files to the resulting state.

mod egress;
mod formats;
mod recovery;
mod services;
mod validation;
mod warnings;

use std::fs;
use std::path::PathBuf;

use tempfile::TempDir;
use viaduct_policy::policies;

use super::{ManifestCheck, ManifestConsumer, ManifestDirectory, Manifests};
use crate::optional_api::OptionalApi;
use crate::state::ClusterState;

const PODS: &str = "\
apiVersion: v1
kind: PodList
items:
- {metadata: {name: db, namespace: shop, labels: {app: db}}, status: {podIP: 10.0.0.1}}
- {metadata: {name: web, namespace: shop, labels: {app: web}}, status: {podIP: 10.0.0.2}}
- {metadata: {name: vault, namespace: bank, labels: {app: db}}, status: {podIP: 10.0.0.3}}
";

/// A NetworkPolicy that allows the pod `web` to connect to port 5432 of the pod `db`.
const POLICY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: db
  namespace: shop
spec:
  podSelector:
    matchLabels: {app: db}
  policyTypes: [Ingress]
  ingress:
  - from:
    - podSelector: {matchLabels: {app: web}}
    ports:
    - port: 5432
";

/// A node with a manifests directory and a cache.
struct Site {
    root: TempDir,
    prefixes: &'static [&'static str],
    apis: Vec<OptionalApi>,
    manifests: Option<Manifests>,
}

impl Site {
    /// Creates a test node whose manifest directory holds the [`PODS`] manifest.
    fn new() -> Self {
        let site = Self {
            root: tempfile::tempdir().expect("a directory"),
            prefixes: &[],
            apis: vec![OptionalApi::CiliumPolicies, OptionalApi::EgressPolicies],
            manifests: None,
        };
        fs::create_dir(site.path("")).expect("a directory");
        site.write("pods.yaml", PODS);
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join("manifests").join(name)
    }

    fn cache(&self) -> PathBuf {
        self.root.path().join("cache")
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.path("new"), content).expect("written");
        fs::rename(self.path("new"), self.path(name)).expect("renamed");
    }

    /// Starts or restarts the agent.
    fn start(&mut self) -> ClusterState {
        let directory = ManifestDirectory {
            path: self.path(""),
            service_prefixes: self
                .prefixes
                .iter()
                .map(|it| it.parse().expect("a CIDR"))
                .collect(),
            cache: Some(self.cache()),
            refusals: None,
        };
        let purpose = ManifestConsumer {
            node: "a".to_owned(),
            services: true,
            policies: true,
            apis: self.apis.clone(),
        };
        self.manifests = Some(Manifests::open(directory, purpose));
        self.state()
    }

    /// Deletes the manifest cache, then starts or restarts the agent.
    fn reboot(&mut self) -> ClusterState {
        let _ = fs::remove_dir_all(self.cache());
        self.start()
    }

    fn poll(&mut self) -> bool {
        self.manifests.as_mut().expect("started").poll()
    }

    fn state(&mut self) -> ClusterState {
        let manifests = self.manifests.as_mut().expect("started");
        let state = manifests.state();
        manifests.save();
        state
    }

    /// Changes a file while the agent runs.
    fn edit(&mut self, name: &str, content: impl AsRef<[u8]>) -> ClusterState {
        self.write(name, content);
        assert!(!self.poll(), "the file may still be changing");
        assert!(self.poll());
        self.state()
    }
}

/// Starts a new test node whose manifest directory holds [`PODS`] and one more file with `content`.
fn load(content: impl AsRef<[u8]>) -> ClusterState {
    let mut site = Site::new();
    site.write("file.yaml", content);
    site.start()
}

/// Lists the pods that `web` cannot reach on TCP port 80.
fn isolated(state: &ClusterState) -> String {
    let compiled = policies(&state.cluster, "a");
    let pods = state.cluster.pods.iter().filter(|(_, pod)| {
        let isolation = compiled.isolated.get(&pod.addresses[0]);
        isolation
            .and_then(|it| it.ingress.as_ref())
            .is_some_and(|rules| {
                !rules.accepts(
                    &compiled.sets,
                    [10, 0, 0, 2].into(),
                    viaduct_ir::Protocol::Tcp,
                    80,
                )
            })
    });
    pods.map(|(name, _)| &*name.name)
        .collect::<Vec<_>>()
        .join(" ")
}

/// Returns all problems, one per line.
fn problems(state: &ClusterState) -> String {
    let objects = state.object_problems.iter().map(ToString::to_string);
    let all: Vec<_> = state.problems.iter().cloned().chain(objects).collect();
    all.join("\n")
}

#[track_caller]
fn assert_reports(state: &ClusterState, expected: &str) {
    let problems = problems(state);
    assert!(
        problems.contains(expected),
        "no {expected:?} in:\n{problems}"
    );
}

#[track_caller]
fn replaced(text: &str, from: &str, to: &str) -> String {
    assert!(text.contains(from), "no {from:?} in {text}");
    text.replacen(from, to, 1)
}
