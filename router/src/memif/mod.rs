//! memif: a pod exchanges packets with the workers through shared memory.
//!
//! This is version 2.0 of the protocol of VPP and DPDK, in Ethernet or IP mode. The agent is the
//! server, and trusts nothing that the client sends or shares.
//!
//! - `server` runs one thread per endpoint, which accepts a client and checks its `handshake`
//!   against the node's `budget`.
//! - Each worker gets a `link` with its share of the `ring`s. A flow's hash selects its ring, and
//!   other workers hand its packets to that ring's worker.
//! - A packet takes the pod's *ordinary path*, through its veth (`ordinary_path`), unless the flow
//!   table has granted the worker a lease on its flow (`crate::leases`).

mod budget;
mod client;
mod endpoint;
mod handshake;
mod interrupt;
mod link;
mod message;
mod neighbour;
mod ordinary_path;
mod region;
mod reserved_ports;
mod ring;
mod server;
#[cfg(test)]
mod tests;

pub use self::client::{Client, ClientOptions};
pub use self::endpoint::{MemifEndpoint, MemifStatus};
pub(crate) use self::link::{LinkInbox, MemifLink, MemifReceiver, MemifSender, Queue};
pub use self::message::Message;
pub(crate) use self::neighbour::answer_neighbour_request;
pub(crate) use self::ring::Ring;
pub(crate) use self::server::MemifServer;
pub use self::server::SOCKET_NAME;
