//! The DNS server: its options, its status and its connection limits.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hickory_proto::rr::Name;
use ipnet::IpNet;
use tokio::sync::watch;
use tokio::time::sleep;
use viaduct_kubernetes::ClusterState;

use crate::cache::CacheStats;
use crate::clients::AllowedClients;
use crate::counters::Outcome;
use crate::exchange::{DnsTransport, PendingQuery, QueryAction, QueryHandler};
use crate::hosts::{StaticHost, StaticHosts};
use crate::limits::{ClientLimiter, ClientSlot};
use crate::listener::{DnsHeartbeat, Listeners};
use crate::names::ClusterRecords;
use crate::service::DnsService;
use crate::stats::ResponseStats;
use crate::upstream::{DnsForwarder, StubZone, Upstreams};

/// The limits on TCP connections, as `(total, per client)`.
const CONNECTIONS: (usize, usize) = (512, 64);
/// The limits on TCP connections from clients outside the cluster, as `(total, per client)`. These
/// clients have their own limits so that they cannot use up the connections available to pods.
const EXTERNAL_CONNECTIONS: (usize, usize) = (64, 16);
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

/// A running DNS server, which stops when dropped. It has its own thread, so queries and the
/// agent's other work never block each other.
pub struct DnsServer {
    shared: Arc<DnsShared>,
    listeners: Listeners,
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
            failover,
        });
        let serving = Arc::clone(&shared);
        let background = async {
            tokio::spawn(Arc::clone(&serving).watch_cluster(cluster));
            serving.monitor_upstreams(upstreams).await;
        };
        let listeners = Listeners::start("dns", &shared, &listen, heartbeat, background)?;
        Ok(Self { shared, listeners })
    }

    pub(crate) fn handler(&self) -> Arc<QueryHandler> {
        Arc::clone(&self.shared.handler)
    }

    /// Sets this host's own IP addresses. The DNS server accepts queries from these addresses.
    pub fn set_local_addresses(&self, addresses: Vec<IpAddr>) {
        self.shared.clients().local = addresses;
    }

    /// Returns the addresses on which the server is serving local clients. The list is empty if the
    /// server's thread has exited.
    #[must_use]
    pub fn listening_addresses(&self) -> Vec<IpAddr> {
        self.listening().map(|at| at.ip()).collect()
    }

    fn listening(&self) -> impl Iterator<Item = SocketAddr> {
        let all = self.listeners.addresses().into_iter();
        all.filter(|at| !self.shared.failover.contains(at))
    }

    /// Returns the server's addresses, upstreams, problems and counters.
    #[must_use]
    pub fn status(&self) -> DnsServerStatus {
        let (upstreams, mut problems) = self.shared.handler.forwarder.status();
        problems.extend(self.listeners.problems());
        let responses = self.shared.handler.stats().clone();
        DnsServerStatus {
            listening: self.listening().collect(),
            upstreams,
            problems,
            counts: self.shared.handler.counters.read(),
            responses,
            cache: self.shared.handler.forwarder.cache_stats(),
        }
    }
}

impl DnsShared {
    fn clients(&self) -> MutexGuard<'_, AllowedClients> {
        self.clients.lock().unwrap_or_else(PoisonError::into_inner)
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
}

impl DnsService for DnsShared {
    type Pending = PendingQuery;

    fn receive(&self, packet: &[u8], client: SocketAddr, transport: DnsTransport) -> QueryAction {
        let client = client.ip();
        let inside = self.clients().contains(client);
        if inside {
            self.handler.begin(packet, client, transport)
        } else {
            self.handler.refuse(packet)
        }
    }

    async fn finish(&self, pending: &mut PendingQuery) -> Option<Vec<u8>> {
        self.handler.finish(pending).await
    }

    fn admit(&self, client: IpAddr) -> Option<ClientSlot> {
        let slots = if self.clients().contains(client) {
            &self.connections
        } else {
            &self.external_connections
        };
        let slot = slots.try_acquire(client);
        if slot.is_none() {
            self.handler.counters.count(Outcome::TooManyConnections);
        }
        slot
    }

    fn on_timeout(&self) {
        self.handler.counters.count(Outcome::SilentClient);
    }
}
