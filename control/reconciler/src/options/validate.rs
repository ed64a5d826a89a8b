//! Checks the desired state for conflicts, and against the limits of the FIB.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use viaduct_encap::MacAddr;
use viaduct_fib::{MAX_INTERFACES, MAX_NETWORKS, MAX_TUNNELS};

use super::{AgentOptions, InterfaceOptions, NetworkOptions, RouteOptions};

/// The maximum number of routes to other nodes. The limit is half the number of tunnels that the
/// FIB can hold, because old and new tunnels coexist during an update.
pub(crate) const MAX_NODE_ROUTES: usize = MAX_TUNNELS as usize / 2;

/// An inconsistency in the agent's options.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    /// There are more networks than the FIB supports.
    #[error("cannot use {0} networks: at most {MAX_NETWORKS} are supported; remove some")]
    TooManyNetworks(usize),
    /// There are more pods than the FIB supports.
    #[error(
        "cannot use {0} pods: fewer than {MAX_INTERFACES} are supported on a node; remove some"
    )]
    TooManyPods(usize),
    /// A pod or route refers to a network that does not exist.
    #[error("cannot use {referrer}: there is no network number {network}; add it or correct this")]
    NoSuchNetwork {
        /// A description of the pod or route.
        referrer: String,
        /// The invalid network index.
        network: usize,
    },
    /// Two pods use the same interface.
    #[error("cannot use pod {pod}: another pod uses its interface {interface}; correct one")]
    DuplicateInterface {
        /// The name of the second pod.
        pod: String,
        /// The name of the shared interface.
        interface: String,
    },
    /// Two routes have the same prefix.
    #[error("cannot route {prefix} to {vtep}: another route has that prefix; remove one")]
    DuplicatePrefix {
        /// The duplicated prefix.
        prefix: IpNet,
        /// The VTEP of the second route.
        vtep: IpAddr,
    },
    /// A route's prefix is outside the cluster CIDRs, so pods' packets to that prefix would go to
    /// the kernel instead of the datapath's worker threads.
    #[error(
        "cannot route {prefix} to {vtep}: it is outside the cluster prefixes of network \
         {network}, so pod packets would never take this route; add it to them or remove it"
    )]
    OutsideCluster {
        /// The route's prefix.
        prefix: IpNet,
        /// The route's VTEP.
        vtep: IpAddr,
        /// The network's name.
        network: String,
    },
    /// There are more routes than the FIB supports.
    #[error("cannot use {0} routes: at most {MAX_NODE_ROUTES} are supported; remove some")]
    TooManyRoutes(usize),
    /// A route conflicts with another route or with this node.
    #[error("cannot use the route to {vtep} in network {network}: {why}; correct one")]
    Route {
        /// The route's VTEP.
        vtep: IpAddr,
        /// The network's name.
        network: String,
        /// A description of the conflict.
        why: String,
    },
}

/// Returns the reason why `address` cannot be a VTEP, such as "a multicast address". Returns `None`
/// for a valid address.
pub(crate) fn unusable_vtep(address: IpAddr) -> Option<&'static str> {
    match address {
        IpAddr::V4(v4) if v4.is_multicast() => Some("a multicast address"),
        IpAddr::V6(v6) if v6.is_multicast() => Some("a multicast address"),
        _ if address.is_loopback() => Some("a loopback address"),
        IpAddr::V4(v4) if v4.octets()[0] == 0 => Some("an unspecified address"),
        IpAddr::V6(v6) if v6.is_unspecified() => Some("an unspecified address"),
        IpAddr::V4(v4) if v4.is_broadcast() => Some("the broadcast address"),
        // A link-local address would need an interface scope at every use.
        IpAddr::V6(v6) if v6.is_unicast_link_local() => Some("link-local"),
        IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some() => Some("an IPv4-mapped address"),
        _ => None,
    }
}

/// The MACs and addresses seen so far during validation, for detecting conflicts between routes.
#[derive(Default)]
struct RouteConflictIndex {
    /// The MAC of each VTEP.
    macs: BTreeMap<(usize, IpAddr), MacAddr>,
    /// Maps each VTEP MAC to its VTEP IP. MACs are tracked separately for IPv4 and IPv6 VTEPs,
    /// because the kernel has one VXLAN device per address family.
    vteps: BTreeMap<(usize, bool, MacAddr), IpAddr>,
    /// Maps each node address to the VTEP IP of that node.
    addresses: BTreeMap<IpAddr, IpAddr>,
    /// The addresses of this node's pods.
    pods: BTreeSet<(usize, IpNet)>,
}

impl AgentOptions {
    /// Validates the options without consulting the kernel or the FIB. Options built from the
    /// output of `sources::merge` always pass this validation.
    ///
    /// # Errors
    ///
    /// Returns the first inconsistency.
    ///
    /// `sources::merge`: crate::sources::merge
    pub fn check(&self) -> Result<(), OptionsError> {
        self.check_table()?;
        if self.routes.len() > MAX_NODE_ROUTES {
            return Err(OptionsError::TooManyRoutes(self.routes.len()));
        }
        let mut taken = RouteConflictIndex::default();
        for interface in &self.interfaces {
            let addresses = interface.addresses.iter().copied().map(IpNet::from);
            taken.pods.extend(addresses.map(|a| (interface.network, a)));
        }
        for route in &*self.routes {
            self.check_node(route, &mut taken)?;
        }
        Ok(())
    }

    /// Validates the networks, pods and route prefixes that go into the FIB.
    ///
    /// # Errors
    ///
    /// Returns the first inconsistency.
    pub(crate) fn check_table(&self) -> Result<(), OptionsError> {
        if self.networks.len() > usize::from(MAX_NETWORKS) {
            return Err(OptionsError::TooManyNetworks(self.networks.len()));
        }
        self.check_interfaces(&self.interfaces)?;
        let mut prefixes = BTreeSet::new();
        for route in &*self.routes {
            self.check_route(route)?;
            let mut all = route.prefixes.iter();
            let mut twice = |prefix: IpNet| !prefixes.insert((route.network, prefix));
            if let Some(&prefix) = all.find(|&&prefix| twice(prefix)) {
                let vtep = route.vtep;
                return Err(OptionsError::DuplicatePrefix { prefix, vtep });
            }
        }
        Ok(())
    }

    /// Checks that a route's VTEP, MAC and addresses do not conflict with those of the routes
    /// checked earlier, which are recorded in `taken`.
    fn check_node(
        &self,
        route: &RouteOptions,
        taken: &mut RouteConflictIndex,
    ) -> Result<(), OptionsError> {
        let vtep = route.vtep;
        let mac = route.vtep_mac;
        let Some(network) = self.networks.get(route.network) else {
            return Ok(());
        };
        let fail = |why: String| {
            let network = network.name.clone();
            Err(OptionsError::Route { vtep, network, why })
        };
        let networks = self.networks.iter();
        let clusters: Vec<_> = networks.flat_map(|n| &n.cluster_prefixes).collect();
        for address in std::iter::once(&vtep).chain(&route.addresses) {
            if let Some(kind) = unusable_vtep(*address) {
                return fail(format!("{address} is {kind}"));
            }
            if let Some(cluster) = clusters.iter().find(|c| c.contains(address)) {
                return fail(format!("{address} lies in the cluster prefix {cluster}"));
            }
        }
        if mac == network.vtep_macs.for_underlay(vtep) {
            return fail(format!("{mac} is this node's own VTEP MAC"));
        }
        let known = *taken.macs.entry((route.network, vtep)).or_insert(mac);
        if known != mac {
            return fail(format!("the VTEP has the MAC {known} in another route"));
        }
        let key = (route.network, vtep.is_ipv4(), mac);
        let other = *taken.vteps.entry(key).or_insert(vtep);
        if other != vtep {
            return fail(format!("{mac} is the MAC of VTEP {other}"));
        }
        for address in std::iter::once(&vtep).chain(&route.addresses) {
            let other = *taken.addresses.entry(*address).or_insert(vtep);
            if other != vtep {
                return fail(format!("{address} belongs to the node at {other}"));
            }
        }
        for prefix in &route.prefixes {
            // Only a prefix that covers a whole local podCIDR conflicts. A part of one may belong
            // to a pod that has moved to another node.
            let mut own = network.pod_prefixes.iter();
            if let Some(own) = own.find(|own| prefix.contains(*own)) {
                return fail(format!("{prefix} contains this node's own {own}"));
            }
            if taken.pods.contains(&(route.network, *prefix)) {
                return fail(format!("{prefix} belongs to a pod on this node"));
            }
        }
        Ok(())
    }

    /// Checks that the number of pods is within the limit, and that each pod has a valid network
    /// and an interface that no other pod uses.
    pub(crate) fn check_interfaces(
        &self,
        endpoints: &[InterfaceOptions],
    ) -> Result<(), OptionsError> {
        if endpoints.len() >= usize::from(MAX_INTERFACES) {
            return Err(OptionsError::TooManyPods(endpoints.len()));
        }
        let mut interfaces = BTreeSet::new();
        for endpoint in endpoints {
            self.network(endpoint.network, || format!("pod {}", endpoint.name))?;
            if !interfaces.insert(&endpoint.interface) {
                return Err(OptionsError::DuplicateInterface {
                    pod: endpoint.name.clone(),
                    interface: endpoint.interface.clone(),
                });
            }
        }
        Ok(())
    }

    /// Checks that a route's network exists and that its prefixes lie in the cluster CIDRs.
    pub(crate) fn check_route(&self, route: &RouteOptions) -> Result<(), OptionsError> {
        let network = self.network(route.network, || format!("the route to {}", route.vtep))?;
        let outside = |prefix: &&IpNet| {
            let clusters = &network.cluster_prefixes;
            !clusters.iter().any(|cluster| cluster.contains(*prefix))
        };
        match route.prefixes.iter().find(outside) {
            None => Ok(()),
            Some(prefix) => Err(OptionsError::OutsideCluster {
                prefix: *prefix,
                vtep: route.vtep,
                network: network.name.clone(),
            }),
        }
    }

    fn network(
        &self,
        network: usize,
        referrer: impl FnOnce() -> String,
    ) -> Result<&NetworkOptions, OptionsError> {
        self.networks
            .get(network)
            .ok_or_else(|| OptionsError::NoSuchNetwork {
                referrer: referrer(),
                network,
            })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::testing;

    #[test]
    fn valid_options_pass() {
        assert_eq!(testing::options().check(), Ok(()));
    }

    #[test]
    fn inconsistent_options_are_rejected() {
        let mut options = testing::options();
        options.interfaces[1].endpoint.network = 7;
        let error = options.check().unwrap_err().to_string();
        assert!(error.contains("pod b") && error.contains('7'), "{error}");

        let mut options = testing::options();
        options.interfaces[1].endpoint.interface = options.interfaces[0].interface.clone();
        let error = options.check().unwrap_err();
        assert!(matches!(error, OptionsError::DuplicateInterface { .. }));

        let mut options = testing::options();
        Arc::make_mut(&mut options.routes)[0].prefixes = vec!["10.99.0.0/24".parse().unwrap()];
        let error = options.check().unwrap_err();
        assert!(matches!(error, OptionsError::OutsideCluster { .. }));

        let mut options = testing::options();
        let again = options.routes[0].clone();
        Arc::make_mut(&mut options.routes).push(again);
        let error = options.check().unwrap_err();
        assert!(matches!(error, OptionsError::DuplicatePrefix { .. }));

        let mut options = testing::options();
        options.interfaces = vec![options.interfaces[0].clone(); 4096];
        assert_eq!(options.check(), Err(OptionsError::TooManyPods(4096)));
    }
}
