//! Lays out a small scene with dagre: in layers, from clients on the left to servers on the right.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use dagre::graph::{Graph, GraphOptions};
use dagre::layout::types::{GraphLabel, LabelPos};
use dagre::{EdgeLabel, LayoutOptions, NodeLabel, RankDir};

use super::geometry::{Point, Rect, crosses};
use super::layout::{LOOP_HEIGHT, Layout, Route, card_size, frame_around, label_size};
use super::scene::{Arrow, Id, Scene, id};

/// Dagre's result depends on the order of its input. A small scene is laid out in several orders,
/// until about this many boxes and arrows have been placed.
const EFFORT: usize = 160;

/// An arrow as dagre sees it.
#[derive(Clone, Copy)]
struct Edge<'a> {
    arrow: &'a Arrow<'a>,
    /// The left and the right box.
    ends: [Id; 2],
}

/// Positions everything but loops. Returns `None` if the scene is empty or dagre fails.
pub(super) fn layout(scene: &Scene<'_>) -> Option<Layout> {
    let mut edges = edges(scene);
    let attempts = EFFORT
        .checked_div(scene.cards.len() + edges.len())?
        .clamp(1, 6);
    let layouts = (0..attempts).filter_map(|seed| {
        edges.sort_by_key(|it| it.ends.map(|end| shuffled(scene, seed, end)));
        attempt(scene, &edges, input(scene, &edges, seed))
    });
    let cost = |layout: &Layout| {
        let curves = layout.routes.values().flat_map(|it| it.points.windows(2));
        layout.bounds().height + curves.map(|it| (it[0].1 - it[1].1).abs()).sum::<f64>()
    };
    layouts.min_by(|a, b| cost(a).total_cmp(&cost(b)))
}

/// Returns a pseudorandom sort key that keeps the boxes of a frame together.
fn shuffled(scene: &Scene<'_>, seed: usize, card: Id) -> [Id; 2] {
    [id((seed, scene.cards[&card].frame)), id((seed, card))]
}

/// Reverses each arrow that would close a cycle of boxes or of frames. Allowed arrows go first, so
/// a stray denial does not distort the picture.
fn edges<'a>(scene: &'a Scene<'a>) -> Vec<Edge<'a>> {
    let mut arrows: Vec<_> = scene
        .arrows
        .iter()
        .filter(|it| it.ends[0] != it.ends[1])
        .collect();
    arrows.sort_by_key(|it| (it.verdict, it.id));
    let mut order = Vec::new();
    let edge = |arrow: &'a Arrow<'a>| {
        let mut ends = arrow.ends;
        let frames = ends.map(|it| scene.cards[&it].frame.title().map_or(it, id));
        let pair = if frames[0] == frames[1] { ends } else { frames };
        if reachable(&order, pair[1]).contains(&pair[0]) {
            ends.reverse();
        } else {
            order.push(pair);
        }
        Edge { arrow, ends }
    };
    arrows.into_iter().map(edge).collect()
}

fn reachable(pairs: &[[Id; 2]], start: Id) -> BTreeSet<Id> {
    let mut found = BTreeSet::from([start]);
    while pairs
        .iter()
        .any(|[from, to]| found.contains(from) && found.insert(*to))
    {}
    found
}

fn attempt(
    scene: &Scene<'_>,
    edges: &[Edge<'_>],
    mut graph: Graph<NodeLabel, EdgeLabel>,
) -> Option<Layout> {
    // Frames add layers of their own, and their titles need room.
    let has_frames = scene.cards.values().any(|it| it.frame.title().is_some());
    let (nodesep, ranksep) = if has_frames {
        (24.0, 40.0)
    } else {
        (36.0, 80.0)
    };
    let options = LayoutOptions {
        rankdir: RankDir::LR,
        nodesep,
        edgesep: 22.0,
        ranksep,
        ..LayoutOptions::default()
    };
    catch_unwind(AssertUnwindSafe(|| {
        dagre::layout(&mut graph, Some(options));
    }))
    .ok()?;

    // Screens are wide, and wider gaps make gentler curves.
    let size = graph.graph_label::<GraphLabel>()?;
    let stretch = (1.8 * size.height / size.width).clamp(1.0, 1.35);
    let mut layout = Layout::default();
    let mut frames = BTreeMap::<_, Rect>::new();
    for (id, card) in &scene.cards {
        let node = graph.node(&id.to_string())?;
        let slot = Rect::new((node.x? * stretch, node.y?), (node.width, node.height));
        let size = card_size(card);
        layout.cards.insert(
            *id,
            Rect::new((slot.x, slot.y + (slot.height - size.1) / 2.0), size),
        );
        if let Some(title) = card.frame.title() {
            let frame = frame_around(slot);
            frames
                .entry(title.to_owned())
                .and_modify(|it| *it = it.union(frame))
                .or_insert(frame);
        }
    }
    for &Edge { arrow, ends } in edges {
        let [left, right] = ends.map(|it| it.to_string());
        let edge = graph.edge(&left, &right, Some(&arrow.id.to_string()))?;
        let mut points: Vec<_> = edge
            .points
            .iter()
            .map(|it| (it.x * stretch, it.y))
            .collect();
        if ends != arrow.ends {
            points.reverse();
        }
        let label = Rect::new((edge.x? * stretch, edge.y?), label_size(arrow));
        let [from, to] = arrow.ends.map(|it| scene.cards[&it].frame.title());
        if let Some(title) = from.filter(|_| from == to) {
            let frame = frames.get_mut(title)?;
            *frame = frame.union(label.grow(8.0));
        }
        layout.routes.insert(
            arrow.id,
            Route {
                points,
                label,
                labelled: true,
            },
        );
    }
    layout.frames = frames.into_iter().collect();
    attach(&mut layout, edges)?;
    let obstacles = layout.obstacles();
    for route in layout.routes.values_mut() {
        smooth(route, &obstacles);
    }
    Some(layout)
}

fn input(scene: &Scene<'_>, edges: &[Edge<'_>], seed: usize) -> Graph<NodeLabel, EdgeLabel> {
    let mut graph = Graph::with_options(GraphOptions {
        directed: true,
        multigraph: true,
        compound: true,
    });
    let both_ways: Vec<_> = edges
        .iter()
        .flat_map(|it| [it.ends, [it.ends[1], it.ends[0]]])
        .collect();
    let mut islands = BTreeMap::<_, Vec<_>>::new();
    let mut cards = Vec::from_iter(&scene.cards);
    cards.sort_by_key(|it| shuffled(scene, seed, *it.0));
    for (&id, card) in cards {
        let (width, mut height) = card_size(card);
        height += scene
            .arrows
            .iter()
            .filter(|it| it.ends == [id, id])
            .map(|_| LOOP_HEIGHT)
            .sum::<f64>();
        graph.set_node(
            id.to_string(),
            Some(NodeLabel {
                width,
                height,
                ..NodeLabel::default()
            }),
        );
        if let Some(title) = card.frame.title() {
            let cluster = format!("frame {title}");
            graph.set_node(cluster.clone(), Some(NodeLabel::default()));
            graph.set_parent(&id.to_string(), Some(&cluster));
        }
        let island = reachable(&both_ways, id);
        if island.len() <= 2
            && island
                .iter()
                .all(|it| *it >= id && scene.cards[it].frame == card.frame)
        {
            islands.entry(card.frame).or_default().push(island);
        }
    }
    for &Edge { arrow, ends } in edges {
        let (width, height) = label_size(arrow);
        let edge = EdgeLabel {
            width,
            height,
            labelpos: LabelPos::Center,
            ..EdgeLabel::default()
        };
        let [left, right] = ends.map(|it| it.to_string());
        graph.set_edge(left, right, Some(edge), Some(&arrow.id.to_string()));
    }
    // Invisible edges arrange single boxes and pairs in rows, instead of one tall column.
    let rows = islands
        .values()
        .flat_map(|it| it.chunks(it.len().div_ceil(2).isqrt()));
    for pair in rows.flat_map(|it| it.windows(2)) {
        let outer = |side: usize| {
            pair[side]
                .iter()
                .find(|id| edges.iter().all(|it| it.ends[side] != **id))
        };
        if let Some((left, right)) = outer(0).zip(outer(1)) {
            graph.set_edge(
                left.to_string(),
                right.to_string(),
                Some(EdgeLabel::default()),
                None,
            );
        }
    }
    graph
}

/// Spreads the ends of the arrows over the left and right sides of their boxes.
fn attach(layout: &mut Layout, edges: &[Edge<'_>]) -> Option<()> {
    let mut sides = BTreeMap::<(Id, bool), Vec<_>>::new();
    for Edge { arrow, .. } in edges {
        let route = &layout.routes[&arrow.id];
        for (card, index) in arrow
            .ends
            .into_iter()
            .zip([0, route.points.len().checked_sub(1)?])
        {
            let right = route.label.x > layout.cards[&card].x;
            let (_, next_y) = *route.points.get(index.abs_diff(1))?;
            sides
                .entry((card, right))
                .or_default()
                .push((next_y, arrow.id, index));
        }
    }
    for ((card, right), mut ends) in sides {
        ends.sort_by(|a, b| a.0.total_cmp(&b.0));
        let gaps = f64::from(u32::try_from(ends.len() - 1).ok()?);
        let gap = (28.0 / gaps).min(13.0);
        let (x, y) = layout.cards[&card].side(if right { 1.0 } else { -1.0 });
        for (n, (_, arrow, index)) in (0..).zip(ends) {
            layout.routes.get_mut(&arrow)?.points[index] =
                (x, y + gap * (f64::from(n) - gaps / 2.0));
        }
    }
    Some(())
}

/// Replaces dagre's point in each layer by the few points that keep the curve clear of obstacles.
fn smooth(route: &mut Route, obstacles: &[Rect]) {
    let (start, end) = (route.points[0], route.points[route.points.len() - 1]);
    let sign = (end.0 - start.0).signum();
    let mut points = vec![start];
    for &(x, y) in &route.points[1..route.points.len() - 1] {
        let layer = obstacles.iter().filter(|it| (it.x - x).abs() < 1.0);
        let half = sign * layer.map(|it| it.width / 2.0).fold(0.0, f64::max);
        points.extend([(x - half, y), (x + half, y)]);
    }
    points.push(end);
    let (entry, exit) = (route.label.side(-sign), route.label.side(sign));
    let before = points
        .iter()
        .copied()
        .filter(|it| sign * it.0 < sign * entry.0);
    let after = points
        .iter()
        .copied()
        .filter(|it| sign * it.0 > sign * exit.0);
    route.points = shortcut(&before.chain([entry]).collect::<Vec<_>>(), obstacles);
    route.points.extend(shortcut(
        &[exit].into_iter().chain(after).collect::<Vec<_>>(),
        obstacles,
    ));
}

fn shortcut(points: &[Point], obstacles: &[Rect]) -> Vec<Point> {
    let next = |&from: &usize| {
        let is_clear = |to: usize| {
            !obstacles
                .iter()
                .any(|it| crosses(points[from], points[to], *it))
        };
        (from + 1..points.len()).rfind(|&to| to == from + 1 || is_clear(to))
    };
    std::iter::successors(Some(0), next)
        .map(|index| points[index])
        .collect()
}
