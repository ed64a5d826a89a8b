//! The hash function used for interface names, MACs and checkpoint checksums. Hash values are
//! persisted, so the function must never change.

/// Computes the 64-bit FNV-1a hash. It detects corruption, not tampering.
pub fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |sum, byte| {
        (sum ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    })
}
