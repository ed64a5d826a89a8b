//! The end-to-end test harness: nodes, pods and agents in network namespaces, removed on drop.
//!
//! Start reading at [`Testbed`]. Every resource of a test is named `vdt<pid>-...`, so that the
//! watchdog can clean up after a killed test.
#![allow(
    unreachable_pub,
    clippy::format_push_string,
    clippy::cast_possible_truncation,
    reason = "test support"
)]

mod address_echo;
mod api_server;
mod browser;
mod cluster;
mod cni;
mod daemon;
mod datagrams;
pub mod devtools;
mod doc_page;
mod domain_cluster;
pub mod edge;
mod gossip;
mod gossip_ca;
mod http;
mod ingress_site;
mod kernel_peer;
mod memif;
mod namespace;
pub mod nat_cluster;
pub mod needs;
pub mod nftables;
mod node_local_dns;
mod ovs;
mod pair;
mod peer;
mod pod;
mod programs;
pub mod raw_peer;
mod replies;
mod request_stream;
mod service_topology;
mod shop_topology;
mod spoofing;
mod stream;
mod topology;
mod traffic;
mod traffic_peer;
mod watchdog;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use tempfile::TempDir;

pub use address_echo::{address_echo_server, observed_source, probe_addresses, reaches};
pub use api_server::local_api_config;
pub use cluster::{VtepAnnotation, pod_prefixes};
pub use cni::{
    Container, PLUGINS, Runtime, addresses, assert_no_container_state, container_state, one_agent,
    one_agent_with, two_agents,
};
pub use daemon::TestAgent;
pub use datagrams::{Mesh, Receivers, Sender};
pub use doc_page::{DocExample, DocPage};
pub use domain_cluster::{KUBE_DNS, name_of};
pub use gossip::{CLUSTER, write_key};
pub use gossip_ca::{CertSubject, TestCa};
pub use ingress_site::{HTTP, IngressSite};
pub use kernel_peer::Vxlan;
pub use memif::{MEMIF_CONFIG, MemifApp};
pub use namespace::{Namespace, Process};
pub use node_local_dns::NODE_LOCAL_DNS;
pub use ovs::OpenVswitch;
pub use pair::{NodePair, bpftool};
pub use peer::{Flow, Reply, SMALL, Server, Transport, responders, socket_address};
pub use pod::{Node, Pod};
pub use programs::{ingress, plugin};
pub use replies::decode;
pub use request_stream::RequestStream;
pub use service_topology::{SERVICE, expected_source};
pub use spoofing::PayloadListener;
pub use stream::Stream;
pub use topology::{Topology, TopologyBuilder};
pub use traffic::{PYTHON, capture, captured, captured_lengths, script};
pub use traffic_peer::TrafficPeer;
pub use watchdog::prefix_of;

static NEXT: AtomicU32 = AtomicU32::new(0);
const BPFFS: &str = "/sys/fs/bpf";
const BPF_FS_MAGIC: rustix::fs::FsWord = 0xcafe_4a11;

/// Skips the test if `program` is a system program that is not installed.
fn need_installed(program: &str) {
    // `scripts/setup.sh` knows each of these two packages by one of its programs.
    if program.starts_with(PLUGINS) {
        needs::programs(&format!("{PLUGINS}/loopback"));
    } else if program.starts_with("iptables") || program.starts_with("ip6tables") {
        needs::programs("iptables");
    }
    if !program.contains('/') {
        needs::programs(program);
    }
}

/// Runs a command and returns its stdout. Panics with its output if it fails.
pub fn run_ok(command: &mut Command) -> String {
    need_installed(&command.get_program().to_string_lossy());
    let output = command
        .stdin(Stdio::null())
        .output()
        .unwrap_or_else(|e| panic!("{command:?}: {e}"));
    assert!(
        output.status.success(),
        "{command:?}: {}{}",
        text(&output.stdout),
        text(&output.stderr)
    );
    text(&output.stdout)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Polls `ready` until it returns true, and panics after a minute. Each pause between polls lasts
/// ten times as long as the preceding call of `ready`, within fixed limits. As a result, slow
/// checks, such as those that start a process, leave the CPU to other tests. Fast checks, such as
/// those that drain a pipe, run often enough to keep up.
pub fn wait_for(what: &str, mut ready: impl FnMut() -> bool) {
    let until = Instant::now() + Duration::from_secs(60);
    loop {
        let poll = Instant::now();
        if ready() {
            return;
        }
        assert!(Instant::now() < until, "timed out: {what}");
        // Benchmarks, which are release builds, time their waits.
        let longest = if cfg!(debug_assertions) { 250 } else { 100 };
        let (shortest, longest) = (Duration::from_millis(20), Duration::from_millis(longest));
        sleep((10 * poll.elapsed()).clamp(shortest, longest));
    }
}

/// Returns how often a test repeats its steps: `full` times if the environment variable
/// `VIADUCT_TEST_FULL` is set, and `quick` times otherwise. List the test under that variable in
/// `tests/runner.py`, so that `./dev test all` runs every round. `./dev bench` sets it too.
pub fn rounds<T>(quick: T, full: T) -> T {
    if is_full_run() { full } else { quick }
}

fn is_full_run() -> bool {
    std::env::var_os("VIADUCT_TEST_FULL").is_some()
}

fn remove_pins(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.path().is_dir() {
            remove_pins(&entry.path());
        } else {
            let _ = fs::remove_file(entry.path());
        }
    }
    let _ = fs::remove_dir(directory);
}

/// A test topology: a bridge, and the namespaces that a test connects to it.
pub struct Testbed {
    pub id: String,
    pub directory: TempDir,
    namespaces: Vec<String>,
}

impl Testbed {
    /// Skips the test unless this machine can run a testbed.
    pub fn need() {
        needs::root();
        // Helpers also start these from shell scripts, where a missing one would go unnoticed.
        needs::programs(
            "/usr/bin/python3 conntrack curl ethtool jq openssl ping socat sysctl tcpdump",
        );
    }

    pub fn new() -> Self {
        assert!(
            Path::new("/proc/self/ns/net").exists(),
            "network namespaces are needed"
        );
        Self::need();
        assert!(
            rustix::fs::statfs(BPFFS).is_ok_and(|it| it.f_type == BPF_FS_MAGIC),
            "no BPF filesystem: mount -t bpf bpf {BPFFS} (./dev setup does)"
        );
        watchdog::start();
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let id = format!("{}{number}", watchdog::prefix());
        let directory = tempfile::Builder::new().prefix(&format!("{id}-")).tempdir();
        let mut testbed = Self {
            id,
            directory: directory.expect("a temporary directory"),
            namespaces: Vec::new(),
        };
        let switch = testbed.namespace("sw");
        switch.ip(&["link add br0 type bridge", "link set br0 up"]);
        // The other namespaces are created from this one, and so get TCP hash tables of their own.
        // Listing their sockets then does not scan the host's large table. Needs Linux 6.1.
        let _ = switch.enter(|| fs::write("/proc/sys/net/ipv4/tcp_child_ehash_entries", "16384"));
        testbed
    }

    pub fn namespace(&mut self, name: &str) -> Namespace {
        let namespace = Namespace {
            name: format!("{}-{name}", self.id),
        };
        let add = || run_ok(Command::new("ip").args(["netns", "add", &namespace.name]));
        match self.namespaces.first().cloned() {
            Some(switch) => Namespace { name: switch }.enter(add),
            None => add(),
        };
        self.namespaces.push(namespace.name.clone());
        namespace.run("ip link set lo up");
        namespace.enter(|| {
            for devices in ["all", "default"] {
                let sysctl = format!("/proc/sys/net/ipv6/conf/{devices}/accept_dad");
                fs::write(sysctl, "0").expect("IPv6");
            }
        });
        namespace
    }

    /// Adds the client 198.51.100.2 behind `gateway`, which forwards at most 1,300 bytes to it.
    ///
    /// The limit is a route's. A smaller MTU on one end of the veth pair would also drop the
    /// client's own large packets, without an ICMP error, unless they are GSO packets.
    pub fn client_behind_small_mtu(&mut self, gateway: &Namespace) -> Namespace {
        let home = self.namespace("home");
        for command in [
            &format!(
                "ip link add home up type veth peer name eth0 netns {}",
                home.name
            ),
            "ip address add 198.51.100.1/24 dev home noprefixroute",
            "ip route add 198.51.100.0/24 dev home mtu lock 1300",
            "sysctl -qw net.ipv4.ip_forward=1",
        ] {
            gateway.run(command);
        }
        for command in [
            "ip address add 198.51.100.2/24 dev eth0",
            "ip link set eth0 up",
            "ip route add default via 198.51.100.1",
        ] {
            home.run(command);
        }
        home
    }

    /// Creates `count` unconfigured namespaces with one `ip` call.
    pub fn namespaces(&mut self, name: &str, count: usize) -> Vec<Namespace> {
        let names = (0..count).map(|n| format!("{}-{name}{n}", self.id));
        let names: Vec<_> = names.collect();
        let batch = self.directory.path().join("batch");
        let lines = names.iter().map(|it| format!("netns add {it}\n"));
        fs::write(&batch, lines.collect::<String>()).expect("a file");
        self.namespaces.extend(names.iter().cloned());
        run_ok(Command::new("ip").arg("-batch").arg(&batch));
        names.into_iter().map(|name| Namespace { name }).collect()
    }

    /// Creates node N, whose `eth0` (192.0.2.N, fd00:99::N) is connected to the testbed's bridge.
    /// `eth0` and the node's pod interfaces have `queues` queues each.
    pub fn node(&mut self, n: u8, queues: u8) -> Node {
        let node = Node {
            n,
            queues,
            namespace: self.namespace(&format!("n{n}")),
            switch_port: format!("u{n}"),
            switch: Namespace {
                name: format!("{}-sw", self.id),
            },
        };
        node.plug();
        node
    }

    /// Creates a pod on node N with the addresses 10.244.N.host and fd00:10:244:N::host.
    pub fn pod(&mut self, node: &Node, name: &str, host: u8) -> Pod {
        self.pod_with(node, name, host, node.queues, false)
    }

    /// Creates a pod whose veth pair has `queues` queues at both ends.
    pub fn pod_with_queues(&mut self, node: &Node, name: &str, host: u8, queues: u8) -> Pod {
        self.pod_with(node, name, host, queues, false)
    }

    /// Creates a pod whose addresses are in on-link /24 and /64 subnets, instead of being /32 and
    /// /128 addresses.
    pub fn subnet_pod(&mut self, node: &Node, name: &str, host: u8) -> Pod {
        self.pod_with(node, name, host, node.queues, true)
    }

    fn pod_with(&mut self, node: &Node, name: &str, host: u8, queues: u8, on_subnet: bool) -> Pod {
        let pod = Pod {
            queues,
            on_subnet,
            ..self.unplugged_pod(node, name, host)
        };
        pod.plug(node);
        pod
    }

    fn unplugged_pod(&mut self, node: &Node, name: &str, host: u8) -> Pod {
        Pod {
            namespace: self.namespace(&format!("n{}{name}", node.n)),
            interface: format!("veth-{name}"),
            n: node.n,
            host,
            queues: node.queues,
            on_subnet: false,
        }
    }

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
        let max_ports = if setup.workers.contains("max_ports") {
            ""
        } else {
            "max_ports = 16"
        };
        let [hook, hooks] = setup
            .hooks
            .unwrap_or_else(TestAttachMode::from_env)
            .config_lines();
        // Without tcx, the agent must choose filters by itself.
        let in_tc = if setup.clsact || (clsact() && kernel_version() >= [6, 6]) {
            "tc = \"clsact\""
        } else {
            ""
        };
        let mut config = format!(
            "[node]\nname = \"{name}\"\n[underlay]\ninterface = \"eth0\"\n{hook}\n{}\n[hooks]\n{in_tc}\n{hooks}\n[workers]\n{}\n{max_ports}\n\
             [slow_path]\n{}\n[runtime]\ndirectory = \"{}\"\nbpffs = \"{BPFFS}/{}\"\n\
             [[networks]]\nname = \"default\"\nvni = 1\nvtep_mac = \"{}\"\n\
             pod_prefixes = [\"10.244.{n}.0/24\", \"fd00:10:244:{n}::/64\"]\n\
             cluster_prefixes = [\"10.244.0.0/16\", \"fd00:10:244::/48\"]\n{}\n",
            setup.underlay,
            setup.workers,
            setup.slow_path,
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

    /// Returns the bpffs pins of the BPF links that the named agent has attached to devices.
    pub fn pinned_links(&self, agent: &str) -> Vec<PathBuf> {
        let pins = fs::read_dir(self.pins().join(agent)).into_iter().flatten();
        let pins = pins.flatten().map(|pin| pin.path());
        let is_link = |pin: &PathBuf| pin.to_string_lossy().contains("/link-");
        pins.filter(is_link).collect()
    }

    pub fn pins(&self) -> PathBuf {
        Path::new(BPFFS).join(&self.id)
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        for name in &self.namespaces {
            let _ = Command::new("ip").args(["netns", "delete", name]).output();
        }
        remove_pins(&self.pins());
    }
}

/// Returns whether all agents attach their tc programs as clsact filters, because the kernel has
/// no tcx or `VIADUCT_TEST_HOOKS` selects them.
pub fn clsact() -> bool {
    kernel_version() < [6, 6]
        || std::env::var("VIADUCT_TEST_HOOKS").is_ok_and(|hooks| hooks == "clsact")
}

/// The attach mode of an agent's eBPF programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestAttachMode {
    /// XDP, with AF_XDP sockets on all devices.
    Xdp,
    /// The programs attach at tc with the eBPF fast path disabled, so the userspace workers forward
    /// all packets.
    Tc,
    /// The programs attach at tc with the eBPF fast path enabled. This is Viaduct's default mode.
    FastPath,
    /// The programs attach at XDP on the underlay interface, and at tc on pod interfaces. The tc
    /// programs have the fast path enabled.
    XdpUnderlay,
    /// The programs attach at tc on the underlay interface, and pods have AF_XDP sockets.
    XskPods,
    /// AF_XDP mode.
    AfXdp,
}

impl TestAttachMode {
    /// Returns the attach mode for tests that do not choose one. `VIADUCT_TEST_HOOKS` selects
    /// `af-xdp`, `xdp`, `tc` or `xdp-underlay`. Any other value selects the default mode. The value
    /// `clsact` also selects the default mode, but with clsact filters instead of tcx links.
    pub fn from_env() -> Self {
        match std::env::var("VIADUCT_TEST_HOOKS").as_deref() {
            Ok("xdp") => Self::Xdp,
            Ok("af-xdp") => Self::AfXdp,
            Ok("tc") => Self::Tc,
            Ok("xdp-underlay") => Self::XdpUnderlay,
            _ => Self::FastPath,
        }
    }

    /// Skips the test unless `VIADUCT_TEST_HOOKS` selects the default mode.
    pub fn need_default() {
        needs::that(
            Self::from_env() == Self::FastPath,
            "the default attach mode",
        );
    }

    /// Skips the test unless `VIADUCT_TEST_HOOKS` selects a mode with the fast path.
    pub fn need_fast_path() {
        needs::that(Self::from_env().has_fast_path(), "the fast path");
    }

    /// Returns whether this mode has the fast path.
    pub fn has_fast_path(self) -> bool {
        matches!(self, Self::FastPath | Self::XdpUnderlay | Self::AfXdp)
    }

    /// Returns whether the workers have AF_XDP sockets on the underlay.
    pub fn has_underlay_xsk(self) -> bool {
        matches!(self, Self::Xdp | Self::XdpUnderlay | Self::AfXdp)
    }

    /// Returns the configuration lines for `[underlay]` and for `[hooks]`.
    pub const fn config_lines(self) -> [&'static str; 2] {
        match self {
            Self::Xdp => ["hook = \"xdp\"", "pods = \"xsk\""],
            Self::Tc => ["hook = \"tc\"", "pods = \"tc\"\nsettled = false"],
            Self::FastPath => ["", ""],
            Self::AfXdp => ["", "[af_xdp]\nenabled = true"],
            Self::XskPods => ["", "pods = \"xsk\""],
            Self::XdpUnderlay => ["hook = \"xdp\"", ""],
        }
    }
}

/// A `[workers]` line for tests that need a worker to stay alive while it waits for a CPU. A dead
/// worker makes the node unready, and its packets take the kernel fallback.
///
/// It is not the rig's default, because the fast path would notice a hung agent this late too.
pub const LONG_HEARTBEAT: &str = "heartbeat_timeout_ms = 8000";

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
    /// The attach mode of the eBPF programs. If it is `None`, the environment variable
    /// `VIADUCT_TEST_HOOKS` selects the mode.
    pub hooks: Option<TestAttachMode>,
    /// Whether the agent attaches its tc programs as clsact filters, as it does on a kernel without
    /// tcx.
    pub clsact: bool,
    /// Lines for the `[slow_path]` configuration table.
    pub slow_path: &'a str,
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

/// Returns the running kernel's major and minor version.
pub fn kernel_version() -> [u32; 2] {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").expect("the release");
    let mut numbers = release.split(|it: char| !it.is_ascii_digit());
    [(); 2].map(|()| {
        numbers
            .next()
            .and_then(|it| it.parse().ok())
            .expect("a number")
    })
}
