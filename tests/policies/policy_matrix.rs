//! Tests that real connections between nine pods match the compiled policies, on every datapath.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use viaduct_api::interfaces::{InterfaceState, TrafficCounters};
use viaduct_ir::Protocol;
use viaduct_policy::policies;

use crate::common::{
    AgentSetup, Flows, Node, Pod, Server, TestAgent, TestAttachMode, Testbed, Transport,
    VtepAnnotation, socket_address, wait_for,
};
use crate::policies::policy_engines::{allows, list};

/// Nine pods in three namespaces on two nodes. Each pod tries to connect to all others.
struct PolicyMatrix {
    bed: Testbed,
    nodes: [Node; 2],
    pods: Vec<Pod>,
    _servers: Vec<Server>,
}

/// The network policies of `PolicyMatrix`, whose pods are in the namespaces `x`, `y` and `z`. The
/// policy in `x` allows ingress from some pods of `y`. The policy in `y` allows egress only to `z`.
/// The policy in `z` matches enough addresses to need nftables sets. An Admin-tier policy is
/// evaluated before all three.
const MATRIX_POLICIES: &str = r#"[
    {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "some", "namespace": "x"},
     "spec": {"podSelector": {"matchLabels": {"app": "a"}}, "ingress": [{"ports": [{"port": 80}, {"port": 81, "protocol": "UDP"}],
        "from": [{"namespaceSelector": {"matchLabels": {"team": "y"}}, "podSelector": {"matchLabels": {"app": "b"}}}, {"podSelector": {}}]}]}},
    {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "out", "namespace": "y"},
     "spec": {"podSelector": {"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["b"]}]}, "policyTypes": ["Egress"],
        "egress": [{"to": [{"namespaceSelector": {"matchLabels": {"team": "z"}}}]}]}},
    {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "blocks", "namespace": "z"},
     "spec": {"podSelector": {"matchLabels": {"app": "b"}}, "ingress": [{"ports": [{"port": 81}, {"port": 80, "protocol": "UDP"}],
        "from": [{"ipBlock": {"cidr": "10.244.0.0/16", "except": ["10.244.1.0/30"]}}, {"ipBlock": {"cidr": "fd00:10:244:2::/64"}}]},
        {"ports": [{"port": 1, "endPort": 80}], "from": [{"ipBlock": {"cidr": "10.244.2.0/24", "except": ["10.244.2.3/32"]}}, {"ipBlock": {"cidr": "10.244.2.4/32"}},
            {"ipBlock": {"cidr": "fd00:10:244::/48", "except": ["fd00:10:244:2::4/127"]}}]}]}},
    {"apiVersion": "policy.networking.k8s.io/v1beta1", "kind": "ClusterNetworkPolicy", "metadata": {"name": "first"},
     "spec": {"tier": "Admin", "priority": 1, "subject": {"pods": {"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "c"}}}},
        "ingress": [{"action": "Deny", "from": [{"namespaces": {"matchLabels": {"team": "x"}}}], "protocols": [{"tcp": {"destinationPort": {"number": 80}}}]}],
        "egress": [{"action": "Accept", "to": [{"namespaces": {"matchLabels": {"team": "x"}}}]}]}}
]"#;

impl PolicyMatrix {
    fn new() -> Self {
        let mut bed = Testbed::new();
        let nodes = [bed.node(1, 1), bed.node(2, 1)];
        let names = ["x", "y", "z"].map(|team| ["a", "b", "c"].map(|app| (team, app)));
        let (mut pods, mut objects) = (Vec::new(), Vec::new());
        for (index, (team, app)) in names.into_iter().flatten().enumerate() {
            let node = &nodes[index % 2];
            let host = 2 + u8::try_from(index / 2).expect("few");
            let pod = bed.pod(node, &format!("{team}{app}"), host);
            objects.push(json!({
                "apiVersion": "v1", "kind": "Pod",
                "metadata": { "name": app, "namespace": team, "labels": { "app": app } },
                "spec": { "nodeName": bed.node_name(node.n) },
                "status": { "podIPs": [{ "ip": pod.v4() }, { "ip": pod.v6() }] },
            }));
            pods.push(pod);
        }
        objects.extend(["x", "y", "z"].map(|team| {
            json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": team, "labels": { "team": team } } })
        }));
        objects.extend(serde_json::from_str::<Vec<Value>>(MATRIX_POLICIES).expect("JSON"));
        bed.manifest("objects.json", &list(objects));
        let objects = [1, 2].map(|n| bed.dual_stack_node(n, VtepAnnotation::Viaduct));
        bed.manifest("nodes.yaml", &objects.join("---\n"));
        let servers = pods.iter().map(|it| it.namespace.serve("pod", &[80, 81]));
        Self {
            _servers: servers.collect(),
            bed,
            nodes,
            pods,
        }
    }

    /// Returns, for each pod, the connections that the compiled policies allow it to open.
    fn expected_connections(&self) -> Vec<BTreeSet<String>> {
        let directory = self.bed.manifests();
        let read = |file: &str| std::fs::read_to_string(directory.join(file)).expect("a manifest");
        let all = format!("{}\n---\n{}", read("objects.json"), read("nodes.yaml"));
        let cluster = viaduct_kubernetes::decode_manifest(&all).expect("a valid manifest");
        let found = [1, 2].map(|n| policies(&cluster, &self.bed.node_name(n)));
        let of = |pod: &Pod| [pod.v4(), pod.v6()].map(|it| it.parse().expect("an address"));
        let clients = self.pods.iter().map(|client| {
            let mut allowed = BTreeSet::new();
            for server in self
                .pods
                .iter()
                .filter(|it| it.interface != client.interface)
            {
                for ends in of(client).iter().zip(&of(server)) {
                    for (protocol, port) in [Protocol::Tcp, Protocol::Udp]
                        .into_iter()
                        .flat_map(|it| [(it, 80), (it, 81)])
                    {
                        if found
                            .iter()
                            .all(|it| allows(it, [ends.0, ends.1], protocol, port))
                        {
                            allowed.insert(format!("{protocol} {} {port}", ends.1));
                        }
                    }
                }
            }
            allowed
        });
        clients.collect()
    }

    /// Makes every pod connect to all other pods and send ten more rounds of requests. The result
    /// lists each pod's connections that got a reply to the last.
    fn probe_connections(&self) -> Vec<BTreeSet<String>> {
        let (mut flows, mut names) = (Flows::default(), Vec::new());
        for (index, own) in self.pods.iter().enumerate() {
            let others = self.pods.iter().filter(|it| it.interface != own.interface);
            for address in others.flat_map(|it| [it.v4(), it.v6()]) {
                for port in [80, 81] {
                    for (transport, protocol) in [(Transport::Tcp, "tcp"), (Transport::Udp, "udp")]
                    {
                        flows.open(&own.namespace, transport, socket_address(&address, port));
                        names.push((index, format!("{protocol} {address} {port}")));
                    }
                }
            }
        }
        let timeout = Duration::from_secs(5);
        let mut replies = flows.exchange(Duration::from_secs(1), timeout);
        for _ in 0..10 {
            replies = flows.exchange(Duration::ZERO, timeout);
        }
        let mut connections = vec![BTreeSet::new(); self.pods.len()];
        for ((index, name), _) in names.into_iter().zip(replies).filter(|it| it.1) {
            connections[index].insert(name);
        }
        connections
    }

    /// Returns the pods' packet counts, with one column per datapath: the fast path (eBPF
    /// programs), the workers (the agent's userspace threads, on AF_XDP), and the kernel fallback
    /// (the host's routing and nftables). Row 0 sums the pods without policies, and row 1 the pods
    /// that a policy selects.
    fn packets_by_datapath(&self, agents: &[TestAgent; 2]) -> [[u64; 3]; 2] {
        let mut sums = [[0; 3]; 2];
        for pod in &self.pods {
            let node_index = usize::from(pod.n) - 1;
            let interface = agents[node_index].interface(&pod.interface);
            let count = |of: TrafficCounters| of.rx_packets + of.tx_packets;
            let sum = &mut sums[usize::from(interface.state == InterfaceState::Kernel)];
            sum[0] += count(interface.fast_path.forwarded);
            sum[1] += count(interface.workers);
            // Only packets that the kernel delivers to a pod count on its host interface.
            sum[2] += self.nodes[node_index]
                .namespace
                .device_packets(&pod.interface)[0];
        }
        sums
    }
}

/// Checks that connectivity between nine pods matches the network policies on every datapath. The
/// test connects every pod to every other pod with real sockets.
#[test]
fn nine_pod_matrix_matches_the_policies_on_every_datapath() {
    let matrix = PolicyMatrix::new();
    let wanted = matrix.expected_connections();
    let count: usize = wanted.iter().map(BTreeSet::len).sum();
    assert!((100..500).contains(&count), "{count} of 576 are allowed");
    for attach_mode in [TestAttachMode::FastPath, TestAttachMode::Tc] {
        let manifests = matrix.bed.manifests();
        let more = format!(
            "[kubernetes]\nmanifests = \"{}\"\npolicies = true\n",
            manifests.display()
        );
        let setup = AgentSetup {
            attach_mode: Some(attach_mode),
            more: &more,
            ..AgentSetup::default()
        };
        let agents = matrix.nodes.each_ref().map(|node| {
            let pods: Vec<_> = matrix.pods.iter().filter(|it| it.n == node.n).collect();
            matrix.bed.agent_with(node, &pods, &[], &setup)
        });
        wait_for("connectivity to match the policies", || {
            matrix.probe_connections() == wanted
        });
        let before = matrix.packets_by_datapath(&agents);
        assert_eq!(matrix.probe_connections(), wanted);
        let after = matrix.packets_by_datapath(&agents);
        let [unenforced, enforced] =
            [0, 1].map(|at| [0, 1, 2].map(|path| after[at][path] - before[at][path]));
        println!(
            "{attach_mode:?}: fast path, workers and kernel forwarded {unenforced:?} for pods without policies, {enforced:?} for others"
        );
        if attach_mode == TestAttachMode::FastPath {
            assert!(unenforced[0] > 10 * unenforced[1], "{unenforced:?}");
            assert!(enforced[0] > enforced[2], "{enforced:?}");
        } else {
            assert!(unenforced[1] > 10 * unenforced[0], "{unenforced:?}");
            assert_eq!(enforced[..2], [0, 0], "only the kernel forwards them");
            assert!(enforced[2] > 0);
        }
    }
}
