//! Lays out a crowded scene in a grid with the shape of a screen. Layers would make it several
//! screens high. Clients tend to the left, and arrows run in the gaps between the boxes.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use super::geometry::{Point, Rect};
use super::layout::{Layout, Route, frame_around, label_size, name_size, title_width};
use super::scene::{Arrow, Id, Scene};
use crate::graph::Verdict;

/// The number of denied or audited arrows that get a cell for their label.
const MAX_LABELS: usize = 4;
const COLUMN_GAP: f64 = 64.0;
const ROW_GAP: f64 = 22.0;
/// A cell can trade slots with this many of the next cells, which keeps the cost linear.
const SWAP_WINDOW: usize = 64;

/// A box, or an arrow's label.
struct Cell<'a> {
    id: Id,
    frame: Option<&'a str>,
    size: (f64, f64),
    /// The index of each connected cell, with 1 for a server and -1 for a client.
    neighbours: Vec<(usize, i32)>,
}

/// A column and a row.
type Slot = (i32, i32);

pub(super) fn layout(scene: &Scene<'_>) -> Layout {
    let cells = cells(scene);
    let groups = groups(&cells);
    let side = cells.len().isqrt();
    let candidates = (side..=3 * side).map(|rows| {
        let slots = fill(&groups, rows);
        let (width, height) = Grid::new(&cells, &slots).size();
        (width.max(2.2 * height), slots)
    });
    let best = candidates.min_by(|a, b| a.0.total_cmp(&b.0));
    let (_, mut slots) = best.expect("there are candidates");
    for group in groups.iter().cycle().take(5 * groups.len()) {
        shorten_arrows(&cells, group, &mut slots);
    }

    let grid = Grid::new(&cells, &slots);
    let (mut layout, mut frames) = (Layout::default(), BTreeMap::<_, Rect>::new());
    for cell in &cells {
        let rect = grid.rect(cell.id);
        if scene.cards.contains_key(&cell.id) {
            layout.cards.insert(cell.id, rect);
        }
        if let Some(title) = cell.frame {
            let frame = frames.entry(title.to_owned()).or_insert(rect);
            *frame = frame.union(frame_around(rect));
        }
    }
    layout.frames = frames.into_iter().collect();
    let routes = scene.arrows.iter().map(|it| (it.id, grid.route(it)));
    layout.routes = routes.collect();
    layout
}

fn cells<'a>(scene: &Scene<'a>) -> Vec<Cell<'a>> {
    let cell = |id, card: Id, size| Cell {
        id,
        frame: scene.cards[&card].frame.title(),
        size,
        neighbours: Vec::new(),
    };
    let cards = scene.cards.iter();
    let mut cells: Vec<_> = cards
        .map(|(id, it)| cell(*id, *id, name_size(it)))
        .collect();
    let indices: HashMap<Id, usize> = scene.cards.keys().copied().zip(0..).collect();
    for arrow in scene.arrows.iter().filter(|it| it.ends[0] != it.ends[1]) {
        let mut path = arrow.ends.map(|it| indices[&it]).to_vec();
        if arrow.verdict >= Verdict::Audited && cells.len() < indices.len() + MAX_LABELS {
            path.insert(1, cells.len());
            cells.push(cell(arrow.id, arrow.ends[0], label_size(arrow)));
        }
        for pair in path.windows(2) {
            cells[pair[0]].neighbours.push((pair[1], 1));
            cells[pair[1]].neighbours.push((pair[0], -1));
        }
    }
    cells
}

/// Returns the cells of each frame, from clients to servers. Cells without a frame go to the sides.
fn groups(cells: &[Cell<'_>]) -> Vec<Vec<usize>> {
    // Each arrow pulls its server one step to the right of its client. This converges in cycles too.
    let mut depths = vec![0.0; cells.len()];
    for (index, cell) in cells.iter().enumerate().cycle().take(20 * cells.len()) {
        let neighbours = cell.neighbours.iter();
        depths[index] = mean(neighbours.map(|&(other, sign)| depths[other] - f64::from(sign)));
    }
    let mut order: Vec<_> = (0..cells.len()).collect();
    order.sort_by(|a, b| depths[*a].total_cmp(&depths[*b]));
    let has_frames = cells.iter().any(|it| it.frame.is_some());
    let mut groups = BTreeMap::<_, Vec<usize>>::new();
    for index in order {
        let cell = &cells[index];
        let is_client = cell.neighbours.iter().map(|it| it.1).sum::<i32>() > 0;
        let side: i8 = match (has_frames && cell.frame.is_none(), is_client) {
            (false, _) => 0,
            (true, true) => -1,
            (true, false) => 1,
        };
        groups.entry((side, cell.frame)).or_default().push(index);
    }
    let depth = |group: &[usize]| mean(group.iter().map(|it| depths[*it]));
    let mut groups = Vec::from_iter(groups);
    groups.sort_by(|((left, _), a), ((right, _), b)| {
        left.cmp(right).then(depth(a).total_cmp(&depth(b)))
    });
    groups.into_iter().map(|it| it.1).collect()
}

fn mean(values: impl Iterator<Item = f64>) -> f64 {
    let (sum, count) = values.fold((0.0, 0.0), |(sum, count), it| (sum + it, count + 1.0));
    sum / f64::max(count, 1.0)
}

/// Returns each cell's slot. Small groups share a column, with a free row for the frame's title.
fn fill(groups: &[Vec<usize>], rows: usize) -> Vec<Slot> {
    let mut columns = Vec::<Vec<Option<usize>>>::new();
    let mut free = 0;
    for group in groups {
        let cells: Vec<_> = group.iter().copied().map(Some).collect();
        if let Some(column) = columns.last_mut().filter(|_| cells.len() < free) {
            column.push(None);
            column.extend(cells);
            free = rows - column.len();
        } else {
            let height = cells.len().div_ceil(cells.len().div_ceil(rows));
            columns.extend(cells.chunks(height).map(<[_]>::to_vec));
            free = rows.saturating_sub(cells.len());
        }
    }
    let mut slots = vec![(0, 0); groups.iter().map(Vec::len).sum()];
    for (x, column) in (0..).zip(columns) {
        for (y, cell) in (0..).skip((rows - column.len()) / 2).zip(column) {
            if let Some(cell) = cell {
                slots[cell] = (x, y);
            }
        }
    }
    slots
}

/// Swaps two cells of a group wherever that makes their arrows shorter, or point to the right.
fn shorten_arrows(cells: &[Cell<'_>], group: &[usize], slots: &mut [Slot]) {
    let cost = |slots: &[Slot], cell: usize| -> i32 {
        let (x, y) = slots[cell];
        let lengths = cells[cell].neighbours.iter().map(|&(other, sign)| {
            let (right, down) = (sign * (slots[other].0 - x), slots[other].1 - y);
            2 * right.abs() + down.abs() + if right > 0 { 0 } else { 8 }
        });
        lengths.sum()
    };
    for (index, &a) in group.iter().enumerate() {
        for &b in group[index + 1..].iter().take(SWAP_WINDOW) {
            let before = cost(slots, a) + cost(slots, b);
            slots.swap(a, b);
            if cost(slots, a) + cost(slots, b) >= before {
                slots.swap(a, b);
            }
        }
    }
}

/// The pixels that each column or row covers.
type Tracks = BTreeMap<i32, Range<f64>>;

/// Makes each column or row as large as its largest cell.
fn tracks(cells: impl Iterator<Item = (i32, f64)>, gap: f64) -> Tracks {
    let mut sizes = BTreeMap::<i32, f64>::new();
    for (track, size) in cells {
        let largest = sizes.entry(track).or_default();
        *largest = largest.max(size);
    }
    let mut used = 0.0;
    let tracks = sizes.into_iter().map(|(track, size)| {
        let start = used + gap * f64::from(track);
        used += size;
        (track, start..start + size)
    });
    tracks.collect()
}

struct Grid {
    columns: Tracks,
    rows: Tracks,
    /// The slot and the height of each cell.
    cells: HashMap<Id, (Slot, f64)>,
}

impl Grid {
    fn new(cells: &[Cell<'_>], slots: &[Slot]) -> Self {
        let placed = || cells.iter().zip(slots.iter().copied());
        let mut spans = HashMap::new();
        for (cell, (x, _)) in placed() {
            let (first, last) = spans.entry(cell.frame).or_insert((x, x));
            (*first, *last) = (x.min(*first), x.max(*last));
        }
        let widths = placed().map(|(cell, (x, _))| {
            let (first, last) = spans[&cell.frame];
            let title = title_width(cell.frame) / f64::from(last - first + 1);
            (x, cell.size.0.max(title))
        });
        Self {
            columns: tracks(widths, COLUMN_GAP),
            rows: tracks(placed().map(|(it, (_, y))| (y, it.size.1)), ROW_GAP),
            cells: placed().map(|(it, at)| (it.id, (at, it.size.1))).collect(),
        }
    }

    fn size(&self) -> (f64, f64) {
        let end = |tracks: &Tracks| tracks.values().next_back().map_or(0.0, |it| it.end);
        (end(&self.columns), end(&self.rows))
    }

    fn rect(&self, cell: Id) -> Rect {
        let ((x, y), height) = self.cells[&cell];
        let (x, y) = (&self.columns[&x], &self.rows[&y]);
        let centre = (x.start.midpoint(x.end), y.start.midpoint(y.end));
        Rect::new(centre, (x.end - x.start, height))
    }

    fn route(&self, arrow: &Arrow<'_>) -> Route {
        let [from, to] = arrow.ends;
        let labelled = self.cells.contains_key(&arrow.id);
        let mut points = self.connect(from, if labelled { arrow.id } else { to });
        let centre = if labelled {
            let centre = self.rect(arrow.id).side(0.0);
            points.push(centre);
            points.extend(self.connect(arrow.id, to));
            centre
        } else {
            // Two boxes can have an arrow for each verdict.
            let shift = match arrow.verdict {
                Verdict::Allowed => 0.0,
                Verdict::Unanswered => 8.0,
                Verdict::Audited => -5.0,
                Verdict::Denied => -10.0,
            };
            for end in [0, points.len() - 1] {
                points[end].1 += shift;
            }
            let [a, b] = [1, 0].map(|back| points[points.len() / 2 - back]);
            (a.0.midpoint(b.0), a.1.midpoint(b.1))
        };
        Route {
            points,
            label: Rect::new(centre, label_size(arrow)),
            labelled,
        }
    }

    /// Returns a path that touches no other cell. The paths to one server share a lane by its row.
    fn connect(&self, from: Id, to: Id) -> Vec<Point> {
        let [(x0, y0), (x1, y1)] = [from, to].map(|it| self.cells[&it].0);
        let [from, to] = [from, to].map(|it| self.rect(it));
        if x0 == x1 {
            let (x, start, end) = (from.side(1.0).0, from.y - 12.0, to.y + 12.0);
            let lane = x + 14.0 + f64::from((y1 - y0).abs().min(6) * 6);
            return vec![(x, start), (lane, start), (lane, end), (x, end)];
        }
        let sign = f64::from((x1 - x0).signum());
        let (start, end) = (from.side(sign), to.side(-sign));
        if (x1 - x0).abs() == 1 {
            return vec![start, end];
        }
        let (row, offset) = (&self.rows[&y1], 4.0 + f64::from(x1 % 4 * 4));
        let lane = if y0 < y1 {
            row.start - offset
        } else {
            row.end + offset
        };
        let gap = sign * COLUMN_GAP;
        vec![start, (start.0 + gap, lane), (end.0 - gap, lane), end]
    }
}
