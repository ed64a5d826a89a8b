//! The positions of a scene's boxes, frames and arrows. A refresh fits new items into free space,
//! and moves nothing.

use std::collections::BTreeMap;

use super::geometry::{Point, Rect, around, crosses};
use super::scene::{Arrow, Card, Id, Scene};
use super::text;
use crate::graph::Verdict;

/// The room above a box for an arrow to itself.
pub(super) const LOOP_HEIGHT: f64 = 50.0;
/// The distance between the lines of a long name.
pub(super) const LINE_HEIGHT: f64 = 16.0;
/// The number of boxes, and of arrows, that keep their position while they are absent.
const MAX_ABSENT: usize = 32;

pub(super) struct Route {
    /// At least two points, from the client to the server.
    pub(super) points: Vec<Point>,
    pub(super) label: Rect,
    /// Whether the label has room. Otherwise it appears only under the pointer.
    pub(super) labelled: bool,
}

#[derive(Default)]
pub(crate) struct Layout {
    pub(super) cards: BTreeMap<Id, Rect>,
    /// The frames with their titles. A frame that cannot grow gets a second entry.
    pub(super) frames: Vec<(String, Rect)>,
    pub(super) routes: BTreeMap<Id, Route>,
}

/// Returns the size that a box needs for its own text.
pub(super) fn name_size(card: &Card<'_>) -> (f64, f64) {
    let [title, subtitle] = card.label();
    let (mut width, mut height) = (text::width(&text::short(&subtitle), 11.0), 30.0);
    for line in text::name_lines(&title) {
        width = width.max(text::bold_width(&line, 15.0));
        height += LINE_HEIGHT;
    }
    ((width + 16.0).max(100.0), height)
}

pub(super) fn title_width(frame: Option<&str>) -> f64 {
    text::bold_width(&text::printable(frame.unwrap_or_default()), 13.0)
}

/// Returns the size of a box that is also wide enough for the title of its frame.
pub(super) fn card_size(card: &Card<'_>) -> (f64, f64) {
    let (width, height) = name_size(card);
    (width.max(title_width(card.frame.title())), height)
}

pub(super) fn label_size(arrow: &Arrow<'_>) -> (f64, f64) {
    let [ports, rates] = arrow.label();
    (
        (text::width(&ports, 12.0).max(text::width(&rates, 10.5)) + 12.0).max(84.0),
        34.0,
    )
}

/// Returns the smallest frame for a box, with room for the title.
pub(super) fn frame_around(card: Rect) -> Rect {
    Rect::new(
        (card.x, card.y - 8.0),
        (card.width + 24.0, card.height + 40.0),
    )
}

impl Layout {
    /// Positions the boxes and arrows that are new, and returns their number.
    pub(crate) fn extend(&mut self, scene: &Scene<'_>) -> usize {
        if self.cards.len() > scene.cards.len() + MAX_ABSENT
            || self.routes.len() > scene.arrows.len() + MAX_ABSENT
        {
            self.cards.retain(|id, _| scene.cards.contains_key(id));
            self.routes
                .retain(|id, _| scene.arrows.iter().any(|it| it.id == *id));
            self.frames
                .retain(|(_, frame)| self.cards.values().any(|it| it.overlaps(*frame)));
        }
        let known = self.cards.len() + self.routes.len();
        for id in scene.cards.keys() {
            if !self.cards.contains_key(id) {
                self.add_card(scene, *id);
            }
        }
        for arrow in &scene.arrows {
            if !self.routes.contains_key(&arrow.id) {
                let mut route = self.route(arrow);
                route.labelled &= !scene.is_crowded() || arrow.verdict >= Verdict::Audited;
                self.routes.insert(arrow.id, route);
            }
        }
        self.cards.len() + self.routes.len() - known
    }

    pub(crate) fn bounds(&self) -> Rect {
        let points = self.routes.values().flat_map(|it| &it.points);
        let all = points
            .map(|it| Rect::new(*it, (0.0, 0.0)))
            .chain(self.obstacles());
        let all = all.chain(self.frames.iter().map(|it| it.1));
        all.reduce(Rect::union).unwrap_or_default().grow(24.0)
    }

    /// Returns the boxes and the labels.
    pub(super) fn obstacles(&self) -> Vec<Rect> {
        let labels = self
            .routes
            .values()
            .filter(|it| it.labelled)
            .map(|it| it.label);
        self.cards.values().copied().chain(labels).collect()
    }

    /// Puts a box near a peer: in its frame if that can grow, and otherwise in a new frame.
    fn add_card(&mut self, scene: &Scene<'_>, id: Id) {
        let (size, title) = (card_size(&scene.cards[&id]), scene.cards[&id].frame.title());
        let (bounds, obstacles) = (self.bounds(), self.obstacles());
        let beside_peer = scene.arrows.iter().find_map(|arrow| {
            let end = arrow.ends.iter().position(|it| *it == id)?;
            let peer = self.cards.get(&arrow.ends[1 - end])?;
            Some(peer.grow(140.0 + size.0 / 2.0).side([-1.0, 1.0][end]))
        });
        let own = self
            .frames
            .iter()
            .rposition(|it| Some(it.0.as_str()) == title);
        let search = |frame: Option<usize>| {
            let old = frame.map(|it| self.frames[it].1);
            let others = self
                .frames
                .iter()
                .map(|it| it.1)
                .chain(self.cards.values().copied());
            let others: Vec<_> = others
                .filter(|it| old.is_none_or(|old| !old.overlaps(*it)))
                .collect();
            let area = old.unwrap_or(bounds);
            let (x, y) = beside_peer.unwrap_or((area.x, area.y));
            let centre = (
                x.min(area.side(1.0).0).max(area.left()),
                y.min(area.top() + area.height).max(area.top()),
            );
            around(centre, 30.0, 14).into_iter().find_map(|at| {
                let card = Rect::new(at, size);
                let grown = old.into_iter().fold(frame_around(card), Rect::union);
                let mut curves = self.routes.values().flat_map(|it| it.points.windows(2));
                let blocked = obstacles.iter().any(|it| it.overlaps(card.grow(24.0)))
                    || others.iter().any(|it| it.overlaps(grown))
                    || curves.any(|it| crosses(it[0], it[1], card));
                (!blocked).then_some((card, frame, grown))
            })
        };
        let below = Rect::new((bounds.x, bounds.top() + bounds.height + size.1), size);
        let found = search(own).or_else(|| search(None));
        let (card, frame, grown) = found.unwrap_or((below, None, frame_around(below)));
        self.cards.insert(id, card);
        match frame {
            Some(index) => self.frames[index].1 = grown,
            None => self.frames.extend(title.map(|it| (it.to_owned(), grown))),
        }
    }

    /// Routes an arrow through the free position for its label that crosses the fewest obstacles.
    fn route(&self, arrow: &Arrow<'_>) -> Route {
        let [from, to] = arrow.ends.map(|it| self.cards[&it]);
        let (size, obstacles) = (label_size(arrow), self.obstacles());
        let sign = (to.x - from.x).signum();
        let through = |at: Point| {
            let label = Rect::new(at, size);
            let facing = |card: Rect| card.side((at.0 - card.x).signum());
            let mut labelled = !obstacles.iter().any(|it| it.overlaps(label.grow(6.0)));
            let points = if from == to {
                vec![
                    (at.0 - 16.0, from.top()),
                    (at.0 - 16.0, at.1),
                    (at.0 + 16.0, at.1),
                    (at.0 + 16.0, from.top()),
                ]
            } else {
                // An arrow leaves a box sideways, so its label cannot be right above or below.
                labelled &= [from, to]
                    .iter()
                    .all(|it| (it.x - at.0).abs() > it.width / 2.0 + 40.0);
                let between = sign * from.x < sign * at.0 && sign * at.0 < sign * to.x;
                let reach = if between { sign / 2.0 } else { 0.0 };
                vec![
                    facing(from),
                    label.side(-reach),
                    label.side(reach),
                    facing(to),
                ]
            };
            Route {
                points,
                label,
                labelled,
            }
        };
        let cost = |route: &Route| {
            let is_crossed = |rect: &&Rect| {
                route
                    .points
                    .windows(2)
                    .any(|it| crosses(it[0], it[1], **rect))
            };
            (!route.labelled, obstacles.iter().filter(is_crossed).count())
        };
        let candidates = if from == to {
            [1.0, 2.0]
                .map(|n| (from.x, from.y - 8.0 - n * LOOP_HEIGHT))
                .to_vec()
        } else {
            around((from.x.midpoint(to.x), from.y.midpoint(to.y)), 26.0, 7)
        };
        candidates
            .into_iter()
            .map(through)
            .min_by_key(cost)
            .expect("there are candidates")
    }
}
