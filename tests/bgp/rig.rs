//! Configurations, objects and queries that the BGP tests share.

use std::fs;

use serde_json::Value;
use viaduct_api::bgp::BgpSession;

use crate::common::{TestAgent, Testbed, wait_for};

/// The prefixes of the Service that [`service`] writes for the number 7.
pub(super) const WEB: [&str; 2] = ["203.0.113.7/32", "2001:db8:7::7/128"];

/// Continues `[kubernetes]`. The pool is outside the nodes' subnet, and nothing answers ARP for it.
pub(crate) const POOL: &str = "services = true\n[load_balancer]\nlayer2 = false\n\
    [[load_balancer.pools]]\nname = 'routed'\naddresses = ['203.0.113.0/25', '2001:db8:7::/64']\n";

/// Returns the table of a peer in AS 65000.
pub(crate) fn peer(address: &str, my_asn: u32, keys: &str) -> String {
    format!(
        "[[bgp.peers]]\nmy_asn = {my_asn}\npeer_asn = 65000\npeer_address = '{address}'\n{keys}\n"
    )
}

/// Writes a dual-stack Service with the label `app: NAME`, whose addresses end in `n`.
pub(super) fn service(bed: &Testbed, name: &str, n: u8, policy: &str) {
    let text = format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, namespace: shop, \
         labels: {{app: {name}}}, annotations: {{viaduct/addresses: '203.0.113.{n},2001:db8:7::{n}'}}}}\n\
         spec: {{type: LoadBalancer, clusterIPs: [10.96.0.{n}, 'fd00:96::{n}'], \
         externalTrafficPolicy: {policy}, ports: [{{port: 80}}]}}\n"
    );
    bed.manifest(&format!("{name}.yaml"), &text);
}

/// Changes the Node object of node N.
pub(crate) fn edit_node(bed: &Testbed, n: usize, change: impl FnOnce(&mut Value)) {
    let text = fs::read_to_string(bed.manifests().join("nodes.yaml")).expect("the Nodes");
    let mut documents: Vec<_> = text.split("---\n").map(str::to_owned).collect();
    let mut node = serde_json::from_str(&documents[n]).expect("JSON");
    change(&mut node);
    documents[n] = format!("{node}\n");
    bed.manifest("nodes.yaml", &documents.join("---\n"));
}

pub(crate) fn sessions(agent: &TestAgent) -> Vec<BgpSession> {
    agent.status().bgp.expect("BGP is on")
}

/// Waits until the agent has sessions, and all are established.
pub(crate) fn await_established(agent: &TestAgent) {
    wait_for(&format!("the sessions of {}", agent.name), || {
        let all = sessions(agent);
        !all.is_empty() && all.iter().all(|it| it.established)
    });
}

/// Waits for a BGP problem that contains `text`.
pub(super) fn await_problem(agent: &TestAgent, text: &str) {
    wait_for(text, || {
        let mut problems = agent.status().problems.into_iter();
        problems.any(|it| it.subject == "bgp" && !it.not_ready && it.text.contains(text))
    });
}
