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
