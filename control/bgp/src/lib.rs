//! An announce-only BGP speaker. It connects to its peers, never listens, and discards the routes
//! that it receives.
//!
//! Start at [`Session`], the state machine of one connection. It has no I/O, and takes the time as
//! an argument. [`Speaker`] runs the sessions over TCP on a thread of its own, so a busy agent
//! delays no KEEPALIVE and a busy peer does not delay the agent.
//!
//! | RFC | Subject |
//! |---|---|
//! | 4271 | BGP-4 |
//! | 4724, 8538 | Graceful restart, also after a NOTIFICATION |
//! | 4760, 2545 | IPv6 routes |
//! | 6793 | Four-octet AS numbers |
//! | 1997, 8092 | Communities and large communities |
//! | 2385 | TCP MD5 signatures |
//! | 2918 | Route refresh |
//! | 6286, 9072 | Arbitrary identifiers, and long OPENs |
//! | 5880, 5881 | BFD |
//! | 9687 | Send hold timer |
#![forbid(unsafe_code)]

pub mod bfd;
mod connect;
mod error;
mod link;
mod message;
mod peer;
mod route;
mod session;
mod speaker;
mod update;

pub use connect::SetMd5Key;
pub use error::SessionError;
pub use peer::Peer;
pub use route::{Attributes, NextHops, Routes};
pub use session::Session;
pub use speaker::{SessionStatus, Speaker, flush_stale_routes};
