//! The ARP and NDP responder for one interface, built on `AF_PACKET` sockets.

use std::collections::BTreeSet;
use std::future::pending;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{LinkAddr, bind};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, interval, sleep_until};

use super::schedule::{AnnouncementSchedule, AnnouncerRoles};
use crate::packets::{
    Mac, announcements, build_reply, parse_frame, probe, set_source, stop_notice,
};

/// The EtherType of ARP.
const ARP: u16 = 0x0806;
const IPV6: u16 = 0x86dd;
/// The type of Ethernet interfaces (`ARPHRD_ETHER` in if_arp.h).
const ETHERNET: u16 = 1;
/// The size of the receive buffer in bytes. It is larger than any ARP or NDP frame that the
/// announcer handles.
const BUFFER_LEN: usize = 2048;
/// How long a stopping agent keeps answering ARP and NDP requests after it first notifies other
/// nodes that it is stopping. The overlap ensures that no request goes unanswered before a standby
/// node takes over.
const STOP_OVERLAP: Duration = Duration::from_millis(100);
/// The interval between checks that the interface still has the same ifindex and MAC.
const LINK_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A classic BPF filter that drops VLAN-tagged frames, because they belong to another network. The
/// offset `-0x1000 + 48` in the filter is `SKF_AD_VLAN_TAG_PRESENT` (linux/filter.h).
const FILTER_ARP: [SockFilter; 4] = [
    SockFilter::new(0x20, 0, 0, 0xffff_f030), // ld vlan_tag_present
    SockFilter::new(0x15, 0, 1, 0),           // jeq 0
    SockFilter::new(0x06, 0, 0, 0xffff),      // ret all
    SockFilter::new(0x06, 0, 0, 0),           // ret nothing
];

/// A classic BPF filter that accepts untagged neighbour solicitations and advertisements: ICMPv6
/// types 135 and 136 with hop limit 255.
const FILTER_V6: [SockFilter; 11] = [
    SockFilter::new(0x20, 0, 0, 0xffff_f030), // ld vlan_tag_present
    SockFilter::new(0x15, 0, 8, 0),           // jeq 0
    SockFilter::new(0x30, 0, 0, 20),          // ldb next header
    SockFilter::new(0x15, 0, 6, 58),          // jeq 58
    SockFilter::new(0x30, 0, 0, 21),          // ldb hop limit
    SockFilter::new(0x15, 0, 4, 255),         // jeq 255
    SockFilter::new(0x30, 0, 0, 54),          // ldb type
    SockFilter::new(0x15, 1, 0, 135),         // jeq 135
    SockFilter::new(0x15, 0, 1, 136),         // jeq 136
    SockFilter::new(0x06, 0, 0, 0xffff),      // ret all
    SockFilter::new(0x06, 0, 0, 0),           // ret nothing
];

/// The sockets and announcement state for answering ARP and NDP on one interface.
pub(super) struct LinkResponder {
    name: String,
    identity: LinkIdentity,
    arp: UdpSocket,
    /// The NDP socket. `None` if the host has no IPv6.
    ndp: Option<UdpSocket>,
    schedule: AnnouncementSchedule,
}

/// The ifindex and MAC of an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LinkIdentity {
    index: u32,
    mac: Mac,
}

impl LinkResponder {
    /// Opens packet sockets on the interface `name`.
    ///
    /// # Errors
    /// Fails if the interface is missing, down or not Ethernet, or if `CAP_NET_RAW` is missing.
    pub(super) fn open(name: &str) -> io::Result<Self> {
        let (identity, address) = find_interface(name)?;
        Ok(Self {
            name: name.to_owned(),
            identity,
            arp: open_packet_socket(&address, ARP, &FILTER_ARP)?,
            ndp: open_packet_socket(&address, IPV6, &FILTER_V6).ok(),
            schedule: AnnouncementSchedule::new(identity.index, identity.mac),
        })
    }

    /// Announces the IPs in `wanted` and answers ARP and NDP requests for them. When the sender of
    /// the `wanted` channel is dropped, this function asks other nodes to answer in this node's
    /// place, and returns.
    ///
    /// # Errors
    /// Fails if the interface becomes unusable, or if its ifindex or MAC changes.
    pub(super) async fn serve(
        &mut self,
        wanted: &mut watch::Receiver<AnnouncerRoles>,
        adopted: &watch::Sender<BTreeSet<IpAddr>>,
    ) -> io::Result<()> {
        let mut look = interval(LINK_CHECK_INTERVAL);
        self.schedule
            .set(&wanted.borrow_and_update(), Instant::now());
        let mut stop_at: Option<Instant> = None;
        let (mut arp, mut ndp) = ([0; BUFFER_LEN], [0; BUFFER_LEN]);
        loop {
            if *adopted.borrow() != self.schedule.adopted {
                adopted.send_replace(self.schedule.adopted.clone());
            }
            tokio::select! {
                changed = wanted.changed(), if stop_at.is_none() => {
                    if changed.is_ok() {
                        self.schedule.set(&wanted.borrow_and_update(), Instant::now());
                    } else {
                        self.send_stop_notices().await;
                        stop_at = Some(Instant::now() + STOP_OVERLAP);
                    }
                }
                () = until(stop_at) => {
                    // The first notice might have been lost.
                    self.send_stop_notices().await;
                    return Ok(());
                }
                read = self.arp.recv(&mut arp) => self.handle_frame(arp.get(..read?)).await,
                read = receive(self.ndp.as_ref(), &mut ndp) => self.handle_frame(ndp.get(..read?)).await,
                () = until(self.schedule.next_deadline()), if stop_at.is_none() => {
                    for address in self.schedule.take_due(Instant::now()) {
                        for frame in announcements(address, self.identity.mac) {
                            self.send(address, &frame).await;
                        }
                    }
                }
                () = until(self.schedule.next_probe()) => self.send_probes().await?,
                _ = look.tick() => {
                    self.schedule.expire(Instant::now());
                    if find_interface(&self.name)?.0 != self.identity {
                        return Err(io::Error::other("the interface's index or MAC changed"));
                    }
                }
            }
        }
    }

    async fn handle_frame(&mut self, frame: Option<&[u8]>) {
        let Some(message) = frame.and_then(parse_frame) else {
            return;
        };
        let (now, own) = (Instant::now(), self.identity.mac);
        self.schedule.note_sender(message.sender_mac, now);
        if let Some(address) = message.requested_ip
            && let Some(mac) = self.schedule.resolve(address, now)
        {
            let mut frame = build_reply(&message, address, mac);
            // Switches must not learn another node's MAC on this node's port.
            set_source(&mut frame, own);
            self.send(address, &frame).await;
        }
        if let Some(address) = message.claimed_ip.filter(|_| message.sender_mac != own) {
            self.schedule.note_claim(address, now);
            if message.is_stopping && !(message.hands_over && self.schedule.adopt(address, now)) {
                self.schedule.note_stop(address, message.sender_mac, now);
            }
        }
    }

    async fn send_probes(&mut self) -> io::Result<()> {
        let own = getifaddrs()?.filter(|it| it.interface_name == self.name);
        let own = own.filter_map(|it| {
            let address = it.address?;
            let v4 = address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
            v4.or_else(|| address.as_sockaddr_in6().map(|it| it.ip().into()))
        });
        let own: Vec<_> = own.collect();
        for host in self.schedule.take_probes(Instant::now()) {
            if let Some(frame) = own
                .iter()
                .find_map(|it| probe((*it, self.identity.mac), host))
            {
                self.send(host.0, &frame).await;
            }
        }
        Ok(())
    }

    async fn send_stop_notices(&self) {
        for (address, hands_over) in self.schedule.stop_notices() {
            let frame = stop_notice(address, self.identity.mac, hands_over);
            self.send(address, &frame).await;
        }
    }

    /// Sends a frame, and treats a send error as ordinary packet loss. Ignoring the error is safe,
    /// because the code that receives frames detects a broken interface.
    async fn send(&self, address: IpAddr, frame: &[u8]) {
        let socket = match &self.ndp {
            Some(ndp) if address.is_ipv6() => ndp,
            _ => &self.arp,
        };
        if let Err(error) = socket.send(frame).await {
            tracing::debug!(%address, "cannot send an ARP or NDP packet: {error}");
        }
    }
}

/// Looks up the Ethernet interface `name`. Returns the interface's ifindex and MAC, and the
/// link-layer socket address to bind packet sockets to.
fn find_interface(name: &str) -> io::Result<(LinkIdentity, LinkAddr)> {
    let mut all = getifaddrs()?.filter(|it| it.interface_name == name);
    let address = all.find_map(|it| it.address?.as_link_addr().copied());
    let address = address.ok_or_else(|| io::Error::other("there is no such interface"))?;
    let mac = address.addr().filter(|_| address.hatype() == ETHERNET);
    let mac = mac.ok_or_else(|| io::Error::other("it is not an Ethernet interface"))?;
    let index = u32::try_from(address.ifindex()).map_err(io::Error::other)?;
    Ok((LinkIdentity { index, mac }, address))
}

/// Opens an `AF_PACKET` socket for the EtherType `protocol` on an interface, with a BPF filter
/// attached.
fn open_packet_socket(
    address: &LinkAddr,
    protocol: u16,
    filter: &[SockFilter],
) -> io::Result<UdpSocket> {
    let number = Protocol::from(i32::from(protocol.to_be()));
    let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(number))?;
    socket.attach_filter(filter)?;
    // The address has no protocol, so the socket keeps its own (`packet_bind` in
    // net/packet/af_packet.c).
    bind(socket.as_raw_fd(), address)?;
    if let Some(error) = socket.take_error()? {
        return Err(error);
    }
    // tokio has no packet socket type, but `UdpSocket` sends and receives in the same way.
    UdpSocket::from_std(socket.into())
}

/// Receives a frame. Never completes if `socket` is `None`.
async fn receive(socket: Option<&UdpSocket>, buffer: &mut [u8]) -> io::Result<usize> {
    match socket {
        Some(socket) => socket.recv(buffer).await,
        None => pending().await,
    }
}

async fn until(next: Option<Instant>) {
    match next {
        Some(next) => sleep_until(next).await,
        None => pending().await,
    }
}
