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
    /// The fallback servers, which stand in for the regular backends while the agent is down. The
    /// eBPF programs of an older agent might have connected UDP sockets to these servers. Such
    /// sockets stay open, but unconnected sockets go back to using `backends`.
    pub(super) fallback: Arc<[SocketAddr]>,
    /// The backends that are being drained. They keep serving the UDP sockets that already use
    /// them, but are not selected for new sockets.
    pub(super) draining: Arc<[SocketAddr]>,
    /// The session affinity timeout in seconds, or 0 for none.
    pub(super) affinity: u32,
}

impl BackendGroup {
    pub(super) fn new(protocol: Protocol, service: &Service) -> Self {
        Self {
            protocol,
            backends: Arc::clone(&service.backends),
            fallback: Arc::clone(&service.fallback),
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

    /// Returns whether a UDP socket that is connected to `backend` is allowed to stay open.
    pub(super) fn contains(&self, backend: L4Addr) -> bool {
        self.members().any(|it| it == backend) || self.fallback.contains(&backend.socket_addr())
    }

    /// Returns whether replacing this group with `later` removes a UDP backend. If so, some UDP
    /// sockets might still be connected to the removed backend.
    pub(super) fn loses_udp_backend(&self, later: Option<&Self>) -> bool {
        let stays = |backend| later.is_some_and(|it| it.contains(backend));
        let fallback = self.fallback.iter();
        let fallback = fallback.map(|it| L4Addr::new(*it, Protocol::Udp));
        self.protocol == Protocol::Udp && !self.members().chain(fallback).all(stays)
    }
}

/// Converts a duration to whole seconds, with a minimum of 1.
fn seconds(time: Duration) -> u32 {
    u32::try_from(time.as_secs()).unwrap_or(u32::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use viaduct_ir::{ExternalBackends, NoBackendAction};

    use super::*;

    fn service(backends: &[&str], unanswered: NoBackendAction) -> Arc<Service> {
        let backends = backends.iter().map(|it| it.parse().expect("an address"));
        Arc::new(Service {
            name: "default/web".into(),
            backends: backends.collect(),
            fallback: Arc::default(),
            draining: Arc::default(),
            local_backends: Arc::default(),
            external: ExternalBackends::Same,
            source_ranges: None,
            affinity: None,
            no_backend: unanswered,
            virtual_address: true,
            node_port: false,
        })
    }

    #[test]
    fn only_removed_udp_backends_leave_stale_sockets() {
        let answer = |protocol, backends| {
            let service = service(backends, NoBackendAction::Refused);
            BackendGroup::new(protocol, &service)
        };
        let two = ["10.0.0.1:53", "10.0.0.2:53"];
        let udp = answer(Protocol::Udp, &two);
        assert!(udp.loses_udp_backend(None));
        assert!(udp.loses_udp_backend(Some(&answer(Protocol::Udp, &two[..1]))));
        assert!(!answer(Protocol::Udp, &two[..1]).loses_udp_backend(Some(&udp)));
        assert!(!answer(Protocol::Tcp, &two).loses_udp_backend(None));
    }
}
