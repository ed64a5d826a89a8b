//! Writes to standard output and standard error. A closed pipe is not an error and does not change
//! the exit code. All command output goes through this module, except the screen of `viaduct top`
//! and the progress line of `viaduct pktgen`.
//!
//! Names come from users and other hosts, so terminal control characters are escaped here.
//! [`escaped`] also prevents the strings in a reply from injecting lines.

use std::io::{self, ErrorKind, Write};

use anyhow::Context;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use viaduct_api::socket::to_json;
use viaduct_process::escape;

/// Writes to standard output, ignoring a closed pipe.
///
/// # Errors
/// Fails on any other write error, such as a full disk.
pub(crate) fn write_stdout(text: &str) -> anyhow::Result<()> {
    stream_stdout(text).map(drop)
}

/// Writes to standard output. Returns `false` if the pipe is closed, so that a streaming caller can
/// stop.
///
/// # Errors
/// Fails on any other write error, such as a full disk.
pub(crate) fn stream_stdout(text: &str) -> anyhow::Result<bool> {
    stream_stdout_bytes(escape::document(text).as_bytes())
}

/// Writes `value` to standard output as indented JSON, with the fields sorted by name.
///
/// # Errors
/// Fails on any write error other than a closed pipe.
pub(crate) fn write_json(value: &impl Serialize) -> anyhow::Result<()> {
    write_stdout(&format!("{:#}\n", to_json(value)))
}

/// Writes binary data to standard output, unescaped. Returns `false` if the pipe is closed.
///
/// # Errors
/// Fails on any other write error, such as a full disk.
pub(crate) fn stream_stdout_bytes(bytes: &[u8]) -> anyhow::Result<bool> {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(error).context("cannot write to the standard output"),
    }
}

/// Writes a message to standard error, ignoring failures. Continuation lines are indented, so that
/// they cannot be mistaken for another message.
pub(crate) fn write_stderr(message: &str) {
    let message = escape::document(message).replace('\n', "\n  ");
    let _ = writeln!(io::stderr(), "{message}");
}

/// The JSON fields in which the agent's reply holds YAML text, which is printed on several lines.
const YAML_FIELDS: [&str; 2] = ["missing_rule", "missing_domain_rule"];

/// Returns a copy of a typed reply whose strings are escaped, as by [`escaped_json`].
///
/// # Errors
/// Fails if `T` cannot be decoded from its own JSON.
pub(crate) fn escaped<T: Serialize + DeserializeOwned>(reply: &T) -> anyhow::Result<T> {
    serde_json::from_value(escaped_json(&to_json(reply))).context("cannot escape the reply")
}

/// Returns a copy of `reply` in which every key and string is escaped so that it prints on a single
/// line. Only the value of [`YAML_FIELDS`] can still span several lines.
pub(crate) fn escaped_json(reply: &Value) -> Value {
    match reply {
        Value::String(text) => escape::line(text).into(),
        Value::Array(items) => items.iter().map(escaped_json).collect(),
        Value::Object(fields) => {
            let fields = fields.iter().map(|(key, value)| match value {
                Value::String(text) if YAML_FIELDS.contains(&key.as_str()) => {
                    (key.clone(), escape_yaml(text).into())
                }
                _ => (escape::line(key), escaped_json(value)),
            });
            Value::Object(fields.collect())
        }
        other => other.clone(),
    }
}

/// Escapes the text of a YAML mapping that has one top-level key. A newline is kept if an indented
/// line follows it, and is escaped otherwise.
fn escape_yaml(text: &str) -> String {
    let lines: Vec<_> = text.trim_end().split("\n ").map(escape::line).collect();
    lines.join("\n ") + "\n"
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_yaml_keeps_its_newlines() {
        let reply = json!({ "ends": [{ "pod": "a\nb", "k\n": 1, "missing_rule": "a:\n b\nc\n" }] });
        let expected =
            json!({ "ends": [{ "pod": "a\\nb", "k\\n": 1, "missing_rule": "a:\n b\\nc\n" }] });
        assert_eq!(escaped(&reply).expect("JSON"), expected);
    }
}
