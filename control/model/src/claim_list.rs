//! The text format of a list of claims, in a state file or an annotation.
//!
//! Version 1 is the line `version 1`, followed by one claim per line.

use std::collections::BTreeSet;

const HEADER: &str = "version 1";

/// Parses a list. An unknown version lists nothing.
pub fn decode(text: &str) -> BTreeSet<String> {
    let mut lines = text.lines();
    let is_known = lines.next() == Some(HEADER);
    lines.filter(|_| is_known).map(str::to_owned).collect()
}

/// Returns the text of a list.
pub fn encode(claims: &BTreeSet<String>) -> String {
    let lines = claims.iter().map(String::as_str);
    let lines: Vec<_> = [HEADER].into_iter().chain(lines).chain([""]).collect();
    lines.join("\n")
}

/// Returns the value of an annotation. An empty list has none.
pub fn annotation(claims: &BTreeSet<String>) -> Option<String> {
    (!claims.is_empty()).then(|| encode(claims))
}
