//! Tests that nodes with different histories agree on the holder of a podCIDR.

use std::fs;

use tempfile::TempDir;
use viaduct_model::Node;

use super::*;

/// An agent, whose manifests have Nodes with one and the same podCIDR.
struct Agent {
    name: &'static str,
    directory: TempDir,
    admission: ManifestAdmission,
    nodes: &'static [&'static str],
    state: ClusterState,
}

fn open(name: &str, directory: &TempDir) -> ManifestAdmission {
    let manifests = ManifestDirectory {
        path: directory.path().to_owned(),
        service_prefixes: Vec::new(),
        cache: None,
        refusals: Some(directory.path().join("refused")),
    };
    ManifestAdmission::new(name.to_owned(), &manifests)
}

impl Agent {
    fn start(name: &'static str, nodes: &'static [&'static str]) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let mut this = Self {
            name,
            admission: open(name, &directory),
            directory,
            nodes,
            state: ClusterState::default(),
        };
        this.apply(None);
        this
    }

    /// Starts with the Node `first`, and sees the other one added.
    fn witness(name: &'static str, first: &'static [&'static str]) -> Self {
        let mut this = Self::start(name, first);
        this.nodes = BOTH;
        this.apply(Some(&RefusalVotes::new()));
        this
    }

    fn restart(&mut self, nodes: &'static [&'static str]) {
        self.admission = open(self.name, &self.directory);
        self.nodes = nodes;
        self.apply(None);
    }

    fn apply(&mut self, peers: Option<&RefusalVotes>) {
        let node = Arc::new(Node {
            prefixes: vec!["10.0.2.0/24".parse().expect("a prefix")],
            ..Node::default()
        });
        self.state = ClusterState::default();
        let cluster = Arc::make_mut(&mut self.state.cluster);
        for name in self.nodes {
            cluster.nodes.insert((*name).to_owned(), Arc::clone(&node));
        }
        self.admission.apply(&mut self.state, peers);
    }

    fn holder(&self) -> String {
        let nodes = self.state.cluster.nodes.iter();
        let holders = nodes.filter(|(_, it)| !it.has_copied_prefix);
        holders.map(|(name, _)| name.as_str()).collect()
    }
}

/// Without votes, `a` wins by its name.
const BOTH: &[&str] = &["a", "b"];

/// Lets all agents read each other's votes at once, and returns their holders after each round.
fn gossip(agents: &mut [Agent]) -> [String; 3] {
    std::array::from_fn(|_| {
        let lists: Vec<_> = agents.iter().map(|it| it.state.votes.clone()).collect();
        for (index, agent) in agents.iter_mut().enumerate() {
            let mut peers = RefusalVotes::new();
            let others = lists.iter().enumerate().filter(|(at, _)| *at != index);
            for (digest, votes) in others.flat_map(|(_, it)| it) {
                let sum = peers.entry(*digest).or_default();
                sum.seen += votes.seen;
                sum.guessed += votes.guessed;
            }
            agent.apply(Some(&peers));
        }
        agents.iter().map(Agent::holder).collect()
    })
}

#[test]
fn one_witness_outranks_new_nodes_that_have_shared_their_guesses() {
    let mut agents = vec![Agent::start("c", BOTH), Agent::start("d", BOTH)];
    assert_eq!(gossip(&mut agents), ["aa"; 3]);
    agents.push(Agent::witness("e", &["b"]));
    for agent in &mut agents {
        agent.restart(BOTH);
    }
    assert_eq!(gossip(&mut agents), ["bbb"; 3]);
}

#[test]
fn a_holder_outranks_the_guesses_of_nodes_that_got_the_copy_first() {
    for is_running in [true, false] {
        let mut agents =
            [("c", BOTH), ("d", BOTH), ("b", &["b"])].map(|it| Agent::start(it.0, it.1));
        assert_eq!(gossip(&mut agents), ["aab"; 3]);
        agents[2].nodes = BOTH;
        if !is_running {
            agents[2].restart(BOTH);
        }
        assert_eq!(gossip(&mut agents), ["aab", "bbb", "bbb"]);
    }
}

#[test]
fn a_reinstalled_holder_gets_its_pod_cidr_back() {
    let mut agents = [Agent::witness("a", &["b"]), Agent::start("b", BOTH)];
    assert_eq!(agents[1].holder(), "a");
    assert_eq!(gossip(&mut agents), ["bb"; 3]);
}

#[test]
fn a_node_that_gets_its_files_in_another_order_follows_the_peers() {
    let mut agents = [Agent::witness("c", &["b"]), Agent::start("d", &["a"])];
    assert_eq!(gossip(&mut agents), ["ba"; 3]);
    agents[1].nodes = BOTH;
    assert_eq!(gossip(&mut agents), ["bb"; 3]);
}

#[test]
fn a_holder_that_was_replaced_while_it_was_down_assigns_nothing() {
    let mut agents = [Agent::start("a", &["a"]), Agent::witness("b", &["b"])];
    for _ in 0..2 {
        agents[0].restart(BOTH);
        assert!(agents[0].state.awaits_votes);
    }
    agents[1].restart(BOTH);
    assert!(!agents[1].state.awaits_votes);
    assert_eq!(gossip(&mut agents), ["bb"; 3]);
    assert!(!agents[0].state.awaits_votes);
}

#[test]
fn most_witnesses_decide_and_a_tie_has_one_winner() {
    let pair = || vec![Agent::witness("a", &["a"]), Agent::witness("b", &["b"])];
    assert_eq!(gossip(&mut pair()), ["aa"; 3]);
    let mut agents = pair();
    agents.push(Agent::witness("c", &["b"]));
    assert_eq!(gossip(&mut agents), ["bbb"; 3]);
    let mut new = [Agent::start("a", BOTH), Agent::start("b", BOTH)];
    assert_eq!(gossip(&mut new), ["ba", "aa", "aa"]);
}

#[test]
fn a_seen_refusal_has_a_fixed_format() {
    let fixture = include_str!("../../../../../tests/compat/version-1-seen.refused");
    let agent = Agent::witness("c", &["b"]);
    let file = fs::read_to_string(agent.directory.path().join("refused"));
    assert_eq!(file.expect("written"), fixture);
    assert!(agent.state.votes.keys().eq([&0x1d85_06e3_59cf_5002]));
}
