//! The DNS proxy for pods whose network policies have domain names.
//!
//! It relays a query unchanged, to a server that the query would reach without the proxy. It rejects
//! the names that a pod may not query, and holds each response until the [`AddressSink`] has allowed
//! its addresses.

mod addresses;
mod relay;

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use viaduct_ir::{
    DnsAccess, DnsClient, Frontend, NameScope, Policies, Protocol, ReachableDnsServer, domain_name,
};

pub use self::addresses::Resolution;
use self::relay::{Path, Relays};
use crate::exchange::{DnsTransport, QueryAction, QueryHandler, error_response};
use crate::framing::{read_message, write_message};
use crate::limits::{ClientLimiter, ClientSlot, MAX_PENDING_QUERIES};
use crate::listener::{DnsHeartbeat, Listeners};
use crate::server::DnsServer;
use crate::service::{DnsService, lock};

/// The limits of one pod address. There is no total limit, which one tenant could use up.
const MAX_CONNECTIONS: usize = 128;
/// The separate limit on queries above [`USUAL_QUERY_SIZE`] bytes, which bounds their memory.
const MAX_LARGE_QUERIES: usize = 256;
const USUAL_QUERY_SIZE: usize = 512;
/// The time after which a connection without responses is closed, unless its server does so.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the destination before DNAT of a flow from a client to an address of the proxy.
type DestinationLookup =
    Box<dyn FnMut(Protocol, SocketAddr, SocketAddr) -> Option<SocketAddr> + Send>;

/// The settings of a [`DnsProxy`].
pub struct ProxyOptions<'a> {
    /// The proxy's addresses, at most one per family.
    pub listen: &'a [SocketAddr],
    /// The agent's own server, which gets its queries without a socket.
    pub local_server: Option<&'a DnsServer>,
    /// Whether a name that a pod may not query gets NXDOMAIN instead of REFUSED.
    pub rejects_with_nxdomain: bool,
    /// Finds the destination that a pod has given its query.
    pub original_destination: DestinationLookup,
}

/// The receiver of the addresses in responses.
pub trait AddressSink: Send + Sync {
    /// Records a response to `client`. Returns a version to [`commit`](Self::commit), unless the
    /// addresses are already allowed.
    fn record(&self, client: &DnsClient, scope: &NameScope, resolution: &Resolution)
    -> Option<u64>;

    /// Blocks until the addresses of `version` are allowed. Returns false if that fails.
    fn commit(&self, version: u64) -> bool;
}

/// The number of messages with each outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProxyCounts {
    /// Queries whose response was relayed.
    pub relayed: u64,
    /// Relayed queries that an audit-only policy would refuse. They are not in `relayed`.
    pub audited: u64,
    /// Queries for names that a policy does not allow.
    pub refused: u64,
    /// Queries that got no response, or whose addresses could not be allowed.
    pub failed: u64,
    /// Queries and connections above a pod's limits.
    pub overloaded: u64,
    /// Messages that are not a standard query from a selected pod.
    pub invalid: u64,
}

/// A running proxy, which has its own thread and stops when dropped.
pub struct DnsProxy {
    shared: Arc<Proxy>,
    listeners: Listeners,
}

/// The pods that the proxy serves, and their policies.
#[derive(Default)]
struct Clients {
    by_address: HashMap<IpAddr, Arc<DnsClient>>,
    policies: Arc<Policies>,
}

struct Proxy {
    /// The current clients and those before the last change, which nftables may still redirect.
    clients: Mutex<[Clients; 2]>,
    listen: Vec<SocketAddr>,
    original_destination: Mutex<DestinationLookup>,
    local_server: Option<Arc<QueryHandler>>,
    reject_code: ResponseCode,
    relays: Relays,
    sink: Arc<dyn AddressSink>,
    connections: Arc<ClientLimiter>,
    /// The slots for usual and for large queries.
    queries: [Arc<ClientLimiter>; 2],
    counts: Mutex<ProxyCounts>,
}

/// A pod, and the server that gets its query.
struct Route {
    client: Arc<DnsClient>,
    server: ReachableDnsServer,
    path: Path,
    /// Whether the server is the agent's own.
    is_local: bool,
}

/// An allowed query.
struct ProxiedQuery {
    packet: Vec<u8>,
    id: u16,
    /// `None` unless the message is a standard query.
    question: Option<Query>,
    transport: DnsTransport,
    route: Route,
    is_audited: bool,
    _slot: ClientSlot,
}

impl DnsProxy {
    /// Starts a proxy without clients.
    ///
    /// # Errors
    /// Fails if the thread or its runtime cannot be created.
    pub fn start(
        options: ProxyOptions<'_>,
        sink: Arc<dyn AddressSink>,
        heartbeat: DnsHeartbeat,
    ) -> io::Result<Self> {
        let shared = Arc::new(Proxy {
            clients: Mutex::default(),
            listen: options.listen.to_vec(),
            original_destination: Mutex::new(options.original_destination),
            local_server: options.local_server.map(DnsServer::handler),
            reject_code: if options.rejects_with_nxdomain {
                ResponseCode::NXDomain
            } else {
                ResponseCode::Refused
            },
            relays: Relays::new(),
            sink,
            connections: ClientLimiter::new(usize::MAX, MAX_CONNECTIONS),
            queries: [MAX_PENDING_QUERIES, MAX_LARGE_QUERIES]
                .map(|it| ClientLimiter::new(usize::MAX, it)),
            counts: Mutex::default(),
        });
        let listeners =
            Listeners::start("dns-proxy", &shared, options.listen, heartbeat, async {})?;
        Ok(Self { shared, listeners })
    }

    /// Replaces the pods that the proxy serves, and their policies.
    pub fn set_policies(&self, policies: &Arc<Policies>) {
        let [current, former] = &mut *lock(&self.shared.clients);
        if let Some(plan) = &policies.dns_proxy
            && current.policies.dns_proxy != policies.dns_proxy
        {
            let by_address = (plan.clients.iter())
                .flat_map(|client| client.addresses.iter().map(|it| (*it, Arc::clone(client))));
            *former = std::mem::take(current);
            current.by_address = by_address.collect();
            self.shared.relays.retain(plan);
        }
        current.policies = Arc::clone(policies);
    }

    /// Returns the counters.
    pub fn counts(&self) -> ProxyCounts {
        *lock(&self.shared.counts)
    }

    /// Returns a message for each address at which the proxy cannot listen.
    pub fn problems(&self) -> Vec<String> {
        self.listeners.problems()
    }
}

impl Proxy {
    fn client(&self, address: IpAddr) -> Option<(Arc<DnsClient>, Arc<Policies>)> {
        lock(&self.clients).iter().find_map(|it| {
            Some((
                Arc::clone(it.by_address.get(&address)?),
                Arc::clone(&it.policies),
            ))
        })
    }

    fn destination(&self, source: SocketAddr, transport: DnsTransport) -> Option<Frontend> {
        let protocol = match transport {
            DnsTransport::Udp => Protocol::Udp,
            DnsTransport::Tcp => Protocol::Tcp,
        };
        let local = self
            .listen
            .iter()
            .find(|it| it.is_ipv4() == source.is_ipv4())?;
        let to = (*lock(&self.original_destination))(protocol, source, *local)?;
        Some(Frontend {
            address: to.ip(),
            protocol,
            port: to.port(),
        })
    }

    /// Picks a server behind `to`. An open connection stays with its `current` one.
    fn route(&self, source: IpAddr, to: Frontend, current: Option<SocketAddr>) -> Option<Route> {
        let (client, policies) = self.client(source)?;
        let plan = policies.dns_proxy.as_ref()?;
        let mut servers: Vec<_> = policies.dns_servers(plan, source, to).collect();
        servers.retain(|server| current.is_none_or(|it| it == server.address));
        let has_affinity = plan.frontends.get(&to).is_some_and(|it| it.has_affinity);
        let choice = if has_affinity {
            client.mark
        } else {
            rand::random()
        };
        let server = servers.swap_remove((choice as usize).checked_rem(servers.len())?);
        Some(Route {
            path: Path {
                source,
                mark: client.mark,
                server: server.address,
                is_cluster_dns: plan.cluster_servers.contains(&server.address),
            },
            is_local: plan.local_servers.contains(&server.address),
            client,
            server,
        })
    }

    /// Applies the pod's filter and limits to a message.
    fn check(
        &self,
        packet: &[u8],
        route: Option<Route>,
        transport: DnsTransport,
    ) -> QueryAction<ProxiedQuery> {
        let request = Message::from_vec(packet).ok();
        let request = request.filter(|it| it.message_type == MessageType::Query);
        let Some((route, request)) = route.zip(request) else {
            lock(&self.counts).invalid += 1;
            return QueryAction::Ignore;
        };
        let (source, server) = (route.path.source, &route.server);
        let question = match (&request.queries[..], request.op_code) {
            ([question], OpCode::Query) => Some(question.clone()),
            _ if server.enforced == DnsAccess::All => None,
            _ => {
                lock(&self.counts).invalid += 1;
                return reject(&request, ResponseCode::NotImp);
            }
        };
        let name = question
            .as_ref()
            .map_or_else(String::new, |it| domain_name(it.name()));
        if !server.enforced.allows(&name) {
            tracing::debug!(%source, name, "a policy refuses a DNS query");
            lock(&self.counts).refused += 1;
            return reject(&request, self.reject_code);
        }
        let slots = &self.queries[usize::from(packet.len() > USUAL_QUERY_SIZE)];
        let Some(slot) = slots.try_acquire(source) else {
            lock(&self.counts).overloaded += 1;
            return reject(&request, ResponseCode::ServFail);
        };
        QueryAction::Forward(Box::new(ProxiedQuery {
            packet: packet.to_vec(),
            id: request.id,
            question,
            transport,
            is_audited: !server.audited.allows(&name),
            route,
            _slot: slot,
        }))
    }

    async fn exchange(&self, query: &ProxiedQuery) -> Option<Vec<u8>> {
        let path = query.route.path;
        let Some(local) = self.local_server.as_ref().filter(|_| query.route.is_local) else {
            return self.relays.exchange(path, &query.packet).await.ok();
        };
        match local.begin(&query.packet, path.source, query.transport) {
            QueryAction::Ignore => None,
            QueryAction::Reply(response) => Some(response),
            QueryAction::Forward(mut pending) => local.finish(&mut pending).await,
        }
    }

    /// Counts a query, and returns its `response` once the addresses in it are allowed.
    async fn complete(
        &self,
        query: &ProxiedQuery,
        mut response: Option<Vec<u8>>,
    ) -> Option<Vec<u8>> {
        let Route { client, server, .. } = &query.route;
        let version = (response.as_ref().zip(query.question.as_ref()))
            .and_then(|(response, question)| Resolution::parse(response, query.id, question))
            .and_then(|it| {
                let scopes = server.scopes.iter();
                scopes
                    .filter_map(|scope| self.sink.record(client, scope, &it))
                    .max()
            });
        if let Some(version) = version {
            let sink = Arc::clone(&self.sink);
            let is_allowed = spawn_blocking(move || sink.commit(version)).await;
            response = response.filter(|_| is_allowed.unwrap_or(false));
        }
        let mut counts = lock(&self.counts);
        match response {
            None => counts.failed += 1,
            Some(_) if query.is_audited => counts.audited += 1,
            Some(_) => counts.relayed += 1,
        }
        response
    }

    /// Relays a pod's connection over one connection to the server, until either ends. A query can
    /// have several responses, as in a zone transfer.
    async fn relay_connection(&self, mut pod: TcpStream, to: Frontend, path: Path) {
        let Ok(mut server) = relay::connect(path).await else {
            lock(&self.counts).failed += 1;
            return;
        };
        let ((mut from_pod, to_pod), (mut from_server, mut to_server)) =
            (pod.split(), server.split());
        let to_pod = tokio::sync::Mutex::new(to_pod);
        let (pending, answered) = (Mutex::new(Vec::<ProxiedQuery>::new()), Notify::new());
        let queries = async {
            while let Ok(packet) = read_message(&mut from_pod, u16::MAX.into()).await {
                let route = self.route(path.source, to, Some(path.server));
                match self.check(&packet, route, DnsTransport::Tcp) {
                    QueryAction::Ignore => break,
                    QueryAction::Reply(it) => write_message(&mut *to_pod.lock().await, &it).await?,
                    QueryAction::Forward(mut query) => {
                        query.packet = Vec::new();
                        lock(&pending).push(*query);
                        write_message(&mut to_server, &packet).await?;
                    }
                }
            }
            // A pod that half-closes still expects its responses.
            while !lock(&pending).is_empty() {
                answered.notified().await;
            }
            drop(to_pod.lock().await);
            io::Result::Ok(())
        };
        let responses = async {
            loop {
                let next = async {
                    let mut response =
                        read_message(&mut from_server, u16::MAX.into()).await.ok()?;
                    let mut to_pod = to_pod.lock().await;
                    if let Some(query) = take_query(&pending, &response) {
                        answered.notify_one();
                        response = self.complete(&query, Some(response)).await?;
                    }
                    write_message(&mut *to_pod, &response).await.ok()
                };
                if !matches!(timeout(IDLE_TIMEOUT, next).await, Ok(Some(()))) {
                    break;
                }
            }
        };
        tokio::select! {
            _ = queries => {}
            () = responses => {}
        }
        lock(&self.counts).failed += lock(&pending).len() as u64;
    }
}

/// Removes the oldest query that has the ID of `response`.
fn take_query(pending: &Mutex<Vec<ProxiedQuery>>, response: &[u8]) -> Option<ProxiedQuery> {
    let mut pending = lock(pending);
    let index = pending
        .iter()
        .position(|it| response.starts_with(&it.id.to_be_bytes()))?;
    Some(pending.remove(index))
}

impl DnsService for Proxy {
    type Pending = ProxiedQuery;

    fn receive(
        &self,
        packet: &[u8],
        source: SocketAddr,
        transport: DnsTransport,
    ) -> QueryAction<ProxiedQuery> {
        let route = (self.destination(source, transport))
            .and_then(|to| self.route(source.ip(), to, None))
            .filter(|it| it.is_local || transport == DnsTransport::Udp);
        self.check(packet, route, transport)
    }

    async fn finish(&self, query: &mut ProxiedQuery) -> Option<Vec<u8>> {
        let response = self.exchange(query).await;
        self.complete(query, response).await
    }

    async fn take_over(&self, stream: TcpStream, source: SocketAddr) -> Option<TcpStream> {
        if let Some(to) = self.destination(source, DnsTransport::Tcp)
            && let Some(route) = self.route(source.ip(), to, None).filter(|it| !it.is_local)
        {
            self.relay_connection(stream, to, route.path).await;
            return None;
        }
        Some(stream)
    }

    fn admit(&self, source: IpAddr) -> Option<ClientSlot> {
        if self.client(source).is_none() {
            lock(&self.counts).invalid += 1;
            return None;
        }
        let slot = self.connections.try_acquire(source);
        lock(&self.counts).overloaded += u64::from(slot.is_none());
        slot
    }
}

fn reject(request: &Message, code: ResponseCode) -> QueryAction<ProxiedQuery> {
    let mut response = error_response(request, code);
    response.metadata.recursion_available = true;
    response
        .to_vec()
        .map_or(QueryAction::Ignore, QueryAction::Reply)
}
