//! A dry run of forwarding, for `viaduct explain`.
//!
//! [`forward`] runs on a copy of the frame with a fresh state. No flow is
//! cached and no counter changes.

mod fast_path;

use viaduct_encap::ethernet::{self, Ethernet};
use viaduct_encap::{IpPacket, OuterHeaders, Tunnel, flow};
use viaduct_fib::{Fib, InterfaceId, NetworkId, NextHopState, select_path};

pub use self::fast_path::{FastPathMiss, FastPathMode};
use crate::forward::{
    Exception, Verdict, WorkerState, forward, originate, prepare_fragments, reply_with_icmp_error,
};
use crate::frame::Frame;
use crate::tick::Tick;

/// Headroom for outer headers, in bytes.
const HEADROOM: usize = 128;
/// Length of a VLAN tag, in bytes.
const VLAN_TAG_LEN: usize = 4;

/// The result of a dry run of forwarding for one frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardingPrediction {
    /// The verdict that a worker would reach.
    pub verdict: Verdict,
    /// The frames that would be transmitted: the rewritten frame, or its fragments.
    pub sent: Vec<EgressFrame>,
    /// The ICMP error that would be returned to the sender, if any.
    pub icmp_error: Option<EgressFrame>,
    /// The parsed IP headers (the inner ones for VXLAN). `None` if they cannot be parsed.
    pub packet: Option<IpPacket>,
    /// The MTU of the route to the destination. `None` if there is no resolved route.
    pub mtu: Option<u16>,
    /// How the fast path would forward the packet, or why it would not.
    pub fast_path: Result<FastPathMode, FastPathMiss>,
}

/// A frame that would be transmitted, and the interface on which it would be sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EgressFrame {
    /// The ID of the egress interface.
    pub interface: InterfaceId,
    /// The complete Ethernet frame.
    pub frame: Vec<u8>,
}

/// Predicts how a frame that arrives on `ingress` would be forwarded. Has no side effects.
pub fn explain(fib: &Fib, ingress: InterfaceId, frame: &[u8]) -> ForwardingPrediction {
    let mut chunk = vec![0; HEADROOM];
    chunk.extend_from_slice(frame);
    let mut state = WorkerState::default();
    let at = Frame::new(&mut chunk, HEADROOM, frame.len());
    let mut at = at.expect("the chunk was made for it");
    let verdict = forward(fib, &mut state, &mut at, ingress, Tick(0));
    let (mut sent, mut icmp_error) = (Vec::new(), None);
    match verdict {
        Verdict::Send(interface) => sent.push(EgressFrame::new(interface, &mut at)),
        Verdict::Exception(Exception::Fragment { network, mtu }) => {
            sent = fragments(fib, &mut state, &mut at, network, mtu);
        }
        Verdict::Exception(Exception::IcmpError { network, error, .. }) => {
            if let Some(Verdict::Send(interface)) =
                reply_with_icmp_error(fib, &mut at, network, error)
            {
                icmp_error = Some(EgressFrame::new(interface, &mut at));
            }
        }
        Verdict::Punt(_) | Verdict::Drop(_) => {}
    }
    let parsed = ParsedFrame::parse(fib, ingress, frame);
    ForwardingPrediction {
        verdict,
        sent,
        icmp_error,
        packet: parsed.packet,
        mtu: parsed.route_mtu(fib),
        fast_path: fast_path::predict(fib, ingress, frame, verdict, &parsed),
    }
}

impl EgressFrame {
    fn new(interface: InterfaceId, frame: &mut Frame<'_>) -> Self {
        Self {
            interface,
            frame: frame.packet().to_vec(),
        }
    }
}

/// Returns the fragments that would be sent for an oversized packet.
fn fragments(
    fib: &Fib,
    state: &mut WorkerState,
    whole: &mut Frame<'_>,
    network: NetworkId,
    mtu: u16,
) -> Vec<EgressFrame> {
    let Ok(fragments) = prepare_fragments(state, whole, network, mtu) else {
        return Vec::new();
    };
    let pieces = (0..fragments.count()).filter_map(|index| {
        let mut chunk = vec![0; HEADROOM.saturating_add(mtu.into())];
        let mut piece = Frame::new(&mut chunk, HEADROOM, 0)?;
        let len = fragments.write(index, whole.packet(), piece.packet_and_tailroom())?;
        piece.set_bounds(HEADROOM, len)?;
        match originate(fib, &mut piece, network) {
            Verdict::Send(interface) => Some(EgressFrame::new(interface, &mut piece)),
            _ => None,
        }
    });
    pieces.collect()
}

/// The parsed headers of a frame, and the network that it belongs to.
struct ParsedFrame {
    network: Option<NetworkId>,
    /// The outer headers, if the frame is a VXLAN packet from the underlay.
    outer: Option<OuterHeaders>,
    packet: Option<IpPacket>,
}

impl ParsedFrame {
    fn parse(fib: &Fib, ingress: InterfaceId, frame: &[u8]) -> Self {
        let outer = (ingress == InterfaceId::UNDERLAY).then(|| OuterHeaders::parse(frame).ok());
        let outer = outer.flatten();
        let inner = match &outer {
            Some(outer) => frame.get(outer.inner_offset..),
            None => Some(frame),
        };
        let network = match &outer {
            Some(outer) => fib.network_by_vni(outer.vni),
            None => fib.interface(ingress).map(|interface| interface.network),
        };
        let packet = inner.and_then(|frame| {
            let (kind, ip) = network_layer(frame)?;
            IpPacket::parse(ip, kind).ok()
        });
        Self {
            network,
            outer,
            packet,
        }
    }

    /// Returns the MTU of the route to the packet's destination.
    fn route_mtu(&self, fib: &Fib) -> Option<u16> {
        let (network, packet) = (self.network?, self.packet.as_ref()?);
        match fib.local(network, packet.dst) {
            Some(id) => Some(fib.interface(id)?.mtu),
            None => Some(self.tunnel(fib)?.0.inner_mtu()),
        }
    }

    /// Returns the tunnel that the packet's flow hash selects, and the number of ECMP paths from
    /// which the tunnel was selected.
    fn tunnel<'a>(&self, fib: &'a Fib) -> Option<(&'a Tunnel, usize)> {
        let packet = self.packet.as_ref()?;
        let id = fib.remote(self.network?, packet.dst)?;
        match &fib.next_hop(id)?.state {
            NextHopState::Resolved(tunnel) => Some((tunnel, 1)),
            NextHopState::Multipath(paths) => {
                Some((select_path(paths, flow::flow_hash(packet))?, paths.len()))
            }
            NextHopState::Unresolved => None,
        }
    }
}

/// Returns the EtherType and payload of a frame, skipping priority tags (VID 0). Returns `None` if
/// the frame is truncated or has any other VLAN tag.
pub(crate) fn network_layer(frame: &[u8]) -> Option<(u16, &[u8])> {
    let mut kind = Ethernet::parse(frame)?.ether_type;
    let mut rest = frame.get(ethernet::HEADER_LEN..)?;
    while matches!(kind, ethernet::VLAN | ethernet::QINQ) {
        let (&[t0, t1, k0, k1], behind) = rest.split_first_chunk::<VLAN_TAG_LEN>()?;
        if u16::from_be_bytes([t0, t1]) & 0xfff != 0 {
            return None;
        }
        (kind, rest) = (u16::from_be_bytes([k0, k1]), behind);
    }
    Some((kind, rest))
}
