//! Plans the network policies of this node and its pods.

use std::sync::Arc;

use viaduct_ir::Isolation;
use viaduct_policy::PolicyCompiler;
use viaduct_policy::domains::DnsPlanner;

use super::{FeaturePlanner, NodePlan};
use crate::kubernetes::dns_discovery::{DnsServices, set_name_servers};
use crate::orchestrator::inputs::Inputs;
use crate::policy::{AddressReuseTracker, LocalPodAddresses, granted_pods, host_entity};
use crate::state::local_pods::RefusedAddresses;

#[derive(Default)]
pub(super) struct PolicyPlanner {
    compiler: PolicyCompiler,
    former: AddressReuseTracker,
    dns_proxy: DnsPlanner,
    dns_services: DnsServices,
}

impl PolicyPlanner {
    /// Updates the policies of `plan`.
    ///
    /// All traffic is denied for pods whose Pod object has not arrived, unless `unknown_pods`
    /// allows it, and for all pods until the policies have synced.
    pub(super) fn plan(
        &mut self,
        inputs: &Inputs,
        features: &mut [Box<dyn FeaturePlanner>],
        plan: &mut NodePlan,
    ) {
        let desired = inputs.target();
        let config = desired.config();
        let Some(state) = plan.cluster.as_ref().filter(|_| config.policies) else {
            return;
        };
        let refused = RefusedAddresses::new(config, &plan.merged.wanted.interfaces);
        let containers = LocalPodAddresses::new(desired, refused, &state.cluster);
        let former = (self.former).update(config, &state.cluster, &containers.addresses);
        let mut cluster = containers.apply_to(&state.cluster, &former);
        set_name_servers(&mut cluster, config, &inputs.host, &plan.dns_failover);
        cluster.host = (config.node.name.clone(), host_entity(config, &inputs.host));
        cluster.granted_pods = granted_pods(config, &cluster);
        for feature in features {
            feature.extend_policies(config, plan, &mut cluster);
        }

        let mut policies = self.compiler.update(&cluster, &config.node.name).clone();
        let deny_all = Arc::new(Isolation::deny_all());
        // Before the policies have synced, a pod may wrongly appear to be selected by none.
        let unknown = if state.synced {
            containers.unknown
        } else {
            containers.addresses.into_iter().collect()
        };
        for address in unknown {
            policies.isolated.insert(address, Arc::clone(&deny_all));
        }
        let pods = self.compiler.local_pods();
        let dns = |ports| self.dns_services.plan(config, &cluster, ports);
        policies.dns_proxy = self.dns_proxy.update(&policies, pods, dns);
        plan.policies = Some(Arc::new(policies));
        plan.policy_cluster = Some(Arc::new(cluster));
    }
}
