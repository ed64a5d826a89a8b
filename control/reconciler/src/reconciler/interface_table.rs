//! The local pods, by interface ID.

use std::collections::BTreeMap;
use std::time::Instant;

use tracing::{debug, warn};
use viaduct_encap::MacAddr;
use viaduct_fib::{InterfaceId, MAX_INTERFACES};

use super::endpoint::{DownReason, Endpoint, EndpointState};
use crate::data_plane::MemifPod;
use crate::options::{AgentOptions, InterfaceOptions};

pub(crate) struct InterfaceTable(BTreeMap<InterfaceId, Endpoint>);

impl InterfaceTable {
    /// Assigns an ID to each pod in the validated `options`. All pods start in the down state.
    pub(super) fn new(options: &AgentOptions) -> Self {
        let numbered = (1..).map(InterfaceId).zip(&options.interfaces);
        let interfaces =
            numbered.filter_map(|(id, options)| Some((id, Endpoint::new(options.clone())?)));
        Self(interfaces.collect())
    }

    /// Updates the bindings and memif ports of known pods, and adds the others. Returns the new
    /// pods' IDs.
    pub(super) fn upsert(&mut self, desired: &[InterfaceOptions]) -> Vec<InterfaceId> {
        let mut new = Vec::new();
        for options in desired {
            let mut interfaces = self.0.values_mut();
            match interfaces.find(|interface| interface.options.is_same_pod(options)) {
                Some(interface) => {
                    interface.bind(&options.binding);
                    let endpoint = &mut interface.options.endpoint;
                    endpoint.memif_ports.clone_from(&options.memif_ports);
                    endpoint.netns.clone_from(&options.netns);
                }
                None => new.extend(Endpoint::new(options.clone())),
            }
        }
        let mut ids = Vec::with_capacity(new.len());
        for interface in new {
            let Some(id) = (1..MAX_INTERFACES)
                .map(InterfaceId)
                .find(|id| !self.0.contains_key(id))
            else {
                break;
            };
            self.0.insert(id, interface);
            ids.push(id);
        }
        ids
    }

    /// Removes a pod. If `desired` has it with other options and with memif, adds it again under
    /// the same ID, so that its client stays connected, and returns that ID.
    pub(super) fn remove_or_renew(
        &mut self,
        id: InterfaceId,
        desired: &[InterfaceOptions],
    ) -> Option<InterfaceId> {
        let Endpoint { options, veth, .. } = self.0.remove(&id)?;
        let wanted = desired.iter().find(|it| {
            it.memif_ports.is_some() && it.name == options.name && it.interface == options.interface
        })?;
        let mut interface = Endpoint::new(wanted.clone())?;
        interface.veth = veth;
        self.0.insert(id, interface);
        Some(id)
    }

    /// Returns the pods that have memif ports and a veth pair.
    pub(super) fn memif_pods(&self) -> Vec<MemifPod<'_>> {
        let pods = self.0.iter().filter_map(|(&id, interface)| {
            let endpoint = &interface.options.endpoint;
            let veth = interface.veth.filter(|_| endpoint.memif_ports.is_some())?;
            Some(MemifPod {
                id,
                veth,
                endpoint,
                granted_sources: &interface.options.granted_sources,
            })
        });
        pods.collect()
    }

    pub(super) fn get(&self, id: InterfaceId) -> Option<&Endpoint> {
        self.0.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: InterfaceId) -> Option<&mut Endpoint> {
        self.0.get_mut(&id)
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (&InterfaceId, &Endpoint)> {
        self.0.iter()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &Endpoint> {
        self.0.values()
    }

    /// Returns the pods whose backoff has expired.
    pub(crate) fn due(&self, now: Instant) -> impl Iterator<Item = InterfaceId> {
        let due = move |interface: &Endpoint| interface.retry_at().is_some_and(|at| at <= now);
        let interfaces = self.0.iter();
        interfaces.filter_map(move |(&id, interface)| due(interface).then_some(id))
    }

    /// Returns the pod whose interface was last seen with this ifindex.
    pub(crate) fn by_ifindex(&self, interface: u32) -> Option<InterfaceId> {
        let mut interfaces = self.0.iter();
        interfaces.find_map(|(&id, endpoint)| (endpoint.link.index() == interface).then_some(id))
    }

    /// Returns the pod that is configured with this interface name.
    pub(crate) fn by_interface(&self, interface: &str) -> Option<InterfaceId> {
        let mut interfaces = self.0.iter();
        interfaces
            .find_map(|(&id, endpoint)| (endpoint.options.interface == interface).then_some(id))
    }

    /// Returns the known or configured pod MACs, by interface name.
    pub(crate) fn macs(&self) -> BTreeMap<String, MacAddr> {
        let known =
            |interface: &Endpoint| Some((interface.interface().to_owned(), interface.mac()?));
        self.0.values().filter_map(known).collect()
    }

    /// Returns the IDs of all local pods.
    pub(crate) fn ids(&self) -> impl Iterator<Item = InterfaceId> {
        self.0.keys().copied()
    }

    /// Returns a pod's options, or `None` if the pod has been removed.
    pub(crate) fn options(&self, id: InterfaceId) -> Option<&InterfaceOptions> {
        self.0.get(&id).map(|interface| &interface.options)
    }

    /// Returns the last known ifindex of a pod's interface, or 0 if none is known.
    pub(crate) fn tracked_index(&self, id: InterfaceId) -> u32 {
        self.0
            .get(&id)
            .map_or(0, |interface| interface.link.index())
    }

    pub(super) fn pod_name(&self, id: InterfaceId) -> &str {
        self.options(id).map_or("", |interface| &interface.name)
    }

    /// Logs why a pod is down. The first failure is logged as a warning, and failed retries are
    /// logged at debug level.
    pub(super) fn log_down(&self, id: InterfaceId, reason: &DownReason) {
        let pod = self.pod_name(id);
        let before = self.0.get(&id).map(|interface| &interface.state);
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
