//! Regular expressions from Ingresses and routes. Matching takes linear time, so there are no
//! backreferences and no look-around.

use std::fmt;
use std::sync::Arc;

use regex_lite::{Captures, Regex, RegexBuilder};

/// The maximum size of a compiled expression, in bytes.
pub(crate) const MAX_SIZE: usize = 16 << 10;
/// The maximum number of groups. The memory for matching grows with groups times size.
const MAX_GROUPS: usize = 16;

/// A compiled regular expression.
#[derive(Clone, Debug)]
pub(crate) struct Pattern(Arc<Regex>);

impl Pattern {
    /// Compiles an expression that may match anywhere in a text.
    pub(crate) fn anywhere(text: &str) -> Result<Self, String> {
        Self::new("", text, "")
    }

    /// Compiles an expression that must match a whole text.
    pub(crate) fn whole(text: &str) -> Result<Self, String> {
        // An unbalanced parenthesis must not close the group.
        Self::anywhere(text)?;
        Self::new("^(?:", text, ")$")
    }

    /// Compiles an expression that matches the start of a text, in any letter case.
    pub(crate) fn start(text: &str) -> Result<Self, String> {
        Self::new("(?i)^", text, "")
    }

    fn new(before: &str, text: &str, after: &str) -> Result<Self, String> {
        let mut builder = RegexBuilder::new(&[before, text, after].concat());
        let why = match builder.size_limit(MAX_SIZE).build() {
            Ok(regex) if regex.captures_len() <= MAX_GROUPS + 1 => return Ok(Self(regex.into())),
            Ok(_) => format!("it has more than {MAX_GROUPS} groups"),
            Err(error) => error.to_string(),
        };
        Err(format!(
            "the regular expression {text:?} is not supported: {why}"
        ))
    }

    pub(crate) fn is_match(&self, text: &str) -> bool {
        self.0.is_match(text)
    }

    pub(crate) fn captures<'a>(&self, text: &'a str) -> Option<Captures<'a>> {
        self.0.captures(text)
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_str() == other.0.as_str()
    }
}

impl Eq for Pattern {}

/// A condition on the value of a header or a query parameter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ValuePattern {
    Exact(String),
    Regex(Pattern),
}

impl ValuePattern {
    pub(crate) fn matches(&self, value: &[u8]) -> bool {
        match self {
            Self::Exact(text) => text.as_bytes() == value,
            Self::Regex(pattern) => pattern.is_match(&String::from_utf8_lossy(value)),
        }
    }
}

impl fmt::Display for ValuePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(text) => f.write_str(text),
            Self::Regex(pattern) => write!(f, "~{}", pattern.0),
        }
    }
}
