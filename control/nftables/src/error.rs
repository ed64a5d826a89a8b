//! The errors of nftables transactions and queries.

use std::io;

/// A failed nftables transaction or query.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NftError {
    /// The kernel refused a transaction, and changed nothing.
    #[error("the kernel rejected {object}: {}", io::Error::from_raw_os_error(*errno))]
    Rejected {
        /// The chain, rule or set at which the transaction failed.
        object: String,
        /// The kernel's error number.
        errno: i32,
    },
    /// A rule or an element has a value of the wrong type, so the transaction was not sent.
    #[error("cannot encode {0}; please report this bug")]
    Invalid(String),
    /// A system call on the netlink socket failed.
    #[error("netlink failed: {0}")]
    Netlink(String),
}

impl From<io::Error> for NftError {
    fn from(error: io::Error) -> Self {
        Self::Netlink(error.to_string())
    }
}
