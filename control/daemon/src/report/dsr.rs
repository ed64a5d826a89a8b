//! The drop reasons of direct server return.

use viaduct_router::DsrDrops;

/// Returns the reason, count and description of each drop counter.
pub(super) const fn dsr_drops(drops: DsrDrops) -> [(&'static str, u64, &'static str); 3] {
    [
        (
            "dsr-too-big",
            drops.too_big,
            "A client's packet exceeded the DSR tunnel's MTU and could not be fragmented. An ICMP \
             error reports the MTU.",
        ),
        (
            "dsr-gro-too-long",
            drops.gro_too_long,
            "A client's GRO packet left no room for the DSR tunnel's headers. TCP retransmits it.",
        ),
        (
            "dsr-rewrite-failed",
            drops.rewrite_failed,
            "DSR could not encapsulate, fragment or reorder a client's packet: memory was short, \
             or the packet was malformed.",
        ),
    ]
}
