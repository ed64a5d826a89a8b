//! The topology builder: nodes with agents that read manifest files, their pods, and an external
//! host.

use std::any::Any;
use std::array;

use data_encoding::BASE64;
use serde_json::{Value, json};
use viaduct_wireguard::PrivateKey;

use super::{
    AgentSetup, Container, Namespace, Node, Pod, Runtime, TestAgent, Testbed, pod_prefixes,
    vtep_mac, write_key,
};

/// A running cluster. Its nodes are numbered from 1.
pub struct Topology<const PODS: usize, const NODES: usize = 2> {
    // Field order is drop order: the agents log to the testbed's directory.
    pub agents: [TestAgent; NODES],
    pub nodes: [Node; NODES],
    pub pods: [Pod; PODS],
    /// The host 192.0.2.50 and fd00:99::50, which is the nodes' default gateway.
    pub outside: Namespace,
    servers: Vec<Box<dyn Any + Send + Sync>>,
    pub bed: Testbed,
}

impl<const PODS: usize, const NODES: usize> Topology<PODS, NODES> {
    /// Keeps `servers` running until the topology is dropped.
    pub fn with_servers(mut self, servers: impl Any + Send + Sync) -> Self {
        self.servers.push(Box::new(servers));
        self
    }
}

/// The hosts of a cluster whose agents have not started. A test may change them, and add manifests.
pub struct TopologyBuilder<const NODES: usize = 2> {
    pub nodes: [Node; NODES],
    pub outside: Namespace,
    /// The `InternalIP`s of each Node object. The first two are the addresses of its VTEP.
    pub internal_ips: [Vec<String>; NODES],
    /// Whether the nodes require encryption.
    pub encrypted: bool,
    ipv6_internal_ips: bool,
    pod_objects: bool,
    pub bed: Testbed,
}

impl<const NODES: usize> TopologyBuilder<NODES> {
    pub fn new() -> Self {
        let mut bed = Testbed::new();
        let nodes: [Node; NODES] = array::from_fn(|index| bed.node(index as u8 + 1, 1));
        for node in &nodes {
            let routes = [
                "route add default via 192.0.2.50",
                "route add ::/0 via fd00:99::50",
            ];
            node.namespace.ip(&routes);
        }
        let addresses = |n| vec![format!("192.0.2.{n}"), format!("fd00:99::{n}")];
        Self {
            internal_ips: nodes.each_ref().map(|it| addresses(it.n)),
            nodes,
            outside: bed.node(50, 1).namespace,
            encrypted: false,
            ipv6_internal_ips: true,
            pod_objects: true,
            bed,
        }
    }

    /// Omits IPv6 addresses from the status of the Node objects. The VTEPs keep theirs.
    pub fn without_ipv6_internal_ips(mut self) -> Self {
        self.ipv6_internal_ips = false;
        self
    }

    /// Leaves it to the test to write Pod objects.
    pub fn without_pod_objects(mut self) -> Self {
        self.pod_objects = false;
        self
    }

    /// Like [`start`](Self::start), for agents whose only settings are `keys` in `[kubernetes]`.
    pub fn start_with_keys<const PODS: usize>(
        self,
        pods: [(u8, &str); PODS],
        keys: &str,
    ) -> Topology<PODS, NODES> {
        let setup = AgentSetup {
            more: keys,
            ..AgentSetup::default()
        };
        self.start(pods, &setup)
    }

    /// Starts the agents with `pods` in their configuration, and waits for their routes.
    /// `setup.more` continues the `[kubernetes]` table.
    ///
    /// A pod is a node number and a name. It gets its node's next address from `.2` on, and the Pod
    /// object `shop/veth-NAME` with the label `app: NAME`. The name `NAME=APP` sets another label.
    pub fn start<const PODS: usize>(
        mut self,
        pods: [(u8, &str); PODS],
        setup: &AgentSetup<'_>,
    ) -> Topology<PODS, NODES> {
        let pods = self.unplugged_pods(pods);
        for pod in &pods {
            pod.plug(&self.nodes[usize::from(pod.n) - 1]);
        }
        let agents = self.start_agents(&pods, setup);
        self.finish(agents, pods)
    }

    /// Like [`start`](Self::start), but adds the pods through the CNI plugin. `runtime_config`
    /// returns the capabilities of the named pod, such as `bandwidth`.
    pub fn start_with_cni<const PODS: usize>(
        mut self,
        names: [(u8, &str); PODS],
        setup: &AgentSetup<'_>,
        runtime_config: impl Fn(&str) -> Value,
    ) -> Topology<PODS, NODES> {
        let mut pods = self.unplugged_pods(names);
        let agents = self.start_agents(&[], setup);
        for (pod, (n, name)) in pods.iter_mut().zip(names) {
            let mut config = runtime_config(name);
            config["ips"] = json!([pod.v4() + "/32", pod.v6() + "/128"]);
            let runtime = Runtime::new(&agents[usize::from(n) - 1]);
            let added = runtime
                .with(json!({ "runtimeConfig": config }))
                .add(&Container {
                    arguments: format!("K8S_POD_NAMESPACE=shop;K8S_POD_NAME={}", pod.interface),
                    ..Container::new(&pod.namespace)
                });
            let host_end = added["interfaces"][0]["name"].as_str();
            pod.interface = host_end.expect("an interface").into();
        }
        self.finish(agents, pods)
    }

    fn unplugged_pods<const PODS: usize>(&mut self, names: [(u8, &str); PODS]) -> [Pod; PODS] {
        let (mut last_host, mut objects) = ([1; NODES], String::new());
        let pods = names.map(|(n, name)| {
            let index = usize::from(n) - 1;
            last_host[index] += 1;
            let (name, app) = name.split_once('=').unwrap_or((name, name));
            let pod = (self.bed).unplugged_pod(&self.nodes[index], name, last_host[index]);
            objects += &self.bed.pod_object(&pod, app);
            pod
        });
        if self.pod_objects {
            self.bed.manifest("pods.yaml", &objects);
        }
        pods
    }

    fn node_object(&self, n: u8) -> String {
        let (name, ips) = (
            self.bed.node_name(n),
            &self.internal_ips[usize::from(n) - 1],
        );
        let ends: Vec<_> = ips.iter().take(2).collect();
        let mut vtep = json!({ "addresses": ends, "vni": 1, "port": 8472, "mac": vtep_mac(n) });
        if self.encrypted {
            vtep["wireguard_key"] = self.bed.install_wireguard_key(n).into();
        }
        let listed = (ips.iter()).filter(|it| self.ipv6_internal_ips || !it.contains(':'));
        let addresses = listed.map(|it| json!({ "type": "InternalIP", "address": it }));
        let object = json!({
            "apiVersion": "v1", "kind": "Node",
            "metadata": { "name": name, "annotations": { "viaduct/vtep": vtep.to_string() } },
            "spec": { "podCIDRs": pod_prefixes(n) },
            "status": { "addresses": addresses.collect::<Value>() },
        });
        format!("---\n{object}\n")
    }

    fn start_agents(&self, pods: &[Pod], setup: &AgentSetup<'_>) -> [TestAgent; NODES] {
        let (bed, numbers) = (&self.bed, self.nodes.each_ref().map(|it| it.n));
        bed.manifest("nodes.yaml", &numbers.map(|n| self.node_object(n)).concat());
        let mut more = String::new();
        if self.encrypted {
            more += &format!(
                "[encryption]\nstate = '{}'\n",
                bed.directory.path().display()
            );
        }
        more += &format!(
            "[kubernetes]\nmanifests = \"{}\"\n",
            bed.manifests().display()
        );
        let more = &(more + setup.more + "\n");
        let agents = self.nodes.each_ref().map(|node| {
            let pods: Vec<_> = pods.iter().filter(|it| it.n == node.n).collect();
            bed.agent_with(node, &pods, &[], &AgentSetup { more, ..*setup })
        });
        for (agent, own) in agents.iter().zip(numbers) {
            let others: Vec<_> = numbers.into_iter().filter(|n| *n != own).collect();
            agent.await_routes(&others);
        }
        agents
    }

    fn finish<const PODS: usize>(
        self,
        agents: [TestAgent; NODES],
        pods: [Pod; PODS],
    ) -> Topology<PODS, NODES> {
        Topology {
            agents,
            nodes: self.nodes,
            pods,
            outside: self.outside,
            servers: Vec::new(),
            bed: self.bed,
        }
    }
}

impl Testbed {
    /// Writes the WireGuard key file of node N, and returns the public key.
    pub fn install_wireguard_key(&self, n: u8) -> String {
        let key = PrivateKey::from_bytes([n; 32]);
        let file = format!("{}.wireguard", self.node_name(n));
        write_key(
            &self.directory.path().join(file),
            &BASE64.encode(key.expose()),
        );
        key.public_key().to_string()
    }

    /// Returns both families' EndpointSlices of a Service in `shop`. `ports` is a YAML list. A
    /// backend is an IPv4 address, an IPv6 address and a node number.
    pub fn slices(&self, service: &str, ports: &str, backends: &[([String; 2], u8)]) -> String {
        let slices = [(0, 4), (1, 6)].map(|(index, version)| {
            let endpoints = backends.iter().map(|(addresses, n)| {
                json!({ "addresses": [addresses[index]], "nodeName": self.node_name(*n) })
            });
            format!(
                "---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
                 metadata: {{name: {service}-ipv{version}, namespace: shop, \
                 labels: {{kubernetes.io/service-name: {service}}}}}\n\
                 addressType: IPv{version}\nports: {ports}\nendpoints: {}\n",
                endpoints.collect::<Value>()
            )
        });
        slices.concat()
    }
}

impl Pod {
    /// Returns the pod as a backend for [`Testbed::slices`].
    pub fn backend(&self) -> ([String; 2], u8) {
        ([self.v4(), self.v6()], self.n)
    }
}
