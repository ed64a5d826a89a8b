//! A small schema language, and the API server's rules for metadata and label selectors.

use super::tree::{Findings, Node, printable};

/// A validation function for a constraint that a schema cannot express, such as a relation between
/// two fields.
pub(super) type Rule = fn(&Node<'_>, &mut Findings<'_>);

/// The values that a field accepts.
#[derive(Clone, Copy)]
pub(super) enum Schema {
    Any,
    /// A string that the given function accepts. The second field describes the accepted strings
    /// for error messages.
    Text(fn(&str) -> bool, &'static str),
    Enum(&'static [&'static str]),
    /// A whole number in an inclusive range.
    Int(i64, i64),
    /// A list. The variant holds the schema of the items, the minimum length and the maximum
    /// length.
    List(&'static Schema, usize, usize),
    /// An object. The variant holds the schema of each field, the names of the required fields, and
    /// an additional validation function.
    Object(
        &'static [(&'static str, Schema)],
        &'static [&'static str],
        Rule,
    ),
    Custom(Rule),
}

use Schema::{Any, Custom, Enum, List, Object, Text};

impl Schema {
    pub(super) fn check(&self, node: &Node<'_>, findings: &mut Findings<'_>) {
        match *self {
            Self::Any => {}
            Self::Text(is_valid, expected) => match node.string() {
                Some(text) if is_valid(text) => {}
                Some(_) => findings.wrong_type(node, expected),
                None => findings.wrong_type(node, "a string"),
            },
            Self::Enum(values) => {
                if !node.string().is_some_and(|it| values.contains(&it)) {
                    findings.wrong_type(node, &format!("one of {}", values.join(", ")));
                }
            }
            Self::Int(min, max) => {
                if !node.int().is_some_and(|it| (min..=max).contains(&it)) {
                    findings.wrong_type(node, &format!("a number from {min} to {max}"));
                }
            }
            Self::List(..) if !node.is_list() => findings.wrong_type(node, "a list"),
            Self::List(schema, min, max) => {
                let count = node.items().len();
                if count < min {
                    findings.add(node, "the list is empty", "add an item");
                } else if count > max {
                    let cause = format!("the list has {count} items");
                    findings.add(node, &cause, &format!("give at most {max}"));
                }
                for item in node.items() {
                    schema.check(item, findings);
                }
            }
            Self::Object(..) if !node.is_map() => findings.wrong_type(node, "an object"),
            Self::Object(fields, required, rule) => {
                let before = findings.all.len();
                for entry in node.entries() {
                    match fields.iter().find(|(name, _)| entry.0 == *name) {
                        Some(_) if entry.1.is_null() => {}
                        Some((_, schema)) => schema.check(&entry.1, findings),
                        None => {
                            let known: Vec<_> = fields.iter().map(|(name, _)| *name).collect();
                            findings.unknown_field(entry, &known);
                        }
                    }
                }
                // One typo would otherwise be reported twice.
                if findings.all.len() == before {
                    for name in required.iter().filter(|name| node.get(name).is_none()) {
                        let fix = format!("add `{name}`");
                        findings.add(node, &format!("`{name}` is required"), &fix);
                    }
                    rule(node, findings);
                }
            }
            Self::Custom(rule) => rule(node, findings),
        }
    }
}

pub(super) fn no_rule(_: &Node<'_>, _: &mut Findings<'_>) {}

/// The value to use as the maximum length of a list that has no length limit.
pub(super) const MANY: usize = usize::MAX;
pub(super) const STRING: Schema = Text(|_| true, "a string");

const LABEL_KEY: Schema = Text(is_label_key, "a label name such as app or example.com/app");
const LABEL_VALUE: Schema = Text(
    |it| it.is_empty() || is_label_part(it),
    "a label value of up to 63 letters, digits, `-`, `_` and `.`",
);
const NAME: Schema = Text(
    is_subdomain,
    "a name of lower-case letters, digits, `-` and `.`",
);
const NAMESPACE: Schema = Text(
    |it| it.is_empty() || is_dns_label(it),
    "a namespace of up to 63 lower-case letters, digits and `-`",
);

pub(super) const METADATA: Schema = Object(
    &[
        ("name", NAME),
        ("namespace", NAMESPACE),
        ("labels", Custom(labels)),
        ("annotations", Custom(annotations)),
        ("finalizers", List(&STRING, 0, MANY)),
        ("generateName", STRING),
        ("uid", STRING),
        ("resourceVersion", STRING),
        ("selfLink", STRING),
        ("creationTimestamp", STRING),
        ("deletionTimestamp", STRING),
        ("deletionGracePeriodSeconds", Any),
        ("generation", Any),
        ("managedFields", List(&Any, 0, MANY)),
        ("ownerReferences", List(&Any, 0, MANY)),
    ],
    &["name"],
    no_rule,
);

const EXPRESSION: Schema = Object(
    &[
        ("key", LABEL_KEY),
        ("operator", Enum(&["In", "NotIn", "Exists", "DoesNotExist"])),
        ("values", List(&LABEL_VALUE, 0, MANY)),
    ],
    &["key", "operator"],
    expression,
);

pub(super) const SELECTOR: Schema = Object(
    &[
        ("matchLabels", Custom(labels)),
        ("matchExpressions", List(&EXPRESSION, 0, MANY)),
    ],
    &[],
    no_rule,
);

fn expression(node: &Node<'_>, findings: &mut Findings<'_>) {
    match (node.text_at(&["operator"]), node.items_of("values")) {
        (Some("In" | "NotIn"), []) => {
            findings.add(node, "In and NotIn need `values`", "add at least one value");
        }
        (Some("Exists" | "DoesNotExist"), [_, ..]) => {
            let fix = "remove `values`, or use In or NotIn";
            findings.add(node, "Exists and DoesNotExist take no `values`", fix);
        }
        _ => {}
    }
}

fn labels(node: &Node<'_>, findings: &mut Findings<'_>) {
    string_map(node, &LABEL_VALUE, is_label_key, findings);
}

fn annotations(node: &Node<'_>, findings: &mut Findings<'_>) {
    let is_key = |key: &str| is_label_key(&key.to_ascii_lowercase());
    // The API server reads a missing value as an empty string.
    let value = Custom(|value, findings| {
        if !value.is_null() {
            STRING.check(value, findings);
        }
    });
    string_map(node, &value, is_key, findings);
}

fn string_map(
    node: &Node<'_>,
    values: &Schema,
    is_key: fn(&str) -> bool,
    findings: &mut Findings<'_>,
) {
    if !node.is_map() {
        findings.wrong_type(node, "an object of `name: value` pairs");
    }
    for (key, value) in node.entries() {
        if is_key(key) {
            values.check(value, findings);
        } else {
            let cause = format!("\"{}\" is not a valid name", printable(key));
            findings.add(value, &cause, "write a name such as app or example.com/app");
        }
    }
}

/// Returns whether `text` consists of letters and digits. Characters from `punctuation` are also
/// allowed, except at the start and the end.
fn is_word(text: &str, punctuation: &str) -> bool {
    let alphanumeric = |it: char| it.is_ascii_alphanumeric();
    text.starts_with(alphanumeric)
        && text.ends_with(alphanumeric)
        && text
            .chars()
            .all(|it| alphanumeric(it) || punctuation.contains(it))
}

fn is_lower_case_word(text: &str) -> bool {
    is_word(text, "-") && !text.contains(|it: char| it.is_ascii_uppercase())
}

/// Returns whether `text` is an RFC 1123 label, as required for namespace names.
pub(crate) fn is_dns_label(text: &str) -> bool {
    text.len() <= 63 && is_lower_case_word(text)
}

/// Returns whether `text` is an RFC 1123 subdomain, as required for object names.
pub(crate) fn is_subdomain(text: &str) -> bool {
    text.len() <= 253 && text.split('.').all(is_lower_case_word)
}

fn is_label_part(text: &str) -> bool {
    text.len() <= 63 && is_word(text, "-_.")
}

fn is_label_key(text: &str) -> bool {
    match text.split_once('/') {
        Some((prefix, name)) => is_subdomain(prefix) && is_label_part(name),
        None => is_label_part(text),
    }
}
