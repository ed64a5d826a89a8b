//! A named container port.

use serde::{Deserialize, Serialize};
use viaduct_ir::Protocol;

use crate::protocol;

/// A named port of a pod's container.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NamedPort {
    /// The port's name.
    pub name: String,
    /// The transport protocol.
    #[serde(with = "protocol")]
    pub protocol: Protocol,
    /// The `containerPort` number.
    pub port: u16,
}
