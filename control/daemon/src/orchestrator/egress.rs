//! Applies the egress IPs: sends their plan to the reconciler, and their claims to gossip.

use std::sync::Arc;
use std::time::Duration;

use super::Orchestrator;
use crate::egress::{Egress, Sources};
use crate::state::desired::DesiredState;

/// The interval between elections while a gateway may be failing.
pub(super) const FAILOVER_INTERVAL: Duration = Duration::from_millis(100);

impl Orchestrator {
    pub(super) fn awaits_failover(&self) -> bool {
        self.egress.as_ref().is_some_and(Egress::is_waiting)
    }

    /// Updates the egress IPs. `next` is a state whose pods are about to be added.
    pub(super) async fn sync_egress(&mut self, next: Option<&DesiredState>) {
        let (Some(egress), Some(cluster)) = (&mut self.egress, &self.state.cluster) else {
            return;
        };
        let new = {
            let gossip = self.gossip.as_ref().map(|(_, nodes)| nodes.borrow());
            egress.update(&Sources {
                desired: &self.state.desired,
                next,
                merged: &self.state.merged,
                cluster,
                assigned: &self.state.assigned,
                gossip: gossip.as_deref(),
                has_underlay: self.status.get().underlay_lost.is_none(),
            })
        };
        let old = std::mem::replace(&mut self.state.egress, Arc::clone(&new));
        if !Arc::ptr_eq(&old.plan, &new.plan) {
            // This fails only if the reconciler has exited, and then the agent exits too.
            let _ = self.agent.set_egress(Arc::clone(&new.plan)).await;
        }
        let (config, claims) = (self.state.desired.config(), new.claims.to_network());
        self.announcer.advertise_claims(config, claims).await;
        if !Arc::ptr_eq(&old, &new) {
            self.published.send_modify(|it| it.egress = new);
        }
    }
}
