//! Sends a pod's query to a DNS server, with the pod's packet mark.
//!
//! A pod's UDP queries to a server of the cluster's DNS share a socket, so they cost one conntrack
//! entry. No other pod can spoof that server's address, so the port need not vary. For any other
//! server it does (RFC 5452, section 9.2): only a few concurrent queries share a socket.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use viaduct_ir::DnsProxyPlan;

use crate::limits::{ClientLimiter, ClientSlot};
use crate::service::lock;
use crate::udp::enlarge_buffer;

/// The time that a server gets to respond. The client retransmits, so the proxy does not.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The limit on a pod address's sockets to servers other than the cluster's DNS.
const MAX_SOCKETS: usize = 128;
/// The most queries that such a socket sends.
const QUERIES_PER_SOCKET: usize = 64;

/// A pod and a server.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Path {
    pub(super) source: IpAddr,
    pub(super) mark: u32,
    pub(super) server: SocketAddr,
    pub(super) is_cluster_dns: bool,
}

/// The queries that wait for a response, by the ID with which they were sent. An ID stays taken
/// until its query ends.
type Waiting = Mutex<HashMap<[u8; 2], Option<oneshot::Sender<Vec<u8>>>>>;

pub(super) struct Relays {
    lasting: Mutex<HashMap<Path, Arc<UdpRelay>>>,
    /// The sockets that close with their last query, each with its number of queries.
    transient: Mutex<HashMap<Path, (Weak<UdpRelay>, usize)>>,
    sockets: Arc<ClientLimiter>,
}

struct UdpRelay {
    socket: Arc<UdpSocket>,
    waiting: Arc<Waiting>,
    receiver: JoinHandle<()>,
    _slot: Option<ClientSlot>,
}

impl Relays {
    pub(super) fn new() -> Self {
        Self {
            lasting: Mutex::default(),
            transient: Mutex::default(),
            sockets: ClientLimiter::new(usize::MAX, MAX_SOCKETS),
        }
    }

    /// Closes the sockets that `plan` does not need.
    pub(super) fn retain(&self, plan: &DnsProxyPlan) {
        lock(&self.lasting).retain(|path, _| {
            plan.cluster_servers.contains(&path.server)
                && plan.clients.iter().any(|it| it.mark == path.mark)
        });
    }

    /// Returns the response to a UDP `query`, which has at least a header.
    pub(super) async fn exchange(&self, path: Path, query: &[u8]) -> io::Result<Vec<u8>> {
        if let Some(relay) = self.reuse(path)
            && let Ok(response) = relay.exchange(query).await
        {
            return response.ok_or_else(|| io::ErrorKind::TimedOut.into());
        }
        let response = self.open(path)?.exchange(query).await?;
        response.ok_or_else(|| io::ErrorKind::TimedOut.into())
    }

    fn reuse(&self, path: Path) -> Option<Arc<UdpRelay>> {
        if path.is_cluster_dns {
            return lock(&self.lasting).get(&path).cloned();
        }
        let mut transient = lock(&self.transient);
        let (relay, queries) = transient
            .get_mut(&path)
            .filter(|it| it.1 < QUERIES_PER_SOCKET)?;
        *queries += 1;
        relay.upgrade()
    }

    fn open(&self, path: Path) -> io::Result<Arc<UdpRelay>> {
        if path.is_cluster_dns {
            let relay = UdpRelay::open(path, None)?;
            enlarge_buffer(&relay.socket);
            lock(&self.lasting).insert(path, Arc::clone(&relay));
            return Ok(relay);
        }
        let slot = self.sockets.try_acquire(path.source);
        let relay = UdpRelay::open(path, Some(slot.ok_or(io::ErrorKind::QuotaExceeded)?))?;
        let mut transient = lock(&self.transient);
        transient.retain(|_, it| it.0.strong_count() > 0);
        transient.insert(path, (Arc::downgrade(&relay), 1));
        Ok(relay)
    }
}

fn marked_socket(path: Path, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(path.server), kind.nonblocking(), None)?;
    socket.set_mark(path.mark)?;
    Ok(socket)
}

pub(super) async fn connect(path: Path) -> io::Result<TcpStream> {
    let socket = marked_socket(path, Type::STREAM)?;
    // With TIME_WAIT, one pod could use up the ports of all.
    socket.set_linger(Some(Duration::ZERO))?;
    socket.set_tcp_nodelay(true)?;
    let socket = TcpSocket::from_std_stream(socket.into());
    timeout(TIMEOUT, socket.connect(path.server)).await?
}

impl UdpRelay {
    fn open(path: Path, slot: Option<ClientSlot>) -> io::Result<Arc<Self>> {
        let socket = marked_socket(path, Type::DGRAM)?;
        socket.connect(&path.server.into())?;
        let socket = Arc::new(UdpSocket::from_std(socket.into())?);
        let waiting = Arc::default();
        Ok(Arc::new(Self {
            receiver: tokio::spawn(dispatch(Arc::clone(&socket), Arc::clone(&waiting))),
            socket,
            waiting,
            _slot: slot,
        }))
    }

    /// Returns `None` after the timeout. Fails only if the query cannot be sent.
    async fn exchange(&self, query: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let (sender, response) = oneshot::channel();
        let mut id: [u8; 2] = rand::random();
        {
            let mut waiting = lock(&self.waiting);
            while waiting.contains_key(&id) {
                id = rand::random();
            }
            waiting.insert(id, Some(sender));
        }
        let exchange = async {
            self.socket.send(&[&id, &query[2..]].concat()).await?;
            let mut response: Vec<u8> = response.await.map_err(io::Error::other)?;
            response[..2].copy_from_slice(&query[..2]);
            io::Result::Ok(response)
        };
        let result = timeout(TIMEOUT, exchange).await;
        lock(&self.waiting).remove(&id);
        result.ok().transpose()
    }
}

impl Drop for UdpRelay {
    fn drop(&mut self) {
        self.receiver.abort();
    }
}

/// Passes each response to its query. An idle socket holds no buffer.
async fn dispatch(socket: Arc<UdpSocket>, waiting: Arc<Waiting>) {
    while socket.ready(Interest::READABLE).await.is_ok() {
        let mut buffer = Vec::with_capacity(u16::MAX.into());
        if socket.try_recv_buf(&mut buffer).is_ok()
            && let Some(id) = buffer.first_chunk::<2>()
            && let Some(query) = lock(&waiting).get_mut(id).and_then(Option::take)
        {
            let _ = query.send(buffer.clone());
        }
    }
}
