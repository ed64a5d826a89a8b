//! Renders the chart values that replace other projects' settings.

use serde_json::Value;
use viaduct_process::escape;

/// Returns the lines of a YAML mapping. Values and unusual keys are written as JSON, so text from
/// an object stays text.
pub(super) fn yaml(mapping: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    for (key, value) in mapping.as_object().into_iter().flatten() {
        let is_plain = key.contains(|it: char| it.is_ascii_alphabetic())
            && key
                .chars()
                .all(|it| it.is_ascii_alphanumeric() || it == '_');
        let key = if is_plain {
            key.clone()
        } else {
            Value::from(&**key).to_string()
        };
        let nested = match value {
            Value::Object(_) => yaml(value),
            Value::Array(all) if value[0].is_object() => {
                all.iter().map(|it| format!("- {it}")).collect()
            }
            _ => {
                lines.push(format!("{key}: {value}"));
                continue;
            }
        };
        lines.push(format!("{key}:"));
        lines.extend(nested.iter().map(|it| format!("  {it}")));
    }
    lines.iter().map(|it| escape::document(it)).collect()
}
