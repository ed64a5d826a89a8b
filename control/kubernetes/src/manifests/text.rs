//! Decodes a manifest file and splits it into documents, so that a syntax error affects only one
//! document.

use std::borrow::Cow;

use serde::de::IgnoredAny;

/// One YAML document or JSON value.
#[derive(Clone, Copy, Debug)]
pub(super) struct Document<'a> {
    /// The number of the line in the file on which `text` starts. The first line has number 1.
    pub(super) line: usize,
    pub(super) text: &'a str,
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. Like kubectl, it replaces invalid bytes.
pub(super) fn decode(bytes: &[u8]) -> Cow<'_, str> {
    encoding_rs::UTF_8.decode(bytes).0
}

/// Converts line endings to `\n` and removes byte order marks. This includes marks in the middle of
/// the text, which result from concatenating files.
pub(super) fn normalise(text: &str) -> Cow<'_, str> {
    let mut text = Cow::Borrowed(text.trim_start_matches('\u{feff}'));
    for from in ["\r\n", "\r", "\n\u{feff}"] {
        if text.contains(from) {
            text = Cow::Owned(text.replace(from, "\n"));
        }
    }
    text
}

/// Splits normalised text at `---` and `...`, and between JSON objects.
pub(super) fn documents(text: &str) -> Vec<Document<'_>> {
    let mut all = Vec::new();
    let (mut start, mut first_line, mut offset) = (0, 1, 0);
    let mut has_content = false;
    for (index, line) in text.split_inclusive('\n').enumerate() {
        let after_marker = (line.strip_prefix("---"))
            .or_else(|| line.strip_prefix("..."))
            .filter(|rest| rest.is_empty() || rest.starts_with([' ', '\t', '\n', '#']));
        if after_marker.is_some() {
            if has_content {
                split_json(first_line, &text[start..offset], &mut all);
            }
            (start, first_line, has_content) = (offset + 3, index + 1, false);
        }
        if !has_content {
            let content = after_marker.unwrap_or(line).trim_start();
            has_content = !(content.is_empty()
                || content.starts_with('#')
                || content.starts_with("%YAML")
                || content.starts_with("%TAG"));
        }
        offset += line.len();
    }
    if has_content {
        split_json(first_line, &text[start..], &mut all);
    }
    all
}

fn split_json<'a>(mut line: usize, mut text: &'a str, all: &mut Vec<Document<'a>>) {
    while text.trim_start().starts_with('{') {
        let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
        let end = match values.next() {
            Some(Ok(_)) => Some(values.byte_offset()),
            // A broken object ends where the next one starts a line.
            _ => text.find("}\n{").map(|at| at + 1),
        };
        let Some(end) = end else { break };
        let (first, rest) = text.split_at(end);
        all.push(Document { line, text: first });
        line += first.matches('\n').count();
        text = rest;
    }
    if !text.trim_start().is_empty() {
        all.push(Document { line, text });
    }
}
