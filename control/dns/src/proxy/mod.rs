//! The DNS proxy for pods whose network policies have domain names.
//!
//! It relays queries and responses unchanged. It refuses the names that a pod may not query, and
//! holds each response until the [`AddressSink`] has allowed its addresses.

mod addresses;
mod relay;

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use rand::seq::IteratorRandom;
use tokio::task::spawn_blocking;
use viaduct_ir::{DnsClient, Protocol, domain_name};

pub use self::addresses::Resolution;
use self::relay::Relays;
use crate::exchange::{DnsTransport, QueryAction, QueryHandler, error_response};
use crate::limits::{ClientLimiter, ClientSlot};
use crate::listener::{DnsHeartbeat, Listeners};
use crate::server::DnsServer;
use crate::service::{DnsService, lock};

/// The limits of one pod address. There is no total limit, which one tenant could use up.
const MAX_CONNECTIONS: usize = 32;
const MAX_PENDING_QUERIES: usize = 256;

/// The receiver of the addresses in responses.
pub trait AddressSink: Send + Sync {
    /// Records a response to `client`. Returns a version to [`commit`](Self::commit), unless the
    /// addresses are already allowed.
    fn record(&self, client: &DnsClient, resolution: &Resolution) -> Option<u64>;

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

struct Proxy {
    /// The current clients and those before the last change, which nftables may still redirect.
    clients: Mutex<[HashMap<IpAddr, Arc<DnsClient>>; 2]>,
    /// The node-local server, which takes the place of all others.
    local_server: Option<Arc<QueryHandler>>,
    relays: Relays,
    sink: Arc<dyn AddressSink>,
    connections: Arc<ClientLimiter>,
    udp_queries: Arc<ClientLimiter>,
    /// Each of these needs a connection to the server.
    tcp_queries: Arc<ClientLimiter>,
    counts: Mutex<ProxyCounts>,
}

/// An allowed query.
struct ProxiedQuery {
    packet: Vec<u8>,
    id: u16,
    question: Query,
    source: IpAddr,
    transport: DnsTransport,
    client: Arc<DnsClient>,
    server: SocketAddr,
    is_audited: bool,
    _slot: ClientSlot,
}

impl DnsProxy {
    /// Starts a proxy without clients.
    ///
    /// # Errors
    /// Fails if the thread or its runtime cannot be created.
    pub fn start(
        listen: &[SocketAddr],
        local_server: Option<&DnsServer>,
        sink: Arc<dyn AddressSink>,
        heartbeat: DnsHeartbeat,
    ) -> io::Result<Self> {
        let shared = Arc::new(Proxy {
            clients: Mutex::default(),
            local_server: local_server.map(DnsServer::handler),
            relays: Relays::default(),
            sink,
            connections: ClientLimiter::new(usize::MAX, MAX_CONNECTIONS),
            tcp_queries: ClientLimiter::new(usize::MAX, 2 * MAX_CONNECTIONS),
            udp_queries: ClientLimiter::new(usize::MAX, MAX_PENDING_QUERIES),
            counts: Mutex::default(),
        });
        let listeners = Listeners::start("dns-proxy", &shared, listen, heartbeat, async {})?;
        Ok(Self { shared, listeners })
    }

    /// Replaces the pods that the proxy serves.
    pub fn set_clients(&self, clients: &[Arc<DnsClient>]) {
        let by_address = (clients.iter())
            .flat_map(|client| client.addresses.iter().map(|it| (*it, Arc::clone(client))));
        let [current, former] = &mut *lock(&self.shared.clients);
        *former = std::mem::replace(current, by_address.collect());
        self.shared.relays.retain(clients);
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
    fn client(&self, address: IpAddr) -> Option<Arc<DnsClient>> {
        let clients = lock(&self.clients);
        clients.iter().find_map(|it| it.get(&address)).cloned()
    }

    /// Returns the response to `query` once its addresses are allowed.
    async fn resolve(&self, query: &ProxiedQuery) -> Option<Vec<u8>> {
        let response = if let Some(local) = &self.local_server {
            match local.begin(&query.packet, query.source, query.transport) {
                QueryAction::Ignore => return None,
                QueryAction::Reply(response) => response,
                QueryAction::Forward(mut pending) => local.finish(&mut pending).await?,
            }
        } else {
            let (path, transport) = ((query.client.mark, query.server), query.transport);
            (self.relays.exchange(path, transport, &query.packet).await).ok()?
        };
        let resolution = Resolution::parse(&response, query.id, &query.question);
        if let Some(version) = resolution.and_then(|it| self.sink.record(&query.client, &it)) {
            let sink = Arc::clone(&self.sink);
            let is_allowed = spawn_blocking(move || sink.commit(version)).await.ok()?;
            return is_allowed.then_some(response);
        }
        Some(response)
    }
}

impl DnsService for Proxy {
    type Pending = ProxiedQuery;

    fn receive(
        &self,
        packet: &[u8],
        source: IpAddr,
        transport: DnsTransport,
    ) -> QueryAction<ProxiedQuery> {
        let request = Message::from_vec(packet).ok();
        let request = request.filter(|it| it.message_type == MessageType::Query);
        let Some((client, request)) = self.client(source).zip(request) else {
            lock(&self.counts).invalid += 1;
            return QueryAction::Ignore;
        };
        let ([question], OpCode::Query) = (&request.queries[..], request.op_code) else {
            lock(&self.counts).invalid += 1;
            return reject(&request, ResponseCode::NotImp);
        };
        let name = domain_name(question.name());
        let (protocol, slots) = match transport {
            DnsTransport::Udp => (Protocol::Udp, &self.udp_queries),
            DnsTransport::Tcp => (Protocol::Tcp, &self.tcp_queries),
        };
        let servers = client.servers.iter();
        let servers = servers.filter(|it| it.protocol == protocol && it.enforced.allows(&name));
        let Some(server) = servers.choose(&mut rand::rng()) else {
            tracing::debug!(%source, name, "a policy refuses a DNS query");
            lock(&self.counts).refused += 1;
            return reject(&request, ResponseCode::Refused);
        };
        let Some(slot) = slots.try_acquire(source) else {
            lock(&self.counts).overloaded += 1;
            return reject(&request, ResponseCode::ServFail);
        };
        QueryAction::Forward(Box::new(ProxiedQuery {
            packet: packet.to_vec(),
            id: request.id,
            question: question.clone(),
            source,
            transport,
            server: server.address,
            is_audited: !server.audited.allows(&name),
            client: Arc::clone(&client),
            _slot: slot,
        }))
    }

    async fn finish(&self, query: &mut ProxiedQuery) -> Option<Vec<u8>> {
        let response = self.resolve(query).await;
        let mut counts = lock(&self.counts);
        match response {
            None => counts.failed += 1,
            Some(_) if query.is_audited => counts.audited += 1,
            Some(_) => counts.relayed += 1,
        }
        response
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
    let response = error_response(request, code).to_vec();
    response.map_or(QueryAction::Ignore, QueryAction::Reply)
}
