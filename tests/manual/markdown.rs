//! Reads the pages of the manual. The unit tests of `cli/src/commands/` include this module by
//! path.

use std::fs;
use std::path::Path;

use super::shell;

/// The manual's pages that are not directly in `docs/`.
const OTHER_PAGES: [&str; 13] = [
    "README.md",
    "CHANGELOG.md",
    "SECURITY.md",
    "CONTRIBUTING.md",
    "examples/README.md",
    "docs/internals/architecture.md",
    "docs/internals/benchmarks.md",
    "docs/internals/bounds.md",
    "docs/internals/datapath.md",
    "docs/internals/gossip-protocol.md",
    "docs/internals/ownership.md",
    "docs/internals/state.md",
    "docs/internals/testing.md",
];

/// A part of a Markdown page: either a fenced code block, or the prose between two code blocks.
pub(crate) struct Block {
    pub(crate) page: String,
    /// The line number at which the block starts in its page.
    line: usize,
    /// The language of a code block, or `None` for prose.
    pub(crate) language: Option<String>,
    pub(crate) text: String,
}

/// A command that the manual shows.
pub(crate) struct Invocation {
    /// The position in the manual, as `PAGE:LINE`.
    pub(crate) location: String,
    pub(crate) arguments: Vec<String>,
    /// Whether the command is only mentioned in prose. Such a mention is allowed to omit required
    /// arguments.
    pub(crate) partial: bool,
}

impl Block {
    /// Returns `PAGE:LINE` for a byte offset in the text.
    pub(crate) fn location(&self, offset: usize) -> String {
        let line = self.line + self.text[..offset].matches('\n').count();
        format!("{}:{line}", self.page)
    }

    /// Splits the text at a delimiter, and returns each part with its offset.
    pub(crate) fn split(&self, delimiter: char) -> impl Iterator<Item = (usize, &str)> {
        self.text.split(delimiter).scan(0, |next, part| {
            let offset = *next;
            *next += part.len() + 1;
            Some((offset, part))
        })
    }

    /// Returns the shell command lines in this Markdown block. Each tuple holds the line's offset,
    /// the line's text, and a flag that is `true` for inline code.
    fn shell_lines(&self) -> Vec<(usize, String, bool)> {
        let mut found = Vec::new();
        if self.language.is_none() {
            let spans = self.split('`').skip(1).step_by(2);
            found.extend(spans.map(|(offset, span)| (offset, span.replace("\\|", "|"), true)));
        }
        let is_shell = matches!(self.language.as_deref(), Some("sh" | "bash"));
        let mut lines = self.split('\n');
        while let Some((offset, line)) = lines.next() {
            let prompted = line.trim_start().strip_prefix("$ ");
            let Some(line) = prompted.or(is_shell.then_some(line)) else {
                continue;
            };
            let mut line = line.to_owned();
            while line.ends_with('\\') {
                line.pop();
                line.extend(lines.next().map(|(_, next)| next));
            }
            found.push((offset, line, false));
        }
        found
    }
}

/// Returns the repository root, from any crate of the workspace.
fn root() -> &'static Path {
    let mut parents = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let root = parents.find(|it| it.join("tests/manual").is_dir());
    root.expect("the repository root")
}

/// Splits a page into prose and code blocks.
pub(crate) fn blocks_of(page: &str) -> Vec<Block> {
    let text = fs::read_to_string(root().join(page));
    let text = text.unwrap_or_else(|error| panic!("{page}: {error}"));
    let block = |line, language| Block {
        page: page.to_owned(),
        line,
        language,
        text: String::new(),
    };
    let mut blocks = Vec::new();
    let mut current = block(1, None);
    for (index, line) in text.lines().enumerate() {
        if let Some(language) = line.trim_start().strip_prefix("```") {
            let language = current.language.is_none().then(|| language.to_owned());
            blocks.push(std::mem::replace(&mut current, block(index + 2, language)));
        } else {
            current.text.extend([line, "\n"]);
        }
    }
    assert!(current.language.is_none(), "{page}: unclosed code block");
    blocks.push(current);
    blocks
}

/// Returns the blocks of all pages.
pub(crate) fn blocks() -> Vec<Block> {
    let entries = fs::read_dir(root().join("docs")).unwrap();
    let entries = entries.map(|it| Path::new("docs").join(it.unwrap().file_name()));
    let entries = entries.filter(|it| it.extension().is_some_and(|it| it == "md"));
    let mut pages: Vec<_> = entries.map(|it| it.display().to_string()).collect();
    pages.extend(OTHER_PAGES.map(String::from));
    pages.sort();
    pages.iter().flat_map(|page| blocks_of(page)).collect()
}

/// Returns every use of a program, such as `./dev` or `kubectl viaduct`, in the manual.
pub(crate) fn invocations(program: &str) -> Vec<Invocation> {
    let mut found = Vec::new();
    for block in blocks() {
        for (offset, line, partial) in block.shell_lines() {
            let uses = shell::arguments_of(program, &line).into_iter();
            found.extend(uses.map(|arguments| Invocation {
                location: block.location(offset),
                arguments,
                partial,
            }));
        }
    }
    assert!(!found.is_empty(), "the manual never uses {program}");
    found
}
