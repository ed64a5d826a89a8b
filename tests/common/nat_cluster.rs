//! A topology for tests of NAT on the fast path.

use viaduct_api::interfaces::InterfaceState;

use super::service_topology::{PODS, backend, write_service, write_slices};
pub use super::service_topology::{SERVICE, set_endpoints};
use super::{AgentSetup, Namespace, Node, Pod, Topology, TopologyBuilder, wait_for};

/// The first node's addresses.
pub const NODE: [&str; 2] = ["192.0.2.1", "fd00:99::1"];
/// The keys that turn Services on, with DNAT for all clients.
pub const SERVICES: &str = "services = true\nsocket_lb = false\n";

impl Topology<3> {
    /// Starts two nodes with [`PODS`] and the NodePort Service `shop/web`. The second pod is the
    /// backend, and runs no server. `keys` are the agents' lines in `[kubernetes]`.
    pub fn nat(keys: &str) -> Self {
        Self::nat_with(&AgentSetup {
            more: keys,
            ..AgentSetup::default()
        })
    }

    /// Like [`nat`](Self::nat), with the keys in `setup.more`.
    pub fn nat_with(setup: &AgentSetup<'_>) -> Self {
        let hosts = TopologyBuilder::new().without_pod_objects();
        write_service(&hosts.bed, "", "nodePort: 30081, ");
        write_slices(&hosts.bed, &[backend(1, 3)]);
        hosts.start(PODS, setup)
    }

    /// Starts a server in the last two pods. `serve` gets a pod's namespace and name.
    pub fn start_backends<T>(&self, serve: impl Fn(&Namespace, &str) -> T) -> [T; 2] {
        [1, 2].map(|pod| serve(&self.pods[pod].namespace, PODS[pod].1))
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
                let pods = agent.interfaces().interfaces.into_iter();
                let table = node.namespace.agent_table();
                let mut rules = table.lines().filter(|it| !it.contains("10.244."));
                pods.filter(|it| it.state == InterfaceState::Kernel).count() == count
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

/// Adds an nftables table to the node that drops forwarded packets which match `matches`.
pub fn drop_forwarded(node: &Node, matches: &str) {
    let host = &node.namespace;
    host.run("nft add table inet test");
    host.run("nft add chain inet test forward { type filter hook forward priority 0; }");
    host.run(&format!("nft add rule inet test forward {matches} drop"));
}
