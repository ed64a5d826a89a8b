//! A parsed document with line numbers, and the mistakes found in it.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ptr;

/// The maximum number of mistakes reported for one object.
const MAX_FINDINGS: usize = 10;
/// The maximum number of characters that an error message quotes from a value or a field name.
const MAX_QUOTED: usize = 80;

/// A YAML node.
#[derive(Clone, Debug)]
pub(super) struct Node<'a> {
    /// The line number of this value in the manifest file. For the value of a field, this is the
    /// line that holds the field's name.
    pub(super) line: usize,
    pub(super) value: Value<'a>,
}

#[derive(Clone, Debug)]
pub(super) enum Value<'a> {
    Null,
    /// A scalar value. The variant holds its text as written, and the type that kubectl would infer
    /// for it.
    Scalar(Cow<'a, str>, Scalar),
    List(Vec<Node<'a>>),
    /// The fields of a mapping in document order, including any duplicates.
    Map(Vec<Entry<'a>>),
}

pub(super) type Entry<'a> = (Cow<'a, str>, Node<'a>);

#[derive(Clone, Copy, Debug)]
pub(super) enum Scalar {
    String,
    Bool(bool),
    Int(i64),
    Float(f64),
}

impl<'a> Node<'a> {
    pub(super) fn is_null(&self) -> bool {
        matches!(self.value, Value::Null)
    }

    pub(super) fn is_map(&self) -> bool {
        matches!(self.value, Value::Map(_))
    }

    pub(super) fn is_list(&self) -> bool {
        matches!(self.value, Value::List(_))
    }

    pub(super) fn entries(&self) -> &[Entry<'a>] {
        match &self.value {
            Value::Map(entries) => entries,
            _ => &[],
        }
    }

    pub(super) fn items(&self) -> &[Self] {
        match &self.value {
            Value::List(items) => items,
            _ => &[],
        }
    }

    /// Returns the value of `field`, or the last value if the field is duplicated. As in the
    /// Kubernetes API, a null value counts as absent.
    pub(super) fn get(&self, field: &str) -> Option<&Self> {
        let (_, node) = self.entries().iter().rfind(|(key, _)| key == field)?;
        (!node.is_null()).then_some(node)
    }

    /// Returns a nested field.
    pub(super) fn at(&self, path: &[&str]) -> Option<&Self> {
        path.iter().try_fold(self, |node, field| node.get(field))
    }

    /// Returns the text of a nested field, unless it is empty.
    pub(super) fn text_at(&self, path: &[&str]) -> Option<&str> {
        self.at(path)?.text().filter(|text| !text.is_empty())
    }

    /// Returns the items of the list in `field`.
    pub(super) fn items_of(&self, field: &str) -> &[Self] {
        self.get(field).map(Self::items).unwrap_or_default()
    }

    /// Returns the number of times that `field` occurs in this mapping.
    pub(super) fn count(&self, field: &str) -> usize {
        self.entries()
            .iter()
            .filter(|(key, _)| key == field)
            .count()
    }

    /// Returns the text of a scalar of any type.
    pub(super) fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Scalar(text, _) => Some(text),
            _ => None,
        }
    }

    pub(super) fn string(&self) -> Option<&str> {
        match &self.value {
            Value::Scalar(text, Scalar::String) => Some(text),
            _ => None,
        }
    }

    pub(super) fn int(&self) -> Option<i64> {
        match self.value {
            Value::Scalar(_, Scalar::Int(number)) => Some(number),
            _ => None,
        }
    }

    /// Returns an error message stating that this value is not of the `expected` type.
    pub(super) fn type_mismatch(&self, expected: &str) -> String {
        let found = match &self.value {
            Value::Null => "no value".to_owned(),
            Value::Scalar(text, Scalar::String) => format!("the string \"{}\"", printable(text)),
            Value::Scalar(text, Scalar::Bool(_)) => format!("the boolean {text}"),
            Value::Scalar(text, _) => format!("the number {}", printable(text)),
            Value::List(_) => "a list".to_owned(),
            Value::Map(_) => "an object".to_owned(),
        };
        format!("expected {expected}, found {found}")
    }

    /// Returns an ID that is unique to this node within the parsed document tree.
    pub(super) fn id(&self) -> usize {
        ptr::from_ref(self).addr()
    }

    /// Returns the line number and the field path of the descendant with this `id`. An example of a
    /// path is `.spec.ingress[0]`.
    fn locate(&self, id: usize) -> Option<(usize, String)> {
        if self.id() == id {
            return Some((self.line, String::new()));
        }
        let in_field = self.entries().iter().find_map(|(key, node)| {
            let (line, path) = node.locate(id)?;
            Some((line, format!(".{}{path}", printable(key))))
        });
        in_field.or_else(|| {
            self.items().iter().enumerate().find_map(|(index, node)| {
                let (line, path) = node.locate(id)?;
                Some((line, format!("[{index}]{path}")))
            })
        })
    }
}

/// Shortens and escapes a user's text for a one-line message.
pub(super) fn printable(text: &str) -> String {
    let characters = text.chars().take(MAX_QUOTED);
    characters.flat_map(char::escape_debug).collect()
}

/// Returns the edit distance between two names, ignoring case. A transposition counts as one edit.
pub(super) fn edit_distance(one: &str, other: &str) -> usize {
    // No caller distinguishes larger distances, and a long name would be slow.
    if one.len().abs_diff(other.len()) > 3 {
        return one.len().max(other.len());
    }
    strsim::osa_distance(&one.to_ascii_lowercase(), &other.to_ascii_lowercase())
}

/// A mistake in an object.
#[derive(Clone, Debug)]
pub(super) struct Finding {
    pub(super) line: usize,
    pub(super) field: String,
    pub(super) cause: String,
    pub(super) fix: String,
}

/// Collects the mistakes in one object.
pub(super) struct Findings<'a> {
    root: &'a Node<'a>,
    pub(super) all: Vec<Finding>,
}

impl<'a> Findings<'a> {
    pub(super) fn new(root: &'a Node<'a>) -> Self {
        let all = Vec::new();
        Self { root, all }
    }

    pub(super) fn add(&mut self, node: &Node<'_>, cause: &str, fix: &str) {
        self.add_by_id(node.id(), cause, fix);
    }

    pub(super) fn add_by_id(&mut self, id: usize, cause: &str, fix: &str) {
        if self.all.len() < MAX_FINDINGS {
            let (line, path) = (self.root.locate(id)).unwrap_or((self.root.line, String::new()));
            self.all.push(Finding {
                line,
                field: path.strip_prefix('.').unwrap_or(&path).to_owned(),
                cause: cause.to_owned(),
                fix: fix.to_owned(),
            });
        }
    }

    /// Reports a value of the wrong type.
    pub(super) fn wrong_type(&mut self, node: &Node<'_>, expected: &str) {
        let fix = match (&node.value, expected) {
            (Value::Scalar(..), "a string") => "put the value in quotes".to_owned(),
            (_, "a list") => "start each item with \"- \", or put the items in [ ]".to_owned(),
            _ => format!("write {expected}"),
        };
        self.add(node, &node.type_mismatch(expected), &fix);
    }

    /// Reports the field `key` as unknown. `known` lists the valid field names.
    pub(super) fn unknown_field(&mut self, (key, node): &Entry<'_>, known: &[&str]) {
        if self.all.len() >= MAX_FINDINGS {
            return;
        }
        let nearest = known
            .iter()
            .map(|name| (edit_distance(key, name), name))
            .min();
        let fix = match nearest {
            Some((0..=2, name)) => format!("write `{name}`"),
            _ if known.len() <= 8 => {
                format!(
                    "check the indentation; the fields here are {}",
                    known.join(", ")
                )
            }
            _ => "check the spelling and the indentation".to_owned(),
        };
        self.add(node, "unknown field", &fix);
    }

    /// Reports the fields that are given twice, at any depth.
    pub(super) fn duplicates(&mut self, node: &Node<'_>) {
        let mut seen = BTreeSet::new();
        for (key, child) in node.entries() {
            if !seen.insert(&key[..]) {
                self.add(child, "duplicate field", "keep only one of them");
            }
            self.duplicates(child);
        }
        for item in node.items() {
            self.duplicates(item);
        }
    }
}
