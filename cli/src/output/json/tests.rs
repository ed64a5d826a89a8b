//! Checks the table of renames against the recorded replies and the reply types.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use serde_json::{Value, json};

use super::rename;
use super::renames::{COMMANDS, Rename, Renames, of_command};
use crate::golden_file;

/// The words that no field or enum value of `-o json` contains.
const OLD_WORDS: &str = "answer answers asked authority carried fate forged good heard hooks mend \
    patience processor questions refused settled silent slow stranger talks tier translated turn \
    turns unanswered unasked way ways well what who why";

fn is_old(name: &str) -> bool {
    let mut words = name.split(|it: char| !it.is_alphanumeric());
    words.any(|word| OLD_WORDS.split(' ').any(|it| it == word))
}

fn renamed(command: &str, mut reply: Value) -> Value {
    rename(&mut reply, of_command(command));
    reply
}

/// Returns the old names of all fields and values in `renames`.
fn old_names(renames: Renames) -> Vec<&'static str> {
    let names = renames.iter().flat_map(|entry| match *entry {
        Rename::Field(old, _) | Rename::Variant(_, old, _) => vec![old],
        Rename::Within(_, inner) | Rename::Include(inner) => old_names(inner),
    });
    names.collect()
}

/// The golden file has every field that a running agent replies with.
#[test]
fn no_recorded_field_keeps_an_old_word_or_replaces_another() {
    let text = fs::read_to_string(golden_file::path("expected/json.txt")).unwrap();
    let (mut command, mut origins) = ("", BTreeMap::new());
    for line in text.lines() {
        let Some((path, _)) = line.split_once(": ") else {
            command = line.strip_prefix("viaduct ").unwrap();
            continue;
        };
        let fields = path.trim_start_matches([' ', '.']).rsplit('.');
        let reply = fields.fold(Value::Null, |inner, field| match field.strip_suffix("[]") {
            Some(field) => json!({ field: [inner] }),
            None => json!({ field: inner }),
        });
        let reply = renamed(command, reply).to_string();
        assert!(!is_old(&reply), "{command}: {reply} needs a rename");
        let other = origins.insert((command, reply), path);
        assert_eq!(other, None, "{command}: {path} gets the same name");
    }
    assert!(origins.len() > 900);
}

/// Covers enum values and rare fields, which the golden file lacks.
#[test]
fn the_table_has_every_old_word_of_the_reply_types() {
    let known: BTreeSet<_> = COMMANDS.iter().flat_map(|it| old_names(it.1)).collect();
    let mut found = 0;
    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../control/api/src")).unwrap() {
        let source = fs::read_to_string(entry.unwrap().path()).unwrap();
        let names = source.split("rename = \"").skip(1);
        for name in names
            .filter_map(|it| it.split('"').next())
            .filter(|it| is_old(it))
        {
            assert!(known.contains(name), "{name} needs a rename");
            found += 1;
        }
    }
    assert!(found > 0);
}

#[test]
fn enum_values_are_renamed_and_data_is_not() {
    let packet = json!({ "verdict": "carried", "tier": "hooks", "network": "carried",
        "from": { "name": "hooks", "port": null }, "policies": ["refused"], "to": 1 });
    let expected = json!({ "verdict": "forwarded", "datapath": "fast_path", "network": "carried",
        "from": { "interface": "hooks", "port": null }, "policies": ["refused"], "to": 1 });
    assert_eq!(renamed("trace", packet), expected);

    let labels = json!({ "tier": "hooks", "mend": "well", "ports": "a", "verdict": "carried" });
    let reply = json!({ "ports": [{ "labels": labels, "mend": "mend" }] });
    let expected = json!({ "interfaces": [{ "labels": labels, "fix": "mend" }] });
    assert_eq!(renamed("pod list", reply.clone()), expected);
    assert_eq!(renamed("interfaces", reply), expected);
}
