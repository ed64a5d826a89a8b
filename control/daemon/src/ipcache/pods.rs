//! Maps local ports to Kubernetes pod names.

use ahash::HashMap;
use viaduct_model::{Labels, ObjectName};
use viaduct_reconciler::InterfaceStatus;

use crate::orchestrator::StateSnapshot;
use crate::state::local_pods::object_name;

/// Looks up the Kubernetes name and labels of the pod that owns a local pod interface.
pub(crate) struct PodLookup<'a> {
    state: &'a StateSnapshot,
    /// The pod names that the container runtime has reported, keyed by the name of each pod's
    /// Viaduct port (pod interface). The API server might not have reported the addresses of these
    /// pods yet.
    from_runtime: HashMap<&'a str, ObjectName>,
}

impl<'a> PodLookup<'a> {
    pub(crate) fn new(state: &'a StateSnapshot) -> Self {
        let containers = state.desired.containers();
        let named = containers.filter_map(|(interface, it)| {
            let pod = it.pod.as_ref()?;
            Some((interface.name.as_deref()?, object_name(pod)))
        });
        Self {
            state,
            from_runtime: named.collect(),
        }
    }

    /// Returns the name of the pod behind a local port (pod interface). Uses the name from the
    /// container runtime if there is one, and otherwise looks up the port's address among the
    /// cluster's pods.
    pub(crate) fn by_interface(&self, interface: &InterfaceStatus) -> Option<&ObjectName> {
        let named = self.from_runtime.get(&*interface.name);
        named.or_else(|| {
            let mut pods = self.state.pods.iter();
            let has = |it| interface.addresses.contains(it);
            let found = pods.find(|(_, it)| !it.host_network && it.addresses.iter().any(has));
            found.map(|(name, _)| name)
        })
    }

    /// Returns a pod's labels.
    pub(crate) fn labels(&self, pod: &ObjectName) -> Option<&Labels> {
        self.state.pods.get(pod).map(|it| &*it.labels)
    }
}
