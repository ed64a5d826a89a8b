//! Encodes an interface ID in the source MAC of frames on the upcall veth.

use viaduct_encap::ethernet;
use viaduct_fib::{Fib, InterfaceId};

/// The first three bytes of the source MAC of every frame on an upcall veth. They form a locally
/// administered unicast prefix.
const MAC_PREFIX: [u8; 3] = [0x02, 0x76, 0x64];
/// A flag in the fourth byte of the synthetic source MAC that frames carry on an upcall veth. The
/// flag indicates that the frame's original source MAC was the sending pod's own MAC.
const OWN_MAC_FLAG: u8 = 1;
/// The flag of a frame that must follow its flow's queued packets
/// (`router/bpf/workers/flow_handover.h`).
pub(crate) const FOLLOWER_FLAG: u8 = 2;
/// The flag of a follower or a fragment that the worker has to report as sent.
pub(crate) const AWAITED_FLAG: u8 = 4;
/// The flag of a frame that returns to its ingress interface (`router/bpf/workers/lease.h`).
const REINJECTED_FLAG: u8 = 8;
/// The flag of a frame that needs a lease.
pub(crate) const LEASED_FLAG: u8 = 16;

fn source(frame: &mut [u8]) -> Option<&mut [u8; 6]> {
    frame.get_mut(6..ethernet::HEADER_LEN)?.first_chunk_mut()
}

/// Returns a frame's ingress interface ID, and its flags. An eBPF program has overwritten
/// the frame's source MAC with a synthetic MAC that encodes this ID. If the original source MAC was
/// the sending pod's own MAC, this function restores the original. Otherwise the frame keeps the
/// synthetic MAC, which differs from the pod's MAC.
pub(crate) fn decode_source_port(frame: &mut [u8], table: &Fib) -> Option<(InterfaceId, u8)> {
    let source = source(frame)?;
    let [a, b, c, flags, high, low] = *source;
    if [a, b, c] != MAC_PREFIX {
        return None;
    }
    let id = InterfaceId(u16::from_be_bytes([high, low]));
    if flags & OWN_MAC_FLAG != 0
        && let Some(interface) = table.interface(id)
    {
        *source = interface.mac.0;
    }
    Some((id, flags))
}

/// Encodes the ID of the egress interface in a frame's source MAC. The tc program that
/// receives the frame restores the real source MAC.
pub(crate) fn encode_target_port(frame: &mut [u8], to: InterfaceId) {
    encode(frame, to, OWN_MAC_FLAG);
}

/// Like [`encode_target_port`], for a frame that arrives on `ingress` again.
pub(crate) fn encode_reinjection(frame: &mut [u8], ingress: InterfaceId) {
    encode(frame, ingress, REINJECTED_FLAG);
}

fn encode(frame: &mut [u8], interface: InterfaceId, flags: u8) {
    if let Some(source) = source(frame) {
        let [a, b, c] = MAC_PREFIX;
        let [high, low] = interface.0.to_be_bytes();
        *source = [a, b, c, flags, high, low];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interface_id_round_trips_through_the_source_mac() {
        let (publisher, _) = viaduct_fib::FibPublisher::new();
        let mut frame = [0; 60];
        assert_eq!(decode_source_port(&mut frame, publisher.fib()), None);
        encode_target_port(&mut frame, InterfaceId(515));
        assert_eq!(frame.get(6..12), Some(&[2, 0x76, 0x64, 1, 2, 3][..]));
        assert_eq!(
            decode_source_port(&mut frame, publisher.fib()),
            Some((InterfaceId(515), OWN_MAC_FLAG))
        );
        assert_eq!(decode_source_port(&mut frame[..11], publisher.fib()), None);
    }
}
