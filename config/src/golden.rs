//! Golden test of every configuration key, with its type and default.
//!
//! Keys and types come from probing the deserializer. A default is a value that leaves the parsed
//! [`Config`] unchanged, so the golden file shows it as an operator writes it. "Required" means
//! that the configurations of `input/defaults.toml` need the key; some have an alternative.

#[path = "../../tests/golden/file.rs"]
mod file;

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;

use toml::{Table, Value};

use crate::{Config, raw};

/// The types that a configuration value can have. Each type's name is paired with a sample value
/// that is valid only for that type.
const TYPES: [(&str, &str); 8] = [
    ("boolean", "true"),
    ("integer", "1"),
    ("string", "'a'"),
    ("array of integers", "[1]"),
    ("array of strings", "['a']"),
    ("array of tables", "[{}]"),
    ("table of strings", "{ unknown = 'a' }"),
    ("table of arrays", "{ unknown = ['a'] }"),
];

/// Returns the table at `path`. If the path leads to an array of tables, returns the array's first
/// table.
fn table_at<'a>(root: &'a mut Table, path: &[&str]) -> Option<&'a mut Table> {
    path.iter()
        .try_fold(root, |table, key| match table.get_mut(*key)? {
            Value::Array(tables) => tables.first_mut()?.as_table_mut(),
            other => other.as_table_mut(),
        })
}

/// Returns a copy of `root` in which `key` is set to `value`, or removed if `value` is `None`.
/// Returns `None` if `root` has no table at `path`.
fn with(root: &Table, (path, key): (&[&str], &str), value: Option<Value>) -> Option<Table> {
    let mut root = root.clone();
    let table = table_at(&mut root, path)?;
    table.remove(key);
    table.extend(value.map(|value| (key.to_owned(), value)));
    Some(root)
}

/// Returns the keys that the table at `path` accepts. They are taken from serde's error message for
/// an unknown key.
fn keys(root: &Table, path: &[&str]) -> Vec<String> {
    let probe = with(root, (path, "unknown"), Some(true.into())).unwrap();
    let error = toml::from_str::<raw::Root>(&probe.to_string()).unwrap_err();
    let (_, known) = error.message().split_once(", expected").unwrap();
    let mut keys: Vec<_> = known
        .split('`')
        .skip(1)
        .step_by(2)
        .map(String::from)
        .collect();
    keys.sort();
    keys
}

/// Parses `root` as a configuration and returns the lines of its `Debug` output, or `None` if the
/// configuration is invalid. Omits the lines that hold positions in the source file, and those that
/// record whether a key was omitted, because they are not settings.
fn parsed(root: &Table) -> Option<Vec<String>> {
    let text = format!("{:#?}", Config::parse(&root.to_string(), "golden").ok()?);
    let lines = text
        .lines()
        .map(str::trim)
        .filter(|it| !it.starts_with("line: ") && !it.contains("_is_default: "));
    Some(lines.map(String::from).collect())
}

/// The inputs from which this test works out the default of each configuration key.
struct DefaultsProbe {
    /// Valid base configurations, by name. There are several, because some keys require other keys
    /// and some defaults depend on other keys.
    bases: Table,
    /// The contents of `examples/single-node.toml` with every key uncommented. The test tries each
    /// key's value in this file as a candidate for that key's default.
    example: Table,
}

impl DefaultsProbe {
    fn load() -> Self {
        let read = |name| fs::read_to_string(file::path(name)).unwrap();
        let example = read("../../examples/single-node.toml");
        let lines = example.lines().map(|line| {
            let disabled = line.strip_prefix('#').filter(|it| !it.starts_with(' '));
            disabled.unwrap_or(line)
        });
        let bases: Table = read("input/defaults.toml").parse().unwrap();
        for (name, base) in &bases {
            let text = base.as_table().unwrap().to_string();
            Config::parse(&text, name).unwrap_or_else(|errors| panic!("{errors}"));
        }
        Self {
            bases,
            example: lines.collect::<Vec<_>>().join("\n").parse().unwrap(),
        }
    }

    /// Describes the effect of omitting the configuration key `key`, by trying the omission in
    /// several valid base configurations. If the effect differs between them, the description names
    /// the configurations.
    fn describe(&self, key: (&[&str], &str)) -> String {
        let mut example = self.example.clone();
        let example = table_at(&mut example, key.0).and_then(|it| it.remove(key.1));
        let mut found = BTreeMap::<_, Vec<_>>::new();
        for (name, base) in &self.bases {
            if let Some(default) = default_in(base.as_table().unwrap(), key, example.as_ref()) {
                found.entry(default).or_default().push(name.as_str());
            }
        }
        assert!(
            !found.is_empty(),
            "no base in input/defaults.toml accepts {key:?}"
        );
        let several = found.len() > 1;
        let texts = found.into_iter().map(|(default, bases)| {
            if several {
                format!("{default} ({})", bases.join(", "))
            } else {
                default
            }
        });
        texts.collect::<Vec<_>>().join("; ")
    }
}

/// Describes the effect of omitting `key` from the configuration `base`, such as the default value
/// that applies. Returns `None` if `key` is not valid in that configuration.
fn default_in(base: &Table, key: (&[&str], &str), example: Option<&Value>) -> Option<String> {
    let Some(omitted) = parsed(&with(base, key, None)?) else {
        return Some("required".to_owned());
    };
    let usual = [true.into(), false.into(), Value::Array(Vec::new())];
    let mut replaced = None;
    for candidate in example.into_iter().chain(&usual) {
        let Some(given) = parsed(&with(base, key, Some(candidate.clone()))?) else {
            continue;
        };
        let Some((line, _)) = omitted.iter().zip(&given).find(|(a, b)| a != b) else {
            return Some(format!("default {candidate}"));
        };
        replaced.get_or_insert(line);
    }
    // No candidate is the default. Record the parsed value that the first valid one replaces.
    let line = replaced?.trim_end_matches(',').trim_end_matches(" {");
    Some(
        match line.split_once(": ").map_or(line, |(_, value)| value) {
            "None" | "[]" | "{}" => "unset".to_owned(),
            other => format!("unset, parsed as {other}"),
        },
    )
}

/// Appends to `text` a description of each key in the configuration table at `path`, followed by
/// descriptions of the nested tables.
fn describe_table(text: &mut String, defaults: &DefaultsProbe, root: &Table, path: &[&str]) {
    let mut nested = Vec::new();
    for key in keys(root, path) {
        let accepts = |(kind, value): (&'static str, &str)| {
            let probe = with(root, (path, &key), Some(value.parse().unwrap()))?;
            toml::from_str::<raw::Root>(&probe.to_string()).ok()?;
            Some((kind, probe))
        };
        // Serde also reads a table from an array, so a probe for tables comes first.
        let is_map = TYPES[6..].iter().any(|it| accepts(*it).is_some());
        let table = accepts(("table", "{}")).filter(|_| !is_map);
        let found = table.or_else(|| TYPES.into_iter().find_map(accepts));
        match found.unwrap_or_else(|| panic!("add the type of {key} to TYPES")) {
            ("table", probe) => nested.push((key, probe, ["[", "]"])),
            ("array of tables", probe) => nested.push((key, probe, ["[[", "]]"])),
            (kind, _) => {
                let default = defaults.describe((path, &key));
                writeln!(text, "  {key}: {kind}, {default}").unwrap();
            }
        }
    }
    for (key, probe, [open, close]) in nested {
        let path = [path, &[&key]].concat();
        writeln!(text, "{open}{}{close}", path.join(".")).unwrap();
        describe_table(text, defaults, &probe, &path);
    }
}

#[test]
fn keys_and_defaults() {
    let mut text = String::new();
    describe_table(&mut text, &DefaultsProbe::load(), &Table::new(), &[]);
    file::assert_golden(&[("config.txt", text)]);
}
