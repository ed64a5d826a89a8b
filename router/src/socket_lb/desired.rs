//! Derives the desired socket load balancing entries from Services.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use viaduct_fib::{Frontend, Protocol, Service};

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
    /// Whether each client keeps using the same backend, as it does with session affinity or UDP.
    /// If so, the eBPF programs must be able to find a backend in the group by its address.
    pub(super) sticky: bool,
}

impl BackendGroup {
    pub(super) fn size(&self) -> u32 {
        u32::try_from(self.backends.len()).unwrap_or(u32::MAX)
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
}

/// The desired backends and session affinity of one Service address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SocketLbEntry {
    pub(super) group: BackendGroup,
    /// The session affinity timeout in seconds, or 0 for none.
    pub(super) affinity: u32,
}

impl SocketLbEntry {
    /// Returns whether replacing this entry with `later` removes a UDP backend. If so, some UDP
    /// sockets might still be connected to the removed backend.
    pub(super) fn loses_udp_backend(&self, later: Option<&Self>) -> bool {
        let stays = |backend| later.is_some_and(|it| it.group.contains(backend));
        let fallback = self.group.fallback.iter();
        let fallback = fallback.map(|it| L4Addr::new(*it, Protocol::Udp));
        self.group.protocol == Protocol::Udp && !self.group.members().chain(fallback).all(stays)
    }
}

/// Converts a Service frontend to its BPF map key.
pub(super) fn frontend_key(frontend: &Frontend) -> L4Addr {
    let at = SocketAddr::new(frontend.address, frontend.port);
    L4Addr::new(at, frontend.protocol)
}

/// Returns the socket load balancing entry for a Service frontend, or `None` if kernel NAT must
/// handle the frontend. For UDP, the entry applies only to sockets that an older agent's eBPF
/// programs have already redirected to a backend.
pub(super) fn desired_entry(frontend: &Frontend, service: &Service) -> Option<SocketLbEntry> {
    let address = frontend.address;
    // The programs cannot see the source address, so they cannot enforce source ranges.
    if service.source_ranges.is_some() {
        return None;
    }
    // SCTP has no cgroup connect hook.
    if frontend.protocol == Protocol::Sctp {
        return None;
    }
    // A system call cannot imitate a reject or a drop, so let the packets be sent.
    if service.backends.is_empty() && service.draining.is_empty() {
        return None;
    }
    // Only nftables switches to the fallback while the agent is down.
    if frontend.protocol == Protocol::Tcp && !service.fallback.is_empty() {
        return None;
    }
    // A socket cannot change its address family.
    let mut backends = service.backends.iter();
    if !backends.all(|backend| backend.is_ipv4() == address.is_ipv4()) {
        return None;
    }
    let group = BackendGroup {
        protocol: frontend.protocol,
        backends: Arc::clone(&service.backends),
        fallback: Arc::clone(&service.fallback),
        draining: Arc::clone(&service.draining),
        sticky: service.affinity.is_some() || frontend.protocol == Protocol::Udp,
    };
    let affinity = service.affinity.map_or(0, seconds);
    Some(SocketLbEntry { group, affinity })
}

/// Returns whether socket load balancing handles new connections to this Service frontend.
/// Otherwise kernel NAT does.
pub fn uses_socket_lb(frontend: &Frontend, service: &Service) -> bool {
    frontend.protocol == Protocol::Tcp && desired_entry(frontend, service).is_some()
}

/// Converts a duration to whole seconds, with a minimum of 1.
fn seconds(time: Duration) -> u32 {
    u32::try_from(time.as_secs()).unwrap_or(u32::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use viaduct_fib::{ExternalBackends, NoBackendAction};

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

    fn frontend(address: &str, protocol: Protocol) -> Frontend {
        Frontend {
            address: address.parse().expect("an address"),
            protocol,
            port: 80,
        }
    }

    #[test]
    fn unsupported_services_fall_back_to_kernel_nat() {
        let one = service(&["10.0.0.1:8080"], NoBackendAction::Dropped);
        let refused = service(&[], NoBackendAction::Refused);
        let dropped = service(&[], NoBackendAction::Dropped);
        let is_wanted = |address, protocol, service: &Arc<Service>| {
            uses_socket_lb(&frontend(address, protocol), service)
        };
        assert!(is_wanted("10.96.0.1", Protocol::Tcp, &one));
        assert!(!is_wanted("10.96.0.1", Protocol::Udp, &one));
        assert!(!is_wanted("10.96.0.1", Protocol::Tcp, &refused));
        assert!(!is_wanted("10.96.0.1", Protocol::Tcp, &dropped));
        assert!(!is_wanted("10.96.0.1", Protocol::Sctp, &one));
        assert!(!is_wanted("fd00::1", Protocol::Tcp, &one));
        let mut dns = Service::clone(&one);
        dns.fallback = Arc::clone(&one.backends);
        assert!(!is_wanted("10.96.0.1", Protocol::Tcp, &Arc::new(dns)));
        let mut some = Service::clone(&one);
        some.source_ranges = Some(Arc::default());
        assert!(!is_wanted("10.96.0.1", Protocol::Tcp, &Arc::new(some)));
    }

    #[test]
    fn only_removed_udp_backends_leave_stale_sockets() {
        let answer = |protocol, backends| {
            let service = service(backends, NoBackendAction::Refused);
            let found = desired_entry(&frontend("10.96.0.1", protocol), &service);
            found.expect("it is translated")
        };
        let two = ["10.0.0.1:53", "10.0.0.2:53"];
        let udp = answer(Protocol::Udp, &two);
        assert!(udp.loses_udp_backend(None));
        assert!(udp.loses_udp_backend(Some(&answer(Protocol::Udp, &two[..1]))));
        assert!(!answer(Protocol::Udp, &two[..1]).loses_udp_backend(Some(&udp)));
        assert!(!answer(Protocol::Tcp, &two).loses_udp_backend(None));
    }
}
