//! The differential test of connection tracking: an exchange that completes through the kernel's
//! VXLAN device and conntrack must complete through Viaduct. `PROPTEST_RNG_SEED` selects the
//! exchanges and the link's faults, but not their timing.

mod exchange;
mod relay;
mod script;

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use self::exchange::Outcome;
use self::relay::Relay;
use self::script::{CLIENT, FIRST_PORT, Flags, Route, SERVER, Script, Step};
use crate::common::Transport::{Tcp, Udp};
use crate::common::{
    AgentSetup, LONG_HEARTBEAT, Node, Pod, SHORT_TIMERS, TestAgent, TestAttachMode, Testbed,
    Topology, TopologyBuilder, Vxlan, run_ok, wait_for,
};

/// A client and a server without a policy, and a pair that may talk only in that direction.
const PODS: [(u8, &str); 4] = [(1, "client"), (2, "web"), (1, "safe"), (2, "vault")];
/// The ClusterIPs of `web` and `vault`.
const SERVICES: [[&str; 2]; 2] = [["10.96.0.1", "fd00:96::1"], ["10.96.0.2", "fd00:96::2"]];
const STEP_TIMEOUT: Duration = Duration::from_secs(45);

const POLICIES: &str = "
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: safe, namespace: shop},
 spec: {podSelector: {matchLabels: {app: safe}}}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: vault, namespace: shop},
 spec: {podSelector: {matchLabels: {app: vault}}, policyTypes: [Ingress, Egress],
        ingress: [{from: [{podSelector: {matchLabels: {app: safe}}}]}]}}
";

/// The Services and policies as nftables rules, for the nodes without an agent.
const KERNEL_RULES: &str = "table inet plain {
    chain services {
        type nat hook prerouting priority -100
        dnat ip to ip daddr map { 10.96.0.1 : 10.244.2.2, 10.96.0.2 : 10.244.2.3 }
        dnat ip6 to ip6 daddr map { fd00:96::1 : fd00:10:244:2::2, fd00:96::2 : fd00:10:244:2::3 }
    }
    chain policies {
        type filter hook forward priority 0
        ct state invalid drop
        ct state established,related accept
        ip saddr 10.244.2.3 drop
        ip6 saddr fd00:10:244:2::3 drop
    }
}";

#[derive(Clone, Copy)]
struct Network<'a> {
    nodes: &'a [Node; 2],
    pods: &'a [Pod; 4],
    relay: &'a Relay,
}

impl Network<'_> {
    /// Returns the conntrack entries of both nodes that wait for a SYN-ACK.
    fn syn_sent(self) -> Vec<String> {
        let tables = self
            .nodes
            .each_ref()
            .map(|it| it.namespace.run("cat /proc/net/nf_conntrack"));
        let entries = tables.iter().flat_map(|it| it.lines());
        entries
            .filter(|it| it.contains("SYN_SENT"))
            .map(String::from)
            .collect()
    }
}

/// Two clusters with identical pods: one on plain conntrack, and one on Viaduct.
struct Rig {
    relays: [Arc<Relay>; 2],
    viaduct: Topology<4>,
    nodes: [Node; 2],
    pods: [Pod; 4],
    _bed: Testbed,
}

impl Rig {
    fn start(setup: &AgentSetup<'_>, seed: u64, scripts: &[Script]) -> Self {
        let mut bed = Testbed::new();
        let nodes = [1, 2].map(|n| bed.node(n, 1));
        let pods = [(0, 2), (1, 2), (2, 3), (3, 3)]
            .map(|(index, host): (usize, u8)| bed.pod(&nodes[index % 2], PODS[index].1, host));
        for (index, node) in nodes.iter().enumerate() {
            node.configure_kernel_peer(&pods[index], &[3 - node.n], Vxlan::default());
            pods[index + 2].add_host_routes(node);
            run_ok(node.namespace.command("nft").arg(KERNEL_RULES));
        }
        let hosts = TopologyBuilder::<2>::new();
        let relays = [&nodes, &hosts.nodes].map(|it| Relay::start(it, seed));
        let services = [false, true].map(|it| service(&hosts.bed, &pods, scripts, it));
        hosts.bed.manifest("services.yaml", &services.concat());
        hosts.bed.manifest("policies.yaml", POLICIES);
        let setup = AgentSetup {
            more: "services = true\npolicies = true\nsocket_lb = false",
            workers: LONG_HEARTBEAT,
            ..*setup
        };
        let viaduct = hosts.start(PODS, &setup);
        for (agent, pod) in viaduct.agents.iter().zip(&pods[2..]) {
            wait_for("the policies and the Services", || {
                let rules = agent.namespace.run("nft list ruleset");
                rules.contains(SERVICES[1][1]) && rules.contains(&format!("{} : ", pod.v6()))
            });
            agent.reload(|text| text);
        }
        for pair in pods.chunks(2).chain(viaduct.pods.chunks(2)) {
            for address in pair[SERVER].backend().0 {
                pair[CLIENT].namespace.await_ping(&address);
            }
        }
        Self {
            relays,
            viaduct,
            nodes,
            pods,
            _bed: bed,
        }
    }

    /// Returns the kernel's network and Viaduct's.
    fn networks(&self) -> [Network<'_>; 2] {
        [
            (&self.nodes, &self.pods, &*self.relays[0]),
            (&self.viaduct.nodes, &self.viaduct.pods, &*self.relays[1]),
        ]
        .map(|(nodes, pods, relay)| Network { nodes, pods, relay })
    }

    /// Runs all scripts at once. Returns the outcomes of each on both networks.
    fn run(&self, scripts: &[Script], timeout: Duration) -> Vec<[Outcome; 2]> {
        let networks = self.networks();
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for script in scripts {
                threads.push(
                    networks.map(|it| scope.spawn(move || exchange::run(it, script, timeout))),
                );
            }
            threads
                .into_iter()
                .map(|both| both.map(|it| it.join().unwrap()))
                .collect()
        })
    }
}

/// Returns the Service of `web` or `vault`, with a port for each of its scripts.
fn service(bed: &Testbed, pods: &[Pod; 4], scripts: &[Script], has_policy: bool) -> String {
    let index = usize::from(has_policy);
    let ports = scripts
        .iter()
        .filter(|it| it.has_policy == has_policy)
        .map(|it| {
            let (port, protocol) = (
                it.ports[SERVER],
                format!("{:?}", it.transport).to_uppercase(),
            );
            json!({ "name": format!("p{port}"), "port": port, "protocol": protocol })
        });
    let (ports, server) = (ports.collect::<Value>(), &pods[2 * index + SERVER]);
    let service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": { "name": server.interface, "namespace": "shop" },
        "spec": { "clusterIPs": SERVICES[index], "ports": ports },
    });
    let slices = bed.slices(&server.interface, &ports.to_string(), &[server.backend()]);
    format!("---\n{service}\n{slices}")
}

/// Compares the networks, after `prepare` has run on each agent.
fn compare(mode: TestAttachMode, prepare: fn(&mut TestAgent)) -> Rig {
    let seed =
        std::env::var("PROPTEST_RNG_SEED").map_or(1, |it| it.parse::<u64>().expect("a number"));
    println!("PROPTEST_RNG_SEED={seed}");
    let scripts = script::generate(seed);
    let setup = AgentSetup {
        attach_mode: Some(mode),
        ..AgentSetup::default()
    };
    let mut rig = Rig::start(&setup, seed, &scripts);
    rig.viaduct.agents.iter_mut().for_each(prepare);
    let (mut completed, mut divergences) = (Vec::new(), 0);
    for (script, outcomes) in scripts.iter().zip(rig.run(&scripts, STEP_TIMEOUT)) {
        match outcomes {
            [Ok(()), Ok(())] => completed.push(format!("dport={} ", script.ports[SERVER])),
            [Err((step, error)), _] => {
                println!("conntrack fails at step {step}: {error}: {script:?}");
            }
            [_, Err((step, error))] => {
                println!("only Viaduct fails at step {step}: {error}: {script:?}");
                divergences += 1;
            }
        }
    }
    let [expected, mut stale] = rig.networks().map(Network::syn_sent);
    let count = completed.len();
    completed.retain(|port| !expected.iter().any(|it| it.contains(port)));
    stale.retain(|it| completed.iter().any(|port| it.contains(port)));
    assert!(
        divergences == 0 && stale.is_empty(),
        "{divergences} divergences; closed but SYN_SENT: {stale:#?}"
    );
    assert!(
        count * 10 >= scripts.len() * 9,
        "only {count} exchanges complete"
    );
    rig
}

/// Compares the networks. Returns the packets that Viaduct's fast path and its workers have taken
/// from the servers.
fn compare_and_count(mode: TestAttachMode) -> [u64; 2] {
    let rig = compare(mode, |_| {});
    let interfaces = ["veth-web", "veth-vault"].map(|it| rig.viaduct.agents[SERVER].interface(it));
    [
        interfaces
            .iter()
            .map(|it| it.fast_path.forwarded.rx_packets)
            .sum(),
        interfaces.iter().map(|it| it.workers.rx_packets).sum(),
    ]
}

#[test]
fn exchanges_complete_on_the_fast_path() {
    let [fast_path, _] = compare_and_count(TestAttachMode::FastPath);
    assert!(fast_path > 1000, "{fast_path}");
}

#[test]
fn exchanges_complete_while_the_agent_is_down() {
    compare(TestAttachMode::FastPath, TestAgent::stop);
}

#[test]
fn exchanges_complete_with_af_xdp_mode() {
    let [_, workers] = compare_and_count(TestAttachMode::AfXdp);
    assert!(workers > 200, "{workers}");
}

#[test]
fn exchanges_complete_without_the_fast_path() {
    let [fast_path, workers] = compare_and_count(TestAttachMode::Tc);
    assert!(fast_path == 0 && workers > 200, "{fast_path}, {workers}");
}

/// The policy denies the server's packet once its flow has expired.
#[test]
fn idle_flows_expire_by_the_hosts_conntrack_timeouts() {
    use Step::{Connect, Idle, Send};
    let kinds = [Tcp, Udp]
        .map(|it| [(it, Route::Direct), (it, Route::Dnat)])
        .concat();
    let numbered = kinds.iter().cycle().zip(FIRST_PORT..FIRST_PORT + 80);
    let scripts = numbered.map(|(&(transport, route), port)| Script {
        transport,
        has_policy: true,
        is_ipv6: false,
        ports: [port - 30_000, port],
        steps: vec![
            Connect(route),
            Send(CLIENT, 1),
            Send(SERVER, 1),
            Idle(7),
            Send(SERVER, 1),
        ],
    });
    let scripts: Vec<_> = scripts.collect();
    let setup = AgentSetup {
        environment: SHORT_TIMERS,
        ..AgentSetup::default()
    };
    let rig = Rig::start(&setup, 0, &scripts);
    let mut attempts = scripts.chunks(kinds.len());
    for (seconds, failing_step) in [(3, Some(4)), (300, None)] {
        let sysctls = [
            "tcp_timeout_established",
            "udp_timeout",
            "udp_timeout_stream",
        ]
        .map(|it| format!("net.netfilter.nf_conntrack_{it}={seconds}"));
        for node in rig.nodes.iter().chain(&rig.viaduct.nodes) {
            run_ok(node.namespace.command("sysctl").args(&sysctls));
        }
        wait_for(&format!("timeouts of {seconds} seconds"), || {
            let outcomes = rig.run(
                attempts.next().expect("unused ports"),
                Duration::from_secs(4),
            );
            println!("{kinds:?}: {outcomes:?}");
            outcomes
                .into_iter()
                .flatten()
                .all(|it| it.err().map(|it| it.0) == failing_step)
        });
    }
}

/// Returns the timeout of a DNATed connection's conntrack entry on `node`, if it is established.
fn established_timeout(node: &Node, port: u16) -> Option<u32> {
    let table = node.namespace.run("cat /proc/net/nf_conntrack");
    let words = ["ESTABLISHED", "dst=10.96.", &format!("dport={port} ")];
    let entry = (table.lines()).find(|line| words.iter().all(|it| line.contains(it)))?;
    entry.split_whitespace().nth(4)?.parse().ok()
}

/// Conntrack knows the window of the first connection, but not that of the offloaded one.
#[test]
fn an_rst_shortens_the_timeout_only_if_it_may_be_genuine() {
    use Step::{Chat, Connect, Idle, Send, Stray};
    let traffic = [vec![Send(CLIENT, 1), Send(SERVER, 1)], vec![Chat; 3]];
    let scripts = traffic.into_iter().zip(FIRST_PORT..).map(|(steps, port)| {
        let reset = vec![Idle(2), Stray(CLIENT, Flags::Rst, 1 << 29), Idle(2)];
        Script {
            transport: Tcp,
            has_policy: port == FIRST_PORT,
            is_ipv6: false,
            ports: [port - 30_000, port],
            steps: [vec![Connect(Route::Dnat)], steps, reset].concat(),
        }
    });
    let scripts: Vec<_> = scripts.collect();
    let setup = AgentSetup {
        attach_mode: Some(TestAttachMode::FastPath),
        ..AgentSetup::default()
    };
    let rig = Rig::start(&setup, 0, &scripts);
    let network = rig.networks()[1];
    let last_timeout = |script: &Script| {
        thread::scope(|scope| {
            let exchange = scope.spawn(|| exchange::run(network, script, STEP_TIMEOUT));
            let mut last = None;
            while !exchange.is_finished() {
                last = established_timeout(&network.nodes[CLIENT], script.ports[SERVER]).or(last);
                thread::sleep(Duration::from_millis(200));
            }
            exchange.join().unwrap().expect("the exchange");
            last.expect("a conntrack entry")
        })
    };
    let [stray, uncertain] = [&scripts[0], &scripts[1]].map(last_timeout);
    assert!(stray > 80_000, "{stray}");
    assert!((200..=300).contains(&uncertain), "{uncertain}");
}
