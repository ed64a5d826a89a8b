//! Renders Services and policies as nftables rules. The cost depends on the size of the change.

use std::sync::Arc;

use viaduct_config::Config;
use viaduct_ir::{Policies, Services};
use viaduct_policy::ruleset::{PolicyRules, PolicyRuleset};
use viaduct_services::ruleset::{ServiceRules, ServiceRuleset};

use crate::datapath::options::accepts_dsr;
use crate::domains::DomainPolicies;

/// The last rulesets.
///
/// One instance renders every ruleset that the reconciler receives. It holds the policy generation,
/// the chain numbers and the backend slots, which must not restart while the agent runs.
#[derive(Default)]
pub(super) struct Rulesets {
    services: Option<ServiceRules>,
    policies: Option<PolicyRules>,
    /// Gets each policy ruleset before the reconciler does.
    pub(super) domains: Option<Arc<DomainPolicies>>,
}

impl Rulesets {
    pub(super) fn services(&mut self, config: &Config, services: &Services) -> Arc<ServiceRuleset> {
        let create = || ServiceRules::empty(accepts_dsr(config), config.fast_node_ports);
        let rules = self.services.get_or_insert_with(create);
        rules.update(services);
        Arc::new(rules.ruleset())
    }

    /// The policy generation advances if `policies` may be stricter than those of the last call.
    pub(super) fn policies(
        &mut self,
        config: &Config,
        policies: &Arc<Policies>,
    ) -> Arc<PolicyRuleset> {
        let default_network = config.networks.first();
        let cluster = default_network.map_or(&[][..], |it| &it.cluster_prefixes);
        let create = || PolicyRules::new(policies, cluster);
        let rules = self.policies.get_or_insert_with(create);
        rules.update(policies, cluster);
        let ruleset = rules.ruleset();
        if let Some(domains) = &self.domains {
            domains.prepare(&ruleset);
        }
        Arc::new(ruleset)
    }
}
