//! A two-node Kubernetes topology with named pods, and helpers for `flows`, `trace` and `capture`.

use std::process::Stdio;
use std::thread::sleep;
use std::time::{Duration, Instant};

use viaduct_api::flows::{FlowRecord, Flows};
use viaduct_api::ports::PortState;

use super::{
    AgentSetup, LONG_HEARTBEAT, Node, Pod, Process, TestAgent, TestAttachMode, Testbed,
    VtepAnnotation, decode, wait_for,
};

/// Two nodes with pods in the namespace `shop`. Each pod is named after its interface.
pub struct ShopTopology {
    // Field order is drop order: the agents log to the testbed's directory.
    pub agents: [TestAgent; 2],
    pub nodes: [Node; 2],
    /// `veth-web` and `veth-db` on the first node, `veth-far` on the second.
    pub pods: [Pod; 3],
    pub bed: Testbed,
}

impl ShopTopology {
    /// Builds the topology, with agents that use the eBPF attach mode `hooks`. `more` holds extra
    /// tables for the first node's configuration.
    pub fn new(hooks: TestAttachMode, more: &str) -> Self {
        Self::build(hooks, more, "")
    }

    /// Builds the topology, with agents that use [`LONG_HEARTBEAT`].
    pub fn with_long_heartbeat(hooks: TestAttachMode) -> Self {
        Self::build(hooks, "", LONG_HEARTBEAT)
    }

    fn build(hooks: TestAttachMode, more: &str, workers: &str) -> Self {
        let mut bed = Testbed::new();
        let nodes = [bed.node(1, 1), bed.node(2, 1)];
        let [a, b] = &nodes;
        let pods = [
            bed.pod(a, "web", 2),
            bed.pod(a, "db", 3),
            bed.pod(b, "far", 2),
        ];
        let objects = [1, 2].map(|n| bed.dual_stack_node(n, VtepAnnotation::Viaduct));
        bed.manifest("nodes.yaml", &objects.join("---\n"));
        let apps = ["web", "db", "far"];
        let objects = pods.iter().zip(apps);
        let objects: String = objects.map(|(pod, app)| bed.pod_object(pod, app)).collect();
        bed.manifest("pods.yaml", &objects);
        let start_agent = |node: &Node, pods: &[&Pod], more: &str| {
            let manifests = bed.manifests();
            let more = format!(
                "{more}[kubernetes]\nmanifests = \"{}\"\nservices = true\npolicies = true\n",
                manifests.display()
            );
            let setup = AgentSetup {
                hooks: Some(hooks),
                workers,
                more: &more,
                ..AgentSetup::default()
            };
            bed.agent_with(node, pods, &[], &setup)
        };
        let [web, db, far] = &pods;
        let agents = [start_agent(a, &[web, db], more), start_agent(b, &[far], "")];
        agents[0].await_routes(&[2]);
        agents[1].await_routes(&[1]);
        wait_for("the pods' network", || {
            web.namespace.ping(&far.v4(), 1, 56) == 1 && web.namespace.ping(&db.v4(), 1, 56) == 1
        });
        Self {
            agents,
            nodes,
            pods,
            bed,
        }
    }

    /// Writes a NetworkPolicy with these annotations and spec fields to `policy.yaml`, and waits
    /// until it is enforced. The policy selects the pod `veth-db`, and must be the first policy to
    /// do so.
    pub fn isolate_db(&self, annotations: &str, spec: &str) {
        let policy = format!(
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
             metadata: {{name: one, namespace: shop, annotations: {{{annotations}}}}}\n\
             spec: {{podSelector: {{matchLabels: {{app: db}}}}, {spec}}}\n"
        );
        self.bed.manifest("policy.yaml", &policy);
        wait_for("the policy", || {
            let ports = self.agents[0].ports().ports;
            ports.iter().any(|port| port.state == PortState::Kernel)
        });
    }
}

impl TestAgent {
    /// Returns the flows that `viaduct flows` lists with these filters.
    pub fn flows(&self, filters: &str) -> Vec<FlowRecord> {
        let (succeeded, output) = self.command(&format!("flows --json {filters}"));
        assert!(succeeded, "{output}");
        decode::<Flows>(&output).flows
    }

    /// Waits until exactly one flow matches `protocol` and `filters`, and that flow satisfies
    /// `accept`. Returns the flow.
    pub fn one_flow(
        &self,
        protocol: &str,
        filters: &str,
        accept: impl Fn(&FlowRecord) -> bool,
    ) -> FlowRecord {
        let mut found = Vec::new();
        let until = Instant::now() + Duration::from_secs(30);
        while !matches!(&found[..], [one] if accept(one)) {
            assert!(Instant::now() < until, "{filters}: {found:#?}");
            sleep(Duration::from_millis(100));
            found = self.flows(filters);
            found.retain(|flow| flow.protocol == protocol);
        }
        found.remove(0)
    }

    /// Starts a streaming command, such as `trace`, and waits until it prints "watching". Its
    /// stderr is merged into stdout.
    pub fn start_watch(&self, args: &str) -> Process {
        let mut process = self.spawn_command("exec \"$@\" 2>&1", args);
        assert_eq!(process.line(), "watching", "{args}");
        process
    }

    /// Spawns the shell script `script`. The script's arguments (`"$@"`) are a CLI command line for
    /// this agent, built from `args`.
    pub fn spawn_command(&self, script: &str, args: &str) -> Process {
        let mut command = self.namespace.command("sh");
        command.args(["-c", script, "sh", env!("CARGO_BIN_EXE_viaduct")]);
        command.args(args.split_whitespace());
        command.args(["--node", &self.name, "--directory"]);
        command.arg(&self.directory).stdin(Stdio::null());
        Process::start(command)
    }

    /// Returns the number of clients, such as `viaduct trace`, that are watching this agent's
    /// packets.
    pub fn watcher_count(&self) -> usize {
        let (_, output) = self.command("flows --json --pod nobody");
        decode::<Flows>(&output).subscribers
    }
}
