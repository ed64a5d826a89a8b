//! An index of Services and `EndpointSlice`s for DNS lookups.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use hickory_proto::rr::Name;
use viaduct_ir::changes;
use viaduct_model::{Cluster, Endpoint, EndpointPort, EndpointSlice, ObjectName, Service};

/// The cluster's Services and endpoints, indexed for DNS lookups. The cost of updating the index is
/// proportional to the number of changes.
#[derive(Debug)]
pub struct ClusterRecords {
    pub(crate) zone: Name,
    /// The addresses of this DNS server, served as `ns.dns` in the zone.
    pub(crate) servers: Vec<IpAddr>,
    /// The latest cluster snapshot, or `None` before the first update.
    cluster: Option<Arc<Cluster>>,
    /// The `EndpointSlice`s of each Service, by slice name.
    slices: HashMap<ObjectName, BTreeMap<Arc<str>, Arc<EndpointSlice>>>,
    /// The Services by ClusterIP.
    cluster_ips: ReverseIndex,
    /// The `EndpointSlice`s by endpoint address.
    endpoint_ips: ReverseIndex,
}

/// Maps IP addresses to the objects that have them.
#[derive(Debug, Default)]
struct ReverseIndex(BTreeSet<(IpAddr, ObjectName)>);

impl ReverseIndex {
    fn replace(&mut self, name: &ObjectName, [old, new]: [impl Iterator<Item = IpAddr>; 2]) {
        for address in old {
            self.0.remove(&(address, name.clone()));
        }
        self.0.extend(new.map(|it| (it, name.clone())));
    }

    fn get(&self, address: IpAddr) -> impl Iterator<Item = &ObjectName> {
        let following = self.0.range((address, ObjectName::default())..);
        following
            .take_while(move |it| it.0 == address)
            .map(|it| &it.1)
    }
}

/// A ready endpoint with the ports of its `EndpointSlice`.
pub(crate) type ReadyEndpoint<'a> = (&'a Endpoint, &'a [EndpointPort]);

impl ClusterRecords {
    /// Creates an empty index for `zone`. `servers` are the addresses of this DNS server.
    #[must_use]
    pub fn new(zone: Name, servers: Vec<IpAddr>) -> Self {
        Self {
            zone,
            servers,
            cluster: None,
            slices: HashMap::new(),
            cluster_ips: ReverseIndex::default(),
            endpoint_ips: ReverseIndex::default(),
        }
    }

    /// Returns whether the index has received a cluster snapshot.
    #[must_use]
    pub fn is_loaded(&self) -> bool {
        self.cluster.is_some()
    }

    /// Updates the index to match a new cluster snapshot.
    pub fn update(&mut self, new: &Arc<Cluster>) {
        let old = self.cluster.take().unwrap_or_default();
        for (name, old, new) in changes(&old.services, &new.services) {
            let addresses =
                [old, new].map(|it| it.into_iter().flat_map(|it| &it.addresses).copied());
            self.cluster_ips.replace(name, addresses);
        }
        for (name, old, new) in changes(&old.slices, &new.slices) {
            let endpoints = [old, new].map(|it| it.into_iter().flat_map(|it| &it.endpoints));
            self.endpoint_ips
                .replace(name, endpoints.map(|all| all.map(|it| it.address)));
            self.update_slice(name, old, new);
        }
        self.cluster = Some(Arc::clone(new));
    }

    fn update_slice(
        &mut self,
        name: &ObjectName,
        old: Option<&Arc<EndpointSlice>>,
        new: Option<&Arc<EndpointSlice>>,
    ) {
        if let Some(old) = old {
            let service = in_namespace(name, &old.service);
            if let Some(slices) = self.slices.get_mut(&service) {
                slices.remove(&name.name);
                if slices.is_empty() {
                    self.slices.remove(&service);
                }
            }
        }
        if let Some(new) = new {
            let slices = self.slices.entry(in_namespace(name, &new.service));
            slices
                .or_default()
                .insert(name.name.clone(), Arc::clone(new));
        }
    }

    /// Looks up a Service by name.
    pub(crate) fn service(&self, name: &ObjectName) -> Option<&Service> {
        let cluster = self.cluster.as_ref()?;
        cluster.services.get(name).map(|it| &**it)
    }

    /// Returns the ready endpoints of a Service. A dual-stack endpoint appears once per address
    /// family.
    pub(crate) fn ready_endpoints(
        &self,
        service: &ObjectName,
    ) -> impl Iterator<Item = ReadyEndpoint<'_>> {
        let slices = self.slices.get(service).into_iter().flatten();
        slices.flat_map(|(_, slice)| {
            let endpoints = slice.endpoints.iter().filter(|it| it.ready);
            endpoints.map(|it| (it, &*slice.ports))
        })
    }

    /// Returns the Services that have `address` as a ClusterIP.
    pub(crate) fn services_at(&self, address: IpAddr) -> impl Iterator<Item = &ObjectName> {
        self.cluster_ips.get(address)
    }

    /// Returns the ready endpoints that have `address`, each with the name of its Service.
    pub(crate) fn endpoints_at(
        &self,
        address: IpAddr,
    ) -> impl Iterator<Item = (ObjectName, &Endpoint)> {
        self.endpoint_ips.get(address).filter_map(move |name| {
            let slice = self.cluster.as_ref()?.slices.get(name)?;
            let mut endpoints = slice.endpoints.iter();
            let endpoint = endpoints.find(|it| it.ready && it.address == address)?;
            (!slice.service.is_empty()).then(|| (in_namespace(name, &slice.service), endpoint))
        })
    }

    /// Returns whether a namespace exists. A namespace that contains a Service counts as existing,
    /// because manifest files are allowed to omit the Namespace object.
    pub(crate) fn has_namespace(&self, name: &str) -> bool {
        let Some(cluster) = &self.cluster else {
            return false;
        };
        let first = ObjectName {
            namespace: name.into(),
            name: Arc::default(),
        };
        let mut services = cluster.services.range(first..);
        let has_service = services
            .next()
            .is_some_and(|(it, _)| &*it.namespace == name);
        has_service || cluster.namespaces.contains_key(name)
    }
}

fn in_namespace(of: &ObjectName, name: &Arc<str>) -> ObjectName {
    ObjectName {
        namespace: of.namespace.clone(),
        name: Arc::clone(name),
    }
}
