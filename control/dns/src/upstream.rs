//! Selects the upstream servers for a name, merges identical queries, and caches the responses.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use hickory_proto::rr::Name;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;

use crate::cache::{CacheStats, ResponseCache};
use crate::query::{QueryResult, UpstreamQuery};
use crate::resolver::{FailoverResolver, is_probe_name};

/// The DNS zone used to detect forwarding loops. This server probes each default upstream server by
/// querying a random name in this zone.
const PROBE_ZONE: &str = "viaduct.";

/// The source of the default upstream servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Upstreams {
    /// A fixed list of servers.
    Servers(Vec<SocketAddr>),
    /// The nameservers in a file with the format of `/etc/resolv.conf`, which is re-read
    /// periodically.
    File(PathBuf),
}

/// A stub zone: a domain whose queries are forwarded to dedicated servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StubZone {
    /// The domain, including all its subdomains.
    pub zone: Name,
    /// The upstream servers for the domain.
    pub servers: Vec<SocketAddr>,
}

/// Forwards DNS queries upstream. A query for a name in a stub zone goes to that zone's servers,
/// and any other query goes to the default upstream servers.
pub(crate) struct DnsForwarder {
    /// This server's own addresses. They are never used as upstreams, because queries would loop.
    own: Vec<SocketAddr>,
    stubs: Vec<(Name, FailoverResolver)>,
    defaults: Mutex<DefaultUpstreams>,
    cache: Mutex<ResponseCache>,
    /// The upstream queries that are waiting for a response. Identical client queries share one
    /// upstream query. This sharing also stops a query from circling in a forwarding loop.
    in_flight: Mutex<HashMap<UpstreamQuery, Arc<OnceCell<QueryResult>>>>,
}

/// The upstream servers for names outside all stub zones.
#[derive(Default)]
struct DefaultUpstreams {
    resolver: FailoverResolver,
    /// The reason why the server list is empty, incomplete or stale, if any.
    problem: Option<String>,
}

impl DnsForwarder {
    pub(crate) fn new(own: Vec<SocketAddr>, upstreams: &Upstreams, stubs: &[StubZone]) -> Self {
        let stubs = stubs.iter().filter_map(|stub| {
            let mut servers = stub.servers.clone();
            servers.retain(|it| !own.contains(it));
            (!servers.is_empty()).then(|| (stub.zone.clone(), FailoverResolver::new(&servers)))
        });
        let mut stubs: Vec<_> = stubs.collect();
        // The longest suffix wins.
        stubs.sort_by_key(|(zone, _)| Reverse(zone.iter().len()));
        let forwarder = Self {
            own,
            stubs,
            defaults: Mutex::default(),
            cache: Mutex::default(),
            in_flight: Mutex::default(),
        };
        match upstreams {
            Upstreams::Servers(all) => forwarder.set_servers(all.clone(), "the configuration"),
            Upstreams::File(file) => forwarder.reload(file),
        }
        forwarder
    }

    /// Reloads the default upstream servers from a `resolv.conf` file. Keeps the current servers if
    /// the file cannot be read.
    pub(crate) fn reload(&self, file: &Path) {
        let name = file.display();
        match fs::read(file) {
            Ok(text) => {
                let (config, _) = resolv_conf::Config::parse_with_errors(&text);
                let servers = config.nameservers.iter();
                let servers = servers.map(|it| SocketAddr::new(IpAddr::from(it), 53));
                self.set_servers(servers.collect(), &name.to_string());
            }
            Err(error) => {
                lock(&self.defaults).problem = Some(format!("cannot read {name}: {error}"));
            }
        }
    }

    fn set_servers(&self, all: Vec<SocketAddr>, source: &str) {
        let usable = |it: &SocketAddr| !self.own.contains(it) && !it.ip().is_unspecified();
        let (servers, own): (Vec<_>, Vec<_>) = all.into_iter().partition(usable);
        let mut defaults = lock(&self.defaults);
        defaults.problem = match (own.first(), servers.is_empty()) {
            (Some(own), _) => Some(format!(
                "{source} lists {own} as an upstream server, which is this node's own DNS server; \
                 it is ignored"
            )),
            (None, true) => Some(format!("{source} has no upstream server")),
            (None, false) => None,
        };
        if defaults.resolver.addresses() != servers {
            defaults.resolver = FailoverResolver::new(&servers);
            lock(&self.cache).clear();
        }
    }

    /// Probes the upstream servers for forwarding loops, except those known to be free of loops.
    pub(crate) async fn probe(&self) {
        let mut probes = JoinSet::new();
        if let Ok(zone) = Name::from_ascii(PROBE_ZONE) {
            self.default_resolver().spawn_probes(&zone, &mut probes);
        }
        for (zone, resolver) in &self.stubs {
            resolver.spawn_probes(zone, &mut probes);
        }
        while probes.join_next().await.is_some() {}
    }

    /// Returns whether `name` is a name that this server queried upstream to detect a forwarding
    /// loop. If so, records that the probed upstream server causes a loop.
    pub(crate) fn detect_loop(&self, name: &Name) -> bool {
        is_probe_name(name)
            && (self.default_resolver().detect_loop(name)
                || self.stubs.iter().any(|(_, it)| it.detect_loop(name)))
    }

    /// Returns the cached response to `query`, or `None` if the query must be forwarded.
    pub(crate) fn cached(&self, query: &UpstreamQuery) -> Option<QueryResult> {
        lock(&self.cache).get(query, Instant::now())
    }

    /// Forwards a query to the servers of the most specific stub zone that contains the queried
    /// name, or else to the default upstream servers. Caches the response.
    pub(crate) async fn forward(&self, query: &UpstreamQuery) -> QueryResult {
        let shared = Arc::clone(lock(&self.in_flight).entry(query.clone()).or_default());
        let result = shared.get_or_init(|| self.fetch(query)).await;
        result.clone()
    }

    async fn fetch(&self, query: &UpstreamQuery) -> QueryResult {
        let name = query.question.name();
        let stub = self.stubs.iter().find(|(zone, _)| zone.zone_of(name));
        let resolver = match stub {
            Some((_, resolver)) => resolver.clone(),
            None => self.default_resolver(),
        };
        let mut result = resolver.lookup(query, stub.is_some()).await;
        lock(&self.cache).insert(query, &mut result, Instant::now());
        lock(&self.in_flight).remove(query);
        result
    }

    /// Returns the default upstream servers, and the current problems with any upstream servers.
    pub(crate) fn status(&self) -> (Vec<SocketAddr>, Vec<String>) {
        let defaults = lock(&self.defaults);
        let mut problems = Vec::new();
        let advice = "they are not used: set others in [dns] upstreams";
        problems.extend(loop_problem(&defaults.resolver, advice));
        for (zone, resolver) in &self.stubs {
            let advice = format!("names in {zone} may time out: set others in [[dns.stubs]]");
            problems.extend(loop_problem(resolver, &advice));
        }
        problems.extend(defaults.problem.clone());
        (defaults.resolver.addresses(), problems)
    }

    pub(crate) fn cache_stats(&self) -> CacheStats {
        lock(&self.cache).stats()
    }

    fn default_resolver(&self) -> FailoverResolver {
        lock(&self.defaults).resolver.clone()
    }
}

/// Returns a message that lists the upstream servers of `resolver` that cause a forwarding loop, or
/// `None` if there are none. `advice` is appended to the message, and describes the loop's effect
/// and how to fix the loop.
fn loop_problem(resolver: &FailoverResolver, advice: &str) -> Option<String> {
    let servers: Vec<_> = resolver.looping().iter().map(ToString::to_string).collect();
    (!servers.is_empty()).then(|| {
        format!(
            "the upstream servers at {} forward queries back to this node's DNS, so {advice}",
            servers.join(", ")
        )
    })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
