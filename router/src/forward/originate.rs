//! Packet handling outside the hot loop: ICMP errors, fragmentation and punts to the kernel.

use std::net::IpAddr;

use viaduct_encap::Fragments;
use viaduct_encap::icmp::{self, IcmpError};
use viaduct_fib::{Fib, InterfaceId, NetworkId};

use super::parse::parse_frame;
use super::route::{EgressPath, decrement_ttl, finish_checksum, route, write_link_headers};
use super::{DEFAULT_NETWORK, Verdict, WorkerState};
use crate::drop_reason::DropReason;
use crate::frame::Frame;

/// Routes a locally generated packet, which is either an ICMP error or a fragment. Such a packet
/// skips the anti-spoofing check, and its TTL is not decremented. The frame must start at the IP
/// header.
pub fn originate(fib: &Fib, frame: &mut Frame<'_>, network: NetworkId) -> Verdict {
    let result = parse_frame(frame, network).and_then(|inner| {
        let egress = route(fib, &inner, false)?;
        write_link_headers(frame, &inner, &egress)
    });
    match result {
        Ok(interface) => Verdict::Send(interface),
        Err(verdict) => verdict,
    }
}

/// Replaces the IP packet in `frame` with an ICMP error about that packet, and routes the error to
/// the packet's source. Returns `None` and changes nothing if the packet must not trigger an ICMP
/// error, or if the node has no overlay address of the packet's IP version.
pub fn reply_with_icmp_error(
    fib: &Fib,
    frame: &mut Frame<'_>,
    network: NetworkId,
    error: IcmpError,
) -> Option<Verdict> {
    write_icmp_error(fib, frame, network, error)?;
    Some(originate(fib, frame, network))
}

/// Like [`reply_with_icmp_error`], but returns the error to the pod on `ingress` without a route
/// lookup. So the packet need not have passed anti-spoofing or policies.
pub(crate) fn reply_on_link(
    fib: &Fib,
    frame: &mut Frame<'_>,
    ingress: InterfaceId,
    error: IcmpError,
) -> Option<Verdict> {
    let interface = fib.interface(ingress)?;
    write_icmp_error(fib, frame, interface.network, error)?;
    let inner = parse_frame(frame, interface.network).ok()?;
    let egress = write_link_headers(frame, &inner, &EgressPath::Local(ingress, interface));
    egress.ok().map(Verdict::Send)
}

fn write_icmp_error(
    fib: &Fib,
    frame: &mut Frame<'_>,
    network: NetworkId,
    error: IcmpError,
) -> Option<()> {
    let table = fib.network(network)?;
    let inner = parse_frame(frame, network).ok()?;
    let source = match inner.ip.src {
        IpAddr::V4(_) => table.overlay_v4.map(IpAddr::V4),
        IpAddr::V6(_) => table.overlay_v6.map(IpAddr::V6),
    }?;
    if !icmp::may_send_error(frame.packet(), &inner.ip) {
        return None;
    }
    let at = frame.start();
    let (start, len) = icmp::write(error, source, frame.chunk(), at, &inner.ip)?;
    frame.set_bounds(start, len).map(drop)
}

/// Prepares a packet for fragmentation by completing its checksum and decrementing its TTL. The
/// frame must start at the IP header.
///
/// # Errors
/// Returns the packet's verdict if it is malformed, its TTL expires or it cannot be fragmented.
pub fn prepare_fragments(
    state: &mut WorkerState,
    frame: &mut Frame<'_>,
    network: NetworkId,
    mtu: u16,
) -> Result<Fragments, Verdict> {
    let inner = parse_frame(frame, network)?;
    finish_checksum(state, frame.packet(), &inner.ip);
    decrement_ttl(frame, network)?;
    let fragments = Fragments::new(frame.packet(), &inner.ip, usize::from(mtu));
    fragments.ok_or(DropReason::TooBig.into())
}

/// Completes a packet's partial transport checksum before the packet is punted to the kernel,
/// because the kernel treats the checksum as final.
pub(crate) fn prepare_punt(state: &mut WorkerState, frame: &mut Frame<'_>) {
    if let Ok(inner) = parse_frame(frame, DEFAULT_NETWORK) {
        finish_checksum(state, frame.packet(), &inner.ip);
    }
}
