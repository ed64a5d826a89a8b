//! The local pods, by port ID.

use std::collections::BTreeMap;
use std::time::Instant;

use tracing::{debug, warn};
use viaduct_encap::MacAddr;
use viaduct_fib::{MAX_PORTS, PortId};

use super::endpoint::{DownReason, EndpointState, Port};
use crate::data_plane::MemifPod;
use crate::options::{AgentOptions, PortOptions};

pub(crate) struct PortTable(BTreeMap<PortId, Port>);

impl PortTable {
    /// Assigns an ID to each pod in the validated `options`. All pods start in the down state.
    pub(super) fn new(options: &AgentOptions) -> Self {
        let numbered = (1..).map(PortId).zip(&options.ports);
        let ports = numbered.filter_map(|(id, options)| Some((id, Port::new(options.clone())?)));
        Self(ports.collect())
    }

    /// Updates the bindings and memif ports of known pods, and adds the others. Returns the new
    /// pods' IDs.
    pub(super) fn upsert(&mut self, desired: &[PortOptions]) -> Vec<PortId> {
        let mut new = Vec::new();
        for options in desired {
            let mut ports = self.0.values_mut();
            match ports.find(|port| port.options.is_same_pod(options)) {
                Some(port) => {
                    port.bind(&options.binding);
                    let endpoint = &mut port.options.endpoint;
                    endpoint.memif_ports.clone_from(&options.memif_ports);
                    endpoint.netns.clone_from(&options.netns);
                }
                None => new.extend(Port::new(options.clone())),
            }
        }
        let mut ids = Vec::with_capacity(new.len());
        for port in new {
            let Some(id) = (1..MAX_PORTS)
                .map(PortId)
                .find(|id| !self.0.contains_key(id))
            else {
                break;
            };
            self.0.insert(id, port);
            ids.push(id);
        }
        ids
    }

    /// Removes a pod. If `desired` has it with other options and with memif, adds it again under
    /// the same ID, so that its client stays connected, and returns that ID.
    pub(super) fn remove_or_renew(
        &mut self,
        id: PortId,
        desired: &[PortOptions],
    ) -> Option<PortId> {
        let Port { options, veth, .. } = self.0.remove(&id)?;
        let wanted = desired.iter().find(|it| {
            it.memif_ports.is_some() && it.name == options.name && it.interface == options.interface
        })?;
        let mut port = Port::new(wanted.clone())?;
        port.veth = veth;
        self.0.insert(id, port);
        Some(id)
    }

    /// Returns the pods that have memif ports and a veth pair.
    pub(super) fn memif_pods(&self) -> Vec<MemifPod<'_>> {
        let pods = self.0.iter().filter_map(|(&id, port)| {
            let endpoint = &port.options.endpoint;
            let veth = port.veth.filter(|_| endpoint.memif_ports.is_some())?;
            Some(MemifPod { id, veth, endpoint })
        });
        pods.collect()
    }

    pub(super) fn get(&self, id: PortId) -> Option<&Port> {
        self.0.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: PortId) -> Option<&mut Port> {
        self.0.get_mut(&id)
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (&PortId, &Port)> {
        self.0.iter()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &Port> {
        self.0.values()
    }

    /// Returns the pods whose backoff has expired.
    pub(crate) fn due(&self, now: Instant) -> impl Iterator<Item = PortId> {
        let due = move |port: &Port| port.retry_at().is_some_and(|at| at <= now);
        let ports = self.0.iter();
        ports.filter_map(move |(&id, port)| due(port).then_some(id))
    }

    /// Returns the pod whose interface was last seen with this ifindex.
    pub(crate) fn by_ifindex(&self, interface: u32) -> Option<PortId> {
        let mut ports = self.0.iter();
        ports.find_map(|(&id, port)| (port.link.index() == interface).then_some(id))
    }

    /// Returns the pod that is configured with this interface name.
    pub(crate) fn by_interface(&self, interface: &str) -> Option<PortId> {
        let mut ports = self.0.iter();
        ports.find_map(|(&id, port)| (port.options.interface == interface).then_some(id))
    }

    /// Returns the known or configured pod MACs, by interface name.
    pub(crate) fn macs(&self) -> BTreeMap<String, MacAddr> {
        let known = |port: &Port| Some((port.interface().to_owned(), port.mac()?));
        self.0.values().filter_map(known).collect()
    }

    /// Returns the IDs of all local pods.
    pub(crate) fn ids(&self) -> impl Iterator<Item = PortId> {
        self.0.keys().copied()
    }

    /// Returns a pod's options, or `None` if the pod has been removed.
    pub(crate) fn options(&self, id: PortId) -> Option<&PortOptions> {
        self.0.get(&id).map(|port| &port.options)
    }

    /// Returns the last known ifindex of a pod's interface, or 0 if none is known.
    pub(crate) fn tracked_index(&self, id: PortId) -> u32 {
        self.0.get(&id).map_or(0, |port| port.link.index())
    }

    pub(super) fn pod_name(&self, id: PortId) -> &str {
        self.options(id).map_or("", |port| &port.name)
    }

    /// Logs why a pod is down. The first failure is logged as a warning, and failed retries are
    /// logged at debug level.
    pub(super) fn log_down(&self, id: PortId, reason: &DownReason) {
        let pod = self.pod_name(id);
        let before = self.0.get(&id).map(|port| &port.state);
        let known = match before {
            Some(EndpointState::Down(before)) => before.to_string() == reason.to_string(),
            _ => false,
        };
        if known {
            debug!(pod, %reason, "the pod is still down");
        } else {
            warn!(pod, %reason, "the pod is down");
        }
    }
}
