//! Shares the refusals of manifests by gossip, for the nodes that did not see which of two claims
//! came first. With an API server, Node annotations do that.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use viaduct_config::Config;
use viaduct_gossip::{GossipHandle, GossipNodes, NetworkPart, NodeRecord};
use viaduct_kubernetes::RefusalVotes;

use crate::util::watch::wait_for_change;

/// The kinds of the record's extension entries. Each value is a digest in hexadecimal.
const SEEN: &str = "seen";
const GUESSED: &str = "guessed";
/// The pause between two counts, each of which reads every record.
const PAUSE: Duration = Duration::from_millis(250);

/// Returns this node's part of its record, or `None` without votes.
pub(crate) fn encode(own: &RefusalVotes) -> Option<NetworkPart> {
    NetworkPart::from_extensions(own.iter().map(|(digest, votes)| {
        let kind = if votes.seen > 0 { SEEN } else { GUESSED };
        (kind, format!("{digest:016x}"))
    }))
}

/// Counts the votes of the reachable peers. Returns `None` while `me` is joining.
fn count(nodes: &GossipNodes, me: &str) -> Option<RefusalVotes> {
    nodes.get(me).filter(|it| !it.is_joining)?;
    let mut all = RefusalVotes::new();
    for (_, peer) in nodes.iter().filter(|(name, it)| *name != me && it.answers) {
        for digest in digests(&peer.record, SEEN) {
            all.entry(digest).or_default().seen += 1;
        }
        for digest in digests(&peer.record, GUESSED) {
            all.entry(digest).or_default().guessed += 1;
        }
    }
    Some(all)
}

fn digests<'a>(record: &'a NodeRecord, kind: &'a str) -> impl Iterator<Item = u64> {
    let values = record.extensions(kind);
    values.filter_map(|it| u64::from_str_radix(it, 16).ok())
}

/// Keeps `peer_votes` up to date, for the thread that reads the manifests.
pub(crate) async fn count_votes(
    config: &Config,
    gossip: Option<GossipHandle>,
    peer_votes: Option<watch::Sender<Option<RefusalVotes>>>,
) -> Infallible {
    let gossip = gossip.filter(|_| config.uses_manifests());
    let Some((gossip, peer_votes)) = gossip.zip(peer_votes) else {
        return pending().await;
    };
    let mut nodes = gossip.nodes();
    loop {
        peer_votes.send_replace(count(&nodes.borrow_and_update(), &config.node.name));
        sleep(PAUSE).await;
        wait_for_change(Some(&mut nodes)).await;
    }
}

#[cfg(test)]
mod tests {
    use viaduct_kubernetes::Votes;

    use super::*;

    #[test]
    fn votes_have_a_fixed_format() {
        assert_eq!(encode(&[].into()), None);
        let votes = [(26, 1, 0), (27, 0, 1)];
        let votes = votes.map(|(digest, seen, guessed)| (digest, Votes { seen, guessed }));
        let part = encode(&votes.into()).expect("a part");
        assert_eq!(part.vni, 0);
        let names = part.delegated.iter().map(|it| &it.to);
        assert!(names.eq(["seen-000000000000001a", "guessed-000000000000001b"]));
    }
}
