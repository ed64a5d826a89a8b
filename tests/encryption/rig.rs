//! Encrypting agents with known keys, and a monitor of the underlay.

use std::fmt::Write as _;
use std::fs;

use data_encoding::BASE64;
use serde_json::Value;
use viaduct_api::encryption::Encryption;
use viaduct_wireguard::PrivateKey;

use crate::common::{
    AgentSetup, CLUSTER, Namespace, Node, NodePair, Pod, TestAgent, TestAttachMode, Testbed,
    vtep_mac, wait_for, write_key,
};

/// Returns the key of node N.
pub(super) fn key(n: u8) -> PrivateKey {
    PrivateKey::from_bytes([n; 32])
}

/// Returns an `[encryption]` table with the extra `lines`.
pub(super) fn table(bed: &Testbed, lines: &str) -> String {
    let state = bed.directory.path().display();
    format!("[encryption]\nstate = '{state}'\n{lines}\n")
}

/// Writes the key file of node N.
pub(super) fn install_key(bed: &Testbed, n: u8) {
    let file = format!("{}.wireguard", bed.node_name(n));
    let text = BASE64.encode(key(n).expose());
    write_key(&bed.directory.path().join(file), &text);
}

/// Returns the default setup. The underlay must use tc, whatever mode the other tests run in.
pub(super) fn fast_path() -> AgentSetup<'static> {
    AgentSetup {
        attach_mode: Some(TestAttachMode::FastPath),
        ..AgentSetup::default()
    }
}

/// Starts an agent with static routes and keys. `setup.more` continues the `[encryption]` table.
pub(super) fn static_agent(
    bed: &Testbed,
    node: &Node,
    pods: &[&Pod],
    peers: &[u8],
    setup: &AgentSetup<'_>,
) -> TestAgent {
    install_key(bed, node.n);
    let mut more = table(bed, setup.more);
    for n in peers {
        let (vtep, key) = (setup.vtep(*n), key(*n).public_key());
        let _ = writeln!(
            more,
            "[[encryption.peers]]\nvtep = '{vtep}'\npublic_key = '{key}'"
        );
    }
    let macs: Vec<_> = peers.iter().map(|n| (*n, vtep_mac(*n))).collect();
    let routes: Vec<_> = macs.iter().map(|(n, mac)| (*n, mac.as_str())).collect();
    let more = &more;
    bed.agent_with(node, pods, &routes, &AgentSetup { more, ..*setup })
}

/// Builds two nodes, and watches the underlay from before `start` starts their agents.
pub(super) fn pair(start: impl Fn(&Testbed, &Node, &Pod) -> TestAgent) -> (NodePair, Wire) {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let pods = nodes.each_ref().map(|node| bed.pod(node, "web", 2));
    let wire = Wire::new(&nodes);
    let agents = [0, 1].map(|index| start(&bed, &nodes[index], &pods[index]));
    let pair = NodePair {
        agents,
        nodes,
        pods,
        bed,
    };
    await_pings(&pair);
    (pair, wire)
}

/// Builds a pair with static routes and keys. `setup.more` continues the `[encryption]` table.
pub(super) fn static_pair(setup: &AgentSetup<'_>) -> (NodePair, Wire) {
    pair(|bed, node, pod| static_agent(bed, node, &[pod], &[3 - node.n], setup))
}

/// Builds a pair that gossips. `tables` returns the rest of each configuration.
pub(super) fn gossiping_pair(tables: impl Fn(&Testbed) -> String) -> (NodePair, Wire) {
    pair(|bed, node, pod| {
        let setup = AgentSetup {
            more: &(bed.gossip(3 - node.n, CLUSTER) + &tables(bed)),
            ..fast_path()
        };
        bed.agent_with(node, &[pod], &[], &setup)
    })
}

pub(super) fn await_pings(pair: &NodePair) {
    let [near, far] = &pair.pods;
    for to in [far.v4(), far.v6()] {
        await_reply(&near.namespace, &to);
    }
}

pub(super) fn await_reply(from: &Namespace, to: &str) {
    wait_for(&format!("a reply from {to}"), || pings(from, to));
}

/// Sends one ping, and waits briefly for the reply.
pub(super) fn pings(from: &Namespace, to: &str) -> bool {
    let ping = from.command("ping").args(["-c1", "-W0.3", to]).output();
    ping.expect("ping runs").status.success()
}

/// Stops the agent, replaces everything from `[encryption]` on with `tables`, and starts it.
pub(super) fn restart_with(agent: &mut TestAgent, tables: &str) {
    let text = fs::read_to_string(&agent.file).expect("its configuration");
    let before = text.split("[encryption]").next().unwrap_or_default();
    fs::write(&agent.file, format!("{before}{tables}")).expect("written");
    agent.stop();
    agent.start();
}

pub(super) fn status(agent: &TestAgent) -> Encryption {
    agent.status().encryption.expect("encryption")
}

/// Waits until the agent reports at least `count` drops for `reason`.
pub(super) fn await_drops(agent: &TestAgent, reason: &str, count: u64) {
    wait_for(&format!("{count} drops as {reason}"), || {
        status(agent).drops[reason] >= count
    });
}

pub(super) fn has_kernel_wireguard(host: &Namespace) -> bool {
    !host.interface(&[], "viaduct-wg").is_empty()
}

/// Classifies the packets that nodes send to the switch.
pub(super) struct Wire(Namespace);

impl Wire {
    pub(super) fn new(nodes: &[Node]) -> Self {
        let this = Self(nodes[0].switch.clone());
        this.nft("add table", "");
        this.nft("add counter", "wireguard");
        for ip in ["ip", "ip6"] {
            let key = format!("{ip} saddr . {ip} daddr . meta l4proto");
            let set = format!("other_{ip} {{ typeof {key} ; flags dynamic ; }}");
            this.nft("add set", &set);
        }
        for node in nodes {
            this.watch(node);
        }
        this
    }

    /// Watches a node's switch port. A new port needs another call.
    pub(super) fn watch(&self, node: &Node) {
        let port = &node.switch_port;
        let link = self.0.interface(&[], port);
        let chain = format!("port{}", link.split(':').next().expect("an ifindex"));
        let hook = format!("type filter hook ingress device {port} priority 0 ;");
        self.nft("add chain", &format!("{chain} {{ {hook} }}"));
        for rule in [
            "udp sport 7960 udp dport 7960 counter name wireguard accept",
            // Gossip, neighbour discovery, and the external host.
            "th dport 7950 accept",
            "th sport 7950 accept",
            "icmpv6 type 130-143 accept",
            // An error that quotes WireGuard or gossip, from a node whose agent has not started.
            "icmp type destination-unreachable @th,240,16 { 7950, 7960 } accept",
            "icmpv6 type destination-unreachable @th,400,16 { 7950, 7960 } accept",
            "ip daddr 192.0.2.50 accept",
            "ip6 daddr fd00:99::50 accept",
            "add @other_ip { ip saddr . ip daddr . meta l4proto }",
            "add @other_ip6 { ip6 saddr . ip6 daddr . meta l4proto }",
        ] {
            self.nft("add rule", &format!("{chain} {rule}"));
        }
    }

    fn nft(&self, verb: &str, rest: &str) -> Value {
        let reply = self.0.run(&format!("nft -j {verb} netdev wire {rest}"));
        let reply: Value = serde_json::from_str(&reply).unwrap_or_default();
        reply["nftables"][1].clone()
    }

    /// Returns the number of WireGuard packets and their bytes. A GSO packet counts once.
    pub(super) fn wireguard(&self) -> [u64; 2] {
        let counter = self.nft("list counter", "wireguard");
        ["packets", "bytes"].map(|it| counter["counter"][it].as_u64().expect("a count"))
    }

    /// Returns the addresses and protocols of the other packets since the last call.
    pub(super) fn take_plaintext(&self) -> Vec<String> {
        let mut all = Vec::new();
        for set in ["other_ip", "other_ip6"] {
            let listed = self.nft("list set", set);
            let elements = listed["set"]["elem"].as_array().into_iter().flatten();
            all.extend(elements.map(|it| it["concat"].to_string()));
            self.nft("flush set", set);
        }
        all
    }

    #[track_caller]
    pub(super) fn assert_only_wireguard(&self) {
        assert_eq!(self.take_plaintext(), [""; 0]);
        assert!(self.wireguard()[0] > 0);
    }
}
