//! Selects links by namespace, verdict, text and peer.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use super::text;
use crate::graph::{Graph, Link, Peer, Verdict};

/// The links to show. A link must match every field, and an empty field matches all links.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// The client or the server is in one of these namespaces.
    pub namespaces: Vec<String>,
    /// The link has one of these verdicts.
    pub verdicts: Vec<Verdict>,
    /// Each word occurs in a peer's `namespace/name`, the port or a policy. Case is ignored.
    pub text: String,
    /// Neither end has one of these names. See [`Peer::is_named`].
    pub hidden: Vec<String>,
}

/// A link with its client and server.
#[derive(Clone, Copy)]
pub(crate) struct Flow<'a> {
    pub(crate) link: &'a Link,
    pub(crate) ends: [&'a Peer; 2],
}

impl Filter {
    /// Returns the matching links and their peers.
    pub fn apply(&self, graph: &Graph) -> Graph {
        let links: Vec<_> = self.matches(graph).map(|it| it.link.clone()).collect();
        let ends: HashSet<_> = links.iter().flat_map(|it| [&it.from, &it.to]).collect();
        let peers = graph.peers.iter().filter(|it| ends.contains(&it.id));
        Graph {
            peers: peers.cloned().collect(),
            links,
            period: graph.period.clone(),
            warnings: graph.warnings.clone(),
        }
    }

    /// Returns the matching links: the worst verdict first, and then the most connections.
    pub(crate) fn select<'a>(&self, graph: &'a Graph) -> Vec<Flow<'a>> {
        let mut flows: Vec<_> = self.matches(graph).collect();
        flows.sort_by_key(|it| Reverse((it.link.verdict, it.link.connections)));
        flows
    }

    /// Returns the sentences that explain an empty selection, and name the hidden peers.
    pub(super) fn notes(&self, selected: &[Flow<'_>]) -> Vec<String> {
        let empty = if *self == Self::default() {
            "No connections were recorded."
        } else {
            "No connections match the filter."
        };
        let mut notes = Vec::from_iter(selected.is_empty().then(|| empty.to_owned()));
        if !self.hidden.is_empty() {
            let names = text::printable(&self.hidden.join(", "));
            notes.push(format!("Hidden: {names}."));
        }
        notes
    }

    fn hides(&self, peer: &Peer) -> bool {
        self.hidden.iter().any(|it| peer.is_named(it))
    }

    /// Returns whether the filter lists the peer's namespace.
    pub(super) fn lists(&self, peer: &Peer) -> bool {
        (peer.namespace.as_ref()).is_some_and(|it| self.namespaces.contains(it))
    }

    /// Returns whether a word of the text occurs in the peer's name.
    pub(super) fn mentions(&self, peer: &Peer) -> bool {
        let mut words = self.text.split_whitespace();
        words.any(|it| text::name(peer).to_lowercase().contains(&it.to_lowercase()))
    }

    fn matches<'a>(&self, graph: &'a Graph) -> impl Iterator<Item = Flow<'a>> {
        let peers: HashMap<_, _> = graph.peers.iter().map(|it| (&it.id, it)).collect();
        let words = self.text.to_lowercase();
        graph.links.iter().filter_map(move |link| {
            let ends = [*peers.get(&link.from)?, *peers.get(&link.to)?];
            let has_words = || {
                let [from, to] = ends.map(text::name);
                let all = [from, to, text::port(link), link.policies.join(" ")];
                let all = all.join(" ").to_lowercase();
                words.split_whitespace().all(|word| all.contains(word))
            };
            let matches = (self.verdicts.is_empty() || self.verdicts.contains(&link.verdict))
                && (self.namespaces.is_empty() || ends.iter().any(|it| self.lists(it)))
                && !ends.iter().any(|it| self.hides(it))
                && (words.is_empty() || has_words());
            matches.then_some(Flow { link, ends })
        })
    }
}
