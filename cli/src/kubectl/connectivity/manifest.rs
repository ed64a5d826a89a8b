//! Builds the Kubernetes objects of the connectivity test.

use serde_json::{Value, json};

use crate::kubectl::agents::AgentPod;
use crate::probe::{ProbeMode, ProbeSpec};

/// The port on which test pods listen.
pub(super) const PORT: u16 = 5300;
/// The port of the test Service.
pub(super) const SERVICE_PORT: u16 = 80;
/// The name of the Service that the connectivity test creates. The test pods that back the Service
/// use the same string as their role name.
pub(super) const SERVICE: &str = "one";
/// The container name in test pods.
pub(super) const CONTAINER: &str = "probe";
/// The `activeDeadlineSeconds` of the test pods. This deadline stops the pods even if the test
/// never cleans up.
const POD_LIFETIME_SECS: u32 = 1800;

/// Returns the name of the test pod with `role` on node number `node`.
pub(super) fn pod_name(role: &str, node: usize) -> String {
    format!("{role}-{node}")
}

/// Returns all test objects as a Kubernetes `List`. Each node gets two pods, with the roles `one`
/// and `two`. The `one` pod is a backend of the Service and has a hostPort. The first node also
/// gets a `closed` pod, whose NetworkPolicy denies traffic from the `two` pods.
pub(super) fn manifest(namespace: &str, nodes: &[AgentPod], host_port: u16) -> Value {
    let mut items = vec![
        json!({
            "apiVersion": "v1", "kind": "Namespace",
            "metadata": { "name": namespace, "labels": {
                "app.kubernetes.io/managed-by": "viaduct-connectivity",
                // The other Pod Security levels forbid hostPorts.
                "pod-security.kubernetes.io/enforce": "privileged",
            }},
        }),
        // The namespace's default ServiceAccount may not exist yet when the pods are created.
        json!({
            "apiVersion": "v1", "kind": "ServiceAccount", "automountServiceAccountToken": false,
            "metadata": { "name": CONTAINER, "namespace": namespace },
        }),
        // Create the policy before the pod that it selects, so that the pod is isolated from the
        // start.
        json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": { "name": "closed", "namespace": namespace },
            "spec": {
                "podSelector": { "matchLabels": { "role": "closed" } }, "policyTypes": ["Ingress"],
                "ingress": [{
                    "from": [{ "podSelector": { "matchLabels": { "role": "one" } } }],
                    "ports": [{ "protocol": "TCP", "port": PORT }],
                }],
            },
        }),
        json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": { "name": SERVICE, "namespace": namespace },
            "spec": {
                "type": "NodePort", "ipFamilyPolicy": "PreferDualStack", "selector": { "role": "one" },
                "ports": [
                    { "name": "tcp", "protocol": "TCP", "port": SERVICE_PORT, "targetPort": PORT },
                    { "name": "udp", "protocol": "UDP", "port": SERVICE_PORT, "targetPort": PORT },
                ],
            },
        }),
    ];
    for (number, node) in (1..).zip(nodes) {
        items.push(pod(namespace, "one", number, node, Some(host_port)));
        items.push(pod(namespace, "two", number, node, None));
        if number == 1 {
            items.push(pod(namespace, "closed", number, node, None));
        }
    }
    json!({ "apiVersion": "v1", "kind": "List", "items": items })
}

fn pod(
    namespace: &str,
    role: &str,
    number: usize,
    agent: &AgentPod,
    host_port: Option<u16>,
) -> Value {
    let name = pod_name(role, number);
    let port = PORT.to_string();
    let mut port_of_pod = json!({ "containerPort": PORT });
    if let Some(host_port) = host_port {
        port_of_pod["hostPort"] = host_port.into();
    }
    let itself = ProbeSpec {
        to: "127.0.0.1".into(),
        port: PORT,
        how: ProbeMode::Tcp,
        v6: false,
        patience_ms: 2000,
    };
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": { "name": name, "namespace": namespace, "labels": { "role": role } },
        "spec": {
            "nodeName": agent.node, "serviceAccountName": CONTAINER, "enableServiceLinks": false,
            "terminationGracePeriodSeconds": 1, "activeDeadlineSeconds": POD_LIFETIME_SECS, "restartPolicy": "Never",
            "tolerations": [{ "operator": "Exists" }],
            "containers": [{
                "name": CONTAINER, "image": agent.image, "imagePullPolicy": "IfNotPresent",
                "command": ["viaduct"], "args": ["probe", "serve", "--port", port, "--name", name],
                "ports": [port_of_pod],
                // Use an exec probe, because a TCP probe from the kubelet would depend on the
                // network under test.
                "readinessProbe": {
                    "exec": { "command": ["viaduct", "probe", "ask", json!([itself]).to_string()] },
                    "periodSeconds": 1, "timeoutSeconds": 10,
                },
                "resources": { "requests": { "cpu": "10m", "memory": "16Mi" } },
                "securityContext": {
                    "allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true, "capabilities": { "drop": ["ALL"] },
                    "seccompProfile": { "type": "RuntimeDefault" },
                },
            }],
        },
    })
}
