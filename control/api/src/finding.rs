//! The result of one check of a host, a cluster or a Kubernetes object.

use serde::{Deserialize, Serialize};

/// How Viaduct would treat the subject of a check, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// Viaduct reports no problem.
    Works,
    /// A warning: the subject behaves differently, or needs a change of configuration.
    Differs,
    /// An error: the agent cannot serve pods, or an object is not fully served or enforced.
    Refused,
}

/// An error or a warning of `check`, `check --migrate`, `doctor` or the agent's startup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The severity.
    pub verdict: Verdict,
    /// The path of an object's field. Empty for a whole object, a host or a cluster.
    pub field: String,
    /// The reason for the verdict. For a host or a cluster, it includes the effect and the fix.
    pub cause: String,
    /// How Viaduct would treat the object.
    pub effect: String,
    /// The change to the object that resolves the finding.
    pub fix: String,
}

impl Finding {
    /// Returns an error or a warning about a host or a cluster.
    pub fn new(is_error: bool, text: impl Into<String>) -> Self {
        Self {
            verdict: if is_error {
                Verdict::Refused
            } else {
                Verdict::Differs
            },
            field: String::new(),
            cause: text.into(),
            effect: String::new(),
            fix: String::new(),
        }
    }

    /// Returns a finding that keeps the agent from starting, or leaves pods without a network.
    pub fn error(text: impl Into<String>) -> Self {
        Self::new(true, text)
    }

    /// Returns a finding despite which the agent starts.
    pub fn warning(text: impl Into<String>) -> Self {
        Self::new(false, text)
    }

    /// Returns whether the finding fails the check.
    pub fn is_error(&self) -> bool {
        self.verdict == Verdict::Refused
    }
}
