//! Calls the CNI plugin as a container runtime does.

use std::io::Write;
use std::path::Path;
use std::process::{Child, Stdio};

use serde_json::{Value, json};

use super::{
    AgentSetup, LONG_HEARTBEAT, Namespace, Node, TestAgent, Testbed, plugin, vtep_mac, wait_for,
};

/// The directory of the reference CNI plugins from Debian's containernetworking-plugins package.
pub const PLUGINS: &str = "/usr/lib/cni";

/// A mock container runtime with one CNI network configuration on a node.
#[derive(Clone)]
pub struct Runtime {
    host: Namespace,
    pub config: Value,
    /// Whether ADD waits the full 30 seconds for an agent, instead of 30 milliseconds.
    pub waits: bool,
}

/// The exit status and JSON output of a CNI plugin call.
#[derive(Debug)]
pub struct CniOutput {
    pub success: bool,
    pub json: Value,
}

impl CniOutput {
    /// Asserts that the call succeeded, and returns its result.
    pub fn ok(self) -> Value {
        assert!(self.success, "{}", self.json);
        self.json
    }

    /// Asserts that the call failed, and returns the CNI error code and message.
    pub fn failed(self) -> (u64, String) {
        assert!(!self.success, "{}", self.json);
        let code = self.json["code"].as_u64().expect("a code");
        (code, self.json["msg"].as_str().expect("a message").into())
    }
}

/// The container parameters of a CNI call, passed in `CNI_*` variables.
#[derive(Clone)]
pub struct Container {
    pub id: String,
    pub namespace: String,
    pub interface: String,
    pub arguments: String,
}

impl Container {
    /// Returns empty container parameters for the CNI commands GC and STATUS, which do not refer to
    /// a container.
    pub const fn none() -> Self {
        Self {
            id: String::new(),
            namespace: String::new(),
            interface: String::new(),
            arguments: String::new(),
        }
    }

    /// Describes a container in `namespace`, with the namespace's name as its ID.
    pub fn new(namespace: &Namespace) -> Self {
        Self {
            id: namespace.name.clone(),
            namespace: format!("/run/netns/{}", namespace.name),
            interface: "eth0".into(),
            arguments: String::new(),
        }
    }
}

impl Runtime {
    pub fn new(agent: &TestAgent) -> Self {
        Self {
            host: agent.namespace.clone(),
            waits: false,
            config: json!({
                "cniVersion": "1.1.0", "name": "pods", "type": "viaduct-cni",
                "node": agent.name, "directory": agent.directory,
            }),
        }
    }

    /// Returns a copy of this runtime, with the keys in `more` added to its CNI network
    /// configuration.
    pub fn with(&self, more: Value) -> Self {
        let mut other = self.clone();
        if let (Value::Object(config), Value::Object(more)) = (&mut other.config, more) {
            config.extend(more);
        }
        other
    }

    /// Spawns the CNI plugin binary `plugin`, and writes the network configuration to its stdin.
    pub fn start(&self, plugin: &Path, verb: &str, container: &Container) -> Child {
        let mut command = self.host.command(plugin.to_str().expect("a path"));
        command
            .env("CNI_COMMAND", verb)
            .env("CNI_CONTAINERID", &container.id)
            .env("CNI_NETNS", &container.namespace)
            .env("CNI_IFNAME", &container.interface)
            .env("CNI_ARGS", &container.arguments)
            .env("CNI_PATH", PLUGINS)
            .env(
                "VIADUCT_TEST_TIMER_DIVISOR",
                if self.waits { "1" } else { "1000" },
            )
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = command.spawn().expect("the plugin starts");
        let stdin = child.stdin.take();
        let written = stdin
            .expect("piped")
            .write_all(self.config.to_string().as_bytes());
        written.expect("the plugin reads");
        child
    }

    pub fn call(&self, verb: &str, container: &Container) -> CniOutput {
        Self::finish(self.start(plugin(), verb, container))
    }

    pub fn finish(child: Child) -> CniOutput {
        let output = child.wait_with_output().expect("the plugin ends");
        CniOutput {
            success: output.status.success(),
            json: serde_json::from_slice(&output.stdout).unwrap_or_default(),
        }
    }

    pub fn add(&self, container: &Container) -> Value {
        self.call("ADD", container).ok()
    }

    pub fn del(&self, container: &Container) {
        self.call("DEL", container).ok();
    }
}

/// Returns the addresses in an ADD result, without prefix lengths.
pub fn addresses(result: &Value) -> Vec<String> {
    let ips = result["ips"].as_array().expect("addresses").iter();
    let text = |ip: &Value| ip["address"].as_str().expect("text").to_owned();
    ips.map(|ip| text(ip).split('/').next().unwrap_or_default().to_owned())
        .collect()
}

/// Creates two nodes with agents, and waits until each has a resolved route to the other.
pub fn two_agents(bed: &mut Testbed) -> [(Node, TestAgent); 2] {
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let both = nodes.map(|node| {
        let other = 3 - node.n;
        let agent = bed.agent(&node, &[], &[(other, &vtep_mac(other))], LONG_HEARTBEAT);
        (node, agent)
    });
    for (_, agent) in &both {
        agent.await_first_route();
    }
    both
}

pub fn one_agent(bed: &mut Testbed) -> (Node, TestAgent) {
    one_agent_with(bed, &AgentSetup::default())
}

pub fn one_agent_with(bed: &mut Testbed, setup: &AgentSetup<'_>) -> (Node, TestAgent) {
    let node = bed.node(1, 1);
    let setup = AgentSetup {
        workers: if setup.workers.is_empty() {
            LONG_HEARTBEAT
        } else {
            setup.workers
        },
        ..*setup
    };
    let agent = bed.agent_with(&node, &[], &[], &setup);
    (node, agent)
}

/// Lists a node's container state: interfaces, routes, proxy neighbours and nftables set elements.
pub fn container_state(node: &Node) -> Vec<String> {
    let host = &node.namespace;
    let mut all = String::new();
    for words in [
        "ip -o link",
        "ip route",
        "ip -6 route",
        "ip neighbour show proxy",
        "nft list table inet viaduct",
    ] {
        all += &host.run(words);
    }
    let of_containers = |line: &&str| line.contains("vd") && !line.contains("vdt");
    all.lines()
        .filter(of_containers)
        .map(str::to_owned)
        .collect()
}

pub fn assert_no_container_state(node: &Node) {
    wait_for("nothing of containers to be left", || {
        container_state(node).is_empty()
    });
}
