//! The failures of one cluster.

use std::fmt;

use super::model::Path;

/// The way in which a cluster differs from the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// A new, allowed flow gets no reply.
    Lost,
    WrongBackend,
    WrongSource,
    /// The workers miss a flow that they should forward, or forward one that they should not.
    WrongDatapath,
    /// A denied packet arrives.
    Admitted,
    Plaintext,
    OverLimit,
    /// A flow changes its backend or its source.
    Split,
    /// An open flow stops.
    Broken,
    /// A direct flow and one through a Service have the same source port, and one of them stops.
    PortClash,
    /// A DNS query gets no correct response.
    Unresolved,
    /// `policy why` disagrees with the packets.
    WrongWhy,
    /// `explain` disagrees with the packets.
    WrongExplain,
    /// `drops` does not count a denied packet exactly once.
    Miscounted,
}

pub(super) struct Failure {
    pub(super) fault: Fault,
    pub(super) path: Option<Path>,
    pub(super) detail: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.map(|it| format!("{it}: ")).unwrap_or_default();
        write!(f, "{:?}: {path}{}", self.fault, self.detail)
    }
}

/// The result of one cluster.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) checks: usize,
    pub(super) failures: Vec<Failure>,
}
