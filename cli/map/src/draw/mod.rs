//! Draws a [`Graph`], without I/O.
//!
//! [`Filter`] selects links, and `folding` turns them into a `scene` with a bounded number of boxes
//! and arrows. `layered` or `grid` positions those, and `svg` writes them. The SVG file and the
//! live page share all four steps.

mod dot;
mod filter;
pub(crate) mod folding;
mod geometry;
mod grid;
mod layered;
pub(crate) mod layout;
pub(crate) mod scene;
pub(crate) mod svg;
pub(crate) mod text;

pub use self::filter::Filter;
pub(crate) use self::filter::Flow;
use self::folding::Folding;
use self::layout::Layout;
use self::scene::Scene;
use crate::graph::Graph;

impl Layout {
    pub(crate) fn new(scene: &Scene<'_>) -> Self {
        if scene.is_crowded() {
            return grid::layout(scene);
        }
        let mut layout = layered::layout(scene).unwrap_or_default();
        layout.extend(scene);
        layout
    }
}

/// Returns the map as an SVG document, with its legend, period and warnings.
pub fn svg(graph: &Graph, filter: &Filter) -> String {
    let scene = Folding::default().scene(&filter.select(graph), filter);
    svg::document(graph, &scene, &Layout::new(&scene))
}

/// Returns every matching link and its peers, in Graphviz's DOT language.
pub fn dot(graph: &Graph, filter: &Filter) -> String {
    let flows = filter.select(graph);
    dot::document(graph, &Scene::unfolded(&flows, filter.notes(&flows)))
}
