//! The failures of one cluster, and the list of known ones.

use std::fmt;

use super::axes::{Combination, PodKind, Policy};
use super::model::{Client, HIGH_PORT, Path, Target, Traffic};

/// The way in which a cluster differs from the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// A new, allowed flow gets no reply.
    Lost,
    WrongBackend,
    WrongSource,
    /// A denied packet arrives.
    Admitted,
    /// A denied TCP segment arrives, whose ports and flags are those of a server's reply.
    AdmittedAsReply,
    Plaintext,
    OverLimit,
    /// A flow changes its backend or its source.
    Split,
    /// An open flow stops.
    Broken,
    /// A direct flow and one through a Service have the same source port, and one of them stops.
    PortClash,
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

type Matcher = fn(Combination, &Failure) -> bool;

/// The faults that remain while the datapath infers a connection's client from its ports. The
/// default subset fails if one of them does not occur.
pub(super) const KNOWN_FAILURES: [(&str, Matcher); 3] = [
    (
        "a first policy breaks a connection from a low port to a high one",
        |combination, it| {
            let path = it.path.map(|it| (it.traffic, it.client, it.target));
            (combination.policy(), combination.pod()) == (Policy::Added, PodKind::WidePorts)
                && it.fault == Fault::Broken
                && matches!(
                    path,
                    Some((Traffic::Tcp, Client::Pod(_), Target::Pod(_, HIGH_PORT)))
                )
        },
    ),
    (
        "a denied pod's segments pass as replies",
        |combination, it| {
            combination.policy() == Policy::Ingress && it.fault == Fault::AdmittedAsReply
        },
    ),
    (
        "a flow through a Service clashes with a direct one",
        |_, it| it.fault == Fault::PortClash,
    ),
];

/// The result of one cluster.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) checks: usize,
    pub(super) failures: Vec<Failure>,
    /// The names of the known failures that occurred.
    pub(super) known: Vec<&'static str>,
}

impl Findings {
    pub(super) fn add(&mut self, combination: Combination, failure: Failure) {
        match KNOWN_FAILURES.iter().find(|it| it.1(combination, &failure)) {
            Some((name, _)) => self.known.push(name),
            None => self.failures.push(failure),
        }
    }
}
