//! Draws a [`Graph`], without I/O.
//!
//! [`Filter`] selects links, `scene` folds them into a bounded number of boxes and arrows, `layout`
//! positions those, and `svg` writes them. The file and the live page share all four steps.

mod dot;
mod filter;
mod geometry;
mod layered;
pub(crate) mod layout;
pub(crate) mod scene;
pub(crate) mod svg;
pub(crate) mod text;

pub use self::filter::Filter;
pub(crate) use self::filter::Flow;
use self::layout::Layout;
use self::scene::{Folding, Scene};
use crate::graph::Graph;

impl Layout {
    pub(crate) fn new(scene: &Scene<'_>) -> Self {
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

/// Returns the same boxes and arrows as [`svg()`], in Graphviz's DOT language.
pub fn dot(graph: &Graph, filter: &Filter) -> String {
    dot::document(
        graph,
        &Folding::default().scene(&filter.select(graph), filter),
    )
}
