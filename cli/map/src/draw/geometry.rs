//! Rectangles and curves, in SVG pixels.

/// The coordinates x and y.
pub(super) type Point = (f64, f64);

/// A rectangle, by its centre and size.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct Rect {
    pub(crate) x: f64,
    pub(crate) y: f64,
    pub(crate) width: f64,
    pub(crate) height: f64,
}

impl Rect {
    pub(super) const fn new((x, y): Point, (width, height): (f64, f64)) -> Self {
        Self {
            x,
            y,
            width,
            height,
        }
    }

    /// Returns the middle of the left side for -1, and of the right side for 1.
    pub(super) fn side(self, sign: f64) -> Point {
        (self.x + sign * self.width / 2.0, self.y)
    }

    pub(super) fn left(self) -> f64 {
        self.x - self.width / 2.0
    }

    pub(super) fn top(self) -> f64 {
        self.y - self.height / 2.0
    }

    pub(super) fn grow(self, margin: f64) -> Self {
        Self {
            width: self.width + 2.0 * margin,
            height: self.height + 2.0 * margin,
            ..self
        }
    }

    pub(super) fn overlaps(self, other: Self) -> bool {
        2.0 * (self.x - other.x).abs() < self.width + other.width
            && 2.0 * (self.y - other.y).abs() < self.height + other.height
    }

    pub(super) fn union(self, other: Self) -> Self {
        let (left, top) = (self.left().min(other.left()), self.top().min(other.top()));
        let width = (self.left() + self.width).max(other.left() + other.width) - left;
        let height = (self.top() + self.height).max(other.top() + other.height) - top;
        Self::new((left + width / 2.0, top + height / 2.0), (width, height))
    }
}

/// Returns the SVG path that passes each point horizontally.
pub(super) fn path(points: &[Point]) -> String {
    let curves = points.iter().zip(&points[1..]).map(|(&(x0, y0), &(x, y))| {
        let middle = x0.midpoint(x);
        format!("C{middle:.0} {y0:.0} {middle:.0} {y:.0} {x:.0} {y:.0}")
    });
    let start = format!("M{:.0} {:.0}", points[0].0, points[0].1);
    std::iter::once(start).chain(curves).collect()
}

/// Returns whether the [`path`] between two points runs through a rectangle.
pub(super) fn crosses(from: Point, to: Point, rect: Rect) -> bool {
    let dot = |at| Rect::new(at, (0.0, 12.0));
    let at = |t: f64| {
        let (x, y) = (1.5 * t * (1.0 - t) + t * t * t, t * t * (3.0 - 2.0 * t));
        dot((from.0 + x * (to.0 - from.0), from.1 + y * (to.1 - from.1)))
    };
    dot(from).union(dot(to)).overlaps(rect)
        && (1..32).any(|step| at(f64::from(step) / 32.0).overlaps(rect))
}

/// Returns the points of a grid around `centre`, nearest first.
pub(super) fn around(centre: Point, step: f64, steps: i32) -> Vec<Point> {
    let range = || -steps..=steps;
    let mut grid: Vec<_> = range()
        .flat_map(|x| range().map(move |y| (x, -y)))
        .collect();
    grid.sort_by_key(|(x, y)| x * x + y * y);
    let point = |(x, y)| {
        (
            centre.0 + step * f64::from(x),
            centre.1 + step * f64::from(y),
        )
    };
    grid.into_iter().map(point).collect()
}
