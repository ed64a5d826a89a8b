//! Reports the nodes known through gossip, and the problems between them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use viaduct_api::peers::{ConfiguredPeer, Peer, PeerDetails, PeerSource, PeerState, Peers};
use viaduct_gossip::{
    DatagramError, GossipNodeState, GossipStatus, PeerStatus, RecordContent, RejectedRecordStatus,
    StoreError, TrustError,
};

use super::routes::rejection;
use crate::gossip::peers::has_configured_peers;
use crate::orchestrator::StateSnapshot;
use crate::problem::{NodeProblem, Subject};

/// How long a configured gossip peer can go without responding before a problem is reported.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);

/// Builds the reply to `viaduct peers`: all known nodes, and the announcements that were rejected.
pub(crate) fn peers(status: &GossipStatus, snapshot: &StateSnapshot) -> Peers {
    let now = Instant::now();
    let peer = |node: &GossipNodeState| {
        let record = &node.record;
        let (address, prefixes) = match &record.content {
            RecordContent::Here {
                gossip, networks, ..
            } => {
                let networks = networks
                    .iter()
                    .filter(|it| it.vni != viaduct_config::WIREGUARD_KEY_VNI);
                let prefixes = networks.flat_map(|part| {
                    let claimed = part.prefixes.iter().map(|claim| &claim.prefix);
                    claimed.chain(&part.moved)
                });
                (
                    Some(gossip.to_string()),
                    prefixes.map(ToString::to_string).collect(),
                )
            }
            _ => (None, Vec::new()),
        };
        Peer {
            node: record.name.clone(),
            state: state(status, node),
            address,
            prefixes,
            age_s: Some(now.saturating_duration_since(node.since).as_secs()),
            used: snapshot.merged.has_route_from(&record.name),
            encryption: None,
            details: Some(PeerDetails::Gossip {
                incarnation: record.version.incarnation,
                change: record.version.change,
                reason: None,
            }),
        }
    };
    let mut peers: Vec<Peer> = status.nodes.values().map(|node| peer(node)).collect();
    peers.sort_by(|a, b| a.node.cmp(&b.node));
    let problems = problems(status, snapshot);
    let mut descriptions = BTreeMap::new();
    let mut count_entry = |label: &str, reason: String, count: u64| {
        descriptions.insert(label.to_owned(), sentence(&reason));
        (label.to_owned(), count)
    };
    let rejected_datagrams = (status.refused.iter())
        .map(|(why, count)| count_entry(why.label(), why.to_string(), *count))
        .collect();
    let rejected_records = (status.records_refused.iter())
        .map(|(why, count)| count_entry(why.label(), why.to_string(), *count))
        .collect();
    Peers {
        source: PeerSource::Gossip,
        peers,
        problems: problems.into_iter().map(Into::into).collect(),
        configured: configured(status),
        rejected: snapshot.merged.refused.iter().map(rejection).collect(),
        rejected_datagrams,
        rejected_records,
        descriptions,
        yielded_to: status.yielded.as_ref().map(|it| it.address.to_string()),
    }
}

/// All values that [`state`] can return.
pub(super) const STATES: [PeerState; 6] = [
    PeerState::Alive,
    PeerState::Forgotten,
    PeerState::Gone,
    PeerState::KeyChanged,
    PeerState::Unresponsive,
    PeerState::ThisNode,
];

/// Returns a node's gossip state, one of [`STATES`].
pub(super) fn state(status: &GossipStatus, node: &GossipNodeState) -> PeerState {
    let record = &node.record;
    if record.content == RecordContent::Gone {
        PeerState::Gone
    } else if record.content == RecordContent::Forgotten {
        PeerState::Forgotten
    } else if record.name == status.me.name {
        PeerState::ThisNode
    } else if key_changed(status, &record.name) {
        PeerState::KeyChanged
    } else if node.answers {
        PeerState::Alive
    } else {
        PeerState::Unresponsive
    }
}

/// Capitalizes an error message and appends a full stop.
fn sentence(why: &str) -> String {
    let mut letters = why.chars();
    let first = letters.next().into_iter().flat_map(char::to_uppercase);
    first.chain(letters).chain(['.']).collect()
}

/// Lists the configured peers, and when each last responded.
fn configured(status: &GossipStatus) -> Vec<ConfiguredPeer> {
    let now = Instant::now();
    let ago = |at: Instant| now.saturating_duration_since(at).as_secs();
    let peer = |peer: &PeerStatus| ConfiguredPeer {
        peer: host_and_port(peer),
        addresses: peer.addresses.iter().map(ToString::to_string).collect(),
        last_received_s: peer.heard.map(ago),
        probed_for_s: ago(peer.since),
        error: peer.error.clone(),
    };
    status.configured.iter().map(peer).collect()
}

fn host_and_port(peer: &PeerStatus) -> String {
    if peer.host.contains(':') {
        format!("[{}]:{}", peer.host, peer.port)
    } else {
        format!("{}:{}", peer.host, peer.port)
    }
}

/// Returns whether the node called `name` seems to have changed its key. That is the case if the
/// known node with this name is unreachable, and a gossip record with the same name but a different
/// key has been rejected.
fn key_changed(status: &GossipStatus, name: &str) -> bool {
    let other_key = StoreError::Trust(TrustError::NotTheFirst);
    let mut refused = status.refused_records.iter();
    let known = status.nodes.get(name);
    known.is_some_and(|known| !known.answers)
        && refused.any(|refused| refused.node == name && refused.why == other_key)
}

/// Returns the gossip problems between this node and others.
///
/// Peers that never respond are reported only if the configuration lists peers. Those that come
/// from the cluster's Node objects need not run gossip.
pub(super) fn problems(status: &GossipStatus, state: &StateSnapshot) -> Vec<NodeProblem> {
    if status.has_left {
        let text = "this node has left the cluster (viaduct leave)".to_owned();
        let fix = "run `viaduct join` to return, or stop the agent and run `viaduct cleanup`";
        return vec![NodeProblem::serious(
            Subject::Gossip,
            text,
            Some(fix.to_owned()),
        )];
    }
    let port = status.problem.iter();
    let mut all: Vec<_> = port
        .map(|why| {
            let fix = "free the UDP port (ss -ulpn), or set gossip.port on all nodes; Viaduct tries again by itself";
            NodeProblem::serious(Subject::Gossip, why.clone(), Some(fix.to_owned()))
        })
        .collect();
    all.extend(wrong_cluster_key(status));
    all.extend(own_record_problem(status));
    // A Node object reserves the prefixes, so CNI ADD needs no peer.
    if status.awaits_first_peer && !state.has_node() {
        let text = "this node assigns no addresses until a gossip peer responds".to_owned();
        let fix = "start one of the `peers` in [gossip], and check its key and its firewall; if this \
                   is the first node, add its own address to them";
        all.push(NodeProblem::serious(
            Subject::Gossip,
            text,
            Some(fix.to_owned()),
        ));
    }
    let lacks_routes = state.merged.is_joining && !state.merged.has_node_route();
    if lacks_routes && status.nodes.len() > 1 && !status.awaits_first_peer && !state.has_node() {
        let text = "this node is still learning the other nodes' routes".to_owned();
        let fix = "wait a few seconds".to_owned();
        all.push(NodeProblem::serious(Subject::Gossip, text, Some(fix)));
    }
    let has_peers = has_configured_peers(state.desired.config());
    let silent = status.configured.iter().filter(|_| has_peers);
    all.extend(silent.filter_map(|peer| never_answered(status, peer)));
    for one_way_peer in &status.one_way {
        let text = format!(
            "this node receives gossip messages from {} ({}), but {} does not receive this node's",
            one_way_peer.node, one_way_peer.from, one_way_peer.node
        );
        let fix = format!(
            "allow UDP port {} from {} to {}, in the firewalls of both nodes and between them",
            one_way_peer.from.port(),
            status.me.address.ip(),
            one_way_peer.node
        );
        all.push(NodeProblem::minor(Subject::Gossip, text, Some(fix)));
    }
    for (node, _) in &status.unrecorded {
        let text = format!(
            "{node} responds, but its routes do not arrive; large UDP packets may be dropped"
        );
        let fix = "look for a firewall between the nodes that drops fragments, or a link with a smaller MTU";
        all.push(NodeProblem::minor(
            Subject::Gossip,
            text,
            Some(fix.to_owned()),
        ));
    }
    let me = &status.me.name;
    let others = status.refused_records.iter();
    let others = others.filter(|refused| refused.node != *me);
    all.extend(others.map(rejected_record_problem));
    all
}

/// Reports that this node has no peer because its cluster key differs from the cluster's.
fn wrong_cluster_key(status: &GossipStatus) -> Option<NodeProblem> {
    let first = status.key_rejected_by?.ip();
    let text = format!("this node has no peer: {first} uses another cluster key or cluster name");
    let fix = "copy the other nodes' `key_file` and `cluster` in [gossip], and restart the agent";
    Some(NodeProblem::serious(
        Subject::Gossip,
        text,
        Some(fix.to_owned()),
    ))
}

/// Returns a problem if other nodes reject this node's gossip record.
fn own_record_problem(status: &GossipStatus) -> Option<NodeProblem> {
    let me = &status.me.name;
    let other_key = StoreError::Trust(TrustError::NotTheFirst);
    let (who, why) = *status.refused_by.peers.first()?;
    let who = who.ip().to_string();
    let named = status
        .nodes
        .values()
        .find(|node| match node.record.content {
            RecordContent::Here { gossip, .. } => gossip.ip().to_string() == who,
            _ => false,
        });
    let who = named.map_or(who, |node| node.record.name.clone());
    if !status.refused_by.is_excluded {
        let text = format!("{who} seems misconfigured, and rejects this node's record: {why}");
        let fix = format!("compare the name, [gossip] and the CA of {who} with this node's");
        return Some(NodeProblem::minor(Subject::Gossip, text, Some(fix)));
    }
    if why == other_key {
        let text = format!(
            "this node's record is rejected by {who}: it has a different key for the name {me}"
        );
        let fix = format!(
            "if this node was reinstalled, run `viaduct forget {me}` on {who}, or on any other \
             node"
        );
        return Some(NodeProblem::serious(Subject::Gossip, text, Some(fix)));
    }
    if why == StoreError::Implausible {
        let text = format!(
            "this node's record is rejected by {who}: this node's clock is more than 30 days off"
        );
        let fix = "correct the clock (timedatectl), and restart the agent".to_owned();
        return Some(NodeProblem::serious(Subject::Gossip, text, Some(fix)));
    }
    let text = format!("this node's record is rejected by {who}: {why}");
    Some(NodeProblem::serious(
        Subject::Gossip,
        text,
        own_record_fix(why),
    ))
}

/// Returns the suggested fix for the error `why`, with which this node's own gossip record was
/// rejected.
fn own_record_fix(why: StoreError) -> Option<String> {
    let StoreError::Trust(why) = why else {
        return None;
    };
    Some(match why {
        TrustError::BadCertificate | TrustError::ChangedCa => {
            "give this node the other nodes' CA (`ca_key_file`, or `ca_public_key` and a certificate \
             from `viaduct ca sign`), and restart the agent"
                .to_owned()
        }
        TrustError::NoCertificate | TrustError::OldCertificate => {
            "run `viaduct ca sign` on the output of this node's `viaduct identity`, \
             replace the certificate file, and send the agent SIGHUP; with `ca_key_file`, \
             remove that file and restart the agent"
                .to_owned()
        }
        TrustError::UnknownNode | TrustError::OtherKey => {
            "run `viaduct identity` on this node, enter the name and key in [[gossip.nodes]] on the others, and restart them"
                .to_owned()
        }
        TrustError::OtherAddress => {
            "correct `name` in [node], or add this node's address to its Node object".to_owned()
        }
        TrustError::NotTheFirst => return None,
    })
}

fn never_answered(status: &GossipStatus, peer: &PeerStatus) -> Option<NodeProblem> {
    let waited = peer.since.elapsed();
    let answers = status
        .members
        .iter()
        .any(|m| peer.addresses.contains(&m.address));
    let own = peer.addresses.contains(&status.me.address);
    if peer.heard.is_some() || answers || own || waited < PEER_TIMEOUT {
        return None;
    }
    let error = peer.error.as_ref().map(|error| format!(" ({error})"));
    let text = format!(
        "the configured peer {} has not responded for {} s{}",
        host_and_port(peer),
        waited.as_secs(),
        error.unwrap_or_default()
    );
    let key = if status.refused.contains_key(&DatagramError::UnknownKey) {
        "datagrams with an unknown key have arrived, so compare `viaduct key list` on both nodes; "
    } else {
        ""
    };
    let fix = format!(
        "{key}check that a node of this cluster is running there, and that UDP port {} is allowed in both directions; or correct `peers` in [gossip]",
        peer.port
    );
    // It is minor, because one misconfigured seed must not keep this node unready.
    let problem = NodeProblem::minor(Subject::Gossip, text, Some(fix));
    Some(problem.with_key(host_and_port(peer)))
}

/// Builds the problem report for another node's gossip record that this node has rejected.
fn rejected_record_problem(refused: &RejectedRecordStatus) -> NodeProblem {
    let RejectedRecordStatus {
        node, from, why, ..
    } = refused;
    let text = format!("the record of {node} received from {from} is rejected: {why}");
    let forget =
        || format!("if that node was reinstalled, run `viaduct forget {node}` on any node");
    let fix = (*why == StoreError::Trust(TrustError::NotTheFirst)).then(forget);
    NodeProblem::minor(Subject::Gossip, text, fix)
}
