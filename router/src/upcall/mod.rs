//! The upcall veths: one veth pair per worker, which connects the tc programs to the worker's
//! AF_XDP socket.
//!
//! The worker's end is in a network namespace private to this process. The namespace and the pair
//! therefore disappear however the process exits. The host sees only its own end.
//! `router/bpf/workers/upcall.h` implements the eBPF side.
#![deny(
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic
)]

mod link;
mod mac;

pub(crate) use self::link::{
    UpcallHostEnd, UpcallNamespace, UpcallPair, bring_up, create_pair, max_frame_len,
};
pub(crate) use self::mac::{
    AWAITED_FLAG, FOLLOWER_FLAG, LEASED_FLAG, decode_source_port, encode_reinjection,
    encode_target_port,
};
