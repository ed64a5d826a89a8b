//! The connection history, which any recorded node may have stored.

use std::path::Path;

use serde_json::Value;
use viaduct_gossip::unix_seconds;

use super::cni::exchange;
use super::json::{array, losses};
use crate::common::wait_for;

/// Moves the times in a `.history` file to the present, because its records expire.
pub(super) fn written_now(mut file: Value) -> Value {
    let (history, now) = (&mut file["history"], unix_seconds());
    let written = history["now"].as_u64().expect("a time");
    let shift = |time: &mut Value| *time = (time.as_u64().expect("a time") + now - written).into();
    shift(&mut history["now"]);
    shift(&mut history["coverage"]["since"]);
    for record in history["records"].as_array_mut().expect("records") {
        shift(&mut record["counters"]["last"]);
    }
    file
}

/// Waits until the agent at `socket` reports the coverage and the records of `file`.
pub(super) fn assert_resumed(socket: &Path, file: &Value) {
    let stored = &file["history"];
    wait_for("the stored history", || {
        let reply = exchange(socket, "history 86400\n", None);
        // The last digit of a rate can change in parsing.
        let is_kept =
            |old: Value| records(&reply).any(|new| losses("", &old, &new, &["rates"]).is_empty());
        reply["coverage"]["since"] == stored["coverage"]["since"] && records(stored).all(is_kept)
    });
}

/// Returns the records of a history, with each pod in place of its index.
fn records(history: &Value) -> impl Iterator<Item = Value> {
    array(&history["records"])
        .iter()
        .cloned()
        .map(move |mut record| {
            for end in ["from", "to"] {
                if let Some(pod) = history.pointer(&format!("/pods/{}", record[end]["pod"])) {
                    record[end]["pod"] = pod.clone();
                }
            }
            record
        })
}
