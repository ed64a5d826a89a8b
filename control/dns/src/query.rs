//! An upstream query and the result of a lookup, which all other modules exchange.

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Record, RecordType};

use crate::counters::Outcome;

/// The maximum size of a DNS response over UDP, in bytes. This size avoids fragmentation on any
/// link (DNS flag day 2020).
pub(crate) const MAX_UDP_PAYLOAD: u16 = 1232;

/// The parts of a client's query that determine an upstream server's response. This value is the
/// key of the response cache. Comparisons ignore the letter case of the queried name.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct UpstreamQuery {
    pub(crate) question: Query,
    /// The DO bit, which requests DNSSEC records (RFC 3225).
    pub(crate) dnssec_ok: bool,
    /// The CD bit, which turns off the upstream's DNSSEC validation (RFC 4035, section 3.2.2).
    pub(crate) checking_disabled: bool,
}

/// The result of a DNS query before it is encoded as a response.
#[derive(Clone, Debug)]
pub(crate) struct QueryResult {
    /// The outcome under which the query is counted.
    pub(crate) outcome: Outcome,
    pub(crate) code: ResponseCode,
    /// The AD bit: an upstream has validated all records with DNSSEC.
    pub(crate) authentic: bool,
    /// The TC bit: an upstream has omitted records.
    pub(crate) truncated: bool,
    pub(crate) answers: Vec<Record>,
    pub(crate) authorities: Vec<Record>,
    pub(crate) additionals: Vec<Record>,
}

/// Returns whether `request` has the DO bit.
pub(crate) fn dnssec_ok(request: &Message) -> bool {
    request.edns.as_ref().is_some_and(|it| it.flags().dnssec_ok)
}

impl QueryResult {
    pub(crate) fn without_records(outcome: Outcome, code: ResponseCode) -> Self {
        Self {
            outcome,
            code,
            authentic: false,
            truncated: false,
            answers: Vec::new(),
            authorities: Vec::new(),
            additionals: Vec::new(),
        }
    }

    /// Returns SERVFAIL, counted under `outcome`.
    pub(crate) fn failure(outcome: Outcome) -> Self {
        Self::without_records(outcome, ResponseCode::ServFail)
    }

    /// Returns whether the authority section has an SOA record, as a negative response does (RFC
    /// 2308, section 2).
    pub(crate) fn has_soa(&self) -> bool {
        let mut authorities = self.authorities.iter();
        authorities.any(|it| it.record_type() == RecordType::SOA)
    }

    /// Returns the records of all sections.
    pub(crate) fn records_mut(&mut self) -> impl Iterator<Item = &mut Record> {
        let answers = self.answers.iter_mut();
        answers
            .chain(&mut self.authorities)
            .chain(&mut self.additionals)
    }
}
