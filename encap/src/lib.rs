//! Parses and builds packet headers: Ethernet, IP, VXLAN, checksums, ECN and flow entropy. Start at
//! [`IpPacket`] for parsing, [`Tunnel`] for encapsulation and [`OuterHeaders`] for decapsulation.
//!
//! Pure functions over byte slices. No I/O, no clock, no logging, so that the
//! data plane, tests, fuzzers and benches all run the same code.
#![forbid(unsafe_code)]

mod addr;
pub mod checksum;
pub mod ecn;
pub mod ethernet;
pub mod flow;
mod fragment;
pub mod icmp;
mod ip;
pub mod layout;
mod nat;
mod nested;
mod options;
mod outer;
mod partial;
mod tunnel;
pub mod vxlan;

pub use addr::{MacAddr, ParseMacError, Vni, VtepMacs};
pub use fragment::Fragments;
pub use ip::{Fragment, HopLimitExceeded, IpPacket, ParseError, decrement_hop_limit};
pub use nat::apply_nat;
pub use nested::{MIN_TUNNEL_PAYLOAD, finish_all, finish_nested, may_encapsulate};
pub use outer::{OuterError, OuterHeaders, is_valid_outer_checksum};
pub use partial::{ChecksumOutcome, finish_partial};
pub use tunnel::{TooLong, Tunnel, TunnelParams, patch_v4, patch_v6, write_checksum6};
