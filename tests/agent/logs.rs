//! Tests of the agent's log on stderr, in text and JSON format.

use std::process::Command;

use serde_json::Value;

use crate::common::{AgentSetup, Testbed};

/// Starts and stops an agent, and returns its whole log.
fn log(arguments: &[&str], rust_log: &str) -> String {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let pod = bed.pod(&node, "web", 2);
    let setup = AgentSetup {
        workers: "count = 1",
        arguments,
        environment: &[("RUST_LOG", rust_log)],
        ..AgentSetup::default()
    };
    let mut agent = bed.agent_with(&node, &[&pod], &[], &setup);
    agent.stop();
    agent.log()
}

/// Parses a JSON log line into its level and message.
fn parse_line(line: &str) -> (String, String) {
    let object: Value = serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line}"));
    let word = |v: &Value| v.as_str().unwrap_or_else(|| panic!("{line}")).to_owned();
    (word(&object["level"]), word(&object["fields"]["message"]))
}

#[test]
fn json_log_lines_have_level_and_message() {
    let log = log(&["--log", "json"], "debug");
    let lines: Vec<_> = log.lines().map(parse_line).collect();
    for message in ["underlay attached", "ready", "stopping"] {
        let wanted = ("INFO".to_owned(), message.to_owned());
        assert!(lines.contains(&wanted), "{message}: {log}");
    }
}

#[test]
fn startup_error_is_logged_as_json() {
    let run = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_viaduct"));
        command.args(["run", "--config", "/no/such/file"]);
        let output = command.args(arguments).output().expect("viaduct runs");
        assert_eq!(output.status.code(), Some(1));
        String::from_utf8(output.stderr).expect("text")
    };
    let stderr = run(&["--log", "json"]);
    let lines: Vec<_> = stderr.lines().map(parse_line).collect();
    let [(level, message)] = lines.as_slice() else {
        panic!("one line: {stderr}");
    };
    assert_eq!(level, "ERROR");
    assert_eq!(format!("viaduct: {message}\n"), run(&[]), "the same words");
}

#[test]
fn default_log_is_plain_text_filtered_by_rust_log() {
    let text = log(&[], "info");
    for line in text.lines() {
        let plain = line.contains(" INFO ") && serde_json::from_str::<Value>(line).is_err();
        assert!(plain, "{line}");
    }
    assert!(
        text.contains("underlay attached interface=\"eth0\""),
        "{text}"
    );
    assert!(!text.contains("pod interface attached"), "{text}");
    assert!(!text.contains('\x1b'), "colours in a file: {text:?}");
    assert_eq!(log(&[], "error"), "");
}
