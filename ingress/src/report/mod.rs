//! Reports on the routing configuration, for the CLI.

pub(crate) mod check;
pub(crate) mod explain;
