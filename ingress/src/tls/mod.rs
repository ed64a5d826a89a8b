//! Certificates, and TLS to backends. `listeners/` terminates the TLS of clients.

pub(crate) mod backend_tls;
pub(crate) mod leaf;
