//! The byte streams below HTTP: socket options, timeouts and adapters for hyper.

pub(crate) mod cleartext;
pub(crate) mod connection;
pub(crate) mod idle;
pub(crate) mod lenient;
pub(crate) mod runtime;
pub(crate) mod screen;
pub(crate) mod timers;
