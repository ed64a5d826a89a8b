//! Derives and applies the plan of a running agent, and publishes the result.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use super::Orchestrator;
use super::apply::{Step, apply, store};
use super::plan::NodePlan;
use crate::state::desired::DesiredState;

impl Orchestrator {
    /// Applies the current inputs. If the reconciler rejects the routes, the previous ones stay in
    /// use, and the next call tries again.
    pub(super) async fn sync(&mut self) {
        let error = self.plan_and_apply().await.err();
        self.publish(&self.installed, error.map(|it| format!("{it:#}").into()));
    }

    /// Replaces the desired state.
    ///
    /// # Errors
    /// If gossip or the reconciler rejects `change`, which is then undone.
    pub(super) async fn apply_change(&mut self, change: DesiredState) -> anyhow::Result<()> {
        let change = Arc::new(change);
        self.inputs.next = Some(Arc::clone(&change));
        let result = self.plan_and_apply().await;
        self.inputs.next = None;
        if result.is_ok() {
            self.inputs.desired = change;
            self.publish(&self.installed, None);
        } else {
            let config = self.inputs.desired.config();
            self.announcer.reannounce(config).await;
            self.sync().await;
        }
        result
    }

    async fn plan_and_apply(&mut self) -> anyhow::Result<()> {
        self.inputs.has_underlay = self.status.get().underlay_lost.is_none();
        self.inputs.unreachable = self.probes.unreachable();
        let inputs = self.inputs.clone();
        let planning = (self.compile_thread).run(&mut self.planner, move |planner| {
            planner.plan(&inputs, Instant::now())
        });
        let plan = planning.await;
        let mut installed = std::mem::take(&mut self.installed);
        let execute = async |step| self.execute(step).await;
        let result = Box::pin(apply(&mut installed, &plan, execute)).await;
        self.installed = installed;
        result
    }

    /// Executes one step. A request without a reply fails only if its task has exited, and then the
    /// agent exits too.
    async fn execute(&mut self, step: Step<'_>) -> anyhow::Result<()> {
        let desired = Arc::clone(self.inputs.target());
        match step {
            Step::Announce => self.announcer.announce(desired.config()).await?,
            // The write waits for the disk, which must not delay the control thread.
            Step::Store(path, bytes) => {
                let write = move |path: &mut PathBuf| store(path, &bytes);
                self.compile_thread.run(&mut path.to_owned(), write).await;
            }
            Step::Probe(targets) => self.probes.set_targets(targets),
            Step::AdvertisePods(pods) => self.announcer.advertise_pods(pods).await,
            Step::AdvertisePart(name, part) => {
                let config = desired.config();
                self.announcer.advertise_part(config, name, part).await;
            }
            Step::SeedPeers(peers) => {
                if let Some(gossip) = &self.gossip {
                    let _ = gossip.set_peers(peers.to_vec()).await;
                }
            }
            Step::DnsFallbacks(servers) => {
                let _ = self.agent.set_dns_fallbacks(servers.clone()).await;
            }
            Step::Services(services) => {
                let ruleset = self.compile_thread.run(&mut self.rulesets, move |it| {
                    it.services(desired.config(), &services)
                });
                let _ = self.agent.set_services(ruleset.await).await;
            }
            Step::Egress(rules) => {
                let _ = self.agent.set_egress(rules).await;
            }
            Step::Policies(policies) => {
                let ruleset = self.compile_thread.run(&mut self.rulesets, move |it| {
                    it.policies(desired.config(), &policies)
                });
                let _ = self.agent.set_policies(ruleset.await).await;
            }
            Step::Publish(plan) => {
                let problem = self.published.borrow().problem.clone();
                self.publish(&plan, problem);
            }
            Step::PodsAndRoutes(wanted) => {
                let routes = wanted.routes.clone();
                self.agent
                    .reconfigure(wanted.interfaces.clone(), routes)
                    .await?;
            }
        }
        Ok(())
    }

    /// Publishes a snapshot of `plan`, unless the last snapshot shows it. `problem` is
    /// the reason why the routes are outdated.
    fn publish(&self, plan: &NodePlan, problem: Option<Arc<str>>) {
        if let Some(gossip) = &self.gossip {
            gossip.set_allowed_addresses(&plan.merged.gossip_addresses);
        }
        self.published.send_if_modified(|state| {
            if state.problem == problem
                && Arc::ptr_eq(&state.desired, &self.inputs.desired)
                && state.plan.is_same_for_readers(plan)
            {
                return false;
            }
            if let Some(why) = problem.as_ref().filter(|_| state.problem != problem) {
                tracing::error!("updates from other nodes are not being applied: {why}");
            }
            state.desired = Arc::clone(&self.inputs.desired);
            state.plan = Arc::new(plan.clone());
            state.has_had_node_route |= plan.merged.has_node_route();
            state.problem = problem;
            true
        });
    }
}
