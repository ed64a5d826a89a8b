//! Handles one DNS message: parses the query, resolves or forwards it, and encodes the response.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Instant;

use hickory_proto::op::{Message, MessageType, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::rdata::OPT;
use hickory_proto::rr::{DNSClass, RecordType};
use nix::sys::resource::{Resource, getrlimit};

use crate::counters::{Outcome, OutcomeCounters};
use crate::encode::encode_response;
use crate::hosts::StaticHosts;
use crate::limits::{ClientLimiter, ClientSlot, MAX_PENDING_QUERIES};
use crate::lookup::{LocalNames, Lookup};
use crate::names::ClusterRecords;
use crate::query::{MAX_UDP_PAYLOAD, QueryResult, UpstreamQuery, dnssec_ok};
use crate::stats::ResponseStats;
use crate::upstream::DnsForwarder;

/// The maximum size of a query, in bytes.
pub(crate) const MAX_QUERY_SIZE: usize = 4096;
/// The limit on the pending upstream queries of all clients. Each has a socket, so they also get at
/// most half of `RLIMIT_NOFILE`.
const MAX_UPSTREAM_QUERIES: usize = 4 * MAX_PENDING_QUERIES;

/// The transport of a query, which limits the size of its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DnsTransport {
    Udp,
    Tcp,
}

/// Turns queries into responses, from the cluster's records or from upstream servers.
pub(crate) struct QueryHandler {
    pub(crate) names: RwLock<ClusterRecords>,
    hosts: StaticHosts,
    pub(crate) forwarder: DnsForwarder,
    pub(crate) counters: OutcomeCounters,
    stats: Mutex<ResponseStats>,
    upstream_slots: Arc<ClientLimiter>,
}

/// The next step for a received message.
pub(crate) enum QueryAction<P = PendingQuery> {
    /// Send no response.
    Ignore,
    /// Send this encoded response.
    Reply(Vec<u8>),
    /// Forward the query upstream, then respond.
    Forward(Box<P>),
}

/// A query that is waiting for an upstream response.
pub(crate) struct PendingQuery {
    request: Request,
    lookup: Lookup,
    _slot: ClientSlot,
}

/// A client's parsed query.
struct Request {
    message: Message,
    transport: DnsTransport,
    received: Instant,
    /// Whether the query has waited for an upstream server.
    waited: bool,
}

impl QueryHandler {
    pub(crate) fn new(names: ClusterRecords, hosts: StaticHosts, forwarder: DnsForwarder) -> Self {
        let files = getrlimit(Resource::RLIMIT_NOFILE).ok();
        let sockets = files.and_then(|(soft, _)| usize::try_from(soft / 2).ok());
        let all = sockets.unwrap_or(usize::MAX).min(MAX_UPSTREAM_QUERIES);
        Self {
            names: RwLock::new(names),
            hosts,
            forwarder,
            counters: OutcomeCounters::default(),
            stats: Mutex::default(),
            upstream_slots: ClientLimiter::new(all, MAX_PENDING_QUERIES),
        }
    }

    pub(crate) fn stats(&self) -> MutexGuard<'_, ResponseStats> {
        self.stats.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Parses a DNS message and returns the response. If the query must be forwarded upstream,
    /// returns a pending query instead, which the caller must pass to [`Self::finish`].
    pub(crate) fn begin(
        &self,
        packet: &[u8],
        client: IpAddr,
        transport: DnsTransport,
    ) -> QueryAction {
        let received = Instant::now();
        let message = match Message::from_vec(packet) {
            // Replying to a response could cause an endless loop.
            Ok(message) if message.message_type == MessageType::Response => {
                return self.ignore_malformed();
            }
            Ok(message) => message,
            Err(_) => return self.malformed(packet, received),
        };
        let mut request = Request {
            message,
            transport,
            received,
            waited: false,
        };
        if let Some(code) = unsupported_code(&request.message) {
            let unsupported = QueryResult::without_records(Outcome::Unsupported, code);
            return self.reply(&request, &unsupported);
        }
        let question = request.message.queries[0].clone();
        if self.forwarder.detect_loop(question.name()) {
            // This server's own probe is not counted as a query.
            let looped = QueryResult::failure(Outcome::NoUpstream);
            let response = request.encode(&looped);
            return response.map_or(QueryAction::Ignore, QueryAction::Reply);
        }
        let mut lookup = Lookup::new(UpstreamQuery {
            question,
            dnssec_ok: dnssec_ok(&request.message),
            checking_disabled: request.message.checking_disabled,
        });
        if let Some(result) = self.advance(&mut lookup, None) {
            return self.reply(&request, &result);
        }
        let Some(slot) = self.upstream_slots.try_acquire_share(client) else {
            return self.reply(&request, &QueryResult::failure(Outcome::TooManyQuestions));
        };
        request.shrink();
        QueryAction::Forward(Box::new(PendingQuery {
            request,
            lookup,
            _slot: slot,
        }))
    }

    /// Responds with REFUSED to a client outside the cluster. The response contains only the
    /// question section of the client's query.
    pub(crate) fn refuse(&self, packet: &[u8]) -> QueryAction {
        let received = Instant::now();
        self.counters.count(Outcome::Stranger);
        let request = Message::from_vec(packet).ok();
        let Some(request) = request.filter(|it| it.message_type == MessageType::Query) else {
            return QueryAction::Ignore;
        };
        self.reject(&error_response(&request, ResponseCode::Refused), received)
    }

    /// Forwards a pending query upstream and returns the encoded response.
    pub(crate) async fn finish(&self, pending: &mut PendingQuery) -> Option<Vec<u8>> {
        pending.request.waited = true;
        loop {
            let response = self.forwarder.forward(&pending.lookup.query).await;
            if let Some(result) = self.advance(&mut pending.lookup, Some(response)) {
                return self.respond(&pending.request, &result);
            }
        }
    }

    /// Continues resolving `lookup` as far as possible without waiting. If `response` holds an
    /// upstream server's response, that response is first added to the lookup. Returns `None` if
    /// the lookup needs an upstream query.
    fn advance(&self, lookup: &mut Lookup, response: Option<QueryResult>) -> Option<QueryResult> {
        let cluster = self.names.read().unwrap_or_else(PoisonError::into_inner);
        let local = LocalNames {
            hosts: &self.hosts,
            cluster: &cluster,
        };
        let complete = response.and_then(|it| lookup.accept(&local, it));
        complete.or_else(|| lookup.advance(&local, |query| self.forwarder.cached(query)))
    }

    /// Counts a query and encodes its response.
    fn respond(&self, request: &Request, result: &QueryResult) -> Option<Vec<u8>> {
        self.counters.count(result.outcome);
        let response = request.encode(result)?;
        let latency = request.received.elapsed();
        self.stats().record(result.code, latency, request.waited);
        Some(response)
    }

    fn reply(&self, request: &Request, result: &QueryResult) -> QueryAction {
        let response = self.respond(request, result);
        response.map_or(QueryAction::Ignore, QueryAction::Reply)
    }

    /// Encodes the error `response` that rejects a malformed or unsupported DNS message.
    fn reject(&self, response: &Message, received: Instant) -> QueryAction {
        let (code, latency) = (response.response_code, received.elapsed());
        self.stats().record(code, latency, false);
        let response = response.to_vec();
        response.map_or(QueryAction::Ignore, QueryAction::Reply)
    }

    fn ignore_malformed(&self) -> QueryAction {
        self.counters.count(Outcome::Malformed);
        QueryAction::Ignore
    }

    /// Handles a DNS message that cannot be parsed. Responds with FORMERR if the message starts
    /// with the header of a query.
    fn malformed(&self, packet: &[u8], received: Instant) -> QueryAction {
        self.counters.count(Outcome::Malformed);
        match *packet {
            [a, b, flags, _, _, _, _, _, _, _, _, _, ..] if flags & 0x80 == 0 => {
                let id = u16::from_be_bytes([a, b]);
                let error = Message::error_msg(id, OpCode::Query, ResponseCode::FormErr);
                self.reject(&error, received)
            }
            _ => QueryAction::Ignore,
        }
    }
}

impl Request {
    /// Frees the records and options, which the response does not need.
    fn shrink(&mut self) {
        let message = &mut self.message;
        (message.answers, message.authorities, message.additionals) = Default::default();
        if let Some(edns) = &mut message.edns {
            *edns.options_mut() = OPT::default();
        }
    }

    fn encode(&self, result: &QueryResult) -> Option<Vec<u8>> {
        let max_size = match self.transport {
            DnsTransport::Udp => self.message.max_payload().min(MAX_UDP_PAYLOAD),
            DnsTransport::Tcp => u16::MAX,
        };
        encode_response(&self.message, result, max_size)
    }
}

/// Returns a response that has only `code` and the question of `request`.
pub(crate) fn error_response(request: &Message, code: ResponseCode) -> Message {
    let mut response = Message::response(request.id, request.op_code);
    response.metadata = Metadata::response_from_request(&request.metadata);
    response.metadata.response_code = code;
    response.queries.extend(request.queries.first().cloned());
    response
}

/// Returns the error code for an unsupported request, or `None` if the request is supported.
fn unsupported_code(request: &Message) -> Option<ResponseCode> {
    if request.op_code != OpCode::Query {
        return Some(ResponseCode::NotImp);
    }
    if request.version() > 0 {
        return Some(ResponseCode::BADVERS);
    }
    let [query] = &*request.queries else {
        return Some(ResponseCode::FormErr);
    };
    let transfer = matches!(query.query_type(), RecordType::AXFR | RecordType::IXFR);
    (transfer || query.query_class() != DNSClass::IN).then_some(ResponseCode::Refused)
}
