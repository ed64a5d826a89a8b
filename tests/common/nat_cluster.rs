//! A topology for tests of NAT on the fast path.

use std::fmt::Write as _;

use viaduct_api::ports::PortState;

pub use super::service_topology::SERVICE;
use super::{Namespace, Node, Pod, Process, TestAgent, Testbed, VtepAnnotation, wait_for};

/// The first node's addresses.
pub const NODE: [&str; 2] = ["192.0.2.1", "fd00:99::1"];
/// The keys that turn Services on, with DNAT for all clients.
pub const SERVICES: &str = "services = true\nservices_at_connect = false\n";

/// Two nodes with the NodePort Service `shop/web`, and an external host.
pub struct NatCluster {
    pub bed: Testbed,
    pub nodes: [Node; 2],
    /// Two pods on the first node, and one on the second.
    pub pods: [Pod; 3],
    pub agents: [TestAgent; 2],
    pub outside: Namespace,
    /// The servers in the last two pods.
    pub servers: [Process; 2],
}

impl NatCluster {
    /// Builds the cluster, with the second pod as the backend. `keys` are the agents' lines in
    /// `[kubernetes]`, and `serve` starts a server in a pod of the given name.
    pub fn new(keys: &str, serve: impl Fn(&Namespace, &str) -> Process) -> Self {
        let mut bed = Testbed::new();
        let nodes = [bed.node(1, 1), bed.node(2, 1)];
        let [a, b] = &nodes;
        let pods = [
            bed.pod(a, "app", 2),
            bed.pod(a, "near", 3),
            bed.pod(b, "far", 2),
        ];
        let outside = bed.node(50, 1).namespace;
        let objects = [1, 2].map(|n| {
            bed.dual_stack_node(n, VtepAnnotation::Viaduct)
                + &format!("  - {{type: InternalIP, address: 'fd00:99::{n}'}}\n")
        });
        bed.manifest("nodes.yaml", &objects.join("---\n"));
        let [v4, v6] = SERVICE;
        bed.manifest(
            "service.yaml",
            &format!(
                "apiVersion: v1\nkind: Service\nmetadata: {{name: web, namespace: shop}}\n\
                 spec: {{clusterIPs: [{v4}, '{v6}'], ports: [{{name: tcp, port: 80, nodePort: 30080}}, \
                 {{name: udp, protocol: UDP, port: 80, nodePort: 30081}}]}}\n"
            ),
        );
        set_endpoints(&bed, &[&pods[1]]);
        let servers = [(&pods[1], "near"), (&pods[2], "far")].map(|(pod, name)| {
            let mut server = serve(&pod.namespace, name);
            assert_eq!(server.line(), "ready");
            server
        });
        let agents = [
            bed.service_agent_with(a, &[&pods[0], &pods[1]], keys),
            bed.service_agent_with(b, &[&pods[2]], keys),
        ];
        agents[0].await_routes(&[2]);
        agents[1].await_routes(&[1]);
        nodes.iter().for_each(Node::add_default_routes);
        Self {
            bed,
            nodes,
            pods,
            agents,
            outside,
            servers,
        }
    }

    /// Makes these pods the Service's backends, and waits until the first node uses them.
    pub fn use_backends(&self, pods: &[&Pod]) {
        set_endpoints(&self.bed, pods);
        wait_for("the backends", || self.has_backends(pods));
        self.await_datapath();
    }

    /// Returns whether the first node's rules have exactly these backends.
    pub fn has_backends(&self, pods: &[&Pod]) -> bool {
        let host = &self.nodes[0].namespace;
        let backends = host.run("nft list map inet viaduct backends");
        self.pods.iter().all(|pod| {
            let is_wanted = pods.iter().any(|it| it.v4() == pod.v4());
            backends.contains(&format!("{} . 8080", pod.v4())) == is_wanted
        })
    }

    /// Waits until the first agent has passed its installed rules on to the fast path. It reloads
    /// only after that.
    pub fn await_datapath(&self) {
        self.agents[0].reload(|text| text);
    }

    /// Isolates all pods in both directions, except for traffic to `port`. Waits until that applies.
    pub fn allow_only_port(&self, port: u16) {
        let pods = self.pods.iter().map(|pod| self.bed.pod_object(pod, "any"));
        self.bed.manifest("pods.yaml", &pods.collect::<String>());
        let rule = format!("[{{ports: [{{port: {port}}}, {{protocol: UDP, port: {port}}}]}}]");
        let policy = format!(
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: one, namespace: shop}}\n\
             spec: {{podSelector: {{}}, ingress: {rule}, egress: {rule}}}\n"
        );
        self.bed.manifest("policy.yaml", &policy);
        for ((agent, node), count) in self.agents.iter().zip(&self.nodes).zip([2, 1]) {
            wait_for("the policy", || {
                let pods = agent.ports().ports.into_iter();
                let table = node.namespace.run("nft list table inet viaduct");
                let mut rules = table.lines().filter(|it| !it.contains("10.244."));
                pods.filter(|it| it.state == PortState::Kernel).count() == count
                    && rules.any(|it| it.contains(&format!(" {port}")))
            });
            agent.reload(|text| text);
        }
    }

    /// Adds a client behind the external host, which forwards at most 1,300 bytes to it.
    pub fn client_behind_small_mtu(&mut self) -> Namespace {
        let home = self.bed.client_behind_small_mtu(&self.outside);
        self.nodes[0]
            .namespace
            .run("ip route add 198.51.100.0/24 via 192.0.2.50");
        home
    }
}

/// Makes these pods the Service's backends.
pub fn set_endpoints(bed: &Testbed, pods: &[&Pod]) {
    let mut text = String::new();
    for (family, of) in [("IPv4", Pod::v4 as fn(&Pod) -> String), ("IPv6", Pod::v6)] {
        let all = pods.iter().map(|pod| {
            let node = bed.node_name(pod.n);
            format!("{{addresses: ['{}'], nodeName: {node}}}", of(pod))
        });
        let all: Vec<_> = all.collect();
        let _ = write!(
            text,
            "---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
             metadata: {{name: web-{}, namespace: shop, labels: {{kubernetes.io/service-name: web}}}}\n\
             addressType: {family}\nports: [{{name: tcp, port: 8080}}, {{name: udp, protocol: UDP, port: 8080}}]\nendpoints: [{}]\n",
            family.to_lowercase(),
            all.join(", ")
        );
    }
    bed.manifest("slices.yaml", &text);
}

/// Adds an nftables table to the node that drops forwarded packets which match `matches`.
pub fn drop_forwarded(node: &Node, matches: &str) {
    let host = &node.namespace;
    host.run("nft add table inet test");
    host.run("nft add chain inet test forward { type filter hook forward priority 0; }");
    host.run(&format!("nft add rule inet test forward {matches} drop"));
}
