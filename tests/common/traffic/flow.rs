//! A TCP and UDP [`Server`] that reports the client that it sees, and a client's [`Flow`].
//!
//! A message is the line `NUMBER LENGTH ...`, and padding up to that length. A request's line ends
//! with the length of the reply and a tag. A reply's ends with the server's name and the client's
//! address. The padding repeats `<qTAG>` or `<rTAG>`, so that a capture can identify any fragment.

use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use socket2::Socket;

use super::sockets::{WILDCARDS, listen, udp_receiver};
use super::{Server, Transport, bind, is_timeout, socket_address, wildcard};
use crate::common::Namespace;

/// The length of a small message. Any first line fits.
pub const SMALL: usize = 128;
/// How long a probe waits for its reply.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(300);

fn message(number: &str, length: usize, fields: &str, padding: &str) -> Vec<u8> {
    let mut text = format!("{number} {length} {fields}\n");
    text += &padding.repeat(length.div_ceil(padding.len()));
    text.truncate(length);
    text.into_bytes()
}

/// Reads a message. Returns the fields of its line, and its padding.
fn read_message(mut from: impl BufRead) -> io::Result<([String; 4], Vec<u8>)> {
    let mut line = String::new();
    from.read_line(&mut line)?;
    let [number, length, first, second] = line.split_whitespace().collect::<Vec<_>>()[..] else {
        return Err(ErrorKind::UnexpectedEof.into());
    };
    let total: usize = length.parse().map_err(io::Error::other)?;
    let mut padding = vec![0; total.saturating_sub(line.len())];
    from.read_exact(&mut padding)?;
    Ok(([number, length, first, second].map(str::to_owned), padding))
}

fn is_intact(padding: &[u8], unit: &str) -> bool {
    let expected = unit.repeat(padding.len() / unit.len() + 1);
    expected.as_bytes().starts_with(padding)
}

/// Reads a request, and returns the reply to it.
fn respond(request: impl BufRead, name: &str, client: SocketAddr) -> io::Result<Vec<u8>> {
    let ([number, _, length, tag], padding) = read_message(request)?;
    // The client reports a corrupted request, which must not look like a lost one.
    let tag = if is_intact(&padding, &format!("<q{tag}>")) {
        &tag
    } else {
        "corrupted"
    };
    let length = length.parse().map_err(io::Error::other)?;
    let fields = format!("{name} {client}");
    Ok(message(&number, length, &fields, &format!("<r{tag}>")))
}

/// Replies to requests until the connection ends, and returns the error that ended it.
pub fn serve_connection(mut client: &TcpStream, name: &str) -> io::Result<()> {
    client.set_nodelay(true)?;
    let (address, mut requests) = (client.peer_addr()?, BufReader::new(client));
    loop {
        client.write_all(&respond(&mut requests, name, address)?)?;
    }
}

impl Namespace {
    /// Serves TCP and UDP in both families on `ports`. The server reports `name`, a single word.
    pub fn serve(&self, name: &str, ports: &[u16]) -> Server {
        self.serve_at(name, WILDCARDS, ports)
    }

    /// Like [`serve`](Self::serve), but binds to `ips`.
    pub fn serve_at(&self, name: &str, ips: [IpAddr; 2], ports: &[u16]) -> Server {
        let mut server = Server::default();
        for address in (ports.iter()).flat_map(|port| ips.map(|ip| (ip, *port).into())) {
            let [tcp, udp] = [name, name].map(str::to_owned);
            server.add_tcp(listen(self, address), move |it| serve_connection(&it, &tcp));
            let socket = udp_receiver(self, address);
            server.add_udp(socket, move |it, client| respond(it, &udp, client));
        }
        server
    }

    /// Opens a flow from `source_port`, or from an ephemeral port if that is 0. Does not wait for
    /// the TCP handshake.
    pub fn flow(&self, transport: Transport, to: SocketAddr, source_port: u16) -> io::Result<Flow> {
        let socket = bind(self, transport, wildcard(to, source_port))?;
        // Socket load balancing leaves a socket with this option to DNAT.
        socket.set_reuse_address(false)?;
        let flow = Flow::connect(socket, transport, to)?;
        flow.socket.set_reuse_address(source_port != 0)?;
        Ok(flow)
    }

    /// Returns whether a [`Server`] replies on a new flow.
    pub fn gets_reply(&self, transport: Transport, to: &str, port: u16) -> bool {
        let flow = self.flow(transport, socket_address(to, port), 0);
        flow.is_ok_and(|mut it| it.responder().is_some())
    }

    /// Opens `count` TCP connections to a [`Server`], one after another. Each must get a reply.
    pub fn connections(&self, to: &str, port: u16, count: usize) -> Vec<Flow> {
        let connect = |n| {
            let flow = self.flow(Transport::Tcp, socket_address(to, port), 0);
            let mut flow = flow.expect("a route");
            assert!(flow.responder().is_some(), "connection {n} to {to}");
            flow
        };
        (0..count).map(connect).collect()
    }
}

/// A server's reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The server's name.
    pub server: String,
    /// The client's address, as the server sees it.
    pub source: SocketAddr,
}

/// The client's end of a TCP connection or of a UDP flow.
pub struct Flow {
    pub socket: Socket,
    transport: Transport,
    /// The word in the padding of the flow's messages.
    pub tag: String,
    /// The total length of the replies so far, without duplicates.
    pub received: usize,
    /// The number of replies with the wrong padding.
    pub corrupted: usize,
    /// The numbers of the latest request and of the latest reply.
    number: u32,
    answered: u32,
}

impl Flow {
    /// Connects `socket`. Does not wait for the TCP handshake.
    fn connect(socket: Socket, transport: Transport, to: SocketAddr) -> io::Result<Self> {
        if transport == Transport::Tcp {
            socket.set_tcp_nodelay(true)?;
        }
        socket.set_nonblocking(true)?;
        match socket.connect(&to.into()) {
            Err(error) if error.raw_os_error() != Some(nix::libc::EINPROGRESS) => {
                return Err(error);
            }
            _ => socket.set_nonblocking(false)?,
        }
        Ok(Self {
            socket,
            transport,
            tag: "0".into(),
            received: 0,
            corrupted: 0,
            number: 0,
            answered: 0,
        })
    }

    /// Sends a request of `lengths[0]` bytes, and waits for a reply of `lengths[1]` bytes. A UDP
    /// request is repeated until the `timeout`.
    pub fn exchange(&mut self, lengths: [usize; 2], timeout: Duration) -> io::Result<Reply> {
        self.number += 1;
        if self.transport == Transport::Tcp {
            return self.attempt(lengths, timeout);
        }
        let deadline = Instant::now() + timeout;
        loop {
            match self.attempt(lengths, RETRANSMIT_INTERVAL.min(timeout)) {
                Err(error) if Instant::now() < deadline && is_loss(&error) => {}
                result => return result,
            }
        }
    }

    /// Sends a small request. Returns the name of the server that replies, if any does.
    pub fn responder(&mut self) -> Option<String> {
        Some(self.exchange([SMALL; 2], PROBE_TIMEOUT).ok()?.server)
    }

    /// Sends a new request, like [`exchange`](Self::exchange), but does not wait for the reply.
    pub fn send(&mut self, lengths: [usize; 2], timeout: Duration) -> io::Result<()> {
        self.number += 1;
        self.transmit(lengths, timeout)
    }

    /// Waits for the reply to the latest request.
    pub fn receive(&mut self, timeout: Duration) -> io::Result<Reply> {
        self.socket.set_read_timeout(Some(timeout))?;
        let mut replies = BufReader::with_capacity(1 << 16, &self.socket);
        loop {
            let ([number, length, server, source], padding) = read_message(&mut replies)?;
            let number: u32 = number.parse().map_err(io::Error::other)?;
            let is_intact = is_intact(&padding, &format!("<r{}>", self.tag));
            self.corrupted += usize::from(!is_intact);
            if number > self.answered {
                self.answered = number;
                self.received += length.parse::<usize>().map_err(io::Error::other)?;
            }
            if number == self.number {
                let source = source.parse().map_err(io::Error::other)?;
                let reply = is_intact.then_some(Reply { server, source });
                return reply.ok_or(ErrorKind::InvalidData.into());
            }
        }
    }

    /// Returns whether the TCP handshake has completed, or a reply has arrived.
    pub fn is_established(&self) -> bool {
        self.answered > 0 || self.transport == Transport::Tcp && self.socket.peer_addr().is_ok()
    }

    fn attempt(&mut self, lengths: [usize; 2], timeout: Duration) -> io::Result<Reply> {
        self.transmit(lengths, timeout)?;
        self.receive(timeout)
    }

    fn transmit(&self, [request, reply]: [usize; 2], timeout: Duration) -> io::Result<()> {
        let (number, tag, mut socket) = (self.number.to_string(), &self.tag, &self.socket);
        socket.set_write_timeout(Some(timeout))?;
        let (fields, padding) = (format!("{reply} {tag}"), format!("<q{tag}>"));
        socket.write_all(&message(&number, request, &fields, &padding))
    }
}

/// Returns whether a datagram timed out, or was lost to path MTU discovery.
fn is_loss(error: &io::Error) -> bool {
    is_timeout(error) || error.raw_os_error() == Some(nix::libc::EMSGSIZE)
}
