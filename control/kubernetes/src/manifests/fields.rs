//! Finds unknown fields in kinds other than policies.
//!
//! The field names are in `fields.txt`. The k8s-openapi types would cover only one Kubernetes
//! version and no Gateway API kind, and their deserializers are slow to compile.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use super::tree::{Findings, Node};

/// Maps each field name of an API type to the name of the field's type. The type name is empty for
/// a scalar or a free-form map.
type Fields = BTreeMap<&'static str, &'static str>;

static TYPES: LazyLock<BTreeMap<&'static str, Fields>> = LazyLock::new(|| {
    let lines = include_str!("fields.txt").lines();
    let types = lines.filter_map(|line| line.split_once(' '));
    let field = |word: &'static str| word.split_once('=').unwrap_or((word, ""));
    types
        .map(|(name, fields)| (name, fields.split(' ').map(field).collect()))
        .collect()
});

/// Reports each field of `node` that the API type `type_name` does not define. `type_name` is a
/// Kubernetes kind or a type nested in one.
pub(super) fn check(node: &Node<'_>, type_name: &str, findings: &mut Findings<'_>) {
    let Some(fields) = TYPES.get(type_name) else {
        return;
    };
    for item in node.items() {
        check(item, type_name, findings);
    }
    for entry in node.entries() {
        if let Some(nested) = fields.get(&entry.0[..]) {
            check(&entry.1, nested, findings);
        } else {
            findings.unknown_field(entry, &fields.keys().copied().collect::<Vec<_>>());
        }
    }
}
