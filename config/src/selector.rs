//! Label selectors in the syntax of `kubectl --selector`.

use std::collections::BTreeMap;

/// A list of label selectors. It matches if any selector does, or if it is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LabelSelectors(pub(crate) Vec<Vec<Requirement>>);

/// Requires that a label exists and, unless `values` is empty, that it has one of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Requirement {
    key: String,
    values: Vec<String>,
    negated: bool,
}

impl LabelSelectors {
    /// Returns whether an object with these labels is selected.
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        let holds = |it: &Requirement| {
            let is_listed = |value| it.values.is_empty() || it.values.contains(value);
            labels.get(&it.key).is_some_and(is_listed) != it.negated
        };
        self.0.is_empty() || self.0.iter().any(|all| all.iter().all(holds))
    }
}

/// Parses a selector such as `rack=a,zone notin (b,c),!spot`.
pub(crate) fn parse(text: &str) -> Option<Vec<Requirement>> {
    let mut in_set = false;
    let parts = text.split(|c| {
        in_set = (in_set || c == '(') && c != ')';
        c == ',' && !in_set
    });
    parts.map(|it| requirement(it.trim())).collect()
}

fn requirement(text: &str) -> Option<Requirement> {
    let (key, negated, values) = if let Some((head, set)) = text.split_once('(') {
        let (key, negated) = match head.trim().rsplit_once(' ')? {
            (key, "in") => (key, false),
            (key, "notin") => (key, true),
            _ => return None,
        };
        (key, negated, set.strip_suffix(')')?.split(',').collect())
    } else if let Some((key, value)) = text.split_once("!=") {
        (key, true, vec![value])
    } else if let Some((key, value)) = text.split_once("==").or_else(|| text.split_once('=')) {
        (key, false, vec![value])
    } else {
        let absent = text.strip_prefix('!');
        (absent.unwrap_or(text), absent.is_some(), Vec::new())
    };
    let word = |it: &str| is_label_text(it.trim()).then(|| it.trim().to_owned());
    Some(Requirement {
        key: word(key).filter(|it| !it.is_empty())?,
        values: values.into_iter().map(word).collect::<Option<_>>()?,
        negated,
    })
}

/// Returns whether `text` has only the characters of label keys and values.
pub fn is_label_text(text: &str) -> bool {
    text.chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c))
}
