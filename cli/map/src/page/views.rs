//! Builds the JSON that the script polls, and remembers each browser tab's layouts between requests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use anyhow::Context as _;
use serde_json::{Value, json};

use crate::draw::folding::Folding;
use crate::draw::layout::Layout;
use crate::draw::scene::{Id, Scene, Subject};
use crate::draw::text::{self, printable};
use crate::draw::{Filter, Flow, svg};
use crate::graph::{Graph, Peer};

const MAX_VIEWS: usize = 32;
/// The number of links that the side panel lists at first, and adds for each click.
const PAGE_LINKS: usize = 100;

/// The parameters of a request.
#[derive(Default)]
pub(super) struct Query {
    filter: Filter,
    /// A token that the script chooses. A new token gets a new layout.
    tab: String,
    opened: Vec<Id>,
    selected: Option<Id>,
    /// The number of pages that the side panel lists after the first.
    pages: u16,
}

impl Query {
    pub(super) fn parse(encoded: &str) -> anyhow::Result<Self> {
        let mut query = Self::default();
        for (key, value) in form_urlencoded::parse(encoded.as_bytes()) {
            match &*key {
                "namespace" => query.filter.namespaces.push(value.into_owned()),
                "verdict" => {
                    let verdict = text::VERDICTS
                        .into_iter()
                        .find(|it| text::verdict(*it) == value);
                    query
                        .filter
                        .verdicts
                        .push(verdict.context("the URL has an unknown verdict")?);
                }
                "text" => query.filter.text = value.into_owned(),
                "hide" => query.filter.hidden.push(value.into_owned()),
                "open" => query.opened.extend(value.parse::<Id>().ok()),
                "pages" => query.pages = value.parse().unwrap_or(0),
                "tab" => query.tab = value.into_owned(),
                "selected" => query.selected = value.parse().ok(),
                _ => {}
            }
        }
        Ok(query)
    }

    /// Returns a filter as a query string, which is also safe in an HTML attribute.
    pub(super) fn encode(filter: &Filter) -> String {
        form_urlencoded::Serializer::new(String::new())
            .extend_pairs(filter.namespaces.iter().map(|it| ("namespace", it)))
            .extend_pairs(
                filter
                    .verdicts
                    .iter()
                    .map(|it| ("verdict", text::verdict(*it))),
            )
            .extend_pairs(filter.hidden.iter().map(|it| ("hide", it)))
            .append_pair("text", &filter.text)
            .finish()
    }
}

/// The picture of one filter in one tab.
#[derive(Default)]
struct View {
    tab: String,
    filter: Filter,
    opened: Vec<Id>,
    folding: Folding,
    layout: Layout,
    /// A random ID of the full layout. The script zooms to fit when it changes.
    epoch: u32,
    /// The number of boxes in the full layout.
    arranged: usize,
    /// The number of boxes and arrows that were added to it.
    added: usize,
}

impl View {
    fn refresh<'a>(&mut self, flows: &[Flow<'a>]) -> Scene<'a> {
        if self.arranged > 0 {
            let scene = self.folding.scene(flows, &self.filter);
            // A picture that more than doubles, as when most nodes respond late, starts over.
            if scene.cards.len() <= 2 * self.arranged + 8 {
                self.added += self.layout.extend(&scene);
                return scene;
            }
        }
        self.folding = Folding::new(self.opened.clone());
        let scene = self.folding.scene(flows, &self.filter);
        self.layout = Layout::new(&scene);
        (self.epoch, self.arranged, self.added) = (rand::random(), scene.cards.len(), 0);
        scene
    }
}

/// The views, most recently used first.
#[derive(Default)]
pub(super) struct Views(VecDeque<View>);

impl Views {
    pub(super) fn render(&mut self, graph: &Graph, query: &Query) -> Value {
        let (tab, filter) = (query.tab.clone(), query.filter.clone());
        let mut flows = Filter {
            verdicts: Vec::new(),
            ..filter.clone()
        }
        .select(graph);
        let counts = BTreeMap::from(text::VERDICTS.map(|verdict| {
            (
                text::verdict(verdict),
                flows.iter().filter(|it| it.link.verdict == verdict).count(),
            )
        }));
        flows.retain(|it| filter.verdicts.is_empty() || filter.verdicts.contains(&it.link.verdict));

        let known = self
            .0
            .iter()
            .position(|it| it.tab == tab && it.filter == filter && it.opened == query.opened);
        let known = known.and_then(|index| self.0.remove(index));
        let mut view = known.unwrap_or_else(|| View {
            tab,
            filter,
            opened: query.opened.clone(),
            ..View::default()
        });
        let scene = view.refresh(&flows);
        let bounds = view.layout.bounds();
        let namespaces: BTreeSet<_> = graph.peers.iter().flat_map(|it| &it.namespace).collect();
        let response = json!({
            "svg": svg::picture(&scene, &view.layout),
            "bounds": [bounds.x, bounds.y, bounds.width, bounds.height],
            "epoch": view.epoch,
            "added": view.added,
            "empty": flows.is_empty(),
            "counts": counts,
            "namespaces": namespaces.into_iter().map(|it| json!([printable(it), it])).collect::<Value>(),
            "period": printable(&graph.period),
            "warnings": graph.warnings.iter().map(|it| printable(it)).collect::<Value>(),
            "notes": scene.notes,
            "selected": selection(&scene, &flows, query),
            "folded": folded(&scene),
            "hidden": query.filter.hidden.iter().map(|it| json!([printable(it), it])).collect::<Value>(),
        });
        self.0.push_front(view);
        self.0.truncate(MAX_VIEWS);
        response
    }
}

/// Returns the query parameter that opens each folded box, and the hub to select afterwards.
fn folded(scene: &Scene<'_>) -> BTreeMap<Id, Value> {
    let cards = scene.cards.iter();
    let parameters = cards.filter_map(|(&id, card)| match card.subject {
        Subject::Peer(_) => None,
        Subject::Namespace(name) => Some((id, json!(["namespace", name]))),
        Subject::Rest => Some((id, json!(["open", id.to_string()]))),
        Subject::Fan(_) => {
            let arrow = scene.arrows.iter().find(|it| it.ends.contains(&id))?;
            let hub = arrow.ends.iter().find(|it| **it != id)?;
            Some((id, json!(["open", id.to_string(), hub.to_string()])))
        }
    });
    parameters.collect()
}

/// Returns the side panel's contents for a peer or an arrow.
fn selection(scene: &Scene<'_>, all: &[Flow<'_>], query: &Query) -> Option<Value> {
    let id = query.selected?;
    // The boxes that the peer connects to, even if the arrow is folded or left out.
    let mut near = Vec::new();
    let ([title, subtitle], mut flows, peer) = if let Some(card) = scene.cards.get(&id) {
        let Subject::Peer(peer) = card.subject else {
            return None;
        };
        let cards = scene.cards.iter();
        let connected = cards.filter(|(_, it)| !it.flows.is_disjoint(&card.flows));
        near.extend(connected.map(|it| it.0.to_string()));
        let flows: Vec<_> = card.flows.iter().map(|it| all[*it]).collect();
        (card.label(), flows, Some(peer))
    } else {
        let arrow = scene.arrows.iter().find(|it| it.id == id)?;
        let [[from, _], [to, _]] = arrow.ends.map(|it| scene.cards[&it].label());
        (
            [format!("{from} → {to}"), String::new()],
            arrow.flows.clone(),
            None,
        )
    };
    // Rows keep their order when the counters change.
    flows.sort_by_key(|&Flow { link, .. }| {
        (
            std::cmp::Reverse(link.verdict),
            peer.is_some_and(|it| it.id != link.from),
            &link.from,
            &link.to,
            link.port,
            &link.protocol,
        )
    });
    let listed = PAGE_LINKS * (usize::from(query.pages) + 1);
    Some(json!({
        "title": printable(&title),
        "subtitle": printable(&subtitle),
        "peer": peer.map(text::name),
        "near": near,
        "more": flows.len().saturating_sub(listed),
        "links": flows.iter().take(listed).map(|it| details(it, peer)).collect::<Value>(),
    }))
}

fn details(&Flow { link, ends }: &Flow<'_>, selected: Option<&Peer>) -> Value {
    let [from, to] = ends.map(|it| printable(&text::name(it)));
    let ends = match selected {
        Some(peer) if peer.id == link.from => ["", "to ", to.as_str()],
        Some(_) => ["", "from ", from.as_str()],
        None => [from.as_str(), " → ", to.as_str()],
    };
    let lines = |rule: &String| {
        rule.lines()
            .map(|it| printable(it) + "\n")
            .collect::<String>()
    };
    json!({
        "ends": ends,
        "port": printable(&text::port(link)),
        "verdict": text::verdict(link.verdict),
        "policies": link.policies.iter().map(|it| printable(it)).collect::<Value>(),
        "rule": link.allow_rule.as_ref().map(lines),
        "facts": [
            ["Connections", link.connections.to_string()],
            ["Rate", text::connection_rate(link.connections_per_s)],
            ["Throughput", text::throughput(link.bytes_per_s)],
            ["Round-trip time", link.round_trip_us.map(text::round_trip)],
            ["Last packet", text::ago(link.idle_s)],
        ],
    })
}
