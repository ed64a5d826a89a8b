//! The TOML and YAML code blocks of the manual.

use std::fmt::Write;

use viaduct_config::Config;
use viaduct_kubernetes::ManifestCheck;

use super::assert_none;
use super::markdown::blocks;
use super::reference::Reference;

/// The TOML tables that every configuration must have. Snippets in the manual are allowed to omit
/// them.
const MINIMAL: [(&str, &str); 4] = [
    ("[node]", "name = 'node-a'"),
    ("[underlay]", "interface = 'eth0'"),
    ("[[networks]]", "pod_prefixes = ['10.244.1.0/24']"),
    (
        "[[networks]]",
        "cluster_prefixes = ['10.244.0.0/16', 'fd00:10:244::/48']",
    ),
];

/// Sets of extra TOML tables that a snippet might need in order to be valid. The test tries each
/// set in turn.
const PREREQUISITES: [&[(&str, &str)]; 4] = [
    &[],
    &[("[gossip]", "trust = 'tofu'")],
    &[("[kubernetes]", "services = true")],
    &[
        ("[kubernetes]", "services = true"),
        ("[[load_balancer.pools]]", ""),
    ],
];

/// Adds the missing tables and required keys to a snippet.
fn complete(snippet: &str, prerequisites: &[(&str, &str)], reference: &Reference) -> String {
    let mut tables = vec![("", Vec::new())];
    for line in snippet.lines().map(str::trim) {
        match line
            .split_whitespace()
            .next()
            .filter(|it| it.starts_with('['))
        {
            Some(header) => tables.push((header, Vec::new())),
            None => tables.last_mut().unwrap().1.push(line),
        }
    }
    let additions = || MINIMAL.iter().chain(prerequisites);
    for (header, _) in additions() {
        if !tables.iter().any(|(it, _)| it == header) {
            tables.push((header, Vec::new()));
        }
    }
    let mut text = String::new();
    for (header, lines) in tables {
        let added = additions()
            .filter(|(it, _)| *it == header)
            .map(|(_, line)| (*line).to_owned());
        let keys = reference.tables.iter().filter(|it| it.header == header);
        let required = keys
            .flat_map(|it| &it.keys)
            .filter(|it| it.is_always_required());
        let mut lines: Vec<_> = lines.into_iter().map(String::from).collect();
        for line in added.chain(required.map(|it| format!("{} = {}", it.name, it.value))) {
            if !lines.iter().any(|it| key_of(it) == key_of(&line)) {
                lines.push(line);
            }
        }
        writeln!(text, "{header}\n{}", lines.join("\n")).unwrap();
    }
    text
}

fn key_of(line: &str) -> Option<&str> {
    line.split_once('=').map(|(key, _)| key.trim())
}

/// Runs `check` on every code block in the manual that is written in `language`.
fn check_all(language: &str, check: impl Fn(&str) -> Result<(), String>) {
    let mut blocks = blocks();
    blocks.retain(|it| it.language.as_deref() == Some(language));
    assert!(!blocks.is_empty(), "the manual has no {language}");
    let problems = blocks.iter().filter_map(|block| {
        let error = check(&block.text).err()?;
        Some(format!("{}: {error}", block.location(0)))
    });
    assert_none(&problems.collect::<Vec<_>>());
}

#[test]
fn toml_is_valid_configuration() {
    let reference = Reference::read();
    check_all("toml", |snippet| {
        let mut result = Config::parse(snippet, "snippet");
        for prerequisites in PREREQUISITES {
            result = result.or_else(|_| {
                Config::parse(
                    &complete(snippet, prerequisites, &reference),
                    "completed snippet",
                )
            });
        }
        result.map(drop).map_err(|errors| errors.to_string())
    });
}

#[test]
fn yaml_is_accepted_by_the_manifest_loader() {
    check_all("yaml", |snippet| {
        if snippet.lines().any(|it| it.starts_with("apiVersion:")) {
            let check = ManifestCheck::of("snippet", snippet.as_bytes());
            let mistakes = [check.errors, check.warnings].concat();
            return mistakes.into_iter().next().map_or(Ok(()), Err);
        }
        // A fragment becomes a field of an object that the loader parses and then ignores.
        let fragment = snippet.replace('\n', "\n  ");
        let object = format!("apiVersion: v1\nkind: Fragment\nfragment:\n  {fragment}");
        viaduct_kubernetes::decode_manifest(&object).map(drop)
    });
}
