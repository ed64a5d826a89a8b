//! Serves DNS over UDP.
//!
//! A flood fills a socket's receive queue, and the kernel then drops every client's queries. So a
//! busy client gets a socket of its own. That socket is connected to the client's address and to
//! port 0, which matches any source port (`compute_score` in net/ipv4/udp.c).

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::net::sockopt::{set_socket_recv_buffer_size, set_socket_recv_buffer_size_force};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::exchange::{DnsTransport, MAX_QUERY_SIZE, QueryAction};
use crate::service::DnsService;

/// A client is busy if it sends this many queries within [`WINDOW`].
const BUSY_QUERIES: usize = 200;
const WINDOW: Duration = Duration::from_secs(1);
const MAX_CLIENT_SOCKETS: usize = 128;
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The room for a burst of all of a pod's pending queries or their responses, in bytes.
const RECEIVE_BUFFER: usize = 4 << 20;

/// Serves `socket` until it fails.
pub(crate) async fn serve(service: &Arc<impl DnsService>, socket: UdpSocket) -> io::Error {
    enlarge_buffer(&socket);
    let (shared, mut buffer) = (Arc::new(socket), [0; MAX_QUERY_SIZE]);
    let (mut queries, mut since) = (HashMap::<IpAddr, usize>::new(), Instant::now());
    let mut busy = JoinSet::new();
    loop {
        let (length, client) = match shared.recv_from(&mut buffer).await {
            Ok(received) => received,
            Err(error) => return error,
        };
        if since.elapsed() >= WINDOW {
            (queries, since) = (HashMap::new(), Instant::now());
            while busy.try_join_next().is_some() {}
        }
        let count = queries.entry(client.ip()).or_default();
        *count += 1;
        if *count == BUSY_QUERIES && busy.len() < MAX_CLIENT_SOCKETS {
            match client_socket(&shared, client.ip()) {
                Ok(own) => {
                    enlarge_buffer(&own);
                    busy.spawn(serve_client(Arc::clone(service), own, Arc::clone(&shared)));
                }
                Err(error) => tracing::debug!(%client, "cannot open a DNS socket: {error}"),
            }
        }
        respond(service, &shared, &buffer[..length], client);
    }
}

pub(crate) fn enlarge_buffer(socket: &UdpSocket) {
    // In a user namespace, `net.core.rmem_max` is the limit.
    let _ = set_socket_recv_buffer_size_force(socket, RECEIVE_BUFFER)
        .or_else(|_| set_socket_recv_buffer_size(socket, RECEIVE_BUFFER));
}

fn client_socket(shared: &UdpSocket, client: IpAddr) -> io::Result<UdpSocket> {
    let address = shared.local_addr()?;
    let socket = Socket::new(
        Domain::for_address(address),
        Type::DGRAM.nonblocking(),
        None,
    )?;
    // Unlike SO_REUSEADDR, this option admits no socket of another user.
    SockRef::from(shared).set_reuse_port(true)?;
    socket.set_reuse_port(true)?;
    socket.bind(&address.into())?;
    socket.connect(&SocketAddr::new(client, 0).into())?;
    UdpSocket::from_std(socket.into())
}

/// Responds through `shared`, because an ICMP error makes a connected socket's next call fail.
async fn serve_client(service: Arc<impl DnsService>, own: UdpSocket, shared: Arc<UdpSocket>) {
    let mut buffer = [0; MAX_QUERY_SIZE];
    while let Ok(received) = timeout(IDLE_TIMEOUT, own.recv_from(&mut buffer)).await {
        if let Ok((length, client)) = received {
            respond(&service, &shared, &buffer[..length], client);
        }
    }
}

fn respond(
    service: &Arc<impl DnsService>,
    socket: &Arc<UdpSocket>,
    query: &[u8],
    client: SocketAddr,
) {
    match service.receive(query, client, DnsTransport::Udp) {
        QueryAction::Ignore => {}
        QueryAction::Reply(answer) => send(socket, &answer, client),
        QueryAction::Forward(mut pending) => {
            let (service, socket) = (Arc::clone(service), Arc::clone(socket));
            tokio::spawn(async move {
                if let Some(answer) = service.finish(&mut pending).await {
                    send(&socket, &answer, client);
                }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::ClientSlot;

    struct Echo;

    impl DnsService for Echo {
        type Pending = ();

        fn receive(&self, packet: &[u8], _: SocketAddr, _: DnsTransport) -> QueryAction<()> {
            QueryAction::Reply(packet.to_vec())
        }

        async fn finish(&self, (): &mut ()) -> Option<Vec<u8>> {
            None
        }

        fn admit(&self, _: IpAddr) -> Option<ClientSlot> {
            None
        }
    }

    #[tokio::test]
    async fn flood_drops_no_query_of_another_client() {
        let bind = async |host: u8| {
            UdpSocket::bind(format!("127.0.0.{host}:0"))
                .await
                .expect("a socket")
        };
        let (server, busy, other) = (bind(1).await, bind(2).await, bind(3).await);
        let address = server.local_addr().expect("an address");
        tokio::spawn(async { serve(&Arc::new(Echo), server).await });
        let query = async |client: &UdpSocket| {
            client.send_to(b"query", address).await.expect("sent");
            timeout(Duration::from_secs(20), client.recv(&mut [0; 8]))
                .await
                .is_ok()
        };
        for _ in 0..10 * BUSY_QUERIES {
            assert!(query(&busy).await);
        }
        assert!(query(&other).await);
        // The server shares this thread, so it reads nothing during the flood.
        let flood = std::net::UdpSocket::bind("127.0.0.2:0").expect("a socket");
        for _ in 0..20_000 {
            flood.send_to(b"flood", address).expect("sent");
        }
        assert!(query(&other).await);
    }
}
