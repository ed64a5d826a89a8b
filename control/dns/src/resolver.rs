//! Queries a list of upstream servers in order, as libc does, and probes each for forwarding loops.
//!
//! The probes for loops are random names that start with `loop-`. A looping upstream is skipped,
//! unless all servers of a stub domain loop.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use tokio::task::JoinSet;

use crate::counters::Outcome;
use crate::query::{QueryResult, UpstreamQuery};
use crate::transport::UpstreamClient;

/// The timeout for a query to one of several upstream servers. Most DNS clients wait five seconds,
/// so this timeout leaves time to try another server.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a query to an upstream server when there is no other server to try.
const SOLE_SERVER_TIMEOUT: Duration = Duration::from_secs(4);
/// How long an upstream server is tried last after a failure. This period starts when the server
/// fails to respond to a query and another server then answers that query.
const FAILURE_BACKOFF: Duration = Duration::from_secs(30);
/// The prefix of the DNS names that this server queries to detect forwarding loops.
const PROBE_PREFIX: &str = "loop-";
/// The number of consecutive forwarding-loop probes that can go unanswered before the upstream
/// server is assumed not to cause a loop.
const MAX_LOST_PROBES: u8 = 3;

/// A resolver that fails over along a list of upstream servers.
#[derive(Clone, Default)]
pub(crate) struct FailoverResolver(Vec<Arc<UpstreamServer>>);

struct UpstreamServer {
    client: UpstreamClient,
    health: Mutex<Health>,
}

#[derive(Default)]
struct Health {
    /// The time until which this upstream server is tried last because it failed to respond. `None`
    /// if the server is not in such a backoff period.
    backoff_until: Option<Instant>,
    loop_state: LoopState,
    /// The random DNS name of the pending forwarding-loop probe. The flag is `true` if the upstream
    /// server has forwarded that probe back to this server.
    probe: Option<(Name, bool)>,
    /// The number of consecutive forwarding-loop probes that the upstream server neither answered
    /// nor forwarded back to this server.
    lost_probes: u8,
}

impl Health {
    /// Records the end of a loop probe. `responded` is whether the server sent any response.
    fn finish_probe(&mut self, responded: bool) {
        if matches!(self.probe.take(), Some((_, true))) {
            self.lost_probes = 0;
        } else if responded || self.lost_probes + 1 == MAX_LOST_PROBES {
            self.lost_probes = 0;
            self.loop_state = LoopState::LoopFree;
        } else {
            self.lost_probes += 1;
        }
    }
}

/// The result of probing an upstream server for a forwarding loop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LoopState {
    /// The upstream server needs to be probed, either because it is new or because a query to it
    /// failed in a way that suggests a forwarding loop.
    #[default]
    Unknown,
    /// The upstream server forwards queries back to this DNS server.
    Looping,
    LoopFree,
}

/// Returns whether `name` looks like a name that is queried to detect a forwarding loop.
pub(crate) fn is_probe_name(name: &Name) -> bool {
    let start = name
        .iter()
        .next()
        .and_then(|it| it.get(..PROBE_PREFIX.len()));
    start.is_some_and(|it| it.eq_ignore_ascii_case(PROBE_PREFIX.as_bytes()))
}

impl FailoverResolver {
    pub(crate) fn new(addresses: &[SocketAddr]) -> Self {
        let server = |address: &SocketAddr| {
            Arc::new(UpstreamServer {
                client: UpstreamClient::new(*address),
                health: Mutex::default(),
            })
        };
        Self(addresses.iter().map(server).collect())
    }

    /// Returns the addresses of all servers, in their configured order.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.0.iter().map(|it| it.client.address).collect()
    }

    /// Returns the addresses of the servers that cause a loop.
    pub(crate) fn looping(&self) -> Vec<SocketAddr> {
        let looping = self.0.iter().filter(|it| it.is_looping());
        looping.map(|it| it.client.address).collect()
    }

    /// Sends `query` to the upstream servers in order, and returns the first response that is not a
    /// server error or a referral. If all servers fail, returns the last error response, or
    /// SERVFAIL if there is none.
    ///
    /// Looping servers are skipped, unless all servers loop and `is_stub` is set. A stub zone's
    /// server often answers its own names, and forwards only unknown ones to the cluster's DNS.
    pub(crate) async fn lookup(&self, query: &UpstreamQuery, is_stub: bool) -> QueryResult {
        let mut servers: Vec<_> = self.0.iter().filter(|it| !it.is_looping()).collect();
        if servers.is_empty() && is_stub {
            servers.extend(&self.0);
        }
        let timeout = match servers.len() {
            0 => return QueryResult::failure(Outcome::NoUpstream),
            1 => SOLE_SERVER_TIMEOUT,
            _ => QUERY_TIMEOUT,
        };
        servers.sort_by_cached_key(|it| it.is_backing_off());
        let mut unresponsive = Vec::<&Arc<UpstreamServer>>::new();
        let mut failure = QueryResult::failure(Outcome::UpstreamFailed);
        for server in servers {
            match server.client.query(query, timeout).await {
                Ok(result) if result.outcome == Outcome::Forwarded => {
                    server.health().backoff_until = None;
                    for server in unresponsive {
                        server.health().backoff_until = Some(Instant::now() + FAILURE_BACKOFF);
                    }
                    return result;
                }
                // A relayed referral would look like NODATA to the client.
                Ok(result) if result.code == ResponseCode::NoError => {}
                Ok(result) => {
                    if result.code == ResponseCode::ServFail {
                        server.suspect_loop();
                    }
                    failure = result;
                }
                Err(error) => {
                    tracing::debug!(server = %server.client.address, "a DNS query failed: {error}");
                    server.suspect_loop();
                    unresponsive.push(server);
                }
            }
        }
        failure
    }

    /// Starts a forwarding-loop probe for each upstream server that is not known to be free of
    /// loops. A probe is a query for a random name in `zone`. If that query arrives back at this
    /// DNS server, the upstream server causes a loop.
    pub(crate) fn spawn_probes(&self, zone: &Name, probes: &mut JoinSet<()>) {
        for server in &self.0 {
            let label = format!("{PROBE_PREFIX}{:016x}", rand::random::<u64>());
            if server.health().loop_state != LoopState::LoopFree
                && let Ok(name) = zone.prepend_label(label.as_bytes())
            {
                probes.spawn(Arc::clone(server).probe(name));
            }
        }
    }

    /// Returns whether `name` is the name that was queried to probe one of the upstream servers for
    /// a forwarding loop. If so, marks that server as causing a loop.
    pub(crate) fn detect_loop(&self, name: &Name) -> bool {
        for server in &self.0 {
            let mut health = server.health();
            if let Some((probe, came_back)) = &mut health.probe
                && *probe == *name
            {
                *came_back = true;
                health.loop_state = LoopState::Looping;
                return true;
            }
        }
        false
    }
}

impl UpstreamServer {
    async fn probe(self: Arc<Self>, name: Name) {
        self.health().probe = Some((name.clone(), false));
        let query = UpstreamQuery {
            question: Query::query(name, RecordType::A),
            dnssec_ok: false,
            checking_disabled: false,
        };
        let responded = self.client.query(&query, QUERY_TIMEOUT).await.is_ok();
        self.health().finish_probe(responded);
    }

    fn is_looping(&self) -> bool {
        self.health().loop_state == LoopState::Looping
    }

    /// Marks this upstream server as needing another forwarding-loop probe, because a loop can
    /// appear at any time.
    fn suspect_loop(&self) {
        let mut health = self.health();
        if health.loop_state == LoopState::LoopFree {
            health.loop_state = LoopState::Unknown;
        }
    }

    /// Returns whether this upstream server should be tried last because it recently failed to
    /// respond. When that backoff period expires, only one query is allowed to probe the server, so
    /// that other queries do not wait for a server that might still be down.
    fn is_backing_off(&self) -> bool {
        let now = Instant::now();
        match &mut self.health().backoff_until {
            Some(until) if *until <= now => {
                *until = now + FAILURE_BACKOFF;
                false
            }
            until => until.is_some(),
        }
    }

    fn health(&self) -> MutexGuard<'_, Health> {
        self.health.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probing_ends_after_lost_probes_and_an_old_probe_proves_no_loop() {
        let name = Name::from_ascii("loop-1.viaduct.").expect("a name");
        let resolver = FailoverResolver::new(&[SocketAddr::from(([192, 0, 2, 53], 53))]);
        let server = &resolver.0[0];
        server.health().probe = Some((name.clone(), false));
        assert!(resolver.detect_loop(&name));
        server.health().finish_probe(true);
        for _ in 0..MAX_LOST_PROBES {
            assert!(server.is_looping());
            server.health().probe = Some((name.clone(), false));
            server.health().finish_probe(false);
        }
        assert!(!resolver.detect_loop(&name));
        assert_eq!(server.health().loop_state, LoopState::LoopFree);
    }
}
