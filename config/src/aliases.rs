//! The old names of tables, keys and values, which stay valid.
//!
//! [`resolve`] replaces them in the parsed document, so `raw` and `validate` know only the standard
//! names. A replacement keeps its span. The reference and the chart get their tables from here.

use std::collections::BTreeMap;
use std::mem::take;

use serde::Deserialize;
use toml::de::{DeString, DeTable, DeValue, ValueDeserializer};
use toml::{Spanned, Value};

use crate::source::ErrorCollector;

/// The old name of a table, key or value.
#[derive(Clone, Copy, Debug)]
pub struct Alias {
    /// The enclosing standard names: none for a table, a key's table, or a value's table and key.
    pub parents: &'static [&'static str],
    /// The name that every release accepts.
    pub old: &'static str,
    /// The standard name.
    pub new: &'static str,
}

/// All old names.
pub const ALIASES: &[Alias] = &[
    alias(&[], "hooks", "ebpf"),
    alias(&[], "slow_path", "kernel_fallback"),
    alias(&["ebpf"], "settled", "fast_path"),
    alias(&["workers"], "gather_us", "batch_delay_us"),
    alias(&["workers"], "max_ports", "max_pods"),
    alias(&["kubernetes"], "services_at_connect", "socket_lb"),
    alias(&["gossip"], "authority", "ca_public_key"),
    alias(&["gossip"], "authority_key", "ca_key_file"),
    alias(&["gossip", "trust"], "authority", "ca"),
    alias(&["gossip", "trust"], "first-sight", "tofu"),
    alias(&["containers", "unknown_pods"], "closed", "deny"),
    alias(&["containers", "unknown_pods"], "open", "allow"),
    alias(&["containers", "unknown_pods"], "refused", "fail"),
];

const fn alias(parents: &'static [&'static str], old: &'static str, new: &'static str) -> Alias {
    Alias { parents, old, new }
}

/// Replaces `name` if it is an old name below `parents`.
fn standardize(parents: &[&str], name: &mut DeString<'_>) {
    if let Some(it) = ALIASES
        .iter()
        .find(|it| it.parents == parents && it.old == *name)
    {
        *name = it.new.into();
    }
}

/// Replaces the old names in `root`, and merges a table that appears under both names. Reports a
/// key that has different values under its two names.
pub(crate) fn resolve(root: &mut DeTable<'_>, problems: &mut ErrorCollector<'_>) {
    let mut resolver = Resolver {
        spellings: BTreeMap::new(),
        problems,
    };
    resolver.merge(take(root), root, &[], "");
}

struct Resolver<'a, 'b> {
    /// The dotted name with which the file first set each key, by standard name.
    spellings: BTreeMap<Vec<String>, String>,
    problems: &'a mut ErrorCollector<'b>,
}

impl Resolver<'_, '_> {
    /// Moves the entries of `from` to their standard names in `to`, which is the table at
    /// `parents`. `prefix` is the file's name for `from`, with a final dot.
    fn merge<'i>(
        &mut self,
        from: DeTable<'i>,
        to: &mut DeTable<'i>,
        parents: &[&str],
        prefix: &str,
    ) {
        for (mut key, mut value) in from {
            let spelling = format!("{prefix}{}", key.get_ref());
            standardize(parents, key.get_mut());
            let name = key.get_ref().clone();
            let path = [parents, &[&*name]].concat();
            let mut entries = DeTable::new();
            match value.get_mut() {
                DeValue::String(text) if !parents.is_empty() => standardize(&path, text),
                DeValue::Table(table) if parents.is_empty() => entries = take(table),
                _ => {}
            }
            let first = self
                .spellings
                .entry(path.iter().map(ToString::to_string).collect());
            let first = first.or_insert_with(|| spelling.clone());
            if let Some(other) = to.get(&key).filter(|it| conflicts(it, &value)) {
                let message = format!(
                    "`{spelling}` and `{first}` in line {} are the same setting, with different \
                     values; keep only `{}`",
                    self.problems.line(&other.span()),
                    path.join(".")
                );
                self.problems.report(&key.span(), message);
            }
            if let DeValue::Table(table) = to.entry(key).or_insert(value).get_mut() {
                self.merge(entries, table, &path, &format!("{spelling}."));
            }
        }
    }
}

/// Returns whether two values differ in more than notation. Two tables can be merged instead.
fn conflicts(one: &Spanned<DeValue<'_>>, other: &Spanned<DeValue<'_>>) -> bool {
    let plain =
        |it: &Spanned<DeValue<'_>>| Value::deserialize(ValueDeserializer::from(it.clone())).ok();
    !(one.get_ref().is_table() && other.get_ref().is_table()) && plain(one) != plain(other)
}
