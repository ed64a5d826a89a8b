//! Sends echo requests in VXLAN packets that are built here, for the tests that the kernel's VXLAN
//! device cannot do.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, UdpSocket};
use std::time::Instant;

use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use viaduct_encap::{MacAddr, Vni, vxlan};

use super::paths::{OverlayPath, SMALL_PACKET_LEN};
use crate::explain::{ProbeProtocol, SyntheticPacket, frame};
use crate::util::icmp_echo::{Pinger, TRIES};

/// This node's tunnel endpoint in the default network.
#[derive(Debug)]
pub(super) struct LocalVtep {
    pub(super) vni: Vni,
    pub(super) port: u16,
    /// The WireGuard UDP port, if the tunnel is encrypted.
    pub(super) wireguard_port: Option<u16>,
    /// The name of the underlay interface.
    pub(super) interface: String,
    pub(super) addresses: Vec<IpAddr>,
}

/// The outcome for tunnel packets that this node sends to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OutboundTunnelState {
    /// The packets arrive.
    Arrive,
    /// The packets are lost.
    Lost,
    /// The other node replies with ICMP port unreachable.
    Refused,
}

/// A made-up source MAC for the inner frame of a tunnel probe. The remote node's kernel ignores
/// this MAC.
const INNER_SOURCE_MAC: MacAddr = MacAddr([0x02, 0x76, 0x64, 0, 0, 1]);

/// Tests the outbound direction of the tunnel to a node that is reachable on the underlay. The
/// request is for the node's underlay address, so its reply returns outside the tunnel.
///
/// # Errors
/// Fails if the probe cannot be sent.
pub(super) fn probe_outbound(
    path: &OverlayPath,
    local_vtep: &LocalVtep,
) -> io::Result<OutboundTunnelState> {
    match ping(path, local_vtep, path.vtep, SMALL_PACKET_LEN) {
        Ok(true) => Ok(OutboundTunnelState::Arrive),
        Ok(false) => Ok(OutboundTunnelState::Lost),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
            Ok(OutboundTunnelState::Refused)
        }
        Err(error) => Err(error),
    }
}

/// Returns whether a pod's packet of `bytes` bytes vanishes because its outer header has DF set.
/// The kernel's VXLAN device does not set DF, so routers fragment the host's own pings.
pub(super) fn is_lost_with_df(path: &OverlayPath, local_vtep: &LocalVtep, bytes: u16) -> bool {
    if path.vtep.is_ipv6() || path.is_native || local_vtep.wireguard_port.is_some() {
        return false;
    }
    let probe = |bytes| ping(path, local_vtep, path.overlay_address, bytes);
    // `EMSGSIZE` is no loss: a router has reported its MTU, and pods learn that.
    matches!(probe(bytes), Ok(false)) && matches!(probe(SMALL_PACKET_LEN), Ok(true))
}

/// Pings `to` through the tunnel with DF set, and returns whether it replies.
fn ping(path: &OverlayPath, local_vtep: &LocalVtep, to: IpAddr, bytes: u16) -> io::Result<bool> {
    let mut own = local_vtep.addresses.iter().copied();
    let own = own.find(|it| it.is_ipv4() == path.vtep.is_ipv4());
    let own = own.ok_or(ErrorKind::AddrNotAvailable)?;
    let mut echo = Pinger::connect(to)?;
    let from = if to == path.vtep { own } else { echo.source()? };
    let socket = UdpSocket::bind((own, 0))?;
    if own.is_ipv4() {
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
    }
    socket.connect((path.vtep, local_vtep.port))?;
    for number in 0..TRIES {
        let packet = SyntheticPacket {
            from,
            to,
            protocol: ProbeProtocol::Icmp,
            source_port: echo.identifier,
            port: number,
            size: Some(bytes),
            ttl: 64,
        };
        let packet = packet.to_bytes().map_err(io::Error::other)?;
        let inner = frame(path.vtep_mac, INNER_SOURCE_MAC, &packet);
        let datagram = [&vxlan::to_bytes(local_vtep.vni)[..], &inner].concat();
        let began = Instant::now();
        socket.send(&datagram)?;
        let header = if to.is_ipv4() { 20 } else { 40 };
        if echo.wait_for_reply(&packet[header..], began)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}
