//! Creates and configures the kernel's WireGuard device, over generic netlink (Linux
//! `include/uapi/linux/wireguard.h`).

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, SystemTime};

use ipnet::IpNet;
use netlink_packet_core::DefaultNla;
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkInfo};
use nix::errno::Errno;
use nix::net::if_::if_nametoindex;

use crate::netlink::generic::{self, family_id, nested, nla};
use crate::netlink::{attribute, attributes, link};
use crate::upcall::bring_up;

const NAME: &str = "viaduct-wg";
const FAMILY: &CStr = c"wireguard";

const GET_DEVICE: u8 = 0;
const SET_DEVICE: u8 = 1;

const DEVICE_IFINDEX: u16 = 1;
const DEVICE_PRIVATE_KEY: u16 = 3;
const DEVICE_LISTEN_PORT: u16 = 6;
const DEVICE_PEERS: u16 = 8;

const PEER_PUBLIC_KEY: u16 = 1;
const PEER_FLAGS: u16 = 3;
const PEER_ENDPOINT: u16 = 4;
const PEER_KEEPALIVE: u16 = 5;
const PEER_LAST_HANDSHAKE: u16 = 6;
const PEER_RX_BYTES: u16 = 7;
const PEER_TX_BYTES: u16 = 8;
const PEER_ALLOWED_IPS: u16 = 9;
const REMOVE_PEER: u32 = 1;
const REPLACE_ALLOWED_IPS: u32 = 2;

const ALLOWED_FAMILY: u16 = 1;
const ALLOWED_ADDRESS: u16 = 2;
const ALLOWED_LENGTH: u16 = 3;
/// The number of allowed IPs in one request. A netlink attribute holds at most 64 kB.
const ALLOWED_PER_REQUEST: usize = 1000;
const AF_INET: u16 = 2;
const AF_INET6: u16 = 10;

/// A peer of the kernel's device, as the kernel reports it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KernelPeer {
    /// The time of the last completed handshake.
    pub last_handshake: Option<SystemTime>,
    /// The bytes received, with WireGuard's headers.
    pub rx_bytes: u64,
    /// The bytes sent, with WireGuard's headers.
    pub tx_bytes: u64,
}

/// The kernel's WireGuard device, `viaduct-wg`. It outlives this value, and the agent.
#[derive(Clone, Copy, Debug)]
pub struct KernelWireguard {
    index: u32,
    family: u16,
}

impl KernelWireguard {
    /// Returns whether the kernel has WireGuard. The kernel loads its module if necessary.
    pub fn is_supported() -> bool {
        family_id(FAMILY).is_ok()
    }

    /// Returns whether the device exists.
    pub fn exists() -> bool {
        if_nametoindex(NAME).is_ok()
    }

    /// Creates the device, or adopts that of a previous agent with its peers and sessions.
    ///
    /// # Errors
    /// Fails if the kernel has no WireGuard, or if the UDP port is in use.
    pub fn open(private_key: &[u8; 32], port: u16) -> io::Result<Self> {
        let family = family_id(FAMILY)?;
        let kind = LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Wireguard)]);
        match link::create(vec![LinkAttribute::IfName(NAME.to_owned()), kind]) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let index = if_nametoindex(NAME)?;
        let device = Self { index, family };
        device.set_private_key(private_key)?;
        device.set(nla(DEVICE_LISTEN_PORT, &port.to_ne_bytes()))?;
        bring_up(index)?;
        Ok(device)
    }

    /// Deletes the device, if it exists.
    ///
    /// # Errors
    /// Returns the netlink error.
    pub fn remove() -> io::Result<()> {
        match if_nametoindex(NAME) {
            Ok(index) => link::delete(index),
            Err(_) => Ok(()),
        }
    }

    /// Returns whether another program has deleted the device.
    pub fn is_gone(self) -> bool {
        if_nametoindex(NAME).map_or_else(|it| it == Errno::ENODEV, |it| it != self.index)
    }

    /// Returns the device's ifindex.
    pub const fn index(self) -> u32 {
        self.index
    }

    /// Sets the MTU, up to which the kernel pads packets, and brings the device up.
    ///
    /// # Errors
    /// Returns the netlink error.
    pub fn set_mtu(self, mtu: u32) -> io::Result<()> {
        link::set_up(self.index, vec![LinkAttribute::Mtu(mtu)])
    }

    /// Sets the private key. A new key ends all sessions.
    ///
    /// # Errors
    /// Returns the netlink error.
    pub fn set_private_key(self, key: &[u8; 32]) -> io::Result<()> {
        self.set(nla(DEVICE_PRIVATE_KEY, key))
    }

    /// Adds a peer, or updates it without ending its session.
    ///
    /// # Errors
    /// Returns the netlink error.
    pub fn set_peer(
        self,
        key: &[u8; 32],
        endpoint: SocketAddr,
        allowed: &[IpNet],
    ) -> io::Result<()> {
        for (number, chunk) in allowed.chunks(ALLOWED_PER_REQUEST).enumerate() {
            let flags = if number == 0 { REPLACE_ALLOWED_IPS } else { 0 };
            let prefixes: Vec<_> = chunk.iter().map(allowed_ip).collect();
            let changes = vec![
                nla(PEER_FLAGS, &flags.to_ne_bytes()),
                nla(PEER_ENDPOINT, &socket_address(endpoint)),
                nested(PEER_ALLOWED_IPS, &prefixes),
            ];
            self.change_peer(key, changes)?;
        }
        Ok(())
    }

    /// Removes a peer, with its session.
    ///
    /// # Errors
    /// Returns the netlink error.
    pub fn remove_peer(self, key: &[u8; 32]) -> io::Result<()> {
        self.change_peer(key, vec![nla(PEER_FLAGS, &REMOVE_PEER.to_ne_bytes())])
    }

    /// Starts a handshake with a peer, unless there is a session. The kernel sends a keepalive when
    /// keepalives are turned on.
    ///
    /// # Errors
    /// Returns the netlink error.
    pub fn start_handshake(self, key: &[u8; 32]) -> io::Result<()> {
        [u16::MAX, 0].into_iter().try_for_each(|seconds| {
            self.change_peer(key, vec![nla(PEER_KEEPALIVE, &seconds.to_ne_bytes())])
        })
    }

    /// Lists the device's peers, by public key.
    ///
    /// # Errors
    /// Returns the netlink error.
    pub fn peers(self) -> io::Result<BTreeMap<[u8; 32], KernelPeer>> {
        let request = generic::request(self.family, GET_DEVICE, &[self.selector()]);
        let replies = generic::socket()?.dump(request)?;
        let lists = replies.iter();
        let lists = lists.filter_map(|it| attribute(it.get(generic::HEADER_LEN..)?, DEVICE_PEERS));
        // A peer with many allowed IPs continues in the next reply, without its counters.
        let peers = lists.flat_map(attributes).filter_map(|(_, peer)| {
            let number = |kind| Some(u64::from_ne_bytes(*attribute(peer, kind)?.first_chunk()?));
            let seconds = Some(number(PEER_LAST_HANDSHAKE)?).filter(|it| *it != 0);
            let state = KernelPeer {
                last_handshake: seconds.map(|it| SystemTime::UNIX_EPOCH + Duration::from_secs(it)),
                rx_bytes: number(PEER_RX_BYTES)?,
                tx_bytes: number(PEER_TX_BYTES)?,
            };
            Some((*attribute(peer, PEER_PUBLIC_KEY)?.first_chunk()?, state))
        });
        Ok(peers.collect())
    }

    fn selector(self) -> DefaultNla {
        nla(DEVICE_IFINDEX, &self.index.to_ne_bytes())
    }

    fn set(self, change: DefaultNla) -> io::Result<()> {
        let request = generic::request(self.family, SET_DEVICE, &[self.selector(), change]);
        generic::socket()?.send(request)
    }

    fn change_peer(self, key: &[u8; 32], mut changes: Vec<DefaultNla>) -> io::Result<()> {
        changes.insert(0, nla(PEER_PUBLIC_KEY, key));
        self.set(nested(DEVICE_PEERS, &[nested(0, &changes)]))
    }
}

fn family_and_octets(address: IpAddr) -> ([u8; 2], Vec<u8>) {
    match address {
        IpAddr::V4(v4) => (AF_INET.to_ne_bytes(), v4.octets().to_vec()),
        IpAddr::V6(v6) => (AF_INET6.to_ne_bytes(), v6.octets().to_vec()),
    }
}

/// Encodes a `struct sockaddr_in` or `struct sockaddr_in6`.
fn socket_address(endpoint: SocketAddr) -> Vec<u8> {
    let (family, octets) = family_and_octets(endpoint.ip());
    let port = endpoint.port().to_be_bytes();
    match endpoint {
        SocketAddr::V4(_) => [&family[..], &port, &octets, &[0; 8]].concat(),
        SocketAddr::V6(_) => [&family[..], &port, &[0; 4], &octets, &[0; 4]].concat(),
    }
}

fn allowed_ip(prefix: &IpNet) -> DefaultNla {
    let (family, octets) = family_and_octets(prefix.addr());
    let entry = [
        nla(ALLOWED_FAMILY, &family),
        nla(ALLOWED_ADDRESS, &octets),
        nla(ALLOWED_LENGTH, &[prefix.prefix_len()]),
    ];
    nested(0, &entry)
}
