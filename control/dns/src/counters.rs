//! DNS query counters. Each query is counted once, under one [`Outcome`]. The outcome also supplies
//! the counter's label and description.

use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! outcomes {
    ($($name:ident $label:literal $text:literal,)*) => {
        /// The outcome of a DNS query or of a client's TCP connection.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum Outcome { $(#[doc = $text] $name,)* }

        impl Outcome {
            /// All outcomes, in discriminant order.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Returns the counter's name, which is stable across releases.
            #[must_use]
            pub const fn label(self) -> &'static str {
                match self { $(Self::$name => $label,)* }
            }

            /// Returns a one-sentence description for operators.
            #[must_use]
            pub const fn sentence(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }
        }
    };
}

outcomes! {
    Cluster "cluster" "Answered from the cluster's records.",
    Hosts "hosts" "Answered from the static hosts.",
    Forwarded "forwarded" "Answered by an upstream server, or from the cache.",
    Malformed "malformed" "The packet was not a valid DNS query.",
    Unsupported "unsupported" "The query was of an unsupported type, such as a zone transfer.",
    NotYet "not-yet" "The cluster's objects were not loaded yet.",
    NoUpstream "no-upstream" "No upstream server was available.",
    UpstreamFailed "upstream-failed" "Every upstream server timed out or returned an error.",
    TooManyQuestions "too-many-questions" "Too many upstream queries were pending, in total or from this client.",
    TooManyConnections "too-many-connections" "Too many TCP connections were open, in total or from this client.",
    Stranger "stranger" "The query came from outside the cluster, and was refused.",
    SilentClient "silent-client" "A TCP connection was closed because its client was idle or not reading.",
}

/// One counter per [`Outcome`].
#[derive(Debug)]
pub(crate) struct OutcomeCounters([AtomicU64; Outcome::ALL.len()]);

impl Default for OutcomeCounters {
    fn default() -> Self {
        Self([const { AtomicU64::new(0) }; Outcome::ALL.len()])
    }
}

impl OutcomeCounters {
    pub(crate) fn count(&self, outcome: Outcome) {
        self.0[outcome as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn read(&self) -> Vec<(Outcome, u64)> {
        let all = Outcome::ALL.iter().zip(&self.0);
        all.map(|(outcome, count)| (*outcome, count.load(Ordering::Relaxed)))
            .collect()
    }
}
