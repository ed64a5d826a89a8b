//! The standard HTTP headers that the proxy adds or removes.

pub(crate) mod cors;
pub(crate) mod forwarded;
pub(crate) mod hop_by_hop;
