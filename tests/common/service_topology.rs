//! A topology with a load-balanced Kubernetes Service and its backends.

use std::fmt::Write as _;

use super::{
    AddressEchoServer, Namespace, Node, Pod, TestAgent, TestAttachMode, Testbed, VtepAnnotation,
    address_echo_server,
};

/// The ClusterIPs of the Service `shop/web`.
pub const SERVICE: [&str; 2] = ["10.96.0.10", "fd00:96::10"];

/// Two nodes and a Service with a backend on each.
pub struct ServiceTopology {
    pub bed: Testbed,
    pub nodes: [Node; 2],
    /// Three pods: a client on the first node, a backend on the first node, and a backend on the
    /// second node.
    pub pods: [Pod; 3],
    pub agents: [TestAgent; 2],
    pub outside: Namespace,
    _servers: [AddressEchoServer; 2],
}

impl ServiceTopology {
    /// Builds the topology. `extra` adds fields to the spec of the Service `shop/web`.
    pub fn new(extra: &str) -> Self {
        let mut bed = Testbed::new();
        let nodes = [bed.node(1, 1), bed.node(2, 1)];
        let [a, b] = &nodes;
        let pods = [
            bed.pod(a, "app", 2),
            bed.pod(a, "near", 3),
            bed.pod(b, "far", 2),
        ];
        let outside = bed.node(50, 1).namespace;
        let objects = [1, 2].map(|n| bed.dual_stack_node(n, VtepAnnotation::Viaduct));
        bed.manifest("nodes.yaml", &objects.join("---\n"));
        let [v4, v6] = SERVICE;
        bed.manifest(
            "service.yaml",
            &format!(
                "apiVersion: v1\nkind: Service\nmetadata: {{name: web, namespace: shop}}\n\
                 spec: {{clusterIPs: [{v4}, '{v6}'], {extra}\
                 ports: [{{name: web, port: 80, nodePort: 30080}}, {{name: udp, protocol: UDP, port: 80}}]}}\n"
            ),
        );
        let servers = [
            address_echo_server(&pods[1].namespace),
            address_echo_server(&pods[2].namespace),
        ];
        write_pod_slices(&bed, &[&pods[1], &pods[2]]);
        let agents = [
            bed.service_agent(a, &[&pods[0], &pods[1]]),
            bed.service_agent(b, &[&pods[2]]),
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
            _servers: servers,
        }
    }

    /// Replaces the Service's backends with these pods.
    pub fn set_backends(&self, pods: &[&Pod]) {
        write_pod_slices(&self.bed, pods);
    }

    /// Replaces the Service's backends. Each has an IPv4 address, an IPv6 address and a node
    /// number.
    pub fn set_endpoints(&self, backends: &[([String; 2], u8)]) {
        write_slices(&self.bed, backends);
    }
}

fn write_pod_slices(bed: &Testbed, pods: &[&Pod]) {
    let pods = pods.iter().map(|pod| ([pod.v4(), pod.v6()], pod.n));
    write_slices(bed, &pods.collect::<Vec<_>>());
}

/// Writes one EndpointSlice per address family. Each backend has two addresses and a node number.
fn write_slices(bed: &Testbed, backends: &[([String; 2], u8)]) {
    let mut text = String::new();
    for (index, family) in ["IPv4", "IPv6"].into_iter().enumerate() {
        let mut endpoints = String::new();
        for (addresses, n) in backends {
            let (address, node) = (&addresses[index], bed.node_name(*n));
            let _ = writeln!(
                endpoints,
                "- {{addresses: ['{address}'], nodeName: {node}}}"
            );
        }
        let _ = write!(
            text,
            "---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
             metadata: {{name: web-{}, namespace: shop, labels: {{kubernetes.io/service-name: web}}}}\n\
             addressType: {family}\nports: [{{name: web, port: 8080}}, {{name: udp, protocol: UDP, port: 8080}}]\nendpoints:\n{endpoints}",
            family.to_lowercase()
        );
    }
    bed.manifest("slices.yaml", &text);
}

/// Returns the source address that a backend sees when a pod on node 1 connects to `service`. If
/// the agent attaches tc programs to pods, this is the pod's own address. In XDP mode, it is the
/// node's overlay address.
pub fn expected_source(pod: &Pod, service: &str) -> String {
    let follows = TestAttachMode::from_env() != TestAttachMode::Xdp;
    match (service.contains(':'), follows) {
        (false, true) => pod.v4(),
        (true, true) => pod.v6(),
        (false, false) => "10.244.1.0".to_owned(),
        (true, false) => "fd00:10:244:1::".to_owned(),
    }
}
