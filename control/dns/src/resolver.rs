//! Asks a list of upstream servers in their order, as the C library does, and caches their answers.
//!
//! Each server has a hickory resolver of its own. Given a list, hickory stops at a server that answers REFUSED, and goes on preferring it.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hickory_proto::rr::{Name, RecordType};
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{
    ConnectionConfig, NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts,
};
use hickory_resolver::lookup::Lookup;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};

/// How long a server is waited for. Then it is asked once more, or another one is: most clients wait for five seconds.
const PATIENCE: Duration = Duration::from_secs(2);
/// How many answers of each server are kept. One has 64 kB at most, and mostly some hundred bytes.
const KEPT: u64 = 4096;
/// How many questions may be open at one server; how many there are in all is decided before.
const OPEN: usize = 4096;
/// How long answers are kept at most; those that there is nothing only shortly, since names are asked for before they are made.
const LONGEST: [Duration; 2] = [Duration::from_secs(3600), Duration::from_secs(30)];
/// How long a server is asked last after it was silent where another one answered.
const REST: Duration = Duration::from_secs(30);

/// A list of servers, which is never empty.
#[derive(Clone)]
pub(crate) struct Resolver(Arc<[Server]>);

struct Server {
    resolver: TokioResolver,
    /// None: it was not silent when it was last asked.
    rests_until: Mutex<Option<Instant>>,
}

impl Resolver {
    /// None, if there are no servers.
    pub(crate) fn new(servers: impl Iterator<Item = SocketAddr>) -> Option<Self> {
        let servers: Vec<_> = servers.collect();
        let retries = usize::from(servers.len() == 1);
        let servers: Arc<[_]> = (servers.iter())
            .filter_map(|at| Server::new(*at, retries))
            .collect();
        (!servers.is_empty()).then_some(Self(servers))
    }

    /// The answer of the first server that has one, be it that there is no such record.
    ///
    /// # Errors
    /// That there is no such record; or else a server's error code, if one gave any; or else why the last one was not heard.
    pub(crate) async fn lookup(&self, name: &Name, kind: RecordType) -> Result<Lookup, NetError> {
        let mut servers: Vec<_> = self.0.iter().collect();
        servers.sort_by_cached_key(|it| it.is_resting());
        let (mut silent, mut failure) = (Vec::<&Server>::new(), NetError::NoConnections);
        for server in servers {
            match server.resolver.lookup(name.clone(), kind).await {
                answer @ (Ok(_) | Err(NetError::Dns(DnsError::NoRecordsFound(_)))) => {
                    *server.rests_until() = None;
                    for server in silent {
                        *server.rests_until() = Some(Instant::now() + REST);
                    }
                    return answer;
                }
                Err(code @ NetError::Dns(_)) => failure = code,
                Err(error) => {
                    silent.push(server);
                    if !matches!(failure, NetError::Dns(_)) {
                        failure = error;
                    }
                }
            }
        }
        Err(failure)
    }
}

impl Server {
    fn new(at: SocketAddr, retries: usize) -> Option<Self> {
        let mut ways = vec![ConnectionConfig::udp(), ConnectionConfig::tcp()];
        for way in &mut ways {
            way.port = at.port();
        }
        let mut options = ResolverOpts::default();
        options.timeout = PATIENCE;
        options.attempts = retries;
        options.cache_size = KEPT;
        options.max_active_requests = OPEN;
        options.use_hosts_file = ResolveHosts::Never;
        [options.positive_max_ttl, options.negative_max_ttl] = LONGEST.map(Some);
        let config =
            ResolverConfig::from_name_servers(vec![NameServerConfig::new(at.ip(), true, ways)]);
        let mut builder =
            TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        *builder.options_mut() = options;
        Some(Self {
            resolver: builder.build().ok()?,
            rests_until: Mutex::new(None),
        })
    }

    /// Whether it is to be asked last. When its rest is over, only one question tries it, so that not all wait for it.
    fn is_resting(&self) -> bool {
        let now = Instant::now();
        match &mut *self.rests_until() {
            Some(until) if *until <= now => {
                *until = now + REST;
                false
            }
            until => until.is_some(),
        }
    }

    fn rests_until(&self) -> MutexGuard<'_, Option<Instant>> {
        self.rests_until
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}
