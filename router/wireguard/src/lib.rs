//! The encryption workers: threads that run the WireGuard protocol between TAP devices and UDP
//! sockets. boringtun implements the protocol (<https://www.wireguard.com/papers/wireguard.pdf>).
//!
//! Start reading at [`Engine`], then at `worker`. `encrypt` and `decrypt` are the two directions,
//! and `offload` lets both handle bulk TCP 64 kB at a time. `docs/internals/datapath.md` describes
//! the design.
#![forbid(unsafe_code)]

mod counters;
mod decrypt;
mod ecn;
mod encrypt;
mod engine;
mod fairness;
mod key;
mod offload;
mod peers;
mod session;
mod socket;
mod worker;

pub use counters::Counter;
pub use engine::{Engine, EngineOptions, Heartbeat};
pub use fairness::ReceivePressure;
pub use key::{InvalidKey, PrivateKey, PublicKey};
pub use peers::PeerConfig;
pub use session::SessionStatus;
pub use worker::TapQueue;

/// The bytes that WireGuard adds to a packet over IPv6: 40 of IP, 8 of UDP and 32 of its own. The
/// same amount is reserved over IPv4, so that a pod's MTU does not depend on its peer.
pub const OVERHEAD: u16 = 80;
