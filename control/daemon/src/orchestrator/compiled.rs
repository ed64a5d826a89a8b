//! Compiles the cluster's Services and network policies for this node, first into models and then
//! into nftables rules. The work is incremental: its cost depends on the size of the change.

use std::net::IpAddr;
use std::sync::Arc;

use viaduct_config::Config;
use viaduct_ir::{DnsFallbacks, Isolation, Policies, Services};
use viaduct_kubernetes::ClusterState;
use viaduct_model::{ObjectName, Objects, Pod, PodSubset};
use viaduct_policy::PolicyCompiler;
use viaduct_policy::domains::DnsPlanner;
use viaduct_policy::ruleset::{PolicyRules, PolicyRuleset};
use viaduct_services::ServiceCompiler;
use viaduct_services::ruleset::{ServiceRules, ServiceRuleset};

use super::node_ports::NodePortAddresses;
use crate::datapath::options::accepts_dsr;
use crate::domains::DomainPolicies;
use crate::kubernetes::dns_discovery::{CacheCandidates, DnsServices};
use crate::kubernetes::dns_service::{self, DnsFailover};
use crate::kubernetes::host_settings::host_settings;
use crate::load_balancer::AddressAssigner;
use crate::policy::{AddressReuseTracker, LocalPodAddresses, granted_pods, host_entity};
use crate::state::desired::DesiredState;
use crate::state::local_pods::labelled_pods;

/// Compiles Services and network policies, and caches the results between updates.
///
/// One instance must compile every ruleset that the agent receives, from its initial options on.
/// It holds the policy generation, the chain numbers and the backend slots, which must not restart
/// while the agent runs.
#[derive(Debug, Default)]
pub(crate) struct ClusterCompiler {
    /// Decides the Services' external addresses.
    pub(crate) assigner: AddressAssigner,
    services: ServiceCompiler,
    /// `None` until the first Service ruleset is compiled.
    service_rules: Option<ServiceRules>,
    node_ports: NodePortAddresses,
    /// The addresses of Cilium's entity `host`, or `None` until they have been read.
    host: Option<Vec<IpAddr>>,
    /// The addresses of the nodes without a Node object, for the failsafe list of host policies.
    pub(super) unlisted_nodes: Vec<IpAddr>,
    policies: PolicyCompiler,
    /// `None` until the first policy ruleset is compiled.
    policy_rules: Option<PolicyRules>,
    former: AddressReuseTracker,
    local_pods: PodSubset,
    dns: DnsFailover,
    dns_proxy: DnsPlanner,
    dns_services: DnsServices,
    /// `None` until the first policies are compiled.
    dns_caches: Option<CacheCandidates>,
    /// Gets each policy ruleset before the reconciler does. `None` if nothing is installed.
    pub(crate) domains: Option<Arc<DomainPolicies>>,
}

impl ClusterCompiler {
    /// Returns this node's pods. The result includes the pods that have a Pod object. It also
    /// includes the pods whose labels come from the configuration, a command or a CNI request.
    pub(crate) fn pods(
        &mut self,
        desired: &DesiredState,
        state: Option<&ClusterState>,
    ) -> Objects<ObjectName, Pod> {
        let config = desired.config();
        if let Some(state) = state {
            let is_here = |pod: &Pod| pod.is_on(&config.node.name);
            self.local_pods.update(&state.cluster.pods, is_here);
        }
        let mut pods = self.local_pods.matching().clone();
        let labelled = labelled_pods(desired, state.map(|it| &*it.cluster)).into_iter();
        pods.extend(labelled.map(|(name, pod)| (name, Arc::new(pod))));
        pods
    }

    /// Reads the host addresses that NodePorts and policies use. Returns `true` if they have
    /// changed, in which case both must be recompiled.
    pub(super) fn refresh_host_addresses(&mut self, config: &Config) -> bool {
        let host = host_entity(config);
        // A failed request yields no address.
        let has_changed = !host.is_empty() && self.host.replace(host) != self.host;
        let caches = self
            .dns_caches
            .as_ref()
            .and_then(|_| CacheCandidates::read());
        let has_other_caches =
            caches.is_some_and(|it| self.dns_caches.replace(it) != self.dns_caches);
        self.node_ports.refresh(config) || has_changed || has_other_caches
    }

    /// Compiles the Services, and redirects the `kube-dns` Service to `own_dns`, which holds the
    /// addresses of the node-local DNS server. Returns `None` if this node does not proxy Services.
    pub(crate) fn services(
        &mut self,
        config: &Config,
        state: Option<&ClusterState>,
        own_dns: &[IpAddr],
    ) -> Option<Arc<Services>> {
        let state = state?;
        // The load balancer needs the addresses beside kube-proxy too.
        self.assigner.track_holders(config, state.synced);
        let cluster = self.assigner.update(config, &state.cluster);
        if !config.services {
            return None;
        }
        let known = &mut self.services;
        known.set_extra_addresses(self.node_ports.get(config));
        let mut services = known
            .update(&cluster, &config.node.name, config.external_ips)
            .clone();
        let others = self.dns.update(config, &cluster);
        dns_service::redirect_to_local_dns(&mut services, &cluster, own_dns, others);
        Some(Arc::new(services))
    }

    /// Compiles the nftables rules for `services`, the result of [`Self::services`].
    pub(crate) fn service_ruleset(
        &mut self,
        config: &Config,
        services: &Services,
    ) -> Arc<ServiceRuleset> {
        let create = || ServiceRules::empty(accepts_dsr(config), config.fast_node_ports);
        let rules = self.service_rules.get_or_insert_with(create);
        rules.update(services);
        Arc::new(rules.ruleset())
    }

    /// Returns the DNS servers that receive queries while the node-local DNS server is down.
    /// `own_dns` holds the local server's addresses, and `services` is the result of
    /// [`Self::services`].
    pub(crate) fn dns_fallbacks(
        &mut self,
        config: &Config,
        state: Option<&ClusterState>,
        services: Option<&Services>,
        own_dns: &[IpAddr],
    ) -> DnsFallbacks {
        let Some(state) = state else {
            return DnsFallbacks::new();
        };
        let others = self.dns.update(config, &state.cluster);
        dns_service::fallbacks(config, &state.cluster, services, (own_dns, others))
    }

    /// Compiles the network policies for this node's pods. Returns `None` if policies are disabled.
    ///
    /// All traffic is denied for pods whose Pod object has not arrived, unless `unknown_pods`
    /// allows it, and for all pods until the policies have synced.
    pub(crate) fn policies(
        &mut self,
        desired: &DesiredState,
        state: Option<&ClusterState>,
    ) -> Option<Arc<Policies>> {
        let config = desired.config();
        let state = state.filter(|_| config.policies)?;
        let containers = LocalPodAddresses::new(desired, &state.cluster);
        let former = (self.former).update(config, &state.cluster, &containers.addresses);
        let mut cluster = containers.apply_to(&state.cluster, &former);
        let caches =
            (self.dns_caches).get_or_insert_with(|| CacheCandidates::read().unwrap_or_default());
        caches.apply_to(
            &mut cluster,
            config,
            self.dns.update(config, &state.cluster),
        );
        let host = self.host.get_or_insert_with(|| host_entity(config));
        cluster.host = (config.node.name.clone(), host.clone());
        cluster.granted_pods = granted_pods(config, &cluster);
        cluster.cilium.hosts = host_settings(config, &cluster, &self.unlisted_nodes);
        let known = &mut self.policies;
        let mut policies = known.update(&cluster, &config.node.name).clone();
        let closed = Arc::new(Isolation::deny_all());
        // Before the policies have synced, a pod may wrongly appear to be selected by none.
        let unknown = if state.synced {
            containers.unknown
        } else {
            containers.addresses.into_iter().collect()
        };
        for address in unknown {
            policies.isolated.insert(address, Arc::clone(&closed));
        }
        let dns = |ports| self.dns_services.plan(config, &cluster, ports);
        policies.dns_proxy = self.dns_proxy.update(&policies, known.local_pods(), dns);
        Some(Arc::new(policies))
    }

    /// Compiles the nftables rules for `policies`. The policy generation advances if they may be
    /// stricter than those of the previous call.
    pub(crate) fn policy_ruleset(
        &mut self,
        config: &Config,
        policies: &Arc<Policies>,
    ) -> Arc<PolicyRuleset> {
        let default_network = config.networks.first();
        let cluster = default_network.map_or(&[][..], |it| &it.cluster_prefixes);
        let create = || PolicyRules::new(policies, cluster);
        let rules = self.policy_rules.get_or_insert_with(create);
        rules.update(policies, cluster);
        let ruleset = rules.ruleset();
        if let Some(domains) = &self.domains {
            domains.prepare(&ruleset);
        }
        Arc::new(ruleset)
    }
}
