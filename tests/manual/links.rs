//! Links between pages, references to pages from code, and references to tests from a page.

use std::path::Path;

use super::assert_none;
use super::markdown::{blocks, blocks_of};
use crate::common::{needs, run_ok};

/// Returns the anchors that GitHub generates for the headings of a page.
fn anchors(page: &str) -> Vec<String> {
    let blocks = blocks_of(page);
    let prose = blocks.iter().filter(|it| it.language.is_none());
    let lines = prose.flat_map(|it| it.text.lines());
    let mut anchors = Vec::new();
    for heading in lines.filter(|it| it.starts_with('#')) {
        let mut base = heading
            .trim_start_matches('#')
            .trim()
            .to_lowercase()
            .replace(' ', "-");
        base.retain(|c| c.is_alphanumeric() || "-_".contains(c));
        let mut anchor = base.clone();
        let mut repeats = 0;
        while anchors.contains(&anchor) {
            repeats += 1;
            anchor = format!("{base}-{repeats}");
        }
        anchors.push(anchor);
    }
    anchors
}

/// Returns whether a link on a page points to an existing file and heading.
fn resolves(page: &str, target: &str) -> bool {
    let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
    let path = match file {
        "" => page.into(),
        _ => Path::new(page).parent().expect("a directory").join(file),
    };
    let has_anchor = || {
        anchors(path.to_str().unwrap())
            .iter()
            .any(|it| it == anchor)
    };
    path.exists() && (anchor.is_empty() || has_anchor())
}

#[test]
fn relative_links_resolve() {
    let mut problems = Vec::new();
    let mut count = 0;
    for block in blocks().iter().filter(|it| it.language.is_none()) {
        // Every other part is inline code.
        for (offset, text) in block.split('`').step_by(2) {
            for (start, _) in text.match_indices("](") {
                let target = text[start + 2..].split([')', ' ']).next().unwrap();
                count += 1;
                if !target.contains(':') && !resolves(&block.page, target) {
                    problems.push(format!(
                        "{}: broken link {target}",
                        block.location(offset + start)
                    ));
                }
            }
        }
    }
    assert!(count > 0, "the manual has no links");
    assert_none(&problems);
}

#[test]
fn pages_named_in_code_exist() {
    // The pattern skips URLs and the paths of other projects, which have a prefix before `docs/`.
    let pattern = r"(?<![\w-]/)\bdocs/(internals/)?[a-zA-Z][\w-]*\.md(#[\w-]+)?";
    // tests/compat/ holds unchanged files of earlier releases.
    let files = [".", ":!tests/compat"];
    let mut grep = needs::command("git");
    grep.args(["grep", "--untracked", "-InoP", pattern, "--"]);
    let found = run_ok(grep.args(files));
    let is_broken = |line: &&str| {
        let (_place, target) = line.rsplit_once(':').unwrap();
        !resolves("README.md", target)
    };
    let broken = found.lines().filter(is_broken);
    assert_none(
        &broken
            .map(|it| format!("{it} does not exist"))
            .collect::<Vec<_>>(),
    );
}

#[test]
fn each_claim_names_tests_that_exist() {
    let mut grep = needs::command("git");
    let tests = run_ok(grep.args(["grep", "--untracked", "-hFA2", "#[test]", "--", "*.rs"]));
    let page = std::fs::read_to_string("docs/internals/ownership.md").expect("the page");
    let rows = page.lines().filter(|it| it.starts_with('|'));
    let rows: Vec<_> = rows.skip(2).collect();
    assert!(!rows.is_empty(), "the page has no table");
    let cells = rows.iter().filter_map(|it| it.rsplit('|').nth(1));
    let names = cells.flat_map(|it| it.split(','));
    let names = names.map(|it| it.trim_matches([' ', '`']));
    let missing = names.filter(|it| !tests.contains(&format!("fn {it}(")));
    let problems: Vec<_> = missing.map(|it| format!("no test {it:?}")).collect();
    assert_none(&problems);
}
