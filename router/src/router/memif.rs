//! The control plane's API to the memif endpoints.

use std::collections::BTreeSet;

use viaduct_fib::InterfaceId;

use super::Router;
use crate::memif::{MemifEndpoint, MemifServer, MemifStatus};

/// With this environment variable, a memif client can stand in for the NIC. It is for benchmarks.
const UNDERLAY_VARIABLE: &str = "VIADUCT_MEMIF_UNDERLAY";

impl Router {
    pub(super) fn start_memif(&mut self) {
        self.memif = self.options.memif_budget.map(|budget| {
            let programs = self.start_leases();
            let inboxes = self.workers.iter().filter_map(|it| it.shared.memif.clone());
            MemifServer::new(budget, inboxes.collect(), programs)
        });
    }

    /// Opens these memif endpoints, and closes all others. A changed endpoint loses its client.
    pub fn set_memif_ports(&mut self, mut interfaces: Vec<MemifEndpoint>) {
        let pods = interfaces.iter().map(|it| it.interface).collect();
        self.programs.fast_path.set_memif_pods(pods);
        interfaces.extend(self.stand_in());
        if let Some(server) = &mut self.memif {
            server.set_interfaces(interfaces);
        }
    }

    /// Returns the state of an interface's memif endpoint, if it has one.
    pub fn memif_status(&self, interface: InterfaceId) -> Option<MemifStatus> {
        self.memif.as_ref()?.status(interface)
    }

    fn stand_in(&self) -> Option<MemifEndpoint> {
        std::env::var_os(UNDERLAY_VARIABLE)?;
        let underlay = self.attached(InterfaceId::UNDERLAY)?;
        Some(MemifEndpoint {
            interface: InterfaceId::UNDERLAY,
            ifindex: underlay.ifindex,
            namespace: "/proc/self/ns/net".into(),
            mac: underlay.own_mac?,
            gateway_mac: underlay.own_mac?,
            client_mac: underlay.own_mac?,
            addresses: Vec::new(),
            tcp: Vec::new(),
            udp: Vec::new(),
            sctp: Vec::new(),
            protocols: BTreeSet::new(),
            prefixes: Vec::new(),
        })
    }
}
