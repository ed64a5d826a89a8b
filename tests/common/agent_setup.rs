//! Writes the configuration of an agent with static pods and routes.

use std::fs;

use super::{BPFFS, Node, Pod, TestAgent, TestAttachMode, Testbed, clsact, kernel_version};

/// A `[workers]` line for tests that need a worker to stay alive while it waits for a CPU. A dead
/// worker makes the node unready, and its packets take the kernel fallback.
///
/// It is not the rig's default, because the fast path would notice a hung agent this late too.
pub const LONG_HEARTBEAT: &str = "heartbeat_timeout_ms = 8000";

/// The environment variable with the milliseconds that a packet may wait for a worker. The rig sets
/// 0, which keeps flows on a worker that falls behind, because most tests count its packets.
pub const MAX_QUEUE_WAIT: &str = "VIADUCT_MAX_QUEUE_WAIT_MS";

/// Environment variables that make an agent's periodic checks of the host ten times as frequent.
pub const SHORT_TIMERS: &[(&str, &str)] = &[("VIADUCT_TEST_TIMER_DIVISOR", "10")];

/// Overrides of a test agent's default configuration.
#[derive(Default)]
pub struct AgentSetup<'a> {
    /// The suffix of the node name. Defaults to the node's number.
    pub name: Option<&'a str>,
    /// The full node name. Overrides `name`.
    pub full_name: Option<&'a str>,
    /// Lines for the `[workers]` configuration table.
    pub workers: &'a str,
    /// Lines for the `[underlay]` configuration table.
    pub underlay: &'a str,
    /// Lines for the `[ebpf]` configuration table.
    pub ebpf: &'a str,
    /// The attach mode of the eBPF programs. If it is `None`, the environment variable
    /// `VIADUCT_TEST_MODE` selects the mode.
    pub attach_mode: Option<TestAttachMode>,
    /// Whether the agent attaches its tc programs as clsact filters, as it does on a kernel without
    /// tcx.
    pub clsact: bool,
    /// Lines for the `[kernel_fallback]` configuration table.
    pub kernel_fallback: &'a str,
    /// Peers whose VTEP is an IPv6 address. All others use IPv4.
    pub over_v6: &'a [u8],
    /// Explicit VTEP addresses, by peer number.
    pub vteps: &'a [(u8, &'a str)],
    /// Extra lines for each `[[routes]]` entry in the configuration.
    pub route: &'a str,
    /// Extra lines for the `[[networks]]` entry in the configuration.
    pub network: &'a str,
    /// Text appended to the configuration, such as additional networks with their pods and routes.
    pub more: &'a str,
    /// The binary to run as the agent, instead of this build's.
    pub program: Option<&'a str>,
    /// Further arguments of `viaduct run`.
    pub arguments: &'a [&'a str],
    pub environment: &'a [(&'a str, &'a str)],
}

impl AgentSetup<'_> {
    pub fn vtep(&self, peer: u8) -> String {
        if let Some((_, vtep)) = self.vteps.iter().find(|(node, _)| *node == peer) {
            (*vtep).to_owned()
        } else if self.over_v6.contains(&peer) {
            format!("fd00:99::{peer}")
        } else {
            format!("192.0.2.{peer}")
        }
    }
}

/// The VTEP MAC of node N in tests.
pub fn vtep_mac(n: u8) -> String {
    format!("02:00:00:00:01:{n:02x}")
}

impl Testbed {
    /// Starts an agent on a node, with static pods and a static route to each peer. Each entry of
    /// `peers` is a node number and that node's VTEP MAC. `workers` holds lines for the `[workers]`
    /// configuration table.
    pub fn agent(
        &self,
        node: &Node,
        pods: &[&Pod],
        peers: &[(u8, &str)],
        workers: &str,
    ) -> TestAgent {
        let setup = AgentSetup {
            workers,
            ..AgentSetup::default()
        };
        self.agent_with(node, pods, peers, &setup)
    }

    pub fn agent_with(
        &self,
        node: &Node,
        pods: &[&Pod],
        peers: &[(u8, &str)],
        setup: &AgentSetup<'_>,
    ) -> TestAgent {
        let n = node.n;
        let name = match (setup.full_name, setup.name) {
            (Some(whole), _) => whole.to_owned(),
            (None, Some(name)) => format!("{}-{name}", self.id),
            (None, None) => format!("{}-{n}", self.id),
        };
        let max_pods = if setup.workers.contains("max_pods") {
            ""
        } else {
            "max_pods = 16"
        };
        let mode = setup
            .attach_mode
            .unwrap_or_else(TestAttachMode::from_env)
            .config_lines();
        // Without tcx, the agent must choose filters by itself.
        let in_tc = if setup.clsact || (clsact() && kernel_version() >= [6, 6]) {
            "tc = \"clsact\""
        } else {
            ""
        };
        let mut config = format!(
            "[node]\nname = \"{name}\"\n[underlay]\ninterface = \"eth0\"\n{}\n[ebpf]\n{in_tc}\n{}\n{mode}\n[workers]\n{}\n{max_pods}\n\
             [kernel_fallback]\n{}\n[runtime]\ndirectory = \"{}\"\nbpffs = \"{BPFFS}/{}\"\n\
             [[networks]]\nname = \"default\"\nvni = 1\nvtep_mac = \"{}\"\n\
             pod_prefixes = [\"10.244.{n}.0/24\", \"fd00:10:244:{n}::/64\"]\n\
             cluster_prefixes = [\"10.244.0.0/16\", \"fd00:10:244::/48\"]\n{}\n",
            setup.underlay,
            setup.ebpf,
            setup.workers,
            setup.kernel_fallback,
            self.directory.path().display(),
            self.id,
            vtep_mac(n),
            setup.network,
        );
        // With several networks, each pod and route must name its network.
        let network = if setup.more.is_empty() {
            ""
        } else {
            "network = \"default\"\n"
        };
        for pod in pods {
            config += &format!(
                "[[pods]]\n{network}interface = \"{}\"\naddresses = [\"{}\", \"{}\"]\n",
                pod.interface,
                pod.v4(),
                pod.v6()
            );
        }
        for (peer, mac) in peers {
            config += &format!(
                "[[routes]]\n{network}prefixes = [\"10.244.{peer}.0/24\", \"fd00:10:244:{peer}::/64\"]\n\
                 addresses = [\"fd00:99::{peer}\", \"192.0.2.{peer}\"]\n\
                 vtep = \"{}\"\nvtep_mac = \"{mac}\"\n{}\n",
                setup.vtep(*peer),
                setup.route,
            );
        }
        config += setup.more;
        let file = self.directory.path().join(format!("{name}.toml"));
        fs::write(&file, config).expect("the configuration is written");
        let mut daemon = TestAgent {
            name,
            namespace: node.namespace.clone(),
            directory: self.directory.path().to_owned(),
            file,
            program: setup.program.map(str::to_owned),
            arguments: setup.arguments.iter().map(ToString::to_string).collect(),
            environment: setup
                .environment
                .iter()
                .map(|(k, v)| (k.to_string(), v.to_string()))
                .collect(),
            mounts: None,
            file_limit: None,
            hosts: None,
            child: None,
            log: None,
        };
        daemon.start();
        daemon
    }
}
