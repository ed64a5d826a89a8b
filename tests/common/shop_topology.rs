//! A two-node Kubernetes topology with named pods, and helpers for `flows`, `trace` and `capture`.

use std::process::Stdio;
use std::thread::sleep;
use std::time::{Duration, Instant};

use viaduct_api::flows::{FlowRecord, Flows};
use viaduct_api::interfaces::InterfaceState;

use super::{
    AgentSetup, LONG_HEARTBEAT, Process, TestAgent, TestAttachMode, Topology, TopologyBuilder,
    decode, wait_for,
};

impl Topology<3> {
    /// Starts two nodes with Services and policies, in the given attach mode. `veth-web` and
    /// `veth-db` are on the first node, `veth-far` on the second. `more` holds extra tables for the
    /// agents' configuration.
    pub fn shop(attach_mode: TestAttachMode, more: &str) -> Self {
        Self::start_shop(attach_mode, more, "")
    }

    /// Like [`shop`](Self::shop), with agents that use [`LONG_HEARTBEAT`].
    pub fn shop_with_long_heartbeat(attach_mode: TestAttachMode) -> Self {
        Self::start_shop(attach_mode, "", LONG_HEARTBEAT)
    }

    fn start_shop(attach_mode: TestAttachMode, more: &str, workers: &str) -> Self {
        let setup = AgentSetup {
            attach_mode: Some(attach_mode),
            workers,
            more: &format!("services = true\npolicies = true\n{more}"),
            ..AgentSetup::default()
        };
        let hosts = TopologyBuilder::new().without_ipv6_internal_ips();
        let shop = hosts.start([(1, "web"), (1, "db"), (2, "far")], &setup);
        let [web, db, far] = &shop.pods;
        wait_for("the pods' network", || {
            web.namespace.ping(&far.v4(), 1, 56) == 1 && web.namespace.ping(&db.v4(), 1, 56) == 1
        });
        shop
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
            let interfaces = self.agents[0].interfaces().interfaces;
            interfaces
                .iter()
                .any(|interface| interface.state == InterfaceState::Kernel)
        });
    }
}

impl TestAgent {
    /// Returns the flows that `viaduct flows` lists with these filters.
    pub fn flows(&self, filters: &str) -> Vec<FlowRecord> {
        let (succeeded, output) = self.command(&format!("flows -o json {filters}"));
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
        let (_, output) = self.command("flows -o json --pod nobody");
        decode::<Flows>(&output).subscribers
    }
}
