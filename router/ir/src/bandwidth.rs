//! The bandwidth limits that the eBPF programs enforce.

/// The limit of one direction of a pod's interface. Packets above it are dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policer {
    /// The host's end of the pod's interface.
    pub ifindex: u32,
    /// Whether the limit applies to the packets that the pod sends.
    pub is_from_pod: bool,
    /// The sustained rate.
    pub bytes_per_second: u64,
    /// The size of the token bucket.
    pub burst_bytes: u32,
}

/// The veth pair whose qdisc enforces a pod's egress limit, in a network without a kernel fallback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shaper {
    /// The host's end of the pod's interface.
    pub ifindex: u32,
    /// The ifindex of the shaper's end that has the qdisc.
    pub device: u32,
    /// The MAC of that end.
    pub mac: [u8; 6],
}
