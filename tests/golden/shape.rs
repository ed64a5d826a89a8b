//! The field names and types of JSON values.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use serde_json::Value;

/// Paths of JSON objects whose keys are data rather than fixed field names. All values of such an
/// object are recorded under the single path `NAME.*`.
const MAPS: [&str; 6] = [
    ".labels",
    ".descriptions",
    ".recent.drops",
    ".rejected_records",
    ".rejected_datagrams",
    ".services[].pods",
];

/// The field paths and types seen across several JSON values.
pub(super) struct Shape<'a> {
    /// The JSON types seen at each field path, apart from null.
    types: BTreeMap<String, BTreeSet<&'static str>>,
    /// Field paths that are recorded without their types.
    untyped: &'a [&'a str],
}

impl<'a> Shape<'a> {
    /// Creates a shape, which records the type of each field in a set of JSON replies. The field
    /// paths in `expected` are listed from the start, and their types count as unknown until a
    /// reply has a value for them.
    pub(super) fn new(expected: &[&str], untyped: &'a [&'a str]) -> Self {
        let types = expected
            .iter()
            .map(|it| ((*it).to_owned(), BTreeSet::new()));
        Self {
            types: types.collect(),
            untyped,
        }
    }

    /// Adds the fields of a reply.
    pub(super) fn add(&mut self, reply: &Value) {
        for (key, value) in reply.as_object().expect("a reply is an object") {
            self.add_at(&format!(".{key}"), value);
        }
    }

    fn add_at(&mut self, path: &str, value: &Value) {
        let types = self.types.entry(path.to_owned()).or_default();
        if self.untyped.contains(&path) {
            types.insert("(untyped)");
            return;
        }
        types.extend(match value {
            Value::Null => None,
            Value::Bool(_) => Some("boolean"),
            Value::Number(number) if number.is_f64() => Some("float"),
            Value::Number(_) => Some("integer"),
            Value::String(_) => Some("string"),
            Value::Array(_) => Some("array"),
            Value::Object(_) => Some("object"),
        });
        match value {
            Value::Array(items) => self.add_items(&format!("{path}[]"), items.iter()),
            Value::Object(map) if MAPS.iter().any(|it| path.ends_with(it)) => {
                self.add_items(&format!("{path}.*"), map.values());
            }
            Value::Object(fields) => {
                for (key, value) in fields {
                    self.add_at(&format!("{path}.{key}"), value);
                }
            }
            _ => {}
        }
    }

    /// Records the items of a JSON array or map under `path`. An extra null item is added, so that
    /// an empty collection still lists `path`, with an unknown type.
    fn add_items<'v>(&mut self, path: &str, items: impl Iterator<Item = &'v Value>) {
        for item in items.chain([&Value::Null]) {
            self.add_at(path, item);
        }
    }

    /// Returns the JSON field paths whose type is still unknown, because every reply so far had
    /// only null or an empty collection there.
    pub(super) fn unknown(&self) -> Vec<&str> {
        let unknown = self.types.iter().filter(|(_, types)| types.is_empty());
        unknown.map(|(path, _)| path.as_str()).collect()
    }

    /// Appends one line to `text` for each recorded JSON field path.
    pub(super) fn write(&self, text: &mut String) {
        for (path, types) in &self.types {
            let types: Vec<_> = types.iter().copied().collect();
            writeln!(text, "  {path}: {}", types.join(" or ")).expect("a String");
        }
    }
}
