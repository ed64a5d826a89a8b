//! Looks up the endpoints of a Service port.

use std::collections::HashMap;
use std::net::SocketAddr;

use viaduct_ir::Protocol;

use crate::cluster::Cluster;
use crate::endpoint_slice::{Endpoint, EndpointSlice};
use crate::ingress::ServicePortRef;
use crate::object::ObjectName;
use crate::service::ProxyProtocol;

/// An index of a cluster's EndpointSlices by Service.
#[derive(Debug)]
pub struct EndpointIndex<'a> {
    cluster: &'a Cluster,
    slices: HashMap<(&'a str, &'a str), Vec<&'a EndpointSlice>>,
}

/// The endpoints of one Service port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServicePortEndpoints {
    /// The name of the Service port.
    pub port: String,
    /// The endpoints' addresses, sorted and deduplicated.
    pub endpoints: Vec<SocketAddr>,
    /// The port's `appProtocol`, if set.
    pub protocol: Option<Box<str>>,
    /// The PROXY protocol version that the endpoints expect, if any.
    pub proxy_protocol: Option<ProxyProtocol>,
}

impl<'a> EndpointIndex<'a> {
    /// Indexes all EndpointSlices of `cluster`.
    #[must_use]
    pub fn new(cluster: &'a Cluster) -> Self {
        let mut slices = HashMap::<_, Vec<_>>::new();
        for (name, slice) in &cluster.slices {
            let of = (&*name.namespace, &*slice.service);
            slices.entry(of).or_default().push(&**slice);
        }
        Self { cluster, slices }
    }

    pub(crate) fn slices(&self, [namespace, service]: [&'a str; 2]) -> &[&'a EndpointSlice] {
        self.slices
            .get(&(namespace, service))
            .map_or(&[], Vec::as_slice)
    }

    /// Returns the ready endpoints of a Service port. If none is ready, falls back to those that
    /// are terminating but still serving. Returns `None` if the Service or the port does not exist.
    #[must_use]
    pub fn lookup(
        &self,
        service: &ObjectName,
        port: &ServicePortRef,
        protocol: Protocol,
    ) -> Option<ServicePortEndpoints> {
        let spec = self.cluster.services.get(service)?;
        let mut ports = spec.ports.iter().filter(|it| it.protocol == protocol);
        let port = ports.find(|it| match port {
            ServicePortRef::Name(name) => it.name == *name,
            ServicePortRef::Number(number) => it.port == *number,
        })?;
        let slices = self.slices.get(&(&*service.namespace, &*service.name));
        let select = |wanted: fn(&Endpoint) -> bool| {
            let mut found = Vec::new();
            for slice in slices.into_iter().flatten() {
                let mut ports = slice.ports.iter().filter(|it| it.protocol == protocol);
                let number = ports.find(|it| it.name == port.name);
                let endpoints = slice.endpoints.iter().filter(|it| wanted(it));
                found.extend(
                    endpoints.filter_map(|it| Some(SocketAddr::new(it.address, number?.port))),
                );
            }
            found.sort_unstable();
            found.dedup();
            found
        };
        let mut endpoints = select(|it| it.ready);
        if endpoints.is_empty() {
            endpoints = select(|it| it.ending);
        }
        Some(ServicePortEndpoints {
            port: port.name.clone(),
            endpoints,
            protocol: port.application.clone(),
            proxy_protocol: spec.proxy_protocol,
        })
    }
}
