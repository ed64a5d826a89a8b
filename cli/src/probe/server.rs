//! The probe server, which replies to every client with the server's name.

use std::convert::Infallible;
use std::io::{self, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::Context;

use super::{MIN_REQUEST_LEN, NONCE_LEN};

/// The timeout for sending the probe server's name to a TCP client.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay after `accept` or `recv` fails, for example when file descriptors run out.
const ERROR_BACKOFF: Duration = Duration::from_millis(50);

/// Runs the probe server until the process exits. The server listens on `port` for both TCP and
/// UDP, and replies to each client with `name`.
///
/// # Errors
/// Fails if the port cannot be bound.
pub(crate) fn serve(port: u16, name: &str) -> anyhow::Result<Infallible> {
    let taken = || format!("cannot listen on port {port}");
    let tcp = bind_wildcard(port, TcpListener::bind).with_context(taken)?;
    let udp = bind_wildcard(port, UdpSocket::bind).with_context(taken)?;
    let called = name.to_owned();
    thread::spawn(move || serve_udp(&udp, &called));
    loop {
        let Ok((mut client, _)) = tcp.accept() else {
            thread::sleep(ERROR_BACKOFF);
            continue;
        };
        // The name fits in the send buffer, so a slow client cannot block the loop.
        let _ = client.set_write_timeout(Some(WRITE_TIMEOUT));
        let _ = writeln!(client, "{name}");
    }
}

/// Binds to the dual-stack wildcard address, falling back to IPv4 if the kernel has no IPv6.
fn bind_wildcard<T>(port: u16, bind: impl Fn(SocketAddr) -> io::Result<T>) -> io::Result<T> {
    bind((Ipv6Addr::UNSPECIFIED, port).into())
        .or_else(|_| bind((Ipv4Addr::UNSPECIFIED, port).into()))
}

fn serve_udp(socket: &UdpSocket, name: &str) {
    let mut datagram = vec![0; usize::from(u16::MAX)];
    loop {
        match socket.recv_from(&mut datagram) {
            Ok((length, client)) if length >= MIN_REQUEST_LEN => {
                let name = name.bytes().take(MIN_REQUEST_LEN - NONCE_LEN);
                let answer: Vec<u8> = datagram[..NONCE_LEN].iter().copied().chain(name).collect();
                let _ = socket.send_to(&answer, client);
            }
            Ok(_) => {}
            // An ICMP error for an earlier reply.
            Err(_) => thread::sleep(ERROR_BACKOFF),
        }
    }
}
