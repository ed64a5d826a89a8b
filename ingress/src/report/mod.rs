//! Reports on the routing configuration, for the CLI and for the status of Ingresses.

pub(crate) mod check;
pub(crate) mod explain;
pub(crate) mod statuses;
