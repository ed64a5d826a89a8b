//! Carries ECN across the tunnel as the kernel's WireGuard does. The DSCP stays hidden.

use crate::offload::is_ipv6;

pub(crate) const NOT_ECT: u8 = 0b00;
const ECT_0: u8 = 0b10;
const CE: u8 = 0b11;

/// Returns an IP packet's TOS or traffic class.
fn tos(ip: &[u8]) -> u8 {
    match *ip {
        [first, second, ..] if is_ipv6(ip) => first << 4 | second >> 4,
        [_, tos, ..] => tos,
        _ => NOT_ECT,
    }
}

/// Returns the TOS of the message that holds `ip` (RFC 3168, section 9.1.1).
pub(crate) fn outer_tos(ip: &[u8]) -> u8 {
    match tos(ip) & CE {
        CE => ECT_0,
        other => other,
    }
}

/// Copies a congestion mark to the decrypted packet (RFC 6040, section 4.2). The outer header is
/// not authenticated, so it never causes a drop.
pub(crate) fn decapsulate(outer_tos: u8, ip: &mut [u8]) {
    let _ = viaduct_encap::ecn::decapsulate(outer_tos, tos(ip), ip);
}
