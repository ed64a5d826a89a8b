//! Kubernetes objects as manifest files, and agents that read them.

use std::fs;
use std::path::PathBuf;

use super::{AgentSetup, CLUSTER, Node, Pod, TestAgent, Testbed, vtep_mac};

/// The CNI whose annotation format a Node object uses to describe the node's VTEP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VtepAnnotation {
    Viaduct,
    Flannel,
    Absent,
}

impl Testbed {
    /// The directory of the cluster's manifests.
    pub fn manifests(&self) -> PathBuf {
        let directory = self.directory.path().join("manifests");
        fs::create_dir_all(&directory).expect("a directory");
        directory
    }

    /// Returns the name of node N's Node object, which is also its agent's name.
    pub fn node_name(&self, n: u8) -> String {
        format!("{}-{n}", self.id)
    }

    /// The Node object of node N, with these podCIDRs.
    pub fn node_object(&self, n: u8, prefixes: &[&str], annotation: VtepAnnotation) -> String {
        let (name, mac) = (self.node_name(n), vtep_mac(n));
        let annotations = match annotation {
            VtepAnnotation::Viaduct => format!(
                "    viaduct/vtep: '{{\"addresses\":[\"192.0.2.{n}\",\"fd00:99::{n}\"],\"vni\":1,\"port\":8472,\"mac\":\"{mac}\"}}'\n"
            ),
            VtepAnnotation::Flannel => format!(
                "    flannel.alpha.coreos.com/backend-type: vxlan\n    \
                 flannel.alpha.coreos.com/public-ip: 192.0.2.{n}\n    \
                 flannel.alpha.coreos.com/backend-data: '{{\"VNI\":1,\"VtepMAC\":\"{mac}\"}}'\n"
            ),
            VtepAnnotation::Absent => "    example/other: x\n".to_owned(),
        };
        format!(
            "apiVersion: v1\nkind: Node\nmetadata:\n  name: {name}\n  annotations:\n{annotations}\
             spec:\n  podCIDR: {}\n  podCIDRs: {prefixes:?}\n\
             status:\n  addresses:\n  - {{type: InternalIP, address: 192.0.2.{n}}}\n  - {{type: Hostname, address: {name}}}\n",
            prefixes[0],
        )
    }

    /// Returns the Node object of node N with both of its podCIDRs.
    pub fn dual_stack_node(&self, n: u8, annotation: VtepAnnotation) -> String {
        let prefixes = pod_prefixes(n);
        self.node_object(n, &prefixes.each_ref().map(|it| &it[..]), annotation)
    }

    /// Returns a Pod object in the namespace `shop`, whose `app` label has the value `app`. The
    /// object is named after the pod's interface, and declares port 8080 with the name `http`.
    pub fn pod_object(&self, pod: &Pod, app: &str) -> String {
        let (name, node) = (&pod.interface, self.node_name(pod.n));
        format!(
            "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, namespace: shop, labels: {{app: {app}}}}}\n\
             spec: {{nodeName: {node}, containers: [{{ports: [{{name: http, containerPort: 8080}}]}}]}}\n\
             status: {{podIPs: [{{ip: {}}}, {{ip: '{}'}}]}}\n",
            pod.v4(),
            pod.v6()
        )
    }

    /// Writes a manifest file atomically.
    pub fn manifest(&self, file: &str, text: &str) {
        let path = self.manifests().join(file);
        let new = path.with_extension("new");
        fs::write(&new, text).expect("a manifest");
        fs::rename(new, path).expect("a manifest");
    }

    pub fn remove_manifest(&self, file: &str) {
        fs::remove_file(self.manifests().join(file)).expect("the manifest was there");
    }

    /// Starts an agent that reads Kubernetes objects from the testbed's manifest files. If `peer`
    /// is given, the agent also gossips with that node.
    pub fn cluster_agent(&self, node: &Node, pods: &[&Pod], peer: Option<u8>) -> TestAgent {
        let gossip = peer.map(|peer| self.gossip(peer, CLUSTER));
        self.manifest_agent(node, pods, &gossip.unwrap_or_default(), "")
    }

    /// Starts an agent that reads Kubernetes objects from the testbed's manifest files. `gossip` is
    /// the agent's `[gossip]` configuration table.
    pub fn gossiping_cluster_agent(&self, node: &Node, pods: &[&Pod], gossip: &str) -> TestAgent {
        self.manifest_agent(node, pods, gossip, "")
    }

    /// Starts an agent that implements the Services in the manifests.
    pub fn service_agent(&self, node: &Node, pods: &[&Pod]) -> TestAgent {
        self.service_agent_with(node, pods, "services = true\n")
    }

    /// Starts an agent that reads the manifests, with `keys` added to `[kubernetes]`.
    pub fn service_agent_with(&self, node: &Node, pods: &[&Pod], keys: &str) -> TestAgent {
        self.manifest_agent(node, pods, "", keys)
    }

    /// Starts an agent that gossips and allocates LoadBalancer addresses. `keys` holds extra lines
    /// for the `[kubernetes]` configuration table, and `balancer` holds extra lines for
    /// `[load_balancer]`.
    pub fn load_balancer_agent(
        &self,
        node: &Node,
        pods: &[&Pod],
        peer: u8,
        (keys, balancer): (&str, &str),
    ) -> TestAgent {
        let more = format!("services = true\n{keys}[load_balancer]\n{balancer}");
        self.manifest_agent(node, pods, &self.gossip(peer, CLUSTER), &more)
    }

    fn manifest_agent(&self, node: &Node, pods: &[&Pod], before: &str, more: &str) -> TestAgent {
        let setup = AgentSetup {
            more: &format!(
                "{before}[kubernetes]\nmanifests = \"{}\"\n{more}",
                self.manifests().display()
            ),
            ..AgentSetup::default()
        };
        self.agent_with(node, pods, &[], &setup)
    }
}

/// Returns the IPv4 and IPv6 podCIDRs of node N.
pub fn pod_prefixes(n: u8) -> [String; 2] {
    [format!("10.244.{n}.0/24"), format!("fd00:10:244:{n}::/64")]
}
