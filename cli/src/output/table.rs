//! Lays out tables and labeled text. Output fits in [`WIDTH`] columns unless names or addresses are
//! too long. Control characters are escaped, because some values come from other nodes.

use std::collections::BTreeSet;
use std::fmt::{Display, Write};

use viaduct_process::escape;

/// Output width in columns.
pub(super) const WIDTH: usize = 100;
/// Minimum width to which a table's last column is wrapped.
const MIN_LAST_COLUMN_WIDTH: usize = 24;
/// Number of spaces between columns.
const GAP: usize = 2;
/// The text of a cell without a value.
const NO_VALUE: &str = "-";

/// A table column: its title, and the function that returns its cell for a row.
pub(super) type Column<'a, T> = (&'a str, fn(&T) -> Cell);

/// The contents of a table cell: one or more escaped lines.
pub(super) struct Cell(Vec<String>);

/// Returns a cell with one line.
pub(super) fn cell(value: impl Display) -> Cell {
    lines([value])
}

/// Returns a cell with one line, which is `-` for `None`.
pub(super) fn optional(value: Option<impl Display>) -> Cell {
    lines(value)
}

/// Returns a cell with one line for each value, or with `-` if there are no values.
pub(super) fn lines(values: impl IntoIterator<Item = impl Display>) -> Cell {
    let values = values.into_iter();
    let mut lines: Vec<_> = values.map(|it| escape::line(&it.to_string())).collect();
    if lines.is_empty() {
        lines.push(NO_VALUE.to_owned());
    }
    Cell(lines)
}

/// Wraps text at spaces. A word longer than `width` gets a line of its own.
pub(super) fn wrapped(text: &str, width: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split_whitespace() {
        let line = lines.last_mut().expect("one line at least");
        if line.is_empty() {
            line.push_str(word);
        } else if line.chars().count() + 1 + word.chars().count() <= width {
            let _ = write!(line, " {word}");
        } else {
            lines.push(word.to_owned());
        }
    }
    lines
}

/// Appends `title` in a fixed-width column, with `text` wrapped beside it.
pub(super) fn write_labeled(out: &mut String, title: &str, text: &str) {
    const TITLE: usize = 10;
    let mut title = title;
    for line in wrapped(&escape::line(text), WIDTH - TITLE - 1) {
        let _ = writeln!(out, "{}", format!("{title:TITLE$} {line}").trim_end());
        title = "";
    }
}

/// Renders suggested fixes, sorted and without duplicates.
pub(super) fn fixes_text<'a>(fixes: impl IntoIterator<Item = &'a str>) -> String {
    let fixes: BTreeSet<&str> = fixes.into_iter().collect();
    let mut text = String::new();
    for fix in fixes {
        write_labeled(&mut text, "to fix it:", fix);
    }
    text
}

/// Renders rows as a table. A row spans several lines if one of its cells does, or if the text in
/// the last column wraps. Empty columns are omitted, and numeric columns are right-aligned.
pub(super) fn table<'r, T: 'r>(
    rows: impl IntoIterator<Item = &'r T>,
    columns: &[Column<'_, T>],
) -> String {
    let rows: Vec<&T> = rows.into_iter().collect();
    let mut columns: Vec<ColumnLayout> = columns
        .iter()
        .map(|(title, cell_of)| {
            ColumnLayout::new(title, rows.iter().map(|&row| cell_of(row).0).collect())
        })
        .filter(|column| rows.is_empty() || !column.is_empty())
        .collect();
    let before: usize = columns.iter().rev().skip(1).map(|c| c.width() + GAP).sum();
    if let Some(last) = columns.last_mut() {
        last.wrap(WIDTH.saturating_sub(before).max(MIN_LAST_COLUMN_WIDTH));
    }
    let widths: Vec<usize> = columns.iter().map(ColumnLayout::width).collect();
    let mut out = String::new();
    for row in 0..=rows.len() {
        let height = columns.iter().map(|c| c.cells[row].len()).max();
        for line in 0..height.unwrap_or(0) {
            let cells = columns.iter().zip(&widths);
            let cells: Vec<_> = cells.map(|(c, width)| c.line(row, line, *width)).collect();
            let _ = writeln!(out, "{}", cells.join("  ").trim_end());
        }
    }
    out
}

/// The text of one column, and its alignment.
struct ColumnLayout {
    /// The column's cells, each as a list of lines. The first cell is the column's title.
    cells: Vec<Vec<String>>,
    is_numeric: bool,
}

impl ColumnLayout {
    fn new(title: &str, rows: Vec<Vec<String>>) -> Self {
        let number = |cell: &String| cell.bytes().all(|b| b.is_ascii_digit()) || cell == NO_VALUE;
        let numbers = rows.iter().flatten().all(number);
        let mut cells = vec![vec![title.to_owned()]];
        cells.extend(rows);
        Self {
            cells,
            is_numeric: numbers,
        }
    }

    fn is_empty(&self) -> bool {
        self.cells
            .iter()
            .skip(1)
            .flatten()
            .all(|cell| cell == NO_VALUE)
    }

    fn width(&self) -> usize {
        let lines = self.cells.iter().flatten();
        lines.map(|line| line.chars().count()).max().unwrap_or(0)
    }

    fn wrap(&mut self, width: usize) {
        for cell in &mut self.cells {
            *cell = cell.iter().flat_map(|line| wrapped(line, width)).collect();
        }
    }

    fn line(&self, row: usize, line: usize, width: usize) -> String {
        let text = self.cells[row].get(line).map_or("", String::as_str);
        if self.is_numeric {
            format!("{text:>width$}")
        } else {
            format!("{text:width$}")
        }
    }
}

#[cfg(test)]
mod tests {
    use viaduct_daemon::report::age;

    use super::*;

    #[test]
    fn tables_are_aligned_and_leave_empty_columns_out() {
        type Row = (&'static str, u64, Option<u64>, Vec<&'static str>);
        let rows: [Row; 2] = [
            ("a", 5, None, vec!["10.0.0.1", "fd00::1"]),
            ("long-name", 1234, None, Vec::new()),
        ];
        let columns: [Column<'_, Row>; 4] = [
            ("NAME", |row| cell(row.0)),
            ("COUNT", |row| cell(row.1)),
            ("NONE", |row| optional(row.2)),
            ("ADDRESSES", |row| lines(&row.3)),
        ];
        let expected = [
            "NAME       COUNT  ADDRESSES",
            "a              5  10.0.0.1",
            "                  fd00::1",
            "long-name   1234  -",
        ];
        assert_eq!(table(&rows, &columns), expected.join("\n") + "\n");
        assert_eq!(table(&rows[..0], &columns[..2]), "NAME  COUNT\n");
    }

    #[test]
    fn long_text_wraps_to_the_output_width() {
        let text = "word ".repeat(60) + &"x".repeat(120);
        let rows = [("some-reason", text)];
        let table = table(
            &rows,
            &[("REASON", |row| cell(row.0)), ("TEXT", |row| cell(&row.1))],
        );
        let long: Vec<_> = table
            .lines()
            .filter(|l| l.chars().count() > WIDTH)
            .collect();
        assert_eq!(long.len(), 1, "only the word without spaces: {table}");
        assert_eq!(table.matches("word").count(), 60);
        let mut out = String::new();
        write_labeled(&mut out, "title", &"word ".repeat(60));
        assert!(out.lines().all(|line| line.len() <= WIDTH), "{out}");
        assert!(
            out.starts_with("title      word") && out.contains("\n           word"),
            "{out}"
        );
    }

    /// A cost that grows with the square of the rows would exceed the test runner's timeout.
    #[test]
    fn a_large_table_is_aligned_to_its_widest_row() {
        let rows: Vec<u32> = (0..=100_000).collect();
        let text = table(&rows, &[("N", |row| cell(row))]);
        assert_eq!(text.lines().filter(|it| it.len() == 6).count(), 100_002);
    }

    #[test]
    fn control_characters_are_escaped() {
        let rows = [("a\u{1b}[2Jb\n",)];
        let table = table(&rows, &[("NODE", |row| cell(row.0))]);
        assert_eq!(table, "NODE\na\\u{1b}[2Jb\\n\n");
    }

    #[test]
    fn ages_are_short() {
        let ages = [
            (0, "0s"),
            (59, "59s"),
            (61, "1m01s"),
            (7_260, "2h01m"),
            (90_000, "1d01h"),
        ];
        for (seconds, text) in ages {
            assert_eq!(age(seconds), text);
        }
    }
}
