//! The agent's error type.

use viaduct_fib::{FibUpdateError, ReaderStuck};
use viaduct_netlink::KernelError;

use crate::fallback::FallbackError;
use crate::options::OptionsError;

/// An error from starting or reconfiguring the agent.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The options are inconsistent.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// A netlink request failed.
    #[error(transparent)]
    Kernel(#[from] KernelError),
    /// The kernel fallback could not be set up.
    #[error(transparent)]
    Fallback(#[from] FallbackError),
    /// A cluster CIDR contains an address that nodes need to reach each other.
    #[error("{}", .0.join("; "))]
    Overlaps(Vec<String>),
    /// The agent has stopped.
    #[error("the agent is stopping")]
    Stopped,
    /// The FIB rejected an update derived from the options.
    #[error("cannot build the forwarding table: {0}")]
    Table(#[from] FibUpdateError),
    /// The updated FIB could not be published, because a thread that reads the FIB is stuck.
    #[error(transparent)]
    Stuck(#[from] ReaderStuck),
}
