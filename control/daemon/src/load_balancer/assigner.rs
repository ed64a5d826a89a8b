//! Decides the external addresses of every Service in one place, for all the components that use
//! them: nftables, socket load balancing, direct server return and the L2 announcer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use viaduct_balancer::{Ledger, LoadBalancerAllocation, PeerTable, allocate};
use viaduct_config::{Config, LoadBalancerConfig};
use viaduct_gossip::{GossipNodes, NetworkPart};
use viaduct_model::egress::EgressPolicy;
use viaduct_model::{Cluster, Node, ObjectName, Objects, Problem, Service, claim_list};
use viaduct_reconciler::UnderlayAddresses;

use super::holders::{Holders, LostClaims, served_external_ips};
use super::lease_file::{self, ReadFailure};
use super::reserved::ReservedAddresses;
use super::{
    ServiceAddresses, advertised, allocation_requests, ignored, is_in_pool, pools, service_ref,
    subnets,
};
use crate::state::merge::MergeResult;
use crate::util::files::{StateFiles, state_path};
use crate::util::host_addresses::HostAddresses;

/// The extensions of the state files.
const LEASES: &str = "leases";
const REFUSALS: &str = "refused-addresses";
/// How long the node's status keeps reporting that the lease file could not be read.
const REPORT_LOSS: Duration = Duration::from_secs(600);

/// The cluster's Services, each with only the IP addresses that it is allowed to use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AssignedServices {
    /// All Services, without the reserved addresses that Services are not allowed to claim. If the
    /// Kubernetes objects come from manifest files, each Service also has the load-balancer IPs
    /// that are leased to it.
    pub services: Objects<ObjectName, Service>,
    /// Each load-balancer IP with each of its Services, sorted.
    by_ip: Vec<(IpAddr, ObjectName)>,
    /// The addresses that must not be allocated from any load-balancer IP pool.
    pub(crate) reserved: BTreeSet<IpAddr>,
    /// The IPs that egress policies name and may not use, each with the Service that had it first.
    pub(crate) refused_egress_ips: BTreeMap<IpAddr, ObjectName>,
    /// The addresses that Services claim and another Service holds.
    pub(crate) lost: LostClaims,
    /// The subnets of the underlay interface. Empty if the load balancer is off.
    pub(crate) subnets: BTreeSet<IpNet>,
    /// The Services that lack a load-balancer IP, and the reason for each. This list is filled in
    /// only if the Kubernetes objects come from manifest files.
    pub(crate) lacking: Vec<(ObjectName, String)>,
    /// The ignored fields and refused addresses of Services.
    pub problems: Vec<Problem>,
    unread_leases: Option<ReadFailure>,
    /// The error that prevents the load-balancer IP leases from being advertised by gossip.
    unadvertised: Option<String>,
    /// The load-balancer IP leases, encoded as this node's gossip record advertises them.
    pub(crate) advertised: Option<NetworkPart>,
}

/// The inputs for assigning IP addresses to Services. They are read from the cluster and the
/// configuration on each update.
#[derive(Debug, PartialEq, Eq)]
struct AssignerInputs {
    services: Objects<ObjectName, Service>,
    nodes: Objects<String, Node>,
    egress: Objects<String, EgressPolicy>,
    balancer: Option<LoadBalancerConfig>,
}

/// Keeps [`AssignedServices`] up to date. Changes to pods and endpoints cause no recomputation.
#[derive(Debug, Default)]
pub struct AddressAssigner {
    /// The inputs from which `assigned` was computed, or `None` if `assigned` must be recomputed.
    inputs: Option<AssignerInputs>,
    assigned: Arc<AssignedServices>,
    /// The load-balancer IPs that are leased to Services from manifest files.
    ledger: Ledger,
    unread_leases: Option<ReadFailure>,
    /// The files whose content an update has changed. The caller stores them.
    pub(crate) changed_files: StateFiles,
    /// The other nodes' gossip records, from which the lease tables in `peers` were decoded.
    gossip: GossipNodes,
    /// The lease tables that other nodes advertise.
    peers: Vec<PeerTable>,
    /// The inputs from which `routed` was computed.
    routes: Option<(Arc<MergeResult>, UnderlayAddresses)>,
    /// Maps underlay addresses to node names. The map covers this node and every node to which this
    /// node has a route.
    routed: BTreeMap<IpAddr, String>,
    subnets: BTreeSet<IpNet>,
    /// The egress IPs that a live gateway holds.
    egress_ips: BTreeSet<IpAddr>,
    holders: Holders,
    /// Whether the cluster has all its Services. Only then does a claim make a holder.
    is_synced: bool,
}

impl AddressAssigner {
    /// Loads the previous agent's decisions.
    pub(crate) fn load(config: &Config) -> Self {
        let mut assigner = Self {
            holders: Holders::load(config, state_path(config, REFUSALS)),
            ..Self::default()
        };
        if config.uses_manifests() {
            match lease_file::load(&state_path(config, LEASES)) {
                Ok(ledger) => assigner.ledger = ledger,
                Err(failure) => assigner.unread_leases = Some(failure),
            }
        }
        assigner
    }

    /// Returns the result of the last update.
    pub fn assigned(&self) -> Arc<AssignedServices> {
        Arc::clone(&self.assigned)
    }

    /// Makes the following updates remember the holders of addresses, if the cluster `is_synced`.
    pub(crate) fn track_holders(&mut self, is_synced: bool) {
        if is_synced != self.is_synced {
            (self.is_synced, self.inputs) = (is_synced, None);
        }
    }

    /// Updates the lease tables of other nodes from their gossip records.
    pub(crate) fn set_peers(&mut self, config: &Config, nodes: &GossipNodes) {
        if !config.uses_manifests() || config.load_balancer.is_none() || self.gossip == *nodes {
            return;
        }
        self.gossip.clone_from(nodes);
        let peers = advertised::peer_tables(nodes, &config.node.name);
        if peers != self.peers {
            (self.peers, self.inputs) = (peers, None);
        }
    }

    /// Creates an assigner that knows this host's subnets, for use without an agent.
    pub fn for_this_host(config: &Config) -> Self {
        let mut assigner = Self::load(config);
        assigner.holders = Holders::default();
        assigner.set_host(config, &HostAddresses::read().unwrap_or_default());
        assigner
    }

    /// Updates the subnets of the underlay interface.
    pub(crate) fn set_host(&mut self, config: &Config, host: &HostAddresses) {
        let subnets = subnets::of_underlay(config, host);
        if subnets != self.subnets {
            (self.subnets, self.inputs) = (subnets, None);
        }
    }

    /// Updates the egress IPs that a live gateway holds.
    pub(crate) fn set_egress_ips(&mut self, held: BTreeSet<IpAddr>) {
        if held != self.egress_ips {
            (self.egress_ips, self.inputs) = (held, None);
        }
    }

    /// Updates the known underlay addresses of nodes from the routes. The routes are used because a
    /// node might have no Node object.
    pub(crate) fn set_routes(
        &mut self,
        config: &Config,
        merged: &Arc<MergeResult>,
        own: UnderlayAddresses,
    ) {
        let known = self.routes.as_ref();
        if known.is_some_and(|it| Arc::ptr_eq(&it.0, merged) && it.1 == own) {
            return;
        }
        self.routes = Some((Arc::clone(merged), own));
        let mut routed = BTreeMap::new();
        for (route, origin) in merged.wanted.routes.iter().zip(&merged.wanted.origins) {
            let node = origin.node.clone();
            let node = node.unwrap_or_else(|| route.vtep.to_string());
            routed.extend(route.ips().all().map(|it| (it, node.clone())));
        }
        routed.extend(own.iter().map(|it| (it, config.node.name.clone())));
        if routed != self.routed {
            (self.routed, self.inputs) = (routed, None);
        }
    }

    /// Updates the assignment of IP addresses to Services. Returns a copy of `cluster` in which
    /// each Service has the addresses that it is allowed to use.
    pub fn update(&mut self, config: &Config, cluster: &Cluster) -> Cluster {
        let inputs = Some(AssignerInputs {
            services: cluster.services.clone(),
            nodes: cluster.nodes.clone(),
            egress: cluster.egress.policies.clone(),
            balancer: config.load_balancer.clone(),
        });
        // Store the newest maps even if they are equal: they share structure with the next ones.
        if std::mem::replace(&mut self.inputs, inputs) != self.inputs {
            let mut assigned = self.assign(config, cluster);
            let witnessed = cluster.witnessed_refusals();
            let resolution = (self.holders).resolve(config, &mut assigned.services, &witnessed);
            let (claimed, granted) = (&cluster.services, &assigned.services);
            if self.is_synced
                && let Some(entries) = self.holders.remember(config, claimed, granted, &resolution)
            {
                let bytes = claim_list::encode(entries).into_bytes().into();
                (self.changed_files).insert(state_path(config, REFUSALS), bytes);
            }
            assigned.lost = resolution.lost;
            assigned.problems.extend(resolution.problems);
            let closed = ignored::closed_addresses(config, &assigned.services);
            assigned.problems.extend(closed);
            for (name, service) in &assigned.services {
                let ips = service.balanced.iter();
                assigned.by_ip.extend(ips.map(|it| (*it, name.clone())));
            }
            assigned.by_ip.sort_unstable();
            if assigned != *self.assigned {
                self.assigned = Arc::new(assigned);
            }
        }
        let mut served = cluster.clone();
        served.services.clone_from(&self.assigned.services);
        served
    }

    /// Returns the pool IPs that an egress policy names although a Service holds them.
    ///
    /// No Service is given an IP that a policy names, so a Service that has one had it first. Only
    /// a status from another writer breaks that rule, and it loses to a gateway that holds the IP.
    /// An external IP must also have been served before.
    fn refused_egress_ips(
        &self,
        config: &Config,
        cluster: &Cluster,
    ) -> BTreeMap<IpAddr, ObjectName> {
        let named = cluster.egress.policies.values().flat_map(|it| it.ips());
        let named: BTreeSet<_> = named
            .filter(|it| is_in_pool(config.load_balancer.as_ref(), *it))
            .collect();
        if named.is_empty() {
            return BTreeMap::new();
        }
        let mut holders: BTreeMap<_, _> = if config.uses_manifests() {
            let balanced = cluster
                .services
                .iter()
                .filter(|it| it.1.balancing.is_some());
            self.ledger.holders(balanced.map(|it| it.0), &self.peers)
        } else {
            let services = cluster.services.iter();
            services
                .flat_map(|(name, it)| it.balanced.iter().map(move |ip| (*ip, name)))
                .filter(|(ip, _)| !self.egress_ips.contains(ip))
                .collect()
        };
        for (name, service) in &cluster.services {
            let external = served_external_ips(config, service).iter().copied();
            let contested =
                external.filter(|it| named.contains(it) && !self.egress_ips.contains(it));
            for address in contested.filter(|it| self.holders.held(name, *it)) {
                holders.entry(address).or_insert(name);
            }
        }
        let refused = holders.into_iter().filter(|(ip, _)| named.contains(ip));
        refused.map(|(ip, name)| (ip, name.clone())).collect()
    }

    fn assign(&mut self, config: &Config, cluster: &Cluster) -> AssignedServices {
        let mut problems = ignored::problems(config, &cluster.services);
        let has_claims = |it: &Arc<Service>| !it.balanced.is_empty() || !it.external.is_empty();
        if config.load_balancer.is_none() && !cluster.services.values().any(has_claims) {
            return AssignedServices {
                services: cluster.services.clone(),
                problems,
                ..AssignedServices::default()
            };
        }
        let refused_egress_ips = self.refused_egress_ips(config, cluster);
        let mut reserved = ReservedAddresses::new(config, cluster, &self.routed);
        reserved.release_egress_ips(&refused_egress_ips);
        let (services, claims) = reserved.enforce(config, &cluster.services);
        problems.extend(claims);
        let mut assigned = AssignedServices {
            services,
            reserved: reserved.addresses(),
            refused_egress_ips,
            problems,
            ..AssignedServices::default()
        };
        let balancer = config.load_balancer.as_ref();
        assigned.subnets.clone_from(&self.subnets);
        let Some(balancer) = balancer.filter(|_| config.uses_manifests()) else {
            return assigned;
        };
        let pools = pools(balancer, &assigned.subnets);
        let mut requests = allocation_requests(&assigned.services, &ServiceAddresses::new());
        // Without gossip, a node that has no leases would compute this allocation.
        let has_peers = self.routed.values().any(|it| *it != config.node.name);
        let fresh = (config.gossip.is_none() && has_peers)
            .then(|| allocate(&pools, &requests, &assigned.reserved));
        for (name, request) in &mut requests {
            if self.holders.is_edited(name, &assigned.services[name]) {
                request.rank_last();
            }
        }
        let before = self.ledger.clone();
        let allocation = (self.ledger).renew(&pools, requests, &assigned.reserved, &self.peers);
        if self.ledger != before {
            let bytes = lease_file::encode(&self.ledger).into();
            self.changed_files.insert(state_path(config, LEASES), bytes);
        }
        if self.ledger.table.leases != before.table.leases {
            // A waiting Service may get an address that has just become free.
            self.inputs = None;
        }
        let encoded = advertised::encode(config, &self.ledger.table);
        assigned.unread_leases.clone_from(&self.unread_leases);
        assigned.unadvertised = encoded.as_ref().err().map(|why| {
            format!("load-balancer IPs are not advertised, so nodes may disagree about them: {why}")
        });
        assigned.advertised = encoded.unwrap_or_default();
        assigned.lease(allocation, fresh.as_ref());
        assigned
    }
}

impl AssignedServices {
    /// Returns the errors that may make nodes, or this node's past, disagree about the leases.
    pub(crate) fn faults(&self) -> Vec<String> {
        let unread = self.unread_leases.iter();
        let recent = unread.filter(|it| it.time.elapsed() < REPORT_LOSS);
        let texts = recent.map(|it| &it.text).chain(&self.unadvertised);
        texts.cloned().collect()
    }

    /// Returns the load-balancer IPs of a Service, if it has `externalTrafficPolicy: Local`.
    pub(crate) fn local_ips(&self, name: &ObjectName) -> &[IpAddr] {
        let service = self.services.get(name).filter(|it| it.local_outside);
        service.map_or(&[], |it| &it.balanced[..])
    }

    /// Returns the Services that have a load-balancer IP in any of `prefixes`.
    pub(crate) fn within(
        &self,
        prefixes: impl IntoIterator<Item = impl Into<IpNet>>,
    ) -> Objects<ObjectName, Service> {
        let found = prefixes.into_iter().flat_map(|prefix| {
            let prefix: IpNet = prefix.into();
            let first = self.by_ip.partition_point(|it| it.0 < prefix.network());
            let rest = self.by_ip[first..].iter();
            rest.take_while(move |it| prefix.contains(&it.0))
        });
        found
            .filter_map(|(_, name)| Some((name.clone(), Arc::clone(self.services.get(name)?))))
            .collect()
    }

    /// Gives each Service its load-balancer IPs from `allocation`. `fresh` is the allocation that a
    /// node would compute if it knew of no existing IP leases. A problem is reported for each
    /// Service whose IPs differ between the two allocations.
    fn lease(
        &mut self,
        allocation: LoadBalancerAllocation<ObjectName>,
        fresh: Option<&LoadBalancerAllocation<ObjectName>>,
    ) {
        self.lacking = allocation.problems;
        for (name, addresses) in allocation.addresses {
            let Some(service) = self.services.get_mut(&name) else {
                continue;
            };
            let differs = fresh.is_some_and(|it| it.addresses.get(&name) != Some(&addresses));
            if differs && !addresses.is_empty() {
                let texts: Vec<_> = addresses.iter().map(IpAddr::to_string).collect();
                let list = texts.join(",");
                self.problems.push(Problem::new(
                    service_ref(&name, service),
                    "metadata.annotations",
                    format!("{list} is not pinned, and nodes share assignments only by gossip"),
                    "a node that joins or was down may use another address",
                    format!(
                        "add the annotation viaduct/addresses: \"{list}\", or turn on [gossip]"
                    ),
                ));
            }
            Arc::make_mut(service).balanced = addresses;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a Service from `metadata` and `spec`, and returns the fields of that Service that the
    /// agent reports as problems. `keys` is added to the `[kubernetes]` section of the agent's
    /// configuration.
    fn reported(keys: &str, metadata: &str, spec: &str) -> Vec<String> {
        let config = format!(
            "[node]\nname = 'a'\n[underlay]\ninterface = 'eth0'\n[[networks]]\nname = 'default'\n\
             vni = 1\npod_prefixes = ['10.244.1.0/24']\ncluster_prefixes = ['10.244.0.0/16']\n\
             [kubernetes]\nmanifests = '/manifests'\n{keys}\n"
        );
        let service = format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: x, {metadata}}}\n\
             spec: {{type: LoadBalancer, clusterIP: 10.96.0.66, ports: [{{port: 80}}], {spec}}}\n"
        );
        let config = Config::parse(&config, "test").expect("valid");
        let mut assigner = AddressAssigner::default();
        assigner.update(
            &config,
            &viaduct_kubernetes::decode_manifest(&service).expect("valid"),
        );
        let problems = assigner.assigned().problems.clone();
        problems.into_iter().map(|it| it.field).collect()
    }

    #[test]
    fn ignored_values_are_problems_where_the_service_is_proxied() {
        let other_proxy = "labels: {service.kubernetes.io/service-proxy-name: other}";
        for (spec, field) in [
            ("externalIPs: [203.0.113.7]", "spec.externalIPs"),
            (
                "loadBalancerSourceRanges: [10.0.0/8]",
                "loadBalancerSourceRanges \"10.0.0/8\"",
            ),
            (
                "loadBalancerIP: '192.0.2.1,web'",
                "the requested address \"web\"",
            ),
        ] {
            assert_eq!(reported("services = true", "", spec), [field]);
            assert!(reported("services = true", other_proxy, spec).is_empty());
            assert!(reported("", "", spec).is_empty());
        }
        let allowed = "services = true\nexternal_ips = true";
        assert!(reported(allowed, "", "externalIPs: [203.0.113.7]").is_empty());
    }
}
