//! Helpers for agents that discover each other by gossip.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use viaduct_api::routes::RouteState;

use super::{AgentSetup, Node, Pod, TestAgent, Testbed, wait_for};

/// The default cluster name, paired with a byte in hex. The cluster's gossip key consists of
/// repetitions of that byte.
pub const CLUSTER: (&str, &str) = ("test", "1f");

impl Testbed {
    /// Writes a gossip key file made of the repeated hex byte `key`. Returns a `[gossip]`
    /// configuration table with that file, the cluster name `cluster` and the seed peer `peer`.
    pub fn gossip(&self, peer: u8, (cluster, key): (&str, &str)) -> String {
        // Each node gets its own key file.
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let directory = self.directory.path();
        let key_file = directory.join(format!("{key}-{number}.gossip"));
        write_key(&key_file, &key.repeat(32));
        format!(
            "[gossip]\ntrust = \"tofu\"\ncluster = \"{cluster}\"\nkey_file = \"{}\"\nstate = \"{}\"\n\
             peers = [\"192.0.2.{peer}:7950\"]\n",
            key_file.display(),
            directory.join("state").display(),
        )
    }

    /// Starts an agent with one gossip seed peer and no static routes.
    pub fn gossiping_agent(&self, node: &Node, pods: &[&Pod], peer: u8) -> TestAgent {
        let setup = AgentSetup {
            more: &self.gossip(peer, CLUSTER),
            ..AgentSetup::default()
        };
        self.agent_with(node, pods, &[], &setup)
    }
}

pub fn write_key(path: &Path, text: &str) {
    fs::write(path, text).expect("the key is written");
    let owner = fs::Permissions::from_mode(0o600);
    fs::set_permissions(path, owner).expect("the key is its owner's");
}

impl TestAgent {
    /// Returns the prefixes that have a resolved route.
    pub fn resolved_prefixes(&self) -> Vec<String> {
        let routes = self.routes().routes.into_iter();
        let resolved = routes.filter(|route| route.state == RouteState::Resolved);
        resolved.map(|route| route.prefix).collect()
    }

    /// Waits until the agent has resolved routes to the podCIDRs of exactly these nodes.
    pub fn await_routes(&self, nodes: &[u8]) {
        let mut expected: Vec<_> = (nodes.iter())
            .flat_map(|n| [format!("10.244.{n}.0/24"), format!("fd00:10:244:{n}::/64")])
            .collect();
        expected.sort();
        wait_for(&format!("{} to know {nodes:?}", self.name), || {
            let mut resolved = self.resolved_prefixes();
            resolved.sort();
            resolved == expected
        });
    }

    /// Returns the named peer's membership state, or an empty string if the peer is unknown.
    pub fn peer_state(&self, name: &str) -> String {
        let peers = self.peers().peers;
        let peer = peers.iter().find(|peer| peer.node == name);
        peer.map_or("", |peer| peer.state.as_str()).to_owned()
    }
}
