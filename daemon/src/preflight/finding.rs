//! The result of one preflight check.

use std::fmt;

use viaduct_process::escape;

/// An error or a warning from a preflight check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Whether the finding prevents the agent from starting. After a finding that is not fatal, the
    /// agent starts, reports the problem in its status, and recovers as soon as possible.
    pub fatal: bool,
    /// A description of the problem and its fix.
    pub text: String,
}

impl Finding {
    pub(crate) fn error(text: impl Into<String>) -> Self {
        Self {
            fatal: true,
            text: text.into(),
        }
    }

    /// Returns a finding that does not prevent the agent from starting.
    pub fn warning(text: impl Into<String>) -> Self {
        Self {
            fatal: false,
            text: text.into(),
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.fatal { "error" } else { "warning" };
        write!(f, "{kind}: {}", escape::line(&self.text))
    }
}
