//! Checks that the example commands in `docs/` print the output that the pages show.
//!
//! `UPDATE_DOCS=1` writes the actual output into the page, unless the example elides lines with
//! "...".

use std::fs;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::TestAgent;

/// Marks elided lines in an example's output.
const ELLIPSIS: &str = "...";

/// A documentation page, identified by its path.
pub struct DocPage(pub &'static str);

/// An example command on a page, with its documented output.
pub struct DocExample {
    pub command: String,
    pub lines: Vec<String>,
}

/// Replaces a number, duration or rate with "#". Returns other words unchanged.
fn masked(word: &str) -> &str {
    let number = word.trim_matches(|c: char| !c.is_ascii_alphanumeric());
    let digits = number.bytes().filter(u8::is_ascii_digit).count();
    let others = number.trim_matches(|c: char| c.is_ascii_digit() || "smhd./".contains(c));
    if digits > 0 && others.is_empty() && number.matches('.').count() < 2 {
        "#"
    } else {
        word
    }
}

fn words<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    // The commit varies, and a source archive has none.
    let is_commit = |word: &str| {
        let inner = word.strip_prefix('(').and_then(|it| it.strip_suffix(')'));
        inner.is_some_and(|it| it.len() >= 8 && it.bytes().all(|byte| byte.is_ascii_hexdigit()))
    };
    let words = lines.flat_map(str::split_whitespace);
    let words = words.filter(|it| !is_commit(it)).map(masked);
    words.fold(" ".to_owned(), |text, word| text + word + " ")
}

impl DocExample {
    /// Returns whether `output` matches the documented output. The comparison ignores numbers,
    /// spacing, and lines that the documentation leaves out.
    pub fn matches(&self, output: &str) -> bool {
        if self.lines.is_empty() {
            return false;
        }
        let parts = self.lines.split(|line| line.trim() == ELLIPSIS);
        let parts: Vec<String> = parts
            .map(|part| words(part.iter().map(String::as_str)))
            .collect();
        let output = words(output.lines());
        let mut rest = &output[..];
        for part in &parts {
            let Some(at) = rest.find(part.as_str()) else {
                return false;
            };
            // Keep the trailing space, which is also the next part's leading space.
            rest = &rest[at + part.len() - 1..];
        }
        let (first, last) = (&parts[0], &parts[parts.len() - 1]);
        output.starts_with(first.as_str()) && output.ends_with(last.as_str())
    }
}

impl DocPage {
    pub fn text(&self) -> String {
        fs::read_to_string(self.0).expect("the page")
    }

    /// Finds the first `sh` block after the heading `title`. Returns an example made of that
    /// block's command and the expected output, which comes from the next `text` block. Also
    /// returns the line range of that `text` block.
    pub fn example(&self, title: &str) -> (DocExample, Range<usize>) {
        let page = self.text();
        let lines: Vec<&str> = page.lines().collect();
        let headings = [format!("## {title}"), format!("### {title}")];
        let heading = lines
            .iter()
            .position(|line| headings.iter().any(|it| line == it));
        let heading = heading.unwrap_or_else(|| panic!("no heading {title:?}"));
        let after = |start: usize, fence: &str| {
            let found = lines[start..].iter().position(|line| *line == fence);
            start + found.unwrap_or_else(|| panic!("{title}: no {fence}")) + 1
        };
        let command = after(heading, "```sh");
        let start = after(command, "```text");
        let output = start..after(start, "```") - 1;
        let command = lines[command].strip_prefix("viaduct ");
        let shown = DocExample {
            command: command.expect("a viaduct command").to_owned(),
            lines: lines[output.clone()]
                .iter()
                .map(|&it| it.to_owned())
                .collect(),
        };
        (shown, output)
    }

    /// Waits until the example command under this heading prints its documented output.
    pub fn assert_example(&self, title: &str, agent: &TestAgent) {
        static PAGE_IS_WRITTEN: Mutex<()> = Mutex::new(());
        let update = std::env::var_os("UPDATE_DOCS").is_some();
        let (page, _) = self.example(title);
        let timeout = Duration::from_secs(if update { 25 } else { 90 });
        let until = Instant::now() + timeout;
        let actual = loop {
            let (_, actual) = agent.command(&page.command);
            if page.matches(&actual) {
                return;
            }
            if Instant::now() > until {
                break actual;
            }
            std::thread::sleep(Duration::from_millis(200));
        };
        let whole = !page.lines.iter().any(|line| line.trim() == ELLIPSIS);
        assert!(
            update && whole,
            "{title}: `viaduct {}` says\n{actual}",
            page.command
        );
        let _one = PAGE_IS_WRITTEN
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let (_, range) = self.example(title);
        let mut lines: Vec<String> = self.text().lines().map(str::to_owned).collect();
        let output = actual.trim_end().lines();
        let output = output.map(|line| line.trim_end().to_owned());
        lines.splice(range, output.collect::<Vec<_>>());
        fs::write(self.0, lines.join("\n") + "\n").expect("the page");
    }
}
