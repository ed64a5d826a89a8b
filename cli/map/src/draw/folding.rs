//! Folds any number of links into as many boxes and arrows as a person can read.
//!
//! 1. In a large cluster, each namespace that the filter does not list becomes one box.
//! 2. Over a limit, the boxes with the fewest peers become one box per frame, such as "964 more".
//! 3. The arrows of a hub, such as a DNS server or a scanner, become one: from "48 clients".
//! 4. Arrows over a limit are left out, and a note counts them.
//!
//! Opening a box of step 2 or 3 undoes that step for it.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::hash::Hash;

use super::scene::{Arrow, CROWDED, Card, Frame, Id, Scene, Subject, id};
use super::{Filter, Flow, text};
use crate::graph::{Peer, Verdict};

const MAX_WORKLOADS: usize = 40;
const MAX_NAMESPACES: usize = 54;
/// The limit for nodes, for external peers, and for workloads outside the filter's namespaces.
const MAX_OUTSIDERS: usize = 8;
/// The number of boxes that one click takes out of a box such as "964 more".
const OPENED_CARDS: usize = 200;
/// The limit for arrows, unless [`ARROWS_PER_CARD`] allows more.
const MAX_ARROWS: usize = 80;
const ARROWS_PER_CARD: usize = 3;
/// The number of best-connected boxes that even a full picture makes room for.
const CENTRAL_CARDS: usize = 4;
/// The number of denied or audited links whose ends come next, however few peers they have.
const FEATURED_DENIALS: usize = 4;
/// The least number of arrows, with one direction and verdict, that makes a box a hub.
const HUB_ARROWS: usize = 12;
/// The lower threshold for failed connections, and for a DNS server in a picture of any size.
const NOISY_HUB_ARROWS: usize = 4;

/// Remembers which boxes and arrows fit into the picture, so that a refresh does not swap them.
#[derive(Default)]
struct Quotas {
    /// Each item's quota, and whether the item is shown.
    previous: HashMap<Id, (Id, bool)>,
    current: HashMap<Id, (Id, bool)>,
    used: HashMap<Id, usize>,
}

impl Quotas {
    fn start_refresh(&mut self) {
        self.previous = std::mem::take(&mut self.current);
        self.used.clear();
        for &(quota, shown) in self.previous.values() {
            *self.used.entry(quota).or_default() += usize::from(shown);
        }
    }

    /// Returns whether to show an item. Later pictures have extra room, and most for denials.
    fn admit(&mut self, item: Id, (quota, limit): (Id, usize), verdict: Verdict) -> bool {
        let previous = self.previous.get(&item).copied();
        let limit = match verdict {
            // An omitted item returns only after others have left.
            _ if self.previous.is_empty() || previous.is_some() => limit,
            Verdict::Allowed | Verdict::Unanswered => limit * 3 / 2,
            Verdict::Audited | Verdict::Denied => limit * 2,
        };
        let decide = || {
            let used = self.used.entry(quota).or_default();
            let shown = *used < limit;
            *used += usize::from(shown);
            (quota, shown)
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
    /// The folded boxes that the user has opened, once for each click.
    opened: Vec<Id>,
}

/// The workloads that get their own box.
#[derive(Clone, Copy, PartialEq)]
enum Level {
    All,
    /// Those in the filter's namespaces, and their few peers in others, which have their own quota.
    Neighbours,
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
        } else if workloads.values().filter(|it| !filter.lists(it)).count() <= MAX_OUTSIDERS {
            Self::Neighbours
        } else if workloads.values().filter(|it| filter.mentions(it)).count() <= MAX_WORKLOADS {
            Self::Mentioned
        } else {
            Self::Listed
        }
    }

    /// Returns the quota that a box counts against, and its limit.
    fn quota(self, card: &Card<'_>, filter: &Filter) -> (Id, usize) {
        let limit = match (card.frame, card.subject) {
            (Frame::Namespace(_), Subject::Peer(peer))
                if self == Self::Neighbours && !filter.lists(peer) =>
            {
                return (id("neighbour"), MAX_OUTSIDERS);
            }
            (Frame::Namespace(_) | Frame::Interfaces, _) => MAX_WORKLOADS,
            (Frame::Nodes | Frame::External, _) => MAX_OUTSIDERS,
            (Frame::Cluster, _) => MAX_NAMESPACES,
        };
        (id(card.frame.noun()), limit)
    }

    fn shows(self, peer: &Peer, filter: &Filter) -> bool {
        matches!(self, Self::All | Self::Neighbours)
            || filter.lists(peer)
            || (self == Self::Mentioned && filter.mentions(peer))
    }
}

impl Folding {
    pub(crate) fn new(opened: Vec<Id>) -> Self {
        Self {
            opened,
            ..Self::default()
        }
    }

    /// Folds the result of [`Filter::select`].
    pub(crate) fn scene<'a>(&mut self, flows: &[Flow<'a>], filter: &Filter) -> Scene<'a> {
        self.quotas.start_refresh();
        let mut scene = Scene::default();
        let mut ends = self.add_cards(&mut scene, flows, filter);
        self.fold_hubs(&mut scene, flows, &mut ends);
        self.add_arrows(&mut scene, flows, &ends);
        let mut cards = scene.cards.values();
        if cards.any(|it| !matches!(it.subject, Subject::Peer(_))) {
            let note = "Stacked boxes open on a click in the live map.";
            scene.notes.push(note.to_owned());
        }
        scene.notes.extend(filter.notes(flows));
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
        let (mut cards, mut keys) = (HashMap::new(), HashMap::new());
        for peer in flows.iter().flat_map(|it| it.ends) {
            keys.entry(&peer.id).or_insert_with(|| {
                let (key, card) = match Frame::of(peer) {
                    Frame::Namespace(name) if !level.shows(peer, filter) => (
                        id(("namespace", name)),
                        Card::new(Subject::Namespace(name), Frame::Cluster),
                    ),
                    frame => (id(&peer.id), Card::new(Subject::Peer(peer), frame)),
                };
                cards
                    .entry(key)
                    .or_insert(card)
                    .members
                    .insert(id(&peer.id));
                key
            });
        }
        let ends = flows.iter().map(|it| it.ends.map(|peer| keys[&peer.id]));
        let mut ends: Vec<_> = ends.collect();
        let mut folded = HashMap::new();
        for (rank, (key, verdict)) in by_importance(flows, &ends).into_iter().enumerate() {
            let card = cards.remove(&key).expect("each end has a box");
            let (quota, limit) = level.quota(&card, filter);
            let limit = limit * if rank < CENTRAL_CARDS { 3 } else { 1 };
            if self.admit_card(key, card.frame, (quota, limit), verdict) {
                scene.cards.insert(key, card);
            } else {
                let rest = Card::new(Subject::Rest, card.frame);
                let rest = scene.cards.entry(id(card.frame)).or_insert(rest);
                rest.members.insert(key);
                folded.insert(key, id(card.frame));
            }
        }
        if !folded.is_empty() {
            let note = "Peers that do not fit share a box.";
            scene.notes.push(note.to_owned());
        }
        for end in ends.iter_mut().flatten() {
            *end = folded.get(end).copied().unwrap_or(*end);
        }
        for (index, card) in ends.iter().flatten().enumerate() {
            scene.card(*card).flows.insert(index / 2);
        }
        ends
    }

    /// Returns whether a box fits the quota of its kind, or that of its opened frame.
    fn admit_card(
        &mut self,
        key: Id,
        frame: Frame<'_>,
        quota: (Id, usize),
        verdict: Verdict,
    ) -> bool {
        let rest = id(frame);
        let extra = OPENED_CARDS * self.opened.iter().filter(|it| **it == rest).count();
        self.quotas.admit(key, quota, verdict)
            || self.quotas.admit(id((rest, key)), (rest, extra), verdict)
    }

    /// Returns whether an arrow came out of a hub's opened box.
    fn is_opened(&self, ends: [Id; 2], verdict: Verdict) -> bool {
        let fans: [Fan; 2] = [0, 1].map(|side| (ends[side], side, verdict));
        fans.iter().any(|it| self.opened.contains(&id(it)))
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
            // Between two hubs, a link counts for the server, unless that is "964 more".
            let hub = fans
                .into_iter()
                .filter(|it| ends[0] != ends[1] && self.hubs.contains(it))
                .min_by_key(|it| matches!(scene.cards[&it.0].subject, Subject::Rest));
            let Some((hub, side, verdict)) = hub.filter(|it| !self.opened.contains(&id(it))) else {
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
        let limit = MAX_ARROWS.max(ARROWS_PER_CARD * scene.cards.len());
        let (mut omitted, mut denials) = (0, 0);
        for arrow in arrows {
            let [from, to] = arrow.ends;
            if from != to || matches!(scene.cards[&from].subject, Subject::Peer(_)) {
                if self.is_opened(arrow.ends, arrow.verdict)
                    || self
                        .quotas
                        .admit(arrow.id, (id("arrow"), limit), arrow.verdict)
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
        if scene.is_crowded() {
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

/// Returns the boxes in `ends` with their worst verdicts, those with the most peers first. Ports do
/// not count, so a port scan promotes nothing.
fn by_importance(flows: &[Flow<'_>], ends: &[[Id; 2]]) -> Vec<(Id, Verdict)> {
    // Links are sorted by verdict and connections, so a box's first link breaks ties.
    let mut cards = HashMap::new();
    for (index, (flow, ends)) in flows.iter().zip(ends).enumerate() {
        for side in [0, 1] {
            let (_, peers) = cards.entry(ends[side]).or_insert((index, HashSet::new()));
            if ends[0] != ends[1] {
                peers.insert(&flow.ends[1 - side].id);
            }
        }
    }
    let cards = cards.into_iter();
    let mut cards: Vec<_> = cards
        .map(|(key, (first, peers))| (Reverse(peers.len()), first, key))
        .collect();
    cards.sort_unstable();
    let verdict = |link: usize| flows[link].link.verdict;
    if let Some(others) = cards.get_mut(CENTRAL_CARDS..) {
        others.sort_by_key(|it| it.1 >= FEATURED_DENIALS || verdict(it.1) < Verdict::Audited);
    }
    cards.iter().map(|it| (it.2, verdict(it.1))).collect()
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
