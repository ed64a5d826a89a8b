//! The Kubernetes objects of the systems that have a policy or a Service.

use std::fs;

use anyhow::Context;
use serde_json::{Value, json};

use crate::node::BenchNode;
use crate::testbed::{CLUSTER_IP, REMOTE_POD};
use crate::traffic::PORT;

/// Returns a policy that allows only the generator's port, to and from the remote pod.
pub(super) fn policy() -> Value {
    let peers = json!([{"podSelector": {"matchLabels": {"app": "remote"}}}]);
    let ports = json!([{"protocol": "UDP", "port": PORT}]);
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "local", "namespace": "default"},
        "spec": {
            "podSelector": {"matchLabels": {"app": "local"}},
            "policyTypes": ["Ingress", "Egress"],
            "ingress": [{"from": peers, "ports": ports}],
            "egress": [{"to": peers, "ports": ports}],
        },
    })
}

/// Returns a UDP Service whose backend is the remote pod.
pub(super) fn service() -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "remote", "namespace": "default"},
        "spec": {
            "clusterIP": CLUSTER_IP,
            "selector": {"app": "remote"},
            "ports": [{"protocol": "UDP", "port": PORT}],
        },
    })
}

/// Writes `object` and the remote pod to a directory. Returns the configuration that loads them.
pub(super) fn write(node: &BenchNode, object: &Value) -> anyhow::Result<String> {
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "remote", "namespace": "default", "labels": {"app": "remote"}},
        "spec": {"nodeName": "remote"},
        "status": {"podIPs": [{"ip": REMOTE_POD}]},
    });
    let list = json!({"apiVersion": "v1", "kind": "List", "items": [pod, object]});
    let directory = node.directory.join("manifests");
    fs::create_dir(&directory)
        .and_then(|()| fs::write(directory.join("objects.json"), list.to_string()))
        .context("cannot write the manifests")?;
    Ok(format!(
        "kubernetes.manifests = \"{}\"\nkubernetes.services = true\npods.labels.app = \"local\"",
        directory.display()
    ))
}
