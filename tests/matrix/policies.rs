//! The policies of a combination. Those with domain names allow the external host only by name.

use std::time::Duration;

use serde_json::{Value, json};

use super::axes::Policy;
use super::cluster::Cluster;
use super::model::{
    Client, Family, HIGH_PORT, HOST_PORT, Nic, OPEN_PORT, OUTSIDE, SPECIAL_PODS, Service, pod_index,
};
use crate::common::{KUBE_DNS, SMALL, Transport, name_of, wait_for};

const CLIENTS: [&str; 2] = ["app", "near"];

fn selected_pods() -> Value {
    json!({ "matchExpressions": [{ "key": "app", "operator": "NotIn", "values": ["denied"] }] })
}

fn open_ports(entry: impl Fn(&str, u16) -> Value) -> Value {
    let open = [53, OPEN_PORT, HIGH_PORT, HOST_PORT].into_iter();
    (open.chain(Service::ALL.map(Service::node_port)))
        .flat_map(|port| ["TCP", "UDP"].map(|it| entry(it, port)))
        .collect()
}

fn network_policy(kind: Policy) -> Value {
    let ports = open_ports(|protocol, port| json!({ "protocol": protocol, "port": port }));
    let peers = json!([
        { "ipBlock": { "cidr": "192.0.2.0/24" } }, { "ipBlock": { "cidr": "fd00:98::/31" } },
        { "ipBlock": { "cidr": "198.51.100.0/24" } }, { "podSelector": selected_pods() },
    ]);
    let mut policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": { "name": "ports", "namespace": "shop" },
        "spec": { "podSelector": selected_pods(), "ingress": [{ "from": peers, "ports": ports }] },
    });
    if kind != Policy::Ingress {
        policy["spec"]["egress"] = json!([{ "to": peers, "ports": ports }]);
    }
    if kind == Policy::Domains {
        let peers = &mut policy["spec"]["egress"][0]["to"];
        peers[0]["ipBlock"]["except"] = json!(["192.0.2.50/32"]);
        peers[1]["ipBlock"]["except"] = json!(["fd00:99::50/128"]);
    }
    policy
}

fn domain_policy() -> Value {
    let ports = open_ports(
        |protocol, port| json!({ protocol.to_lowercase(): { "destinationPort": { "number": port } } }),
    );
    json!({
        "apiVersion": "policy.networking.k8s.io/v1beta1", "kind": "ClusterNetworkPolicy",
        "metadata": { "name": "names" },
        "spec": {
            "tier": "Admin", "priority": 1,
            "subject": { "pods": { "namespaceSelector": {}, "podSelector": selected_pods() } },
            "egress": [{ "action": "Accept", "to": [{ "domainNames": ["*.a.test"] }], "protocols": ports }],
        },
    })
}

fn cilium_policy() -> Value {
    let ports =
        open_ports(|protocol, port| json!({ "protocol": protocol, "port": port.to_string() }));
    let rule = |key: &str, peers: Value| json!({ key: peers, "toPorts": [{ "ports": ports }] });
    json!({
        "apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy",
        "metadata": { "name": "ports", "namespace": "shop" },
        "spec": {
            "endpointSelector": selected_pods(),
            "ingress": [
                rule("fromEndpoints", json!([selected_pods()])),
                rule("fromEntities", json!(["host", "remote-node", "world"])),
            ],
            "egress": [
                rule("toEndpoints", json!([selected_pods()])),
                rule("toEntities", json!(["host", "remote-node"])),
                rule("toFQDNs", json!([{ "matchPattern": "*.a.test" }])),
            ],
        },
    })
}

impl Cluster {
    /// Isolates every pod but `denied`, and waits until both nodes enforce that.
    pub(super) fn add_policy(&mut self) {
        let policy = match self.combination.policy() {
            Policy::Cilium => cilium_policy().to_string(),
            kind @ Policy::Domains => {
                format!("---\n{}\n---\n{}\n", network_policy(kind), domain_policy())
            }
            kind => network_policy(kind).to_string(),
        };
        self.topology.bed.manifest("policy.yaml", &policy);
        for (agent, pods) in self.topology.agents.iter().zip([2, 3]) {
            wait_for("the policy", || agent.status().isolated == pods);
        }
        self.has_policy = true;
        if matches!(self.combination.policy(), Policy::Cilium | Policy::Domains) {
            self.resolve_outside();
        }
    }

    /// Lets the clients resolve the external host, at a DNS pod on each node. They do so only once,
    /// so the addresses must survive the event.
    fn resolve_outside(&self) {
        let servers = SPECIAL_PODS.map(|it| &self.topology.pods[pod_index(it)]);
        let _running = servers.map(|it| it.namespace.name_server());
        self.topology.bed.write_kube_dns(&servers);
        self.await_agents();
        for client in CLIENTS {
            (self.namespace(Client::Host)).await_dns_proxy(&Family::V4.pod(client).to_string());
            let pod = &self.topology.pods[pod_index(client)].namespace;
            for (family, server) in Family::BOTH.into_iter().zip(KUBE_DNS) {
                let outside = family.node(OUTSIDE, Nic::Underlay);
                let mut early =
                    (pod.flow(Transport::Tcp, (outside, OPEN_PORT).into(), 0)).expect("a route");
                assert!(
                    early
                        .exchange([SMALL; 2], Duration::from_millis(100))
                        .is_err()
                );
                drop(early);
                // The proxy picks a server at random, so a long series covers all of them.
                let name = name_of(&outside.to_string(), "a.test");
                wait_for(
                    &format!("{client}'s queries in {}", self.combination),
                    || {
                        let mut series = [Transport::Udp, Transport::Tcp].repeat(16).into_iter();
                        series.all(|it| pod.lookup(it, server, &name).is_ok_and(|it| it.0 == 0))
                    },
                );
            }
        }
    }
}
