//! Plans the Services: their external addresses, their backends, and the DNS fallbacks.

use std::net::IpAddr;
use std::sync::Arc;

use viaduct_config::Config;
use viaduct_services::ServiceCompiler;

use super::NodePlan;
use crate::egress::held_ips;
use crate::kubernetes::dns_service::{fallbacks, redirect_to_local_dns};
use crate::load_balancer::AddressAssigner;
use crate::orchestrator::inputs::Inputs;
use crate::util::host_addresses::HostAddresses;

#[derive(Default)]
pub(super) struct ServicePlanner {
    pub(super) assigner: AddressAssigner,
    compiler: ServiceCompiler,
}

impl ServicePlanner {
    /// Updates the Services of `plan`.
    ///
    /// Runs for every plan, so that the assigner can finish its work. It ignores the
    /// configuration of a requested change, because a rejected reload must not move a lease.
    pub(super) fn plan(&mut self, inputs: &Inputs, plan: &mut NodePlan) {
        let Some(state) = &plan.cluster else { return };
        let config = inputs.desired.config();
        let gossip = inputs.gossip.as_deref();
        let failover = &plan.dns_failover[..];

        // The load balancer needs the addresses beside kube-proxy too.
        let assigner = &mut self.assigner;
        if let Some(nodes) = gossip {
            assigner.set_peers(config, nodes);
        }
        // The election follows, so this node's claims are those of the previous plan.
        assigner.set_egress_ips(held_ips(&plan.egress.claims, gossip, &state.cluster));
        assigner.set_routes(config, &plan.merged, inputs.underlay);
        assigner.set_host(config, &inputs.host);
        // An external IP must not look uncontested because the peers' leases have not arrived.
        let awaits_leases =
            config.external_ips && config.uses_manifests() && plan.merged.is_joining;
        assigner.track_holders(state.synced && !awaits_leases);
        let cluster = assigner.update(config, &state.cluster);
        plan.assigned = assigner.assigned();
        plan.files.append(&mut assigner.changed_files);

        if config.services {
            self.compiler
                .set_extra_addresses(node_port_addresses(config, &inputs.host));
            let compiled = self
                .compiler
                .update(&cluster, &config.node.name, config.external_ips);
            let mut services = compiled.clone();
            redirect_to_local_dns(&mut services, &cluster, &inputs.dns, failover);
            if plan.services.as_deref() != Some(&services) {
                plan.services = Some(Arc::new(services));
            }
        }
        let services = plan.services.as_deref();
        let servers = (&inputs.dns[..], failover);
        plan.dns_fallbacks = fallbacks(config, &state.cluster, services, servers);
    }
}

/// Returns the sorted host addresses that the key `node_port_addresses` selects. NodePorts are never
/// served on the addresses that the agent assigns for pods and for DNS.
pub(crate) fn node_port_addresses(config: &Config, host: &HostAddresses) -> Vec<IpAddr> {
    let is_selected = |address: &IpAddr| {
        let is_link_local = match address {
            IpAddr::V4(it) => it.is_link_local(),
            IpAddr::V6(it) => it.is_unicast_link_local(),
        };
        let mut selected = config.node_port_addresses.iter();
        let mut pods = config.networks.iter().flat_map(|it| &it.cluster_prefixes);
        config.services
            && selected.any(|it| it.contains(address))
            && !is_link_local
            && !pods.any(|it| it.contains(address))
            && !config.dns.iter().any(|it| it.listen.contains(address))
    };
    let mut addresses: Vec<_> = host.own().filter(is_selected).collect();
    addresses.sort_unstable();
    addresses
}
