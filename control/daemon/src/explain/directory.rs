//! Resolves names to addresses, and addresses to pods and nodes, for `viaduct explain`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{bail, ensure};
use viaduct_api::explain::PacketEnd;
use viaduct_api::routes::{Route, Routes};
use viaduct_model::Cluster;
use viaduct_reconciler::InterfaceStatus;

use crate::ipcache::{self, IpCache, PodLookup, pod_matches};
use crate::report::{ReportView, pods_named};

/// The location of an address, relative to this node.
#[derive(Clone, Copy)]
pub(super) enum EndpointLocation<'a> {
    /// A local pod has the address.
    LocalPod(&'a InterfaceStatus),
    /// The address is routed to another node.
    Remote(&'a Route),
    /// The address is one of this node's own.
    Host,
    /// No pod or route matches the address.
    Outside,
}

impl<'a> EndpointLocation<'a> {
    pub(super) fn local_pod(self) -> Option<&'a InterfaceStatus> {
        match self {
            Self::LocalPod(interface) => Some(interface),
            _ => None,
        }
    }

    pub(super) fn route(self) -> Option<&'a Route> {
        match self {
            Self::Remote(route) => Some(route),
            _ => None,
        }
    }

    /// Returns the remote node's name, or else its VTEP address. Returns `None` if the location is
    /// not remote.
    pub(super) fn node(self) -> Option<String> {
        let route = self.route()?;
        Some(route.node.as_ref().unwrap_or(&route.vtep).clone())
    }
}

/// Looks up pod names and addresses in a snapshot of this node's state.
pub(super) struct EndpointDirectory<'a> {
    view: &'a ReportView<'a>,
    pods: PodLookup<'a>,
    ipcache: IpCache,
    cluster: Option<&'a Cluster>,
    routes: &'a [Route],
}

impl<'a> EndpointDirectory<'a> {
    pub(super) fn new(
        view: &'a ReportView<'a>,
        cluster: Option<&'a Cluster>,
        routes: &'a Routes,
    ) -> Self {
        Self {
            view,
            pods: PodLookup::new(view.state),
            ipcache: IpCache::from_state(view.state, &view.agent),
            cluster,
            routes: &routes.routes,
        }
    }

    /// Resolves `named` to a list of IP addresses. `named` is either an IP address or the name of a
    /// pod, a Viaduct port (pod interface) or a network interface.
    ///
    /// # Errors
    /// Fails if the name is unknown or ambiguous, or has no address.
    pub(super) fn addresses(&self, named: &str) -> anyhow::Result<Vec<IpAddr>> {
        if let Ok(address) = named.parse() {
            return Ok(vec![address]);
        }
        let found = self.matching(named);
        let mut all = found.keys();
        let (Some(name), other) = (all.next(), all.next()) else {
            let state = self.view.state;
            let cluster = state.cluster.as_ref();
            let hint = if !state.desired.config().policies {
                "; it does not know other nodes' pods by name: use the IP address"
            } else if cluster.is_some_and(|it| !it.cluster.has_services()) {
                ". This node knows no Services. To test a Service, name one of its pods"
            } else {
                ""
            };
            bail!(
                "{named} is not an address, or a port, pod or Service that this node knows of{hint}"
            );
        };
        if let Some(other) = other {
            bail!("{named} may be {name} or {other}: specify the namespace");
        }
        let addresses = found.into_values().next().unwrap_or_default();
        ensure!(!addresses.is_empty(), "{named} has no IP address");
        Ok(addresses)
    }

    /// Returns the pods and Viaduct ports (pod interfaces) that match the name `named`, each with
    /// its IP addresses.
    pub(super) fn matching(&self, named: &str) -> BTreeMap<String, Vec<IpAddr>> {
        let mut found = BTreeMap::new();
        for interface in &self.view.agent.interfaces {
            let pod = self.pods.by_interface(interface);
            let is_its = pod.is_some_and(|it| pod_matches(it, named));
            if is_its || interface.name == named || interface.interface == named {
                let name = pod.map_or_else(|| interface.name.clone(), ToString::to_string);
                found.insert(name, interface.addresses.clone());
            }
        }
        let pods = self.cluster.map(|cluster| pods_named(cluster, named));
        for (name, pod) in pods.into_iter().flatten() {
            let known = found.entry(name.to_string());
            known.or_insert_with(|| pod.addresses.clone());
        }
        found
    }

    /// Returns the name of the pod behind a local port (pod interface), or `port NAME` if the pod
    /// is unknown.
    pub(super) fn name(&self, interface: &InterfaceStatus) -> String {
        let pod = self.pods.by_interface(interface);
        pod.map_or_else(|| format!("port {}", interface.name), ToString::to_string)
    }

    /// Returns the local port (pod interface) whose name or IP address is `named`.
    ///
    /// # Errors
    /// Fails if the name is unknown or ambiguous, or is not on this node.
    pub(super) fn interface(&self, named: &str) -> anyhow::Result<&'a InterfaceStatus> {
        let addresses = self.addresses(named)?;
        let mut interfaces = self.view.agent.interfaces.iter();
        let interface = interfaces
            .find(|interface| interface.addresses.iter().any(|it| addresses.contains(it)));
        interface.ok_or_else(|| {
            anyhow::anyhow!("{named} is not a port of this node: `viaduct interfaces` lists them")
        })
    }

    /// Locates an address in the named network.
    pub(super) fn locate(&self, network: &str, address: IpAddr) -> EndpointLocation<'a> {
        let known = self.ipcache.network(network);
        let found = known.map(|it| self.ipcache.locate(it, address));
        let location = match found {
            Some(ipcache::AddressLocation::LocalPod(local)) => {
                let mut interfaces = self.view.agent.interfaces.iter();
                interfaces
                    .find(|it| it.id == local.id)
                    .map(EndpointLocation::LocalPod)
            }
            Some(ipcache::AddressLocation::Remote(route)) => {
                let prefix = route.prefix.to_string();
                let is_it = |it: &&Route| it.network == network && it.prefix == prefix;
                self.routes.iter().find(is_it).map(EndpointLocation::Remote)
            }
            Some(ipcache::AddressLocation::Host) => Some(EndpointLocation::Host),
            Some(ipcache::AddressLocation::Outside) | None => None,
        };
        location.unwrap_or(EndpointLocation::Outside)
    }

    /// Returns an address together with the pod, pod interface and node that own it.
    pub(super) fn packet_end(&self, network: &str, address: IpAddr) -> PacketEnd {
        let network = self.ipcache.network(network).unwrap_or(0);
        let location = self.ipcache.locate(network, address);
        let owner = self.ipcache.owner(&location, address);
        PacketEnd {
            address: address.to_string(),
            pod: owner.pod.as_ref().map(ToString::to_string),
            interface: owner.interface.as_deref().map(str::to_owned),
            node: owner.node.as_deref().map(str::to_owned),
            domains: Vec::new(),
        }
    }
}
