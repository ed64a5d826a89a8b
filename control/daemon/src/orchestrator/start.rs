//! Applies the first plan to the options that the reconciler starts with. Its first ruleset then
//! keeps the previous agent's Services, policies and egress IPs.

use std::sync::Arc;
use std::time::Instant;

use viaduct_reconciler::AgentOptions;

use super::apply::{Step, apply, store};
use super::inputs::Inputs;
use super::plan::{NodePlan, Planner};
use super::rulesets::Rulesets;
use crate::domains::DomainPolicies;
use crate::egress::Probes;
use crate::load_balancer::routed_prefixes;

/// The state with which the reconciler starts.
pub(crate) struct InitialState {
    pub(crate) inputs: Inputs,
    pub(crate) installed: NodePlan,
    pub(super) planner: Planner,
    pub(super) rulesets: Rulesets,
    pub(super) probes: Probes,
}

impl InitialState {
    /// Derives the first plan, and stores it in `options`.
    pub(crate) async fn new(
        inputs: Inputs,
        mut planner: Planner,
        domains: Option<Arc<DomainPolicies>>,
        options: &mut AgentOptions,
    ) -> anyhow::Result<Self> {
        let config = inputs.desired.config();
        let mut plan = planner.plan(&inputs, Instant::now());
        // The pods and routes replace those in `options`, even if there are none.
        plan.is_change = true;
        if let Some(fallback) = &mut options.fallback {
            fallback.routed_prefixes = routed_prefixes(config, &plan.assigned);
            fallback.learned_addresses = domains.as_ref().map(|it| it.sets()).unwrap_or_default();
        }
        let mut rulesets = Rulesets::default();
        rulesets.domains = domains;
        let mut probes = Probes::default();
        let mut installed = NodePlan::default();
        let execute = async |step| {
            match (step, &mut options.fallback) {
                (Step::Store(path, bytes), _) => store(path, &bytes),
                (Step::Probe(targets), _) => probes.set_targets(targets),
                (Step::PodsAndRoutes(wanted), _) => {
                    options.interfaces.clone_from(&wanted.interfaces);
                    options.routes = Arc::new(wanted.routes.clone());
                }
                (Step::DnsFallbacks(servers), Some(it)) => it.dns_fallbacks.clone_from(servers),
                (Step::Services(services), Some(it)) => {
                    it.services = Some(rulesets.services(config, &services));
                }
                (Step::Egress(rules), Some(it)) => it.egress = Some(rules),
                (Step::Policies(policies), Some(it)) => {
                    it.policies = Some(rulesets.policies(config, &policies));
                }
                // Gossip has started with its part, and rules need the kernel fallback.
                _ => {}
            }
            Ok(())
        };
        apply(&mut installed, &plan, execute).await?;
        Ok(Self {
            inputs,
            installed,
            planner,
            rulesets,
            probes,
        })
    }
}
