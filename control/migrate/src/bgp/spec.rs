//! Takes values out of an object's spec, and converts them.

use serde_json::Value;
use viaduct_config::is_label_text;
use viaduct_model::{Operator, Requirement, Selector, SelectorSpec};

/// Removes and returns the value at a JSON pointer, or null if there is none.
pub(super) fn take(spec: &mut Value, pointer: &str) -> Value {
    spec.pointer_mut(pointer)
        .map(Value::take)
        .unwrap_or_default()
}

/// Removes and returns the array at a JSON pointer. Any other value stays, to be reported.
pub(super) fn take_list(spec: &mut Value, pointer: &str) -> Vec<Value> {
    entries(spec, pointer).map(Value::take).collect()
}

/// Returns the items of the array at a JSON pointer.
pub(super) fn entries<'a>(
    spec: &'a mut Value,
    pointer: &str,
) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    spec.pointer_mut(pointer)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
}

/// Parses a `LabelSelector`. Returns `None` if it is absent or invalid.
pub(super) fn selector(value: &Value) -> Option<Selector> {
    let is_known = |key: &String| key == "matchLabels" || key == "matchExpressions";
    value.as_object().filter(|it| it.keys().all(is_known))?;
    let spec: SelectorSpec = serde_json::from_value(value.clone()).ok()?;
    Some(spec.into()).filter(Selector::is_valid)
}

/// Converts a list of `LabelSelector`s to kubectl's syntax. An invalid one stays JSON, which the
/// validation rejects.
pub(super) fn selector_texts(list: &[Value]) -> Vec<String> {
    let convert = |value: &Value| {
        let all: Option<Vec<_>> = selector(value)?.0.iter().map(requirement_text).collect();
        Some(all?.join(","))
    };
    let all = list.iter().filter(|it| !it.is_null());
    let all: Vec<_> = all
        .map(|it| convert(it).unwrap_or_else(|| format!("[{it}]")))
        .collect();
    // An empty selector matches everything.
    if all.iter().any(String::is_empty) {
        Vec::new()
    } else {
        all
    }
}

fn requirement_text(Requirement { key, operator }: &Requirement) -> Option<String> {
    let (text, values) = match operator {
        Operator::In(values) if values.len() == 1 => (format!("{key}={}", values[0]), &values[..]),
        Operator::In(values) => (format!("{key} in ({})", values.join(",")), &values[..]),
        Operator::NotIn(values) => (format!("{key} notin ({})", values.join(",")), &values[..]),
        Operator::Exists => (key.clone(), &[][..]),
        Operator::DoesNotExist => (format!("!{key}"), &[][..]),
        Operator::Unknown => return None,
    };
    let is_plain = !key.is_empty() && values.iter().chain([key]).all(|it| is_label_text(it));
    is_plain.then_some(text)
}
