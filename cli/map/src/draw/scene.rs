//! The boxes and arrows of a picture, without positions.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use super::{Flow, text};
use crate::graph::{Peer, Verdict};

/// A picture with more arrows than this folds its hubs, and labels few arrows.
pub(super) const CROWDED: usize = 40;
/// A picture with more boxes than this labels few arrows too.
const CROWDED_CARDS: usize = 24;

/// Identifies a box or an arrow across refreshes. It is a hash, so it needs no escaping.
pub(crate) type Id = u64;

pub(super) fn id(key: impl Hash) -> Id {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}

/// The group that a box is drawn in.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Frame<'a> {
    Namespace(&'a str),
    Interfaces,
    Nodes,
    /// External peers have no visible frame, so that clients go left and servers right.
    External,
    /// The boxes of whole namespaces have no visible frame either.
    Cluster,
}

impl<'a> Frame<'a> {
    pub(super) fn of(peer: &'a Peer) -> Self {
        match (&peer.namespace, peer.kind.as_str()) {
            (Some(namespace), _) => Self::Namespace(namespace),
            (None, "Interface") => Self::Interfaces,
            (None, "Node") => Self::Nodes,
            (None, _) => Self::External,
        }
    }

    pub(super) const fn title(self) -> Option<&'a str> {
        match self {
            Self::Namespace(name) => Some(name),
            Self::Interfaces => Some("Interfaces"),
            Self::Nodes => Some("Nodes"),
            Self::External | Self::Cluster => None,
        }
    }

    /// Returns the noun for the frame's boxes.
    pub(super) const fn noun(self) -> &'static str {
        match self {
            Self::Namespace(_) | Self::Interfaces => "workload",
            Self::Nodes => "node",
            Self::External => "external peer",
            Self::Cluster => "namespace",
        }
    }
}

/// The meaning of a box.
#[derive(Clone, Copy)]
pub(crate) enum Subject<'a> {
    Peer(&'a Peer),
    Namespace(&'a str),
    /// The boxes over the limit.
    Rest,
    /// The far ends of a hub's arrows: "client" or "server".
    Fan(&'static str),
}

/// A box.
pub(crate) struct Card<'a> {
    pub(crate) subject: Subject<'a>,
    pub(super) frame: Frame<'a>,
    /// The peers or namespaces that the box stands for.
    pub(super) members: HashSet<Id>,
    /// The worst verdict among the box's links that are internal or left out.
    pub(super) hidden: Verdict,
    /// All links with an end in the box, as indices into the scene's input.
    pub(crate) flows: BTreeSet<usize>,
}

impl<'a> Card<'a> {
    pub(super) fn new(subject: Subject<'a>, frame: Frame<'a>) -> Self {
        Self {
            subject,
            frame,
            members: HashSet::new(),
            hidden: Verdict::Allowed,
            flows: BTreeSet::new(),
        }
    }

    /// Returns the title and the subtitle.
    pub(crate) fn label(&self) -> [String; 2] {
        let members = self.members.len();
        match self.subject {
            Subject::Peer(peer) => [peer.name.clone(), peer.kind.clone()],
            Subject::Namespace(name) => [name.to_owned(), text::count(members, "workload")],
            Subject::Rest => [format!("{members} more"), format!("{}s", self.frame.noun())],
            Subject::Fan(noun) => [text::count(members, noun), "combined".to_owned()],
        }
    }
}

/// All links with one verdict from one box to another.
pub(crate) struct Arrow<'a> {
    pub(crate) id: Id,
    pub(crate) ends: [Id; 2],
    pub(crate) verdict: Verdict,
    pub(crate) flows: Vec<Flow<'a>>,
}

impl Arrow<'_> {
    pub(super) fn bytes_per_s(&self) -> f64 {
        self.flows.iter().map(|it| it.link.bytes_per_s).sum()
    }

    /// Returns two lines: the ports, and the total rate with the longest round-trip time.
    pub(super) fn label(&self) -> [String; 2] {
        let links = || self.flows.iter().map(|it| it.link);
        let ports: HashSet<_> = links().map(|it| (it.port, &it.protocol)).collect();
        let busiest = text::short(&text::port(self.flows[0].link));
        let ports = match ports.len() {
            1 => busiest,
            all @ 2..=4 => format!("{busiest} +{}", all - 1),
            all => text::count(all, "port"),
        };
        let connections: f64 = links().map(|it| it.connections_per_s).sum();
        let answered = matches!(self.verdict, Verdict::Allowed | Verdict::Audited);
        let rate = if answered && self.bytes_per_s() >= 1.0 {
            text::throughput(self.bytes_per_s())
        } else if connections >= 0.002 {
            text::connection_rate(connections)
        } else {
            text::ago(links().map(|it| it.idle_s).min().unwrap_or(0))
        };
        match links().filter_map(|it| it.round_trip_us).max() {
            Some(time) => [ports, format!("{rate} · {}", text::round_trip(time))],
            None => [ports, rate],
        }
    }
}

/// The contents of a picture, without positions.
#[derive(Default)]
pub(crate) struct Scene<'a> {
    pub(crate) cards: BTreeMap<Id, Card<'a>>,
    /// The most important arrow comes first.
    pub(crate) arrows: Vec<Arrow<'a>>,
    /// Sentences on what is folded or left out.
    pub(crate) notes: Vec<String>,
}

impl<'a> Scene<'a> {
    /// Returns a box for each peer and an arrow for each link.
    pub(super) fn unfolded(flows: &[Flow<'a>], notes: Vec<String>) -> Self {
        let peers = flows.iter().flat_map(|it| it.ends);
        let cards = peers.map(|it| (id(&it.id), Card::new(Subject::Peer(it), Frame::of(it))));
        let arrows = flows.iter().enumerate().map(|(index, flow)| Arrow {
            id: id(index),
            ends: flow.ends.map(|it| id(&it.id)),
            verdict: flow.link.verdict,
            flows: vec![*flow],
        });
        Self {
            cards: cards.collect(),
            arrows: arrows.collect(),
            notes,
        }
    }

    pub(super) fn is_crowded(&self) -> bool {
        self.arrows.len() > CROWDED || self.cards.len() > CROWDED_CARDS
    }

    pub(super) fn card(&mut self, id: Id) -> &mut Card<'a> {
        self.cards.get_mut(&id).expect("each end has a box")
    }
}
