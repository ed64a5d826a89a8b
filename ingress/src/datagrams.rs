//! Datagrams of UDPRoutes: a client has an endpoint for as long as one of both says something.
//!
//! They pass through this process, since the kernel's translation of services knows neither weights nor several services for one port, and
//! this process has no right to change it.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nix::libc::in6_pktinfo;
use nix::sys::socket::sockopt::Ipv6RecvPacketInfo;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
};
use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::Shared;
use crate::backend::Turn;

/// How often a session checks whether it is idle, and whether its endpoint is still there.
const LOOK: Duration = Duration::from_secs(2);
/// The longest datagram, in bytes.
const LONGEST: usize = 1 << 16;
/// How much may wait at a port, in bytes.
const BUFFER: usize = 1 << 20;
/// So many datagrams of an endpoint are passed on in a row.
const TOGETHER: usize = 64;
/// A port may have this part of all places.
const PART: usize = 4;
/// How long to wait when nothing can be received.
const BACK_OFF: Duration = Duration::from_millis(100);

thread_local! {
    /// For what endpoints say, so that not each of them needs so much room.
    static SAID: RefCell<Vec<u8>> = RefCell::new(vec![0; LONGEST]);
}

/// Takes a UDP port of all addresses, of both families where there is IPv6.
///
/// # Errors
/// When it is somebody else's, or may not be used.
pub(crate) fn bind(port: u16) -> io::Result<UdpSocket> {
    let at = |address: SocketAddr| {
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
        if address.is_ipv6() {
            socket.set_only_v6(false)?;
            // Answers have to come from the address that a client has asked.
            setsockopt(&socket, Ipv6RecvPacketInfo, &true)?;
        }
        // The kernel may allow less.
        let _ = socket.set_recv_buffer_size(BUFFER);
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

/// A client's address, and the one that it has asked, if the kernel says it.
type Pair = (SocketAddr, Option<[u8; 16]>);

/// A port, and who may use it.
struct Door {
    shared: Arc<Shared>,
    port: u16,
    socket: UdpSocket,
}

/// A client and its endpoint.
struct Session {
    pair: Pair,
    /// How the kernel is told where answers come from.
    from: Option<in6_pktinfo>,
    endpoint: UdpSocket,
    turn: Turn,
    began: Instant,
    /// When one of them has said something last, in milliseconds after the beginning.
    heard: AtomicU64,
    _place: OwnedSemaphorePermit,
}

/// Serves the clients of a port for as long as this is polled. `places` are those of all ports, `most` of which there are.
pub(crate) async fn serve(
    shared: Arc<Shared>,
    (places, most): (Arc<Semaphore>, usize),
    port: u16,
    socket: UdpSocket,
) {
    let door = Arc::new(Door {
        shared,
        port,
        socket,
    });
    let mut sessions = HashMap::<Pair, Arc<Session>>::new();
    let mut answering = JoinSet::new();
    let mut datagram = vec![0; LONGEST];
    loop {
        let received = tokio::select! {
            // First, so that nobody is passed on to an endpoint that has gone.
            biased;
            Some(ended) = answering.join_next(), if !answering.is_empty() => {
                if let Ok(pair) = ended {
                    sessions.remove(&pair);
                }
                continue;
            }
            received = door.receive(&mut datagram) => received,
        };
        let Ok((length, pair, from)) = received else {
            sleep(BACK_OFF).await;
            continue;
        };
        if !sessions.contains_key(&pair) && sessions.len() < most.div_ceil(PART) {
            let place = Arc::clone(&places).try_acquire_owned().ok();
            let session = match place {
                Some(place) => door.welcome(pair, from, place).await,
                None => None,
            };
            if let Some(session) = session {
                let session = Arc::new(session);
                sessions.insert(pair, Arc::clone(&session));
                answering.spawn(Arc::clone(&door).answer(session));
            }
        }
        let sent = sessions.get(&pair).is_some_and(|session| {
            session.note();
            session.endpoint.try_send(&datagram[..length]).is_ok()
        });
        if !sent {
            door.shared.metrics.lost_datagrams.inc();
        }
    }
}

impl Session {
    fn clock(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn note(&self) {
        self.heard.store(self.clock(), Ordering::Relaxed);
    }

    fn is_idle(&self, limit: Duration) -> bool {
        let silent = self
            .clock()
            .saturating_sub(self.heard.load(Ordering::Relaxed));
        u128::from(silent) >= limit.as_millis()
    }
}

impl Door {
    /// The next datagram: its length, whose it is, and how the kernel is told where the answer comes from.
    async fn receive(&self, datagram: &mut [u8]) -> io::Result<(usize, Pair, Option<in6_pktinfo>)> {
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
            let asked = from.map(|it| it.ipi6_addr.s6_addr);
            io::Result::Ok((read.bytes, (client, asked), from))
        };
        self.socket.async_io(Interest::READABLE, read).await
    }

    /// Gives a new client an endpoint, if there is one.
    async fn welcome(
        &self,
        pair: Pair,
        mut from: Option<in6_pktinfo>,
        place: OwnedSemaphorePermit,
    ) -> Option<Session> {
        let turn = {
            let table = self.shared.table.load();
            let rule = table.datagrams.get(&self.port)?.find_for_name("")?;
            let backends = &rule.action.backends;
            let backend = backends.at(backends.choose()?)?.backend.as_ref()?;
            backend.choose(&[])?
        };
        let any: SocketAddr = if turn.0.at.is_ipv4() {
            (Ipv4Addr::UNSPECIFIED, 0).into()
        } else {
            (Ipv6Addr::UNSPECIFIED, 0).into()
        };
        let endpoint = UdpSocket::bind(any).await.ok()?;
        endpoint.connect(turn.0.at).await.ok()?;
        // It is, but the runtime has to learn of it.
        endpoint.writable().await.ok()?;
        if let Some(from) = &mut from {
            // The route decides on the interface.
            from.ipi6_ifindex = 0;
        }
        Some(Session {
            pair,
            from,
            endpoint,
            turn,
            began: Instant::now(),
            heard: AtomicU64::new(0),
            _place: place,
        })
    }

    /// Passes on what an endpoint says, until both are silent or it has gone.
    async fn answer(self: Arc<Self>, session: Arc<Session>) -> Pair {
        let mut look = interval(LOOK);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                ready = session.endpoint.readable() => {
                    if ready.and_then(|()| self.relay(&session)).is_err() {
                        // Nobody listens there.
                        session.turn.0.failed();
                        break;
                    }
                }
                _ = look.tick() => {
                    let limit = self.shared.options.client_timeout;
                    if session.is_idle(limit) || !self.leads_to(session.turn.0.at) {
                        break;
                    }
                }
            }
        }
        session.pair
    }

    /// Passes on what an endpoint has said.
    fn relay(&self, session: &Session) -> io::Result<()> {
        SAID.with_borrow_mut(|said| {
            for _ in 0..TOGETHER {
                let length = match session.endpoint.try_recv(said) {
                    Ok(length) => length,
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                    Err(error) => return Err(error),
                };
                session.note();
                if self.send(session, &said[..length]).is_err() {
                    self.shared.metrics.lost_datagrams.inc();
                }
            }
            Ok(())
        })
    }

    fn send(&self, session: &Session, said: &[u8]) -> io::Result<()> {
        let from = session.from.as_ref().map(ControlMessage::Ipv6PacketInfo);
        let to = SockaddrStorage::from(session.pair.0);
        let write = || {
            let (socket, flags) = (self.socket.as_raw_fd(), MsgFlags::empty());
            sendmsg(
                socket,
                &[IoSlice::new(said)],
                from.as_slice(),
                flags,
                Some(&to),
            )?;
            Ok(())
        };
        self.socket.try_io(Interest::WRITABLE, write)
    }

    /// Whether the port leads to an endpoint now.
    fn leads_to(&self, endpoint: SocketAddr) -> bool {
        let table = self.shared.table.load();
        let port = table.datagrams.get(&self.port);
        let rule = port.and_then(|it| it.find_for_name(""));
        let mut backends = rule.into_iter().flat_map(|it| it.action.backends.all());
        backends.any(|it| it.endpoints.iter().any(|it| it.at == endpoint))
    }
}

fn address(from: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = from.as_sockaddr_in().map(|it| SocketAddr::V4((*it).into()));
    v4.or_else(|| Some(SocketAddr::V6((*from.as_sockaddr_in6()?).into())))
}
