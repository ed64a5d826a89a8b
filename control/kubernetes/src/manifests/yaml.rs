//! Parses a document into a tree, with the YAML 1.1 scalars and merge keys that kubectl reads.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};

use serde_saphyr::granit_parser::{
    ErrorKind, Event, Marker, Parser, ScalarStyle, ScanError, StrInput,
};

use super::text::Document;
use super::tree::{Entry, Node, Scalar, Value};

const MAX_DEPTH: usize = 128;
/// The maximum number of nodes in the tree of one YAML document, which bounds its memory use. A Pod
/// from `kubectl get` has about 200 nodes.
const MAX_NODES: usize = 10_000_000;
/// The limit on the data that YAML anchors and aliases can copy, as a multiple of the document's
/// size in bytes.
const COPIES_PER_BYTE: usize = 128;

/// The reason why a document is not YAML or JSON.
#[derive(Debug)]
pub(super) struct SyntaxError {
    pub(super) line: usize,
    pub(super) column: usize,
    pub(super) cause: String,
}

/// Returns whether a byte is a control character, which YAML forbids.
pub(super) fn is_binary(byte: u8) -> bool {
    byte < b' ' && byte != b'\n' && byte != b'\t'
}

/// Parses one YAML or JSON document. An empty document is parsed as null.
pub(super) fn parse(document: Document<'_>) -> Result<Node<'_>, SyntaxError> {
    let Document { line, text } = document;
    if let Some(offset) = text.bytes().position(is_binary) {
        return Err(SyntaxError {
            line: line + text[..offset].matches('\n').count(),
            column: 1,
            cause: "binary data; save the file as UTF-8 text".to_owned(),
        });
    }
    let mut builder = Builder {
        parser: Parser::new_from_str(text),
        first_line: line,
        position: (line, 1),
        anchors: HashMap::new(),
        copy_budget: (text.len().saturating_mul(COPIES_PER_BYTE)).clamp(1 << 18, 1 << 28),
        nodes: 0,
    };
    let mut root = None;
    loop {
        match builder.next_event()? {
            Event::StreamEnd => {
                let value = Value::Null;
                return Ok(root.unwrap_or(Node { line, value }));
            }
            event if !event.is_node() => {}
            event if root.is_none() => root = Some(builder.node(event, 0)?),
            _ => return Err(builder.error("a second object starts here; put `---` before it")),
        }
    }
}

struct Builder<'a> {
    parser: Parser<'a, StrInput<'a>>,
    first_line: usize,
    /// The line and column of the last event from the YAML parser.
    position: (usize, usize),
    anchors: HashMap<usize, Node<'a>>,
    copy_budget: usize,
    nodes: usize,
}

impl<'a> Builder<'a> {
    fn next_event(&mut self) -> Result<Event<'a>, SyntaxError> {
        match self.parser.next() {
            Some(Ok((event, span))) => {
                self.move_to(&span.start);
                Ok(event)
            }
            Some(Err(error)) => {
                self.move_to(error.marker());
                Err(self.error(&explain(&error)))
            }
            None => Err(self.error("the document ends too early")),
        }
    }

    fn move_to(&mut self, marker: &Marker) {
        self.position = (self.first_line + marker.line().max(1) - 1, marker.col() + 1);
    }

    fn error(&self, cause: &str) -> SyntaxError {
        SyntaxError {
            line: self.position.0,
            column: self.position.1,
            cause: cause.to_owned(),
        }
    }

    /// Returns the YAML parser event that starts the next child of a sequence or mapping. Returns
    /// `None` at the end of the sequence or mapping.
    fn next_child(&mut self) -> Result<Option<Event<'a>>, SyntaxError> {
        loop {
            match self.next_event()? {
                Event::SequenceEnd | Event::MappingEnd => return Ok(None),
                event if event.is_node() => return Ok(Some(event)),
                _ => {}
            }
        }
    }

    fn node(&mut self, event: Event<'a>, depth: usize) -> Result<Node<'a>, SyntaxError> {
        self.nodes += 1;
        if self.nodes > MAX_NODES {
            return Err(self.error("more than 10 million values; split the List"));
        }
        if depth > MAX_DEPTH {
            return Err(self.error("the values are nested too deeply"));
        }
        let line = self.position.0;
        let (value, anchor) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                let is_typed = match &tag {
                    Some(tag) => {
                        matches!(tag.core_suffix(), Some("int" | "float" | "bool" | "null"))
                    }
                    None => style == ScalarStyle::Plain,
                };
                let scalar = if is_typed {
                    resolve(&text)
                } else {
                    Some(Scalar::String)
                };
                (
                    scalar.map_or(Value::Null, |it| Value::Scalar(text, it)),
                    anchor,
                )
            }
            Event::SequenceStart(_, anchor, _) => {
                let mut items = Vec::new();
                while let Some(event) = self.next_child()? {
                    items.push(self.node(event, depth + 1)?);
                }
                items.shrink_to_fit();
                (Value::List(items), anchor)
            }
            Event::MappingStart(_, anchor, _) => (Value::Map(self.entries(depth + 1)?), anchor),
            Event::Alias(anchor) => {
                let Some(node) = self.anchors.get(&anchor) else {
                    return Err(self.error("this alias is inside its own anchor"));
                };
                let (size, value) = (measure(node), node.value.clone());
                self.pay_for_copy(size, depth)?;
                (value, 0)
            }
            _ => return Err(self.error("a value is missing")),
        };
        let node = Node { line, value };
        if anchor != 0 {
            self.pay_for_copy(measure(&node), depth)?;
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    fn pay_for_copy(&mut self, size: Size, depth: usize) -> Result<(), SyntaxError> {
        if size.bytes > self.copy_budget || depth + size.depth > MAX_DEPTH {
            return Err(self.error("the aliases expand to too much data"));
        }
        self.copy_budget -= size.bytes;
        Ok(())
    }

    fn entries(&mut self, depth: usize) -> Result<Vec<Entry<'a>>, SyntaxError> {
        let (mut entries, mut merged) = (Vec::new(), Vec::new());
        while let Some(event) = self.next_child()? {
            let is_merge = event.scalar() == Some(("<<", ScalarStyle::Plain));
            let Node { line, value } = self.node(event, depth)?;
            let Value::Scalar(key, _) = value else {
                return Err(
                    self.error("a field name must be text; is this an unrendered template?")
                );
            };
            let Some(event) = self.next_child()? else {
                return Err(self.error("a value is missing"));
            };
            let value = self.node(event, depth)?.value;
            match value {
                Value::List(items) if is_merge => merged.extend(items),
                value if is_merge => merged.push(Node { line, value }),
                value => entries.push((key, Node { line, value })),
            }
        }
        if !merged.is_empty() {
            // The object's own fields win, and then the earlier of the merged objects.
            let mut known: BTreeSet<Cow<'a, str>> = entries.iter().map(|it| it.0.clone()).collect();
            for node in merged {
                let Value::Map(more) = node.value else {
                    return Err(self.error("`<<` needs an object or a list of objects"));
                };
                entries.extend(more.into_iter().filter(|it| known.insert(it.0.clone())));
            }
        }
        entries.shrink_to_fit();
        Ok(entries)
    }
}

#[derive(Clone, Copy)]
struct Size {
    bytes: usize,
    depth: usize,
}

fn measure(node: &Node<'_>) -> Size {
    let mut size = Size {
        bytes: size_of::<Entry<'_>>() + node.text().map_or(0, str::len),
        depth: 0,
    };
    let fields = node.entries().iter().map(|(key, it)| (key.len(), it));
    for (key_bytes, child) in fields.chain(node.items().iter().map(|it| (0, it))) {
        let child = measure(child);
        size.bytes += key_bytes + child.bytes;
        size.depth = size.depth.max(child.depth + 1);
    }
    size
}

/// Returns the type of an unquoted scalar, or `None` for null.
fn resolve(text: &str) -> Option<Scalar> {
    Some(match text {
        "" | "~" | "null" | "Null" | "NULL" => return None,
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => {
            Scalar::Bool(true)
        }
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            Scalar::Bool(false)
        }
        _ => number(text).unwrap_or(Scalar::String),
    })
}

fn number(text: &str) -> Option<Scalar> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    if !unsigned.starts_with(|it: char| it.is_ascii_digit() || it == '.') {
        return None;
    }
    let digits = unsigned.replace('_', "").to_ascii_lowercase();
    let (radix, rest) = [(16, "0x"), (2, "0b"), (8, "0o"), (8, "0"), (10, "")]
        .into_iter()
        .find_map(|(radix, prefix)| Some((radix, digits.strip_prefix(prefix)?)))?;
    let sign: i8 = if text.starts_with('-') { -1 } else { 1 };
    if !rest.starts_with(['+', '-'])
        && let Ok(number) = i64::from_str_radix(rest, radix)
    {
        return Some(Scalar::Int(number * i64::from(sign)));
    }
    let float = digits.parse::<f64>().ok().filter(|it| it.is_finite())? * f64::from(sign);
    // kubectl converts to JSON, where 80.0 is written as 80.
    Some(
        float
            .to_string()
            .parse()
            .map_or(Scalar::Float(float), Scalar::Int),
    )
}

/// Returns the message for a YAML parser error. Errors caused by common mistakes get a clearer
/// message than the parser's own.
fn explain(error: &ScanError) -> String {
    use ErrorKind as E;
    let text = match error.kind() {
        E::TabNotAllowed
        | E::TabInBlockIndentation
        | E::TabInIndentation
        | E::TabInPlainScalar
        | E::TabAtBlockScalarStart => "a tab is not allowed here; indent with spaces",
        E::ExpectedBlockMappingKey
        | E::ExpectedBlockSequenceEntry
        | E::BlockSequenceEntryNotAllowed
        | E::InvalidIndentation
        | E::InvalidBlockScalarIndent => "the indentation does not match the lines above",
        E::MappingValueNotAllowed | E::MappingKeyNotAllowed | E::InvalidColonPlacement => {
            "unexpected `:`; check the indentation and the colon of the line above, or quote the value"
        }
        E::SimpleKeyExpected | E::InvalidSimpleKey => "a field name needs `: ` after it",
        E::UnclosedFlowCollection { .. }
        | E::UnexpectedEofFlowSequence
        | E::UnexpectedEofFlowMapping
        | E::UnexpectedEofImplicitFlowMapping => "a `{` or `[` is never closed",
        E::MisplacedFlowCollectionEnd | E::MismatchedFlowCollectionEnd { .. } => {
            "the brackets do not match"
        }
        E::ExpectedFlowMappingSeparator => "a `,` or `}` is missing",
        E::ExpectedFlowSequenceSeparator => "a `,` or `]` is missing",
        E::BlockEntryInFlowCollection => "`- ` is not allowed inside `{ }` or `[ ]`",
        E::UnclosedQuotedScalar | E::InvalidQuotedScalarIndent => "a quote is never closed",
        E::InvalidTrailingSingleQuotedScalar | E::InvalidTrailingDoubleQuotedScalar => {
            "unexpected text after a closing quote"
        }
        E::UnknownAnchor => "this alias has no anchor; quote a value that starts with `*`",
        E::ExpectedNodeContent => "a value is missing",
        E::ExpectedDocumentStart => "unexpected text after the object; check the indentation",
        E::RecursionLimitExceeded => "the values are nested too deeply",
        _ => return format!("invalid YAML: {}", error.info()),
    };
    text.to_owned()
}
