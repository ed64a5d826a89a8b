//! Derives the desired socket load balancing entries from Services.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use viaduct_ir::{Protocol, Service};

use crate::bpf::L4Addr;

/// The backends of one or more Service addresses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BackendGroup {
    pub(super) protocol: Protocol,
    pub(super) backends: Arc<[SocketAddr]>,
    /// The backends that are being drained. They keep only the clients with session affinity.
    pub(super) draining: Arc<[SocketAddr]>,
    /// The session affinity timeout in seconds, or 0 for none.
    pub(super) affinity: u32,
}

impl BackendGroup {
    pub(super) fn new(protocol: Protocol, service: &Service) -> Self {
        Self {
            protocol,
            backends: Arc::clone(&service.backends),
            draining: Arc::clone(&service.draining),
            affinity: service.affinity.map_or(0, seconds),
        }
    }

    /// Returns the backends for new connections.
    pub(super) fn endpoints(&self) -> impl Iterator<Item = L4Addr> {
        let backends = self.backends.iter();
        backends.map(|backend| L4Addr::new(*backend, self.protocol))
    }

    /// Returns the backends that an existing client is allowed to keep using. These are the regular
    /// backends and the backends that are being drained.
    pub(super) fn members(&self) -> impl Iterator<Item = L4Addr> {
        let draining = self.draining.iter();
        self.endpoints()
            .chain(draining.map(|backend| L4Addr::new(*backend, self.protocol)))
    }
}

/// Converts a duration to whole seconds, with a minimum of 1.
fn seconds(time: Duration) -> u32 {
    u32::try_from(time.as_secs()).unwrap_or(u32::MAX).max(1)
}
