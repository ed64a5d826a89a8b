//! Checks that messages name the chart value of each configuration key that has one, because the
//! chart rejects such a key under `config`.

use std::fs;

use super::assert_none;
use crate::common::{needs, run_ok};

/// Returns the table and key of each entry of `$reserved` in the chart.
fn reserved_keys() -> Vec<(String, String)> {
    let template = fs::read_to_string("deploy/chart/templates/_config.tpl").expect("the template");
    let (_, rest) = template.split_once("$reserved := dict\n").expect("a list");
    let paths = rest.lines().map_while(|it| it.split('"').nth(1));
    let keys = paths.map(|it| it.split_once('.').expect("TABLE.KEY"));
    keys.map(|(table, key)| (table.to_owned(), key.to_owned()))
        .collect()
}

#[test]
fn fixes_name_the_chart_value_of_a_key() {
    let keys = reserved_keys();
    assert!(!keys.is_empty(), "the chart reserves no key");
    let sources = ["cli/*.rs", "control/*.rs", "ingress/*.rs", ":!*/tests*"];
    let files = run_ok(needs::command("git").arg("ls-files").args(sources));
    let mut problems = Vec::new();
    for file in files.lines() {
        let text = fs::read_to_string(file).unwrap_or_default();
        let lines = text.lines().map(str::trim_start);
        let code: Vec<_> = lines.filter(|it| !it.starts_with("//")).collect();
        let code = code.join("\n").replace("\\\n", "");
        // A cause, such as "`policies` is off", is printed with a fix.
        let is_suspect = |it: &&str| !it.contains("chart value") && !it.contains("` is off in [");
        for line in code.lines().filter(is_suspect) {
            let is_named = |(table, key): &(String, String)| {
                line.contains(&format!("`{key}")) && line.contains(&format!(" [{table}]"))
            };
            if keys.iter().any(is_named) {
                problems.push(format!("{file}: add \"(chart value NAME)\" to {line}"));
            }
        }
    }
    assert_none(&problems);
}
