//! TCP and UDP traffic between namespaces, from threads of the test's own process.
//!
//! | To show | Use |
//! |---|---|
//! | which backend replies, and which client it sees | [`Flow`], [`probe_addresses`] |
//! | which of many flows get replies | [`Flows`] |
//! | that data arrives intact | `Pod::tcp`, `Pod::udp` |
//! | that traffic survives a disruption | [`Stream`] |
//! | that nothing leaks in one direction | [`Sender`] and [`Receivers`] |

mod address_echo;
mod background;
mod burst;
mod datagrams;
mod flow;
mod flows;
mod sockets;
mod stream;
mod udp_checks;

pub use address_echo::{address_echo_server, observed_source, probe_addresses, reaches};
pub use background::Background;
pub use burst::assert_ordered_burst;
pub use datagrams::{Mesh, Receivers, Sender};
pub use flow::{Flow, Reply, SMALL, serve_connection};
pub use flows::{Flows, responders};
pub use sockets::{Server, Transport, bind, is_timeout, socket_address, wildcard};
pub use stream::{Stream, last_cpu};
pub use udp_checks::Fragments;
