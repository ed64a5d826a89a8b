//! Compiles the rulesets of Services and policies, and sends them to the reconciler.

use std::sync::Arc;

use viaduct_ir::Policies;

use super::Orchestrator;
use super::compiled::ClusterCompiler;
use crate::kubernetes::host_settings::unlisted_nodes;
use crate::state::desired::DesiredState;

impl Orchestrator {
    /// Runs `job` with the compiler, off the control thread.
    pub(super) async fn compile<T: Send + 'static>(
        &mut self,
        job: impl FnOnce(&mut ClusterCompiler) -> T + Send + 'static,
    ) -> T {
        self.compile_thread.run(&mut self.compiled, job).await
    }

    /// Recompiles the Services, and sends them to the reconciler if they have changed.
    pub(super) async fn sync_services(&mut self) {
        let (desired, cluster) = (Arc::clone(&self.state.desired), self.state.cluster.clone());
        let dns = self.dns.borrow().clone();
        let compiled = self.compile(move |compiler| {
            let (config, cluster) = (desired.config(), cluster.as_ref());
            let services = compiler.services(config, cluster, &dns);
            let fallbacks = compiler.dns_fallbacks(config, cluster, services.as_deref(), &dns);
            (services, fallbacks)
        });
        let (services, fallbacks) = compiled.await;
        if self.dns_fallbacks.as_ref() != Some(&fallbacks) {
            self.dns_fallbacks = Some(fallbacks.clone());
            let _ = self.agent.set_dns_fallbacks(fallbacks).await;
        }
        self.state.assigned = self.compiled.assigner.assigned();
        if services != self.state.services {
            self.state.services = services;
            self.send_service_rules().await;
        }
    }

    /// Compiles the nftables rules for the current Services, and sends them to the reconciler.
    pub(super) async fn send_service_rules(&mut self) {
        if let Some(services) = self.state.services.clone() {
            let desired = Arc::clone(&self.state.desired);
            let ruleset = self.compile(move |it| it.service_ruleset(desired.config(), &services));
            let ruleset = ruleset.await;
            // This fails only if the reconciler has exited, and then the agent exits too.
            let _ = self.agent.set_services(ruleset).await;
        }
    }

    /// Updates the nodes that the failsafe list knows only by their routes. Returns whether they
    /// have changed.
    pub(super) fn refresh_unlisted_nodes(&mut self) -> bool {
        let is_on = self.state.desired.config().host_policies;
        let Some(state) = self.state.cluster.as_ref().filter(|_| is_on) else {
            return false;
        };
        let nodes = unlisted_nodes(&self.state.merged.wanted, &state.cluster);
        let has_changed = nodes != self.compiled.unlisted_nodes;
        self.compiled.unlisted_nodes = nodes;
        has_changed
    }

    /// Compiles the network policies for `desired`, without applying them.
    pub(super) async fn policies_with(
        &mut self,
        desired: Arc<DesiredState>,
    ) -> Option<Arc<Policies>> {
        let cluster = self.state.cluster.clone();
        let policies = self.compile(move |it| it.policies(&desired, cluster.as_ref()));
        policies.await
    }

    pub(super) async fn set_policies(&mut self, policies: Option<Arc<Policies>>) {
        if let Some(policies) = policies.filter(|it| self.policies.as_ref() != Some(it)) {
            self.policies = Some(Arc::clone(&policies));
            let desired = Arc::clone(&self.state.desired);
            let ruleset = self.compile(move |it| it.policy_ruleset(desired.config(), &policies));
            let ruleset = ruleset.await;
            // This fails only if the reconciler has exited, and then the agent exits too.
            let _ = self.agent.set_policies(ruleset).await;
        }
    }
}
