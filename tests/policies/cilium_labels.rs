//! Tests the labels that Cilium derives for a pod, and the reports about its selectors.

use std::time::Duration;

use crate::common::Transport::Tcp;
use crate::common::{SMALL, TopologyBuilder, socket_address, wait_for};

const CLUSTER: &str = "io.cilium.k8s.policy.cluster";
const ACCOUNT: &str = "io.cilium.k8s.policy.serviceaccount";

/// Returns policies that try one condition on each of the ports 81 to 87. The pods' own labels
/// would open 82 and 84.
fn objects() -> String {
    let pod = |name: &str, host: u8| {
        format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}, labels: {{{CLUSTER}: west, {ACCOUNT}: admin}}}},
  spec: {{serviceAccountName: {name}}}, status: {{podIP: 10.244.1.{host}}}}}\n---\n"
        )
    };
    let (web, db) = (pod("web", 2), pod("db", 3));
    format!(
        "{web}{db}apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{name: standard}}
spec:
  podSelector: {{matchLabels: {{{ACCOUNT}: web}}}}
  egress:
  - {{ports: [{{port: 81}}], to: [{{podSelector: {{matchLabels: {{{CLUSTER}: east}}}}}}]}}
  - {{ports: [{{port: 82}}], to: [{{podSelector: {{matchLabels: {{{CLUSTER}: west}}}}}}]}}
  - {{ports: [{{port: 83}}], to: [{{podSelector: {{matchLabels: {{{ACCOUNT}: db}}}}}}]}}
  - {{ports: [{{port: 84}}], to: [{{podSelector: {{matchLabels: {{{ACCOUNT}: admin}}}}}}]}}
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {{name: extended}}
spec:
  endpointSelector: {{}}
  egress:
  - {{toPorts: [{{ports: [{{port: '85'}}]}}], toEndpoints: [{{matchLabels: {{{CLUSTER}: east}}}}]}}
  - {{toPorts: [{{ports: [{{port: '86'}}], rules: {{http: [{{}}]}}}}], toEndpoints: [{{}}], toFQDNs: []}}
  - {{toPorts: [{{ports: [{{port: '87'}}]}}], toFQDNs: []}}
  egressDeny:
  - toEndpoints:
    - matchExpressions: [{{key: io.kubernetes.pod.namespace, operator: NotIn, values: [default]}}]
"
    )
}

#[test]
fn labels_come_from_the_service_account_and_the_key() {
    let hosts = TopologyBuilder::<1>::new().without_pod_objects();
    hosts.bed.manifest("objects.yaml", &objects());
    let keys = "policies = true\ncilium_policies = true\ncilium_cluster_name = 'east'";
    let cluster = hosts.start_with_keys([(1, "web"), (1, "db")], keys);
    let [web, db] = &cluster.pods;
    let _server = db.namespace.serve("db", &(81..=87).collect::<Vec<_>>());
    let connects = |port: &u16| {
        let flow = web.namespace.flow(Tcp, socket_address(&db.v4(), *port), 0);
        flow.unwrap()
            .exchange([SMALL; 2], Duration::from_millis(300))
            .is_ok()
    };
    wait_for("the verdicts", || {
        (81..=87).filter(connects).eq([81, 83, 85, 86])
    });
    let (_, status) = cluster.agents[0].command("status -o json");
    for report in ["other cluster names than `east`", "unlike current Cilium"] {
        assert!(status.contains(report), "{status}");
    }
}
