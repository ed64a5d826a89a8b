//! Writes the map from which the fast path picks the backends of pods' UDP flows
//! (`router/bpf/udp_flows.h`). The kernel serves the frontends that are not in the map.

use std::collections::BTreeSet;
use std::net::IpAddr;

use aya::{Ebpf, Pod};
use ipnet::IpNet;
use viaduct_fib::{Frontend, Protocol, Service, Services, changes};

use super::L4Addr;
use super::maps::{BpfMap, MirroredHash, MirroredMap};
use crate::error::RouterError;

const NAME: &str = "udp_services";
/// `MAX_UDP_FRONTENDS` and `MAX_UDP_BACKENDS`.
const MAX_FRONTENDS: usize = 4096;
const MAX_BACKENDS: usize = 64;

/// `struct backend_list`.
#[repr(C)]
#[derive(Clone, Copy, PartialEq)]
pub(super) struct BackendList {
    count: u32,
    backends: [L4Addr; MAX_BACKENDS],
}

// SAFETY: it is plain data without padding (4 bytes, and 20 per backend).
unsafe impl Pod for BackendList {}

impl BackendList {
    /// Returns `None` unless the frontend is a ClusterIP for which nftables only picks a pod.
    fn new(service: &Service, is_pod: impl Fn(IpAddr) -> bool) -> Option<Self> {
        let count = service.backends.len();
        let is_plain = service.virtual_address
            && service.affinity.is_none()
            && service.source_ranges.is_none()
            && service.fallback.is_empty();
        let fits = (1..=MAX_BACKENDS).contains(&count);
        (is_plain && fits && service.backends.iter().all(|it| is_pod(it.ip()))).then(|| Self {
            count: u32::try_from(count).unwrap_or(0),
            backends: std::array::from_fn(|n| {
                L4Addr::new(service.backends[n % count], Protocol::Udp)
            }),
        })
    }
}

/// The UDP frontends that the fast path load-balances.
pub(super) struct UdpServices {
    pub(super) map: MirroredHash<L4Addr, BackendList>,
    services: Services,
    host_addresses: BTreeSet<IpAddr>,
    /// The number of frontends in the map.
    count: usize,
}

impl UdpServices {
    pub(super) fn from_ebpf(ebpf: &mut Ebpf) -> Result<Self, RouterError> {
        Ok(Self {
            map: MirroredMap::new(NAME, BpfMap::from_ebpf(ebpf, NAME)?),
            services: Services::new(),
            host_addresses: BTreeSet::new(),
            count: 0,
        })
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Writes the frontends that have changed. A ClusterIP that is among the `host_addresses` is
    /// left out, because a node-local DNS cache takes over a Service that way.
    pub(super) fn set(
        &mut self,
        services: &Services,
        cluster: &[IpNet],
        host_addresses: &[IpAddr],
    ) {
        let host_addresses: BTreeSet<_> = host_addresses.iter().copied().collect();
        let mut changed: Vec<Frontend> =
            changes(&self.services, services).map(|it| *it.0).collect();
        for &address in host_addresses.symmetric_difference(&self.host_addresses) {
            let at = |port| Frontend {
                address,
                protocol: Protocol::Udp,
                port,
            };
            changed.extend(services.range(at(0)..=at(u16::MAX)).map(|it| *it.0));
        }
        (self.services, self.host_addresses) = (services.clone(), host_addresses);
        for frontend in changed.iter().filter(|it| it.protocol == Protocol::Udp) {
            self.write(frontend, cluster);
        }
    }

    /// Writes or removes one frontend. The map retries a failed write when it is repaired.
    fn write(&mut self, frontend: &Frontend, cluster: &[IpNet]) {
        let key = L4Addr::new((frontend.address, frontend.port).into(), Protocol::Udp);
        self.count -= usize::from(self.map.is_desired(&key));
        let is_eligible =
            self.count < MAX_FRONTENDS && !self.host_addresses.contains(&frontend.address);
        let service = self.services.get(frontend).filter(|_| is_eligible);
        let is_pod =
            |ip| cluster.iter().any(|it| it.contains(&ip)) && !self.host_addresses.contains(&ip);
        let _ = match service.and_then(|it| BackendList::new(it, is_pod)) {
            Some(list) => self.map.set(key, list, ""),
            None => self.map.unset(&key, ""),
        };
        self.count += usize::from(self.map.is_desired(&key));
    }
}
