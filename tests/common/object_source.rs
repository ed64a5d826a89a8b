//! Runs one test against manifests and against an API server.

use serde_json::{Value, json};

use super::api_server::ApiServer;
use super::{AgentSetup, Node, TestAgent, Testbed, local_api_config, pod_prefixes};

/// The source of one agent's Kubernetes objects.
pub enum ObjectSource {
    Manifests,
    Api(ApiServer),
}

impl ObjectSource {
    /// Starts the source and its agent. `keys` continues `[kubernetes]`.
    pub fn start(bed: &Testbed, node: &Node, uses_api: bool, keys: &str) -> (Self, TestAgent) {
        let object = json!({
            "apiVersion": "v1", "kind": "Node", "metadata": { "name": bed.node_name(node.n) },
            "spec": { "podCIDRs": pod_prefixes(node.n) },
        });
        if !uses_api {
            bed.manifest("nodes.yaml", &object.to_string());
            return (Self::Manifests, bed.service_agent_with(node, &[], keys));
        }
        let api = node.namespace.api_server(&json!({ "nodes": [object] }));
        let setup = AgentSetup {
            more: &(local_api_config(bed.directory.path()) + keys),
            ..AgentSetup::default()
        };
        (Self::Api(api), bed.agent_with(node, &[], &[], &setup))
    }

    /// Creates or updates an object of a `resource` such as `services`.
    pub fn put(&mut self, bed: &Testbed, resource: &str, object: &Value) {
        match self {
            Self::Manifests => {
                let name = object["metadata"]["name"].as_str().expect("a name");
                bed.manifest(&format!("{name}.json"), &object.to_string());
            }
            Self::Api(api) => api.apply(&json!({ resource: [object] })),
        }
    }
}
