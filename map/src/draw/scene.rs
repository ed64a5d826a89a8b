//! Folds any number of links into as many boxes and arrows as a person can read.
//!
//! 1. In a large cluster, each namespace that the filter does not list becomes one box.
//! 2. Boxes over a limit become one box per frame, such as "964 more".
//! 3. The arrows of a hub, such as a DNS server or a scanner, become one: from "48 clients".
//! 4. Arrows over a limit are left out, and a note counts them.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use super::{Filter, Flow, text};
use crate::graph::{Peer, Verdict};

const MAX_WORKLOADS: usize = 30;
const MAX_NAMESPACES: usize = 54;
/// The limit for nodes, and for external peers.
const MAX_OUTSIDERS: usize = 8;
const MAX_ARROWS: usize = 80;
/// A picture with more arrows than this folds its hubs, and labels few arrows.
pub(super) const CROWDED: usize = 40;
/// The least number of arrows, with one direction and verdict, that makes a box a hub.
const HUB_ARROWS: usize = 12;
/// The lower threshold for failed connections, and for a DNS server in a picture of any size.
const NOISY_HUB_ARROWS: usize = 4;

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
    fn of(peer: &'a Peer) -> Self {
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

    /// Returns the noun for the frame's boxes, and the limit for all boxes with that noun.
    const fn quota(self) -> (&'static str, usize) {
        match self {
            Self::Namespace(_) | Self::Interfaces => ("workload", MAX_WORKLOADS),
            Self::Nodes => ("node", MAX_OUTSIDERS),
            Self::External => ("external peer", MAX_OUTSIDERS),
            Self::Cluster => ("namespace", MAX_NAMESPACES),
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
    members: HashSet<Id>,
    /// The worst verdict among the box's links that are internal or left out.
    pub(super) hidden: Verdict,
    /// All links with an end in the box, as indices into the scene's input.
    pub(crate) flows: BTreeSet<usize>,
}

impl<'a> Card<'a> {
    fn new(subject: Subject<'a>, frame: Frame<'a>) -> Self {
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
            Subject::Rest => [
                format!("{members} more"),
                format!("{}s", self.frame.quota().0),
            ],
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

/// Remembers which boxes and arrows fit into the picture, so that a refresh does not swap them.
#[derive(Default)]
struct Quotas {
    previous: HashMap<Id, (&'static str, bool)>,
    current: HashMap<Id, (&'static str, bool)>,
    used: HashMap<&'static str, usize>,
}

impl Quotas {
    fn start_refresh(&mut self) {
        self.previous = std::mem::take(&mut self.current);
        self.used.clear();
        for &(noun, shown) in self.previous.values() {
            *self.used.entry(noun).or_default() += usize::from(shown);
        }
    }

    /// Returns whether to show an item. Later pictures have extra room, and most for denials.
    fn admit(&mut self, item: Id, (noun, limit): (&'static str, usize), verdict: Verdict) -> bool {
        let previous = self.previous.get(&item).copied();
        let limit = match verdict {
            // An omitted item returns only after others have left.
            _ if self.previous.is_empty() || previous.is_some() => limit,
            Verdict::Allowed | Verdict::Unanswered => limit * 3 / 2,
            Verdict::Audited | Verdict::Denied => limit * 2,
        };
        let decide = || {
            let used = self.used.entry(noun).or_default();
            let shown = *used < limit;
            *used += usize::from(shown);
            (noun, shown)
        };
        let recall = || previous.filter(|it| it.1).unwrap_or_else(decide);
        self.current.entry(item).or_insert_with(recall).1
    }
}

/// A box, the end of its arrows that it is at (0 for the client), and their verdict.
type Fan = (Id, usize, Verdict);

/// The decisions that successive scenes with one filter share.
#[derive(Default)]
pub(crate) struct Folding {
    level: Option<Level>,
    quotas: Quotas,
    hubs: HashSet<Fan>,
}

/// The workloads that get their own box.
#[derive(Clone, Copy, PartialEq)]
enum Level {
    All,
    /// Those that the filter's text mentions, and those in its namespaces.
    Mentioned,
    /// Those in the filter's namespaces.
    Listed,
}

impl Level {
    fn new(flows: &[Flow<'_>], filter: &Filter) -> Self {
        let ends = flows
            .iter()
            .flat_map(|it| it.ends)
            .filter(|it| it.namespace.is_some());
        let workloads: HashMap<_, _> = ends.map(|it| (&it.id, it)).collect();
        let namespaces: HashSet<_> = workloads.values().map(|it| &it.namespace).collect();
        if workloads.len() <= MAX_WORKLOADS || namespaces.len() == 1 {
            Self::All
        } else if workloads.values().filter(|it| filter.mentions(it)).count() <= MAX_WORKLOADS {
            Self::Mentioned
        } else {
            Self::Listed
        }
    }

    fn shows(self, peer: &Peer, filter: &Filter) -> bool {
        self == Self::All
            || filter.lists(peer)
            || (self == Self::Mentioned && filter.mentions(peer))
    }
}

impl Folding {
    /// Folds the result of [`Filter::select`].
    pub(crate) fn scene<'a>(&mut self, flows: &[Flow<'a>], filter: &Filter) -> Scene<'a> {
        self.quotas.start_refresh();
        let mut scene = Scene::default();
        let mut ends = self.add_cards(&mut scene, flows, filter);
        self.fold_hubs(&mut scene, flows, &mut ends);
        self.add_arrows(&mut scene, flows, &ends);
        if flows.is_empty() {
            let all = *filter == Filter::default();
            let reason = if all {
                "were recorded"
            } else {
                "match the filter"
            };
            scene.notes.push(format!("No connections {reason}."));
        }
        scene
    }

    /// Assigns each peer to a box, and returns the two boxes of each link.
    fn add_cards<'a>(
        &mut self,
        scene: &mut Scene<'a>,
        flows: &[Flow<'a>],
        filter: &Filter,
    ) -> Vec<[Id; 2]> {
        let level = *self.level.get_or_insert_with(|| Level::new(flows, filter));
        let mut cards = HashMap::new();
        for (peer, verdict) in by_importance(flows) {
            cards.entry(&peer.id).or_insert_with(|| {
                let mut member = id(&peer.id);
                let (mut key, mut card) = match Frame::of(peer) {
                    Frame::Namespace(name) if !level.shows(peer, filter) => (
                        id(("namespace", name)),
                        Card::new(Subject::Namespace(name), Frame::Cluster),
                    ),
                    frame => (member, Card::new(Subject::Peer(peer), frame)),
                };
                if !self.quotas.admit(key, card.frame.quota(), verdict) {
                    (member, key, card.subject) = (key, id(card.frame), Subject::Rest);
                }
                scene
                    .cards
                    .entry(key)
                    .or_insert(card)
                    .members
                    .insert(member);
                key
            });
        }
        if scene.cards.values().any(|it| it.frame == Frame::Cluster) {
            scene
                .notes
                .push("Filter by a namespace to see its workloads.".to_owned());
        }
        if scene
            .cards
            .values()
            .any(|it| matches!(it.subject, Subject::Rest))
        {
            scene
                .notes
                .push("Peers that do not fit share a box: search for one to see it.".to_owned());
        }
        let ends: Vec<_> = flows
            .iter()
            .map(|it| it.ends.map(|peer| cards[&peer.id]))
            .collect();
        for (index, card) in ends.iter().flatten().enumerate() {
            scene.card(*card).flows.insert(index / 2);
        }
        ends
    }

    /// Moves the far ends of each hub's links to one new box.
    fn fold_hubs<'a>(&mut self, scene: &mut Scene<'a>, flows: &[Flow<'a>], ends: &mut [[Id; 2]]) {
        let is_dns =
            |it: &Flow<'_>| it.link.port == Some(53) && it.link.verdict == Verdict::Allowed;
        let mut fans = HashMap::<Fan, HashMap<Id, bool>>::new();
        for (flow, ends) in flows.iter().zip(&*ends).filter(|(_, it)| it[0] != it[1]) {
            for side in [0, 1] {
                let fan = fans
                    .entry((ends[side], side, flow.link.verdict))
                    .or_default();
                *fan.entry(ends[1 - side]).or_default() |= side == 1 && is_dns(flow);
            }
        }
        let crowded = fans.values().map(HashMap::len).sum::<usize>() / 2 > CROWDED;
        self.hubs.retain(|it| scene.cards.contains_key(&it.0));
        // Servers go first. An arrow that its server folds does not count for its client.
        let mut fans = Vec::from_iter(fans);
        fans.sort_by_key(|((_, side, _), _)| *side == 0);
        for (hub @ (_, side, verdict), mut fan) in fans {
            fan.retain(|far, _| side == 1 || !self.hubs.contains(&(*far, 1, verdict)));
            let least = match verdict {
                Verdict::Allowed | Verdict::Audited => HUB_ARROWS,
                Verdict::Unanswered | Verdict::Denied => NOISY_HUB_ARROWS,
            };
            let dns_clients = fan.values().filter(|dns| **dns).count();
            if (crowded && fan.len() >= least) || dns_clients >= NOISY_HUB_ARROWS {
                self.hubs.insert(hub);
            }
        }
        for (index, (flow, ends)) in flows.iter().zip(ends).enumerate() {
            let fans = [1, 0].map(|side| (ends[side], side, flow.link.verdict));
            let hub = fans
                .into_iter()
                .find(|it| ends[0] != ends[1] && self.hubs.contains(it));
            let Some((hub, side, verdict)) = hub else {
                continue;
            };
            let (key, far) = (id((hub, side, verdict)), 1 - side);
            let card = Card::new(Subject::Fan(["client", "server"][far]), Frame::Cluster);
            let card = scene.cards.entry(key).or_insert(card);
            card.members.insert(id(&flow.ends[far].id));
            card.flows.insert(index);
            ends[far] = key;
        }
    }

    fn add_arrows<'a>(&mut self, scene: &mut Scene<'a>, flows: &[Flow<'a>], ends: &[[Id; 2]]) {
        let (mut arrows, mut indices) = (Vec::new(), HashMap::new());
        for (&flow, &ends) in flows.iter().zip(ends) {
            let verdict = flow.link.verdict;
            let id = id((ends, verdict));
            let index = *indices.entry(id).or_insert_with(|| {
                arrows.push(Arrow {
                    id,
                    ends,
                    verdict,
                    flows: Vec::new(),
                });
                arrows.len() - 1
            });
            arrows[index].flows.push(flow);
        }
        let mut arrows = fair_order(arrows.into_iter(), |it| it.ends);
        let is_fan = |card| matches!(scene.cards[&card].subject, Subject::Fan(_));
        arrows.sort_by_key(|it| !it.ends.into_iter().any(is_fan));
        let (mut omitted, mut denials) = (0, 0);
        for arrow in arrows {
            let [from, to] = arrow.ends;
            if from != to || matches!(scene.cards[&from].subject, Subject::Peer(_)) {
                if self
                    .quotas
                    .admit(arrow.id, ("arrow", MAX_ARROWS), arrow.verdict)
                {
                    scene.arrows.push(arrow);
                    continue;
                }
                omitted += 1;
                denials += usize::from(arrow.verdict >= Verdict::Audited);
            }
            for end in arrow.ends {
                let card = scene.card(end);
                card.hidden = card.hidden.max(arrow.verdict);
            }
        }
        // A hub's extra box means nothing without its arrow.
        let has_arrow = |id: &Id| scene.arrows.iter().any(|it| it.ends.contains(id));
        scene
            .cards
            .retain(|id, it| !matches!(it.subject, Subject::Fan(_)) || has_arrow(id));
        if scene.arrows.len() > CROWDED {
            scene
                .notes
                .push("Point at an arrow for its port and rate.".to_owned());
        }
        if omitted > 0 {
            let omitted = text::count(omitted, "arrow");
            scene.notes.push(format!(
                "Left out: {omitted}, of which {denials} denied or audited."
            ));
        }
    }
}

impl<'a> Scene<'a> {
    fn card(&mut self, id: Id) -> &mut Card<'a> {
        self.cards.get_mut(&id).expect("each end has a box")
    }
}

/// Returns the few peers with the most links, and then both ends of each link.
fn by_importance<'a>(flows: &[Flow<'a>]) -> impl Iterator<Item = (&'a Peer, Verdict)> {
    let flows = fair_order(flows.iter(), |it| it.ends.map(|peer| &peer.id));
    let ends = flows
        .into_iter()
        .flat_map(|it| it.ends.map(|peer| (peer, it.link.verdict)));
    let mut degrees = HashMap::new();
    for end in ends.clone() {
        degrees.entry(&end.0.id).or_insert((0, end)).0 += 1;
    }
    let mut degrees: Vec<_> = degrees.into_values().collect();
    degrees.sort_by_key(|(links, (peer, _))| (*links, &peer.id));
    degrees.into_iter().rev().take(5).map(|it| it.1).chain(ends)
}

/// Moves all but the first few items of each end to the back, so that no end uses up a quota.
fn fair_order<T, K: Hash + Eq>(
    items: impl Iterator<Item = T>,
    ends: impl Fn(&T) -> [K; 2],
) -> Vec<T> {
    let mut seen = HashMap::<K, usize>::new();
    let (mut front, back): (Vec<_>, Vec<_>) = items.partition(|item| {
        let counts = ends(item).map(|end| *seen.entry(end).and_modify(|n| *n += 1).or_insert(1));
        counts.iter().all(|count| *count <= 6)
    });
    front.extend(back);
    front
}
