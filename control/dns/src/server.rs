//! The DNS server: its thread, its UDP and TCP sockets, and its connection limits and timeouts.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use hickory_proto::rr::Name;
use ipnet::IpNet;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;
use viaduct_kubernetes::ClusterState;

use crate::cache::CacheStats;
use crate::clients::AllowedClients;
use crate::counters::Outcome;
use crate::exchange::{DnsTransport, MAX_QUERY_SIZE, QueryAction, QueryHandler};
use crate::hosts::{StaticHost, StaticHosts};
use crate::limits::ClientLimiter;
use crate::names::ClusterRecords;
use crate::stats::ResponseStats;
use crate::tcp::serve_connection;
use crate::upstream::{DnsForwarder, StubZone, Upstreams};

/// The limits on TCP connections, as `(total, per client)`.
const CONNECTIONS: (usize, usize) = (512, 64);
/// The limits on TCP connections from clients outside the cluster, as `(total, per client)`. These
/// clients have their own limits so that they cannot use up the connections available to pods.
const EXTERNAL_CONNECTIONS: (usize, usize) = (64, 16);
/// The delay before binding an address again after an error.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between calls of the heartbeat callback.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// The interval for re-reading `resolv.conf` and probing for forwarding loops.
const UPSTREAM_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The configuration of a DNS server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsOptions {
    /// The cluster domain, such as `cluster.local`.
    pub zone: Name,
    /// The addresses on which to serve local clients, over UDP and TCP.
    pub listen: Vec<SocketAddr>,
    /// The addresses on which to serve queries that fail over from other nodes.
    pub failover: Vec<SocketAddr>,
    /// The prefixes that contain the addresses of all pods. The server responds with REFUSED to
    /// clients that are neither pods nor nodes.
    pub cluster_prefixes: Vec<IpNet>,
    /// The upstream servers for names outside the cluster zone.
    pub upstreams: Upstreams,
    /// The stub zones, which have their own upstream servers.
    pub stubs: Vec<StubZone>,
    /// The names with fixed addresses.
    pub hosts: Vec<StaticHost>,
}

/// A liveness callback that the server's thread calls several times a second.
pub type DnsHeartbeat = Box<dyn Fn() + Send + Sync>;

/// A running DNS server, which stops when dropped. It has its own thread, so queries and the
/// agent's other work never block each other.
pub struct DnsServer {
    shared: Arc<DnsShared>,
    thread: JoinHandle<()>,
    _stop: oneshot::Sender<()>,
}

/// A snapshot of a DNS server's state and counters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DnsServerStatus {
    /// The addresses on which the server is serving local clients.
    pub listening: Vec<SocketAddr>,
    /// The default upstream servers, used for names outside the cluster zone and the stub zones.
    pub upstreams: Vec<SocketAddr>,
    /// The current problems, as messages for operators.
    pub problems: Vec<String>,
    /// The number of queries or connections with each outcome.
    pub counts: Vec<(Outcome, u64)>,
    /// The codes and latencies of the responses.
    pub responses: ResponseStats,
    /// The counters of the cache of upstream responses.
    pub cache: CacheStats,
}

struct DnsShared {
    handler: Arc<QueryHandler>,
    clients: Mutex<AllowedClients>,
    connections: Arc<ClientLimiter>,
    external_connections: Arc<ClientLimiter>,
    /// The state of each listen address: `Ok`, or the last socket error.
    listening: Mutex<BTreeMap<SocketAddr, Result<(), String>>>,
    failover: Vec<SocketAddr>,
}

impl DnsServer {
    /// Starts the DNS server on a new thread. The server answers queries from the Kubernetes
    /// objects that it receives on the `cluster` channel.
    ///
    /// # Errors
    /// Fails if the thread or its runtime cannot be created.
    pub fn start(
        options: DnsOptions,
        cluster: watch::Receiver<ClusterState>,
        heartbeat: DnsHeartbeat,
    ) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let DnsOptions {
            zone,
            mut listen,
            failover,
            cluster_prefixes,
            upstreams,
            stubs,
            hosts,
        } = options;
        listen.extend(&failover);
        let own: Vec<IpAddr> = listen.iter().map(SocketAddr::ip).collect();
        let names = ClusterRecords::new(zone, own.clone());
        let forwarder = DnsForwarder::new(listen.clone(), &upstreams, &stubs);
        let hosts = StaticHosts::new(&hosts);
        let (all, each) = CONNECTIONS;
        let shared = Arc::new(DnsShared {
            handler: Arc::new(QueryHandler::new(names, hosts, forwarder)),
            clients: Mutex::new(AllowedClients::new(cluster_prefixes, own)),
            connections: ClientLimiter::new(all, each),
            external_connections: ClientLimiter::new(
                EXTERNAL_CONNECTIONS.0,
                EXTERNAL_CONNECTIONS.1,
            ),
            // Assume that binding succeeds. A failure replaces the entry shortly.
            listening: Mutex::new(listen.iter().map(|at| (*at, Ok(()))).collect()),
            failover,
        });
        let (stop, stopped) = oneshot::channel::<()>();
        let serving = Arc::clone(&shared);
        let thread = thread::Builder::new()
            .name("dns".to_owned())
            .spawn(move || {
                runtime.block_on(async {
                    for at in listen {
                        tokio::spawn(Arc::clone(&serving).listen(at));
                    }
                    tokio::spawn(Arc::clone(&serving).watch_cluster(cluster));
                    tokio::spawn(Arc::clone(&serving).monitor_upstreams(upstreams));
                    tokio::spawn(async move {
                        loop {
                            heartbeat();
                            sleep(HEARTBEAT_INTERVAL).await;
                        }
                    });
                    // Completes when the sender is dropped.
                    let _ = stopped.await;
                });
            })?;
        Ok(Self {
            shared,
            thread,
            _stop: stop,
        })
    }

    /// Sets this host's own IP addresses. The DNS server accepts queries from these addresses.
    pub fn set_local_addresses(&self, addresses: Vec<IpAddr>) {
        self.shared.clients().local = addresses;
    }

    /// Returns the addresses on which the server is serving local clients. The list is empty if the
    /// server's thread has exited.
    #[must_use]
    pub fn listening_addresses(&self) -> Vec<IpAddr> {
        if self.thread.is_finished() {
            return Vec::new();
        }
        let listening = self.shared.listening();
        let healthy = (listening.iter())
            .filter(|(at, state)| state.is_ok() && !self.shared.failover.contains(at));
        healthy.map(|(at, _)| at.ip()).collect()
    }

    /// Returns the server's addresses, upstreams, problems and counters.
    #[must_use]
    pub fn status(&self) -> DnsServerStatus {
        let (upstreams, problems) = self.shared.handler.forwarder.status();
        let responses = self.shared.handler.stats().clone();
        let mut status = DnsServerStatus {
            upstreams,
            problems,
            counts: self.shared.handler.counters.read(),
            responses,
            cache: self.shared.handler.forwarder.cache_stats(),
            ..DnsServerStatus::default()
        };
        if self.thread.is_finished() {
            status
                .problems
                .push("the DNS server has stopped: restart the agent".to_owned());
            return status;
        }
        for (at, state) in &*self.shared.listening() {
            match state {
                Ok(()) if self.shared.failover.contains(at) => {}
                Ok(()) => status.listening.push(*at),
                Err(why) => status
                    .problems
                    .push(format!("cannot listen on {at}: {why}")),
            }
        }
        status
    }
}

impl DnsShared {
    fn listening(&self) -> MutexGuard<'_, BTreeMap<SocketAddr, Result<(), String>>> {
        self.listening
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn clients(&self) -> MutexGuard<'_, AllowedClients> {
        self.clients.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Handles a DNS message from `client`. This function is used for all listen addresses and for
    /// both UDP and TCP.
    fn receive(&self, packet: &[u8], client: IpAddr, transport: DnsTransport) -> QueryAction {
        let inside = self.clients().contains(client);
        if inside {
            self.handler.begin(packet, client, transport)
        } else {
            self.handler.refuse(packet)
        }
    }

    /// Updates the DNS records and the list of allowed clients whenever the cluster's objects
    /// change. If the `cluster` channel closes, the server keeps using the last state that it
    /// received.
    async fn watch_cluster(self: Arc<Self>, mut cluster: watch::Receiver<ClusterState>) {
        loop {
            let now = cluster.borrow_and_update().clone();
            if now.synced {
                self.clients().set_nodes(&now.cluster.nodes);
                let names = &self.handler.names;
                let mut names = names.write().unwrap_or_else(PoisonError::into_inner);
                names.update(&now.cluster);
            }
            if cluster.changed().await.is_err() {
                return;
            }
        }
    }

    /// Periodically probes for forwarding loops and re-reads the `resolv.conf` file, if one is
    /// configured.
    async fn monitor_upstreams(self: Arc<Self>, upstreams: Upstreams) {
        let forwarder = &self.handler.forwarder;
        loop {
            forwarder.probe().await;
            sleep(UPSTREAM_CHECK_INTERVAL).await;
            if let Upstreams::File(file) = &upstreams {
                forwarder.reload(file);
            }
        }
    }

    /// Serves DNS over UDP and TCP on `address`. After any error, binds new sockets to the address.
    async fn listen(self: Arc<Self>, address: SocketAddr) {
        loop {
            let error = match bind_sockets(address) {
                Ok((datagrams, streams)) => {
                    self.listening().insert(address, Ok(()));
                    tokio::select! {
                        error = self.serve_udp(datagrams) => error,
                        error = self.accept_tcp(&streams) => error,
                    }
                }
                Err(error) => error,
            };
            self.listening().insert(address, Err(error.to_string()));
            sleep(BIND_RETRY_INTERVAL).await;
        }
    }

    async fn serve_udp(self: &Arc<Self>, socket: UdpSocket) -> io::Error {
        let socket = Arc::new(socket);
        let mut buffer = [0; MAX_QUERY_SIZE];
        loop {
            let (length, client) = match socket.recv_from(&mut buffer).await {
                Ok(received) => received,
                Err(error) => return error,
            };
            match self.receive(&buffer[..length], client.ip(), DnsTransport::Udp) {
                QueryAction::Ignore => {}
                QueryAction::Reply(answer) => send(&socket, &answer, client),
                QueryAction::Forward(mut pending) => {
                    let (own, socket) = (Arc::clone(self), Arc::clone(&socket));
                    tokio::spawn(async move {
                        if let Some(answer) = own.handler.finish(&mut pending).await {
                            send(&socket, &answer, client);
                        }
                    });
                }
            }
        }
    }

    async fn accept_tcp(self: &Arc<Self>, listener: &TcpListener) -> io::Error {
        loop {
            let (stream, client) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
                Err(error) => return error,
            };
            let slots = if self.clients().contains(client.ip()) {
                &self.connections
            } else {
                &self.external_connections
            };
            let Some(slot) = slots.try_acquire(client.ip()) else {
                self.handler.counters.count(Outcome::TooManyConnections);
                continue;
            };
            let own = Arc::clone(self);
            tokio::spawn(async move {
                let receive = |packet: &[u8]| own.receive(packet, client.ip(), DnsTransport::Tcp);
                serve_connection(stream, &own.handler, receive).await;
                drop(slot);
            });
        }
    }
}

/// Sends a UDP response without blocking, so that one unreachable client cannot delay other
/// clients. The response is dropped if it cannot be sent.
fn send(socket: &UdpSocket, response: &[u8], client: SocketAddr) {
    if let Err(error) = socket.try_send_to(response, client) {
        tracing::debug!(%client, "cannot send a DNS response: {error}");
    }
}

/// Binds a UDP socket and a TCP listener to `address`. Both use `IP_FREEBIND`, because the address
/// might not be assigned to an interface yet, or might be removed and added again.
fn bind_sockets(address: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    let socket = |kind: Type| {
        let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
        if address.is_ipv4() {
            socket.set_freebind_v4(true)?;
        } else {
            socket.set_freebind_v6(true)?;
            socket.set_only_v6(true)?;
        }
        Ok::<_, io::Error>(socket)
    };
    let datagrams = socket(Type::DGRAM)?;
    datagrams.bind(&address.into())?;
    let streams = socket(Type::STREAM)?;
    // Connections of a previous agent may still be closing.
    streams.set_reuse_address(true)?;
    streams.bind(&address.into())?;
    streams.listen(128)?;
    Ok((
        UdpSocket::from_std(datagrams.into())?,
        TcpListener::from_std(streams.into())?,
    ))
}
