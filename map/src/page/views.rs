//! Builds the JSON that the script polls, and remembers each browser tab's layouts between requests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use anyhow::Context as _;
use serde_json::{Value, json};

use crate::draw::layout::Layout;
use crate::draw::scene::{Folding, Id, Scene, Subject};
use crate::draw::text::{self, printable};
use crate::draw::{Filter, Flow, svg};
use crate::graph::Graph;

const MAX_VIEWS: usize = 32;
/// The number of links that the side panel lists.
const MAX_LISTED: usize = 50;

/// The parameters of a request.
#[derive(Default)]
pub(super) struct Query {
    filter: Filter,
    /// A token that the script chooses. A new token gets a new layout.
    tab: String,
    selected: Option<Id>,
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
            .append_pair("text", &filter.text)
            .finish()
    }
}

/// The picture of one filter in one tab.
#[derive(Default)]
struct View {
    tab: String,
    filter: Filter,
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
        self.folding = Folding::default();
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
            .position(|it| it.tab == tab && it.filter == filter);
        let known = known.and_then(|index| self.0.remove(index));
        let mut view = known.unwrap_or_else(|| View {
            tab,
            filter,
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
            "selected": query.selected.and_then(|id| selection(&scene, &flows, id)),
        });
        self.0.push_front(view);
        self.0.truncate(MAX_VIEWS);
        response
    }
}

/// Returns the side panel's contents for a box or an arrow.
fn selection(scene: &Scene<'_>, all: &[Flow<'_>], id: Id) -> Option<Value> {
    let ([title, subtitle], flows, focus) = if let Some(card) = scene.cards.get(&id) {
        let focus = match card.subject {
            Subject::Peer(peer) => json!(["text", text::name(peer)]),
            Subject::Namespace(name) => json!(["namespace", name]),
            Subject::Rest | Subject::Fan(_) => Value::Null,
        };
        (
            card.label(),
            card.flows.iter().map(|it| all[*it]).collect(),
            focus,
        )
    } else {
        let arrow = scene.arrows.iter().find(|it| it.id == id)?;
        let [[from, _], [to, _]] = arrow.ends.map(|it| scene.cards[&it].label());
        (
            [format!("{from} → {to}"), String::new()],
            arrow.flows.clone(),
            Value::Null,
        )
    };
    let mut listed: Vec<_> = flows.iter().take(MAX_LISTED).collect();
    // Rows keep their order when the counters change.
    listed.sort_by_key(|Flow { link, .. }| {
        (
            std::cmp::Reverse(link.verdict),
            &link.from,
            &link.to,
            link.port,
        )
    });
    Some(json!({
        "title": printable(&title),
        "subtitle": printable(&subtitle),
        "focus": focus,
        "more": flows.len() - listed.len(),
        "links": listed.into_iter().map(details).collect::<Value>(),
    }))
}

fn details(&Flow { link, ends }: &Flow<'_>) -> Value {
    let lines = |rule: &String| {
        rule.lines()
            .map(|it| printable(it) + "\n")
            .collect::<String>()
    };
    json!({
        "ends": ends.map(|it| printable(&text::name(it))),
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
