//! Checks the manual: its links, snippets and `./dev` commands, and the configuration reference.
//!
//! `cli/src/commands/manual/` checks the `viaduct` commands, because only that crate has their
//! definition.

mod af_xdp;
mod chart_values;
mod golden;
mod links;
mod markdown;
mod operations;
mod reference;
mod shell;
mod snippets;
mod troubleshooting;

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use serde_json::json;

use crate::common::run_ok;

#[track_caller]
fn assert_none(problems: &[String]) {
    assert!(problems.is_empty(), "\n{}\n", problems.join("\n"));
}

/// Counts like `wc -w`. The generated references and `docs/internals/` are exempt.
#[test]
fn the_operators_pages_have_at_most_27_000_words() {
    let mut pages: BTreeSet<_> = markdown::blocks().into_iter().map(|it| it.page).collect();
    pages.retain(|page| match page.strip_prefix("docs/") {
        Some(name) => !name.contains('/') && !matches!(name, "cli.md" | "configuration.md"),
        None => matches!(page.as_str(), "README.md" | "CHANGELOG.md"),
    });
    let texts = pages.iter().map(|it| fs::read_to_string(it).expect(it));
    let words: usize = texts.map(|it| it.split_whitespace().count()).sum();
    assert!(words <= 27_000, "{words} words in {pages:?}");
}

#[test]
fn dev_commands_parse() {
    let commands = markdown::invocations("./dev").into_iter();
    let commands: Vec<_> = commands
        .map(|it| (it.location, it.arguments, it.partial))
        .collect();
    let mut check = Command::new("python3");
    check.args(["-B", "tests/manual/dev_commands.py"]);
    let problems = run_ok(check.arg(json!(commands).to_string()));
    assert!(problems.is_empty(), "\n{problems}");
}

#[test]
fn commands_are_found_behind_wrappers_and_in_pipelines() {
    let found = |line| -> Vec<_> {
        let uses = shell::arguments_of("viaduct", line);
        uses.iter().map(|it| it.join(",")).collect()
    };
    assert_eq!(found("A=1 viaduct key new >FILE # viaduct x"), ["key,new"]);
    assert_eq!(found("sudo viaduct a 'b c' | viaduct d"), ["a,b c", "d"]);
    assert_eq!(found("kubectl exec -n viaduct POD -- viaduct top"), ["top"]);
    assert_eq!(found("ip netns exec n target/debug/viaduct top"), ["top"]);
    assert_eq!(
        found("systemctl restart viaduct; kubectl viaduct top"),
        [""; 0]
    );
}
