//! Checks that the agent detects and repairs external changes to its BPF maps.

use std::process::Command;

use serde_json::Value;

use crate::common::{AgentSetup, NodePair, bpftool, run_ok, wait_for};

/// Returns the ID of the first agent's BPF map `name`. The map is found through the agent's
/// attached programs.
fn map_id(pair: &NodePair, name: &str) -> String {
    for (_, program) in pair.attachments(0) {
        let program = bpftool(&["prog", "show", "id", &program]);
        for id in program
            .iter()
            .flat_map(|it| it["map_ids"].as_array().expect("maps"))
        {
            let id = id.to_string();
            if bpftool(&["map", "show", "id", &id]).is_some_and(|it| it["name"] == name) {
                return id;
            }
        }
    }
    panic!("no map {name}");
}

/// Returns the sorted keys of a map, in bpftool's hexadecimal format.
fn keys(map: &str) -> Vec<Vec<String>> {
    let dump = bpftool(&["map", "dump", "id", map]).expect("the map");
    let key = |entry: &Value| {
        let bytes = entry["key"].as_array().expect("bytes").iter();
        bytes
            .map(|byte| byte.as_str().expect("hexadecimal").to_owned())
            .collect()
    };
    let mut keys: Vec<_> = dump.as_array().expect("entries").iter().map(key).collect();
    keys.sort();
    keys
}

fn modify_map(map: &str, args: &[&str], key: &[String], value: &[&str]) {
    let mut command = Command::new("bpftool");
    command.args(["map", args[0], "id", map, "key"]);
    command.args(key);
    if !value.is_empty() {
        command.arg("value").args(value);
    }
    run_ok(&mut command);
}

#[test]
fn external_map_changes_are_repaired() {
    let pair = NodePair::new(&AgentSetup::default());
    let streams = pair.streams();
    for name in [
        "pods", "cluster", "origins", "nodes", "vteps", "sources", "networks", "devices",
    ] {
        let map = map_id(&pair, name);
        let before = keys(&map);
        assert!(!before.is_empty(), "{name}");
        for key in &before {
            modify_map(&map, &["delete"], key, &[]);
        }
        wait_for(&format!("{name} to be as it was"), || keys(&map) == before);
    }
    // Add an entry for a pod that does not exist.
    let map = map_id(&pair, "pods");
    let before = keys(&map);
    let mut foreign = before[0].clone();
    *foreign.last_mut().expect("bytes") = "0x77".into();
    modify_map(&map, &["update"], &foreign, &["1", "0", "0", "0"]);
    wait_for("the foreign pod to be gone", || keys(&map) == before);
    assert!(
        pair.agents[0]
            .log()
            .contains("repaired BPF maps or eBPF programs")
    );
    // Delete an `AF_XDP` socket's slot. The kernel fallback forwards its packets until the repair.
    let slots = self::map_id(&pair, "xsks");
    modify_map(
        &slots,
        &["delete"],
        &["0", "0", "0", "0"].map(String::from),
        &[],
    );
    pair.await_agent_forwarding(&streams);
}
