//! Tracks this node's ready endpoints, at a cost that does not grow with the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use viaduct_ir::changes;
use viaduct_model::{Cluster, EndpointSlice, ObjectName, Objects};

#[derive(Default)]
pub(super) struct LocalBackends {
    slices: Objects<ObjectName, EndpointSlice>,
    /// The Service and the ready local endpoints of each slice that has any.
    ready: BTreeMap<ObjectName, (ObjectName, Vec<IpAddr>)>,
}

impl LocalBackends {
    /// Returns the `externalTrafficPolicy: Local` Services with a ready endpoint that `exists` on
    /// `node`.
    pub(super) fn served(
        &mut self,
        cluster: &Cluster,
        node: &str,
        exists: impl Fn(&IpAddr) -> bool,
    ) -> BTreeSet<ObjectName> {
        for (name, _, slice) in changes(&self.slices, &cluster.slices) {
            self.ready.remove(name);
            let Some(slice) = slice else { continue };
            let endpoints = slice.endpoints.iter();
            let here = endpoints.filter(|it| it.ready && it.node.as_deref() == Some(node));
            let addresses: Vec<_> = here.map(|it| it.address).collect();
            if !addresses.is_empty() {
                let service = ObjectName {
                    namespace: name.namespace.clone(),
                    name: slice.service.clone(),
                };
                self.ready.insert(name.clone(), (service, addresses));
            }
        }
        self.slices.clone_from(&cluster.slices);
        let served = self.ready.values().filter(|(name, addresses)| {
            let service = cluster.services.get(name);
            service.is_some_and(|it| it.local_outside) && addresses.iter().any(&exists)
        });
        served.map(|(name, _)| name.clone()).collect()
    }
}
