//! Opens the TCP connection to a peer.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::time::Duration;

use socket2::{Domain, Socket, TcpKeepalive, Type};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use crate::error::SessionError;
use crate::peer::Peer;

/// Sets a socket's TCP MD5 key for a remote address. The caller supplies it, because no library
/// wraps `TCP_MD5SIG` and this crate has no unsafe code.
pub type SetMd5Key = fn(BorrowedFd<'_>, IpAddr, &[u8]) -> io::Result<()>;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The idle time before TCP probes the peer. Nothing else detects its loss if the hold time is 0.
const TCP_KEEPALIVE: Duration = Duration::from_secs(120);
/// The kernel's `TCP_MD5SIG_MAXKEYLEN`.
const MAX_PASSWORD_LEN: usize = 80;

/// Connects to `peer`. A peer with a password never gets an unsigned connection.
pub(crate) async fn connect(peer: &Peer, set_key: SetMd5Key) -> Result<TcpStream, SessionError> {
    let failed = |what: &str, why| SessionError::transport(format!("cannot {what}: {why}"));
    let socket = open_socket(peer).map_err(|why| failed("open a socket", why))?;
    if let Some(source) = peer.source {
        let bound = socket.bind(SocketAddr::new(source, 0));
        bound.map_err(|why| failed(&format!("use the `source_address` {source}"), why))?;
    }
    if let Some(file) = &peer.password_file {
        let password = read_password(file)
            .map_err(|why| failed(&format!("read the password in {}", file.display()), why))?;
        set_key(socket.as_fd(), peer.address.ip(), &password)
            .map_err(|why| failed("set the password, which needs CONFIG_TCP_MD5SIG", why))?;
    }
    let text = match timeout(CONNECT_TIMEOUT, socket.connect(peer.address)).await {
        Ok(Ok(stream)) => return Ok(stream),
        Ok(Err(why)) if why.kind() == ErrorKind::ConnectionRefused => {
            "the peer refuses the connection: it does not listen for BGP"
        }
        Ok(Err(why)) if why.kind() == ErrorKind::HostUnreachable && hop_limit(peer) == 1 => {
            "the peer is unreachable: it is down, or behind a router without `ebgp_multihop`"
        }
        Ok(Err(why)) => return Err(failed("connect", why)),
        // TCP drops a segment with a wrong or missing signature in silence.
        Err(_) if peer.password_file.is_some() => {
            "the peer does not respond: the password is wrong, or the peer is unreachable"
        }
        Err(_) => "the peer does not respond: it is unreachable, or requires a password",
    };
    Err(SessionError::transport(text))
}

fn hop_limit(peer: &Peer) -> u32 {
    if peer.multihop || peer.is_internal() {
        255
    } else {
        1
    }
}

fn open_socket(peer: &Peer) -> io::Result<TcpSocket> {
    let socket = Socket::new(
        Domain::for_address(peer.address),
        Type::STREAM.nonblocking(),
        None,
    )?;
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(TCP_KEEPALIVE))?;
    match peer.address {
        SocketAddr::V4(_) => socket.set_ttl_v4(hop_limit(peer))?,
        SocketAddr::V6(_) => socket.set_unicast_hops_v6(hop_limit(peer))?,
    }
    Ok(TcpSocket::from_std_stream(socket.into()))
}

/// Reads a password without its line ending. An empty key would turn the signatures off.
fn read_password(file: &Path) -> io::Result<Vec<u8>> {
    let invalid = || io::Error::other(format!("it must have 1 to {MAX_PASSWORD_LEN} bytes"));
    let metadata = fs::metadata(file)?;
    if !metadata.is_file() || metadata.len() > 2 * MAX_PASSWORD_LEN as u64 {
        return Err(invalid());
    }
    let mut password = fs::read(file)?;
    while password.pop_if(|it| b"\r\n".contains(it)).is_some() {}
    let fits = (1..=MAX_PASSWORD_LEN).contains(&password.len());
    fits.then_some(password).ok_or_else(invalid)
}
