//! Quoting for the generated YAML. A serializer could write neither comments nor flow style.

use viaduct_process::escape;

/// The words that YAML 1.1, and therefore kubectl, does not read as strings.
const KEYWORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];

/// Returns `text` as a string scalar, with quotes only if it needs them.
pub(super) fn scalar(text: &str) -> String {
    let is_plain = text.starts_with(|it: char| it.is_ascii_alphabetic())
        && text
            .bytes()
            .all(|it| it.is_ascii_alphanumeric() || b"._/-".contains(&it))
        && !KEYWORDS.iter().any(|it| it.eq_ignore_ascii_case(text));
    if is_plain {
        return text.to_owned();
    }
    escape::document(&serde_json::Value::from(text).to_string())
}

/// Returns `text` as one comment line.
pub(super) fn comment(text: &str) -> String {
    format!("# {}\n", escape::line(text))
}

/// Joins the items of a flow sequence or mapping.
pub(super) fn list(items: impl IntoIterator<Item = String>) -> String {
    Vec::from_iter(items).join(", ")
}

pub(super) fn namespace_selector(namespace: &str) -> String {
    let name = scalar(namespace);
    format!("namespaceSelector: {{matchLabels: {{kubernetes.io/metadata.name: {name}}}}}")
}
