//! Sends a pod's query to a server of the cluster's DNS, with the pod's packet mark.
//!
//! A pod's UDP queries to one server share a socket, so they cost one conntrack entry. No other pod
//! can spoof the server's address, so the port need not vary.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::net::{TcpSocket, UdpSocket};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use viaduct_ir::DnsClient;

use crate::exchange::DnsTransport;
use crate::framing::{read_message, write_message};
use crate::service::lock;

/// The time that a server gets to respond. The client retransmits, so the proxy does not.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A pod's packet mark, and a server.
type Path = (u32, SocketAddr);
/// The queries that wait for a response, by the ID with which they were sent.
type Waiting = Mutex<HashMap<[u8; 2], oneshot::Sender<Vec<u8>>>>;

#[derive(Default)]
pub(super) struct Relays(Mutex<HashMap<Path, Arc<UdpRelay>>>);

struct UdpRelay {
    socket: Arc<UdpSocket>,
    waiting: Arc<Waiting>,
    receiver: JoinHandle<()>,
}

impl Relays {
    /// Closes the sockets that none of `clients` needs.
    pub(super) fn retain(&self, clients: &[Arc<DnsClient>]) {
        lock(&self.0).retain(|&(mark, server), _| {
            let client = clients.iter().find(|it| it.mark == mark);
            client.is_some_and(|it| it.servers.iter().any(|it| it.address == server))
        });
    }

    /// Returns the response to `query`, which has at least a header.
    pub(super) async fn exchange(
        &self,
        path: Path,
        transport: DnsTransport,
        query: &[u8],
    ) -> io::Result<Vec<u8>> {
        let exchange = async {
            if transport == DnsTransport::Tcp {
                return exchange_tcp(path, query).await;
            }
            let known = lock(&self.0).get(&path).cloned();
            if let Some(relay) = known
                && let Ok(response) = relay.exchange(query).await
            {
                return Ok(response);
            }
            let relay = Arc::new(UdpRelay::open(path)?);
            lock(&self.0).insert(path, Arc::clone(&relay));
            relay.exchange(query).await
        };
        timeout(TIMEOUT, exchange).await?
    }
}

fn marked_socket((mark, server): Path, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(server), kind.nonblocking(), None)?;
    socket.set_mark(mark)?;
    Ok(socket)
}

async fn exchange_tcp(path: Path, query: &[u8]) -> io::Result<Vec<u8>> {
    let socket = marked_socket(path, Type::STREAM)?;
    // With TIME_WAIT, one pod could use up the ports of all.
    socket.set_linger(Some(Duration::ZERO))?;
    let socket = TcpSocket::from_std_stream(socket.into());
    let mut stream = socket.connect(path.1).await?;
    write_message(&mut stream, query).await?;
    read_message(&mut stream, u16::MAX.into()).await
}

impl UdpRelay {
    fn open(path: Path) -> io::Result<Self> {
        let socket = marked_socket(path, Type::DGRAM)?;
        socket.connect(&path.1.into())?;
        let socket = Arc::new(UdpSocket::from_std(socket.into())?);
        let waiting = Arc::default();
        Ok(Self {
            receiver: tokio::spawn(dispatch(Arc::clone(&socket), Arc::clone(&waiting))),
            socket,
            waiting,
        })
    }

    /// Fails only if the query cannot be sent.
    async fn exchange(&self, query: &[u8]) -> io::Result<Vec<u8>> {
        let (sender, response) = oneshot::channel();
        let mut id: [u8; 2] = rand::random();
        {
            let mut waiting = lock(&self.waiting);
            waiting.retain(|_, it| !it.is_closed());
            while waiting.contains_key(&id) {
                id = rand::random();
            }
            waiting.insert(id, sender);
        }
        self.socket.send(&[&id, &query[2..]].concat()).await?;
        let mut response = response.await.map_err(io::Error::other)?;
        response[..2].copy_from_slice(&query[..2]);
        Ok(response)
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
            && let Some(query) = lock(&waiting).remove(id)
        {
            let _ = query.send(buffer.clone());
        }
    }
}
