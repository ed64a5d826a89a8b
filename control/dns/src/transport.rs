//! Sends a query to one upstream server: over UDP, then without EDNS or over TCP if necessary.
//!
//! Each query has a random ID and its own connected socket, for which the kernel picks a random
//! source port (RFC 5452, section 9.2).

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hickory_proto::op::{Edns, Message, MessageType, OpCode, ResponseCode};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::counters::Outcome;
use crate::decode::{Received, UpstreamResponse, parse_response};
use crate::framing::{read_message, write_message};
use crate::query::{MAX_UDP_PAYLOAD, QueryResult, UpstreamQuery};

/// The delay before each of the two retransmissions of a UDP query.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(700);
/// The timeout for a query over TCP, including the handshake.
const TCP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long queries to an upstream server omit EDNS after that server has rejected or dropped a
/// query that used EDNS.
const NO_EDNS_PERIOD: Duration = Duration::from_secs(60);
/// The maximum size of a UDP response to a query without EDNS, in bytes.
const PLAIN_UDP_PAYLOAD: u16 = 512;
/// The size of the buffer for a UDP response, in bytes. A larger response is cut.
const RECEIVE_BUFFER: usize = 4096;

/// A client for one upstream server.
pub(crate) struct UpstreamClient {
    pub(crate) address: SocketAddr,
    /// The time until which queries to this server omit EDNS. `None` if EDNS has never had to be
    /// disabled for this server.
    no_edns_until: Mutex<Option<Instant>>,
}

impl UpstreamClient {
    pub(crate) fn new(address: SocketAddr) -> Self {
        Self {
            address,
            no_edns_until: Mutex::new(None),
        }
    }

    /// Sends a query to the upstream server and returns the response, even if the response has an
    /// error code. `udp_timeout` is the time to wait for a response over UDP, including
    /// retransmissions.
    ///
    /// # Errors
    /// Fails if the server is unreachable, times out, or sends no complete response.
    pub(crate) async fn query(
        &self,
        query: &UpstreamQuery,
        udp_timeout: Duration,
    ) -> io::Result<QueryResult> {
        let no_edns_until = *self.no_edns_until();
        let edns = query.dnssec_ok || no_edns_until.is_none_or(|it| it <= Instant::now());
        let mut response = self.exchange(query, edns, udp_timeout).await?;
        if edns
            && rejects_edns(&response)
            && let Ok(plain) = self.exchange(query, false, udp_timeout).await
        {
            if plain.result.outcome == Outcome::Forwarded {
                self.suspend_edns();
            }
            response = plain;
        }
        // Extended response codes concern EDNS on this hop, and mean nothing to the client.
        if response.result.code.high() != 0 {
            return Ok(QueryResult::failure(Outcome::UpstreamFailed));
        }
        Ok(response.result)
    }

    /// Queries over UDP, and again over TCP if the response is truncated, oversized or malformed.
    async fn exchange(
        &self,
        query: &UpstreamQuery,
        edns: bool,
        udp_timeout: Duration,
    ) -> io::Result<UpstreamResponse> {
        let max_size = if edns {
            MAX_UDP_PAYLOAD
        } else {
            PLAIN_UDP_PAYLOAD
        };
        let (received, size) = self.exchange_udp(query, edns, udp_timeout).await?;
        let oversized = match received {
            Received::Response(response) if !response.result.truncated => {
                if size <= usize::from(max_size) {
                    return Ok(response);
                }
                Some(response)
            }
            _ => None,
        };
        let over_tcp = timeout(TCP_TIMEOUT, self.exchange_tcp(query, edns)).await;
        let over_tcp = over_tcp.unwrap_or_else(|elapsed| Err(elapsed.into()));
        // An oversized response that arrived whole is still usable if the server lacks TCP.
        over_tcp.or_else(|error| oversized.ok_or(error))
    }

    /// Sends the query over UDP. Returns the first response that matches the query, and the size of
    /// that response in bytes.
    async fn exchange_udp(
        &self,
        query: &UpstreamQuery,
        edns: bool,
        udp_timeout: Duration,
    ) -> io::Result<(Received, usize)> {
        let local = match self.address {
            SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
            SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
        };
        let socket = UdpSocket::bind(local).await?;
        socket.connect(self.address).await?;
        let id: u16 = rand::random();
        let remaining = udp_timeout.saturating_sub(2 * RETRANSMIT_INTERVAL);
        // Some servers and firewalls drop EDNS, so the last transmission omits it if it can.
        for (sends_edns, wait) in [
            (edns, RETRANSMIT_INTERVAL),
            (edns, RETRANSMIT_INTERVAL),
            (edns && query.dnssec_ok, remaining),
        ] {
            let packet = encode_query(query, id, sends_edns)?;
            socket.send(&packet).await?;
            let Ok(datagram) = timeout(wait, receive(&socket, id, query)).await else {
                continue;
            };
            let (received, size) = datagram?;
            if sends_edns != edns && matches!(&received, Received::Response(it) if !it.has_edns) {
                self.suspend_edns();
            }
            return Ok((received, size));
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    async fn exchange_tcp(
        &self,
        query: &UpstreamQuery,
        edns: bool,
    ) -> io::Result<UpstreamResponse> {
        let id: u16 = rand::random();
        let packet = encode_query(query, id, edns)?;
        let mut stream = TcpStream::connect(self.address).await?;
        write_message(&mut stream, &packet).await?;
        let packet = read_message(&mut stream, usize::from(u16::MAX)).await?;
        match parse_response(&packet, id, &query.question) {
            Received::Response(response) => Ok(response),
            Received::Unrelated | Received::Malformed => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    fn suspend_edns(&self) {
        *self.no_edns_until() = Some(Instant::now() + NO_EDNS_PERIOD);
    }

    fn no_edns_until(&self) -> MutexGuard<'_, Option<Instant>> {
        self.no_edns_until
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// Waits for a datagram that matches the query, and returns it with its size in bytes. Other
/// datagrams are ignored, so that a spoofed one cannot make the query fail.
async fn receive(
    socket: &UdpSocket,
    id: u16,
    query: &UpstreamQuery,
) -> io::Result<(Received, usize)> {
    loop {
        // A waiting query holds no buffer.
        socket.peek_from(&mut [0]).await?;
        let mut buffer = vec![0; RECEIVE_BUFFER];
        let size = socket.recv(&mut buffer).await?;
        match parse_response(&buffer[..size], id, &query.question) {
            Received::Unrelated => {}
            received => return Ok((received, size)),
        }
    }
}

/// Returns whether `response` suggests that the server does not support EDNS (RFC 6891, section 7).
fn rejects_edns(response: &UpstreamResponse) -> bool {
    match response.result.code {
        ResponseCode::FormErr | ResponseCode::NotImp => true,
        ResponseCode::ServFail => !response.has_edns,
        code => code.high() != 0,
    }
}

fn encode_query(query: &UpstreamQuery, id: u16, edns: bool) -> io::Result<Vec<u8>> {
    let mut message = Message::new(id, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    // The response is cached for all clients, so it needs the AD bit (RFC 6840, section 5.7).
    message.metadata.authentic_data = true;
    message.metadata.checking_disabled = query.checking_disabled;
    message.add_query(query.question.clone());
    if edns {
        let mut opt = Edns::new();
        opt.set_max_payload(MAX_UDP_PAYLOAD);
        opt.set_dnssec_ok(query.dnssec_ok);
        message.set_edns(opt);
    }
    message.to_vec().map_err(io::Error::other)
}
