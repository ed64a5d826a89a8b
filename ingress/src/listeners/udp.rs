//! The UDP relay for UDPRoutes. A client's datagrams go to the same endpoint until both the client
//! and the endpoint have gone idle.
//!
//! Datagrams are relayed in user space because Service DNAT supports neither weights nor several
//! Services per port, and the proxy lacks the privileges to change it.

use std::cell::RefCell;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use nix::libc::in6_pktinfo;
use nix::sys::socket::sockopt::Ipv6RecvPacketInfo;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
};
use socket2::{Domain, Socket, Type};
use tokio::io::{Interest, Ready};
use tokio::net::UdpSocket;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::udp_sessions::{UdpSession, UdpSessionKey, UdpSessionTable};
use crate::ProxyShared;

/// The interval at which a UDP session checks whether it has gone idle and whether its endpoint has
/// been removed.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum datagram size, in bytes.
const MAX_DATAGRAM_SIZE: usize = 1 << 16;
/// The receive buffer size of a listening socket, in bytes.
const RECV_BUFFER_SIZE: usize = 1 << 20;
/// The maximum number of datagrams relayed from an endpoint per wakeup.
const BATCH_SIZE: usize = 64;
/// The divisor that gives the UDP session limit of one listening port. That limit is the session
/// limit for all ports divided by this number.
const PORT_SHARE_DIVISOR: usize = 4;
/// The delay after a failed receive.
const BACK_OFF: Duration = Duration::from_millis(100);

thread_local! {
    /// The buffer for replies from endpoints, shared so that sessions do not each need one.
    static SAID: RefCell<Vec<u8>> = RefCell::new(vec![0; MAX_DATAGRAM_SIZE]);
}

/// Binds a UDP port on all addresses, dual-stack if IPv6 is available.
///
/// # Errors
/// Fails if the port is in use or binding it is not permitted.
pub(crate) fn bind(port: u16) -> io::Result<UdpSocket> {
    let at = |address: SocketAddr| {
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
        if address.is_ipv6() {
            socket.set_only_v6(false)?;
            // Replies must come from the address that the client sent to.
            setsockopt(&socket, Ipv6RecvPacketInfo, &true)?;
        }
        // The kernel may cap the size.
        let _ = socket.set_recv_buffer_size(RECV_BUFFER_SIZE);
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        UdpSocket::from_std(socket.into())
    };
    match at((Ipv6Addr::UNSPECIFIED, port).into()) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            at((Ipv4Addr::UNSPECIFIED, port).into())
        }
        socket => socket,
    }
}

/// A listening UDP socket with the state needed to relay its datagrams.
struct UdpRelay {
    shared: Arc<ProxyShared>,
    port: u16,
    socket: UdpSocket,
}

/// Relays the datagrams of one port until the future is dropped. The semaphore `slots` limits the
/// number of sessions on all ports together, and `max_sessions` is the semaphore's capacity.
pub(crate) async fn serve(
    shared: Arc<ProxyShared>,
    (slots, max_sessions): (Arc<Semaphore>, usize),
    port: u16,
    socket: UdpSocket,
) {
    let relay = Arc::new(UdpRelay {
        shared,
        port,
        socket,
    });
    let mut sessions = UdpSessionTable::new(slots, max_sessions.div_ceil(PORT_SHARE_DIVISOR));
    let mut reply_tasks = JoinSet::new();
    let mut datagram = vec![0; MAX_DATAGRAM_SIZE];
    loop {
        let received = tokio::select! {
            // Remove ended sessions first, so that no datagram goes to a removed endpoint.
            biased;
            Some(ended) = reply_tasks.join_next_with_id(), if !reply_tasks.is_empty() => {
                if let Ok((task, pair)) = ended {
                    sessions.remove_finished(&pair, task);
                }
                continue;
            }
            received = relay.receive(&mut datagram) => received,
        };
        let Ok((length, pair, from)) = received else {
            sleep(BACK_OFF).await;
            continue;
        };
        if !sessions.contains(&pair)
            && let Some(slot) = sessions.acquire_slot()
            && let Some(session) = relay.open_session(pair, from).await
        {
            let session = Arc::new(session);
            let task = reply_tasks.spawn(Arc::clone(&relay).run_session(Arc::clone(&session)));
            sessions.add(session, task, slot);
        }
        if !sessions.send(&pair, &datagram[..length]) {
            relay.shared.metrics.lost_datagrams.inc();
        }
    }
}

impl UdpRelay {
    /// Receives a datagram. Returns its length, its session key, and the `IPV6_PKTINFO` that sets
    /// the source address of replies.
    async fn receive(
        &self,
        datagram: &mut [u8],
    ) -> io::Result<(usize, UdpSessionKey, Option<in6_pktinfo>)> {
        let read = || {
            let mut space = nix::cmsg_space!(in6_pktinfo);
            let (socket, flags) = (self.socket.as_raw_fd(), MsgFlags::empty());
            let mut parts = [IoSliceMut::new(datagram)];
            let read = recvmsg::<SockaddrStorage>(socket, &mut parts, Some(&mut space), flags)?;
            let client = read.address.and_then(|it| address(&it));
            let client = client.ok_or(io::ErrorKind::InvalidData)?;
            let from = read.cmsgs()?.find_map(|it| match it {
                ControlMessageOwned::Ipv6PacketInfo(info) => Some(info),
                _ => None,
            });
            let destination = from.map(|it| it.ipi6_addr.s6_addr);
            io::Result::Ok((read.bytes, (client, destination), from))
        };
        self.socket.async_io(Interest::READABLE, read).await
    }

    /// Picks an endpoint for a new client and connects a UDP socket to that endpoint. Returns
    /// `None` if either step fails.
    async fn open_session(
        &self,
        key: UdpSessionKey,
        mut from: Option<in6_pktinfo>,
    ) -> Option<UdpSession> {
        let lease = {
            let table = self.shared.table.load();
            let rule = table.udp_ports.get(&self.port)?.find_by_sni("")?;
            let backends = &rule.action.backends;
            let backend = backends.get(backends.choose()?)?.backend.as_ref()?;
            backend.choose(&[])?
        };
        let any: SocketAddr = if lease.0.address.is_ipv4() {
            (Ipv4Addr::UNSPECIFIED, 0).into()
        } else {
            (Ipv6Addr::UNSPECIFIED, 0).into()
        };
        let endpoint = UdpSocket::bind(any).await.ok()?;
        endpoint.connect(lease.0.address).await.ok()?;
        // The socket is writable already, but `try_send` fails until tokio has seen that.
        endpoint.writable().await.ok()?;
        if let Some(from) = &mut from {
            // Let the routing table choose the output interface.
            from.ipi6_ifindex = 0;
        }
        Some(UdpSession::new(key, from, endpoint, lease))
    }

    /// Relays an endpoint's replies until the session is idle or the endpoint fails or is removed.
    /// Returns the session's key.
    async fn run_session(self: Arc<Self>, session: Arc<UdpSession>) -> UdpSessionKey {
        let mut check = interval(CHECK_INTERVAL);
        check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                // An ICMP error does not make a socket readable.
                ready = session.endpoint.ready(Interest::READABLE | Interest::ERROR) => {
                    let relayed = ready.and_then(|it| self.relay(&session).map(|()| it));
                    if relayed.map_or(true, Ready::is_error) {
                        // Nothing listens on the endpoint's port.
                        session.lease.0.mark_failed();
                        break;
                    }
                }
                _ = check.tick() => {
                    let limit = self.shared.options.client_timeout;
                    if session.is_idle(limit) || !self.routes_to(session.lease.0.address) {
                        break;
                    }
                }
            }
        }
        session.key
    }

    /// Forwards a batch of pending datagrams from the endpoint to the client.
    fn relay(&self, session: &UdpSession) -> io::Result<()> {
        SAID.with_borrow_mut(|buffer| {
            for _ in 0..BATCH_SIZE {
                let length = match session.endpoint.try_recv(buffer) {
                    Ok(length) => length,
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                    Err(error) => return Err(error),
                };
                session.record_reply();
                if self.send(session, &buffer[..length]).is_err() {
                    self.shared.metrics.lost_datagrams.inc();
                }
            }
            Ok(())
        })
    }

    fn send(&self, session: &UdpSession, payload: &[u8]) -> io::Result<()> {
        let from = session
            .reply_source
            .as_ref()
            .map(ControlMessage::Ipv6PacketInfo);
        let to = SockaddrStorage::from(session.key.0);
        let write = || {
            let (socket, flags) = (self.socket.as_raw_fd(), MsgFlags::empty());
            sendmsg(
                socket,
                &[IoSlice::new(payload)],
                from.as_slice(),
                flags,
                Some(&to),
            )?;
            Ok(())
        };
        self.socket.try_io(Interest::WRITABLE, write)
    }

    /// Returns whether the current routing table still maps this port to `endpoint`.
    fn routes_to(&self, endpoint: SocketAddr) -> bool {
        let table = self.shared.table.load();
        let port = table.udp_ports.get(&self.port);
        let rule = port.and_then(|it| it.find_by_sni(""));
        let mut backends = rule.into_iter().flat_map(|it| it.action.backends.all());
        backends.any(|it| it.endpoints.iter().any(|it| it.address == endpoint))
    }
}

fn address(from: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = from.as_sockaddr_in().map(|it| SocketAddr::V4((*it).into()));
    v4.or_else(|| Some(SocketAddr::V6((*from.as_sockaddr_in6()?).into())))
}
