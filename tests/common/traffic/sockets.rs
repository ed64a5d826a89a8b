//! Sockets, and the threads that serve them.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::thread::{self, JoinHandle};

use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use rustix::net::{RecvFlags, recvfrom};
use socket2::{Domain, Socket, Type};

use crate::common::Namespace;

pub(super) const WILDCARDS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::UNSPECIFIED),
    IpAddr::V6(Ipv6Addr::UNSPECIFIED),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Tcp,
    Udp,
}

pub fn socket_address(ip: &str, port: u16) -> SocketAddr {
    SocketAddr::new(ip.parse().expect("an IP address"), port)
}

/// Returns the unspecified address in the family of `like`.
pub fn wildcard(like: SocketAddr, port: u16) -> SocketAddr {
    SocketAddr::new(WILDCARDS[usize::from(like.is_ipv6())], port)
}

/// Opens a socket for one family. Unless the port is 0, it is bound with `SO_REUSEADDR`.
pub fn bind(at: &Namespace, transport: Transport, address: SocketAddr) -> io::Result<Socket> {
    let kind = match transport {
        Transport::Tcp => Type::STREAM,
        Transport::Udp => Type::DGRAM,
    };
    at.enter(|| {
        let socket = Socket::new(Domain::for_address(address), kind, None)?;
        if address.is_ipv6() {
            socket.set_only_v6(true)?;
        }
        if address.port() != 0 {
            socket.set_reuse_address(true)?;
            socket.bind(&address.into())?;
        }
        Ok(socket)
    })
}

/// Binds a UDP socket whose buffer outlasts a stall of its reader.
pub(super) fn udp_receiver(at: &Namespace, address: SocketAddr) -> Socket {
    let socket = bind(at, Transport::Udp, address).expect("a free port");
    set_socket_recv_buffer_size_force(&socket, 16 << 20).expect("a buffer");
    socket
}

pub(super) fn listen(at: &Namespace, address: SocketAddr) -> Socket {
    let socket = bind(at, Transport::Tcp, address).expect("a free port");
    socket.listen(4096).expect("a listener");
    socket
}

/// Returns whether a call ended because of the socket's timeout, or of a signal.
pub fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

/// A server's sockets and their threads. Dropping it closes the ports, but not open connections.
#[derive(Default)]
pub struct Server(Vec<(Socket, JoinHandle<()>)>);

impl Server {
    /// Starts a TCP server in both families. Each connection gets a thread that runs `serve`.
    pub fn tcp<T: Send + 'static>(
        at: &Namespace,
        port: u16,
        serve: impl FnOnce(TcpStream) -> T + Clone + Send + 'static,
    ) -> Self {
        let mut server = Self::default();
        for ip in WILDCARDS {
            server.add_tcp(listen(at, (ip, port).into()), serve.clone());
        }
        server
    }

    pub(super) fn add_tcp<T: Send + 'static>(
        &mut self,
        socket: Socket,
        serve: impl FnOnce(TcpStream) -> T + Clone + Send + 'static,
    ) {
        self.add(socket, move |socket| {
            for client in TcpListener::from(socket).incoming().map_while(Result::ok) {
                let serve = serve.clone();
                thread::spawn(|| serve(client));
            }
        });
    }

    /// Replies to each datagram with the result of `respond`, unless that fails.
    pub(super) fn add_udp(
        &mut self,
        socket: Socket,
        respond: impl Fn(&[u8], SocketAddr) -> io::Result<Vec<u8>> + Send + 'static,
    ) {
        self.add(socket, move |socket| {
            let mut buffer = vec![0; 1 << 16];
            // After shutdown(2) there is no address, and `UdpSocket::recv_from` can panic.
            while let Ok((length, _, Some(client))) =
                recvfrom(&socket, &mut buffer[..], RecvFlags::empty())
                && let Ok(client) = SocketAddr::try_from(client)
            {
                let reply = respond(&buffer[..length], client);
                let _ = reply.and_then(|it| socket.send_to(&it, &client.into()));
            }
        });
    }

    fn add(&mut self, socket: Socket, serve: impl FnOnce(Socket) + Send + 'static) {
        let copy = socket.try_clone().expect("a descriptor");
        self.0.push((socket, thread::spawn(|| serve(copy))));
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        for (socket, thread) in self.0.drain(..) {
            // This ends the blocked accept(2) or recvfrom(2).
            let _ = socket.shutdown(Shutdown::Both);
            let _ = thread.join();
        }
    }
}
