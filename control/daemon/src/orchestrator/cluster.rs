//! Applies the cluster's objects, and exchanges pods, leases and seed peers with gossip.

use std::sync::Arc;
use std::time::Instant;

use anyhow::Context;
use viaduct_model::{ObjectName, Objects, Pod};

use super::{DEBOUNCE, Orchestrator};
use crate::egress::{Egress, held_ips};
use crate::gossip::announcer::GOSSIP_STOPPED;
use crate::gossip::peers;
use crate::state::desired::DesiredState;
use crate::state::local_pods;
use crate::state::merge::is_annotated;

impl Orchestrator {
    /// Applies the latest cluster state to the pods, Services, policies and routes.
    pub(super) async fn sync_cluster(&mut self) {
        // The source has batched its events already, so only a burst of states needs a pause.
        tokio::time::sleep_until(self.next_cluster_sync.into()).await;
        self.next_cluster_sync = Instant::now() + DEBOUNCE;
        let cluster = self
            .cluster
            .as_mut()
            .map(|it| it.borrow_and_update().clone());
        for problem in cluster.iter().flat_map(|it| &it.problems) {
            let mut before = self.state.cluster.iter().flat_map(|it| &it.problems);
            if !before.any(|known| known == problem) {
                tracing::warn!("{problem}");
            }
        }
        self.state.cluster = cluster.map(|it| self.remote_pods.merge_into(it));
        let desired = Arc::clone(&self.state.desired);
        self.state.pods = self.advertise_pods(&desired).await;
        // This fails only if gossip has exited, and then the agent exits too.
        let _ = self.sync_seed_peers().await;
        self.sync_services().await;
        // Before they have synced, the policies isolate all pods.
        self.sync_egress(None).await;
        let policies = self.policies_with(desired).await;
        self.set_policies(policies).await;
        self.published.send_replace(self.state.clone());
        // The merge depends only on Nodes and annotated pods, which change less often than the rest.
        let pods_changed = self.update_annotated_pods();
        let now = self.state.cluster.as_ref().map(|it| &it.cluster);
        let same = match (&self.learned, now) {
            (Some(before), Some(now)) => before.nodes == now.nodes,
            (before, now) => before.is_none() && now.is_none(),
        };
        if same && !pods_changed {
            self.learned = now.map(Arc::clone);
        } else {
            self.sync_routes().await;
        }
    }

    /// Updates the annotated pods from the cluster state, and returns whether they have changed.
    pub(super) fn update_annotated_pods(&mut self) -> bool {
        let (config, annotated) = (self.state.desired.config(), &mut self.annotated_pods);
        let pods = self.state.cluster.as_ref().map(|it| &it.cluster.pods);
        pods.is_some_and(|all| annotated.update(all, |pod| is_annotated(config, pod)))
    }

    /// Computes this node's pods from `desired`, advertises them by gossip, and returns them.
    pub(super) async fn advertise_pods(
        &mut self,
        desired: &DesiredState,
    ) -> Objects<ObjectName, Pod> {
        let here = self.compiled.pods(desired, self.state.cluster.as_ref());
        let cluster = self.state.cluster.as_ref().map(|it| &*it.cluster);
        let groups = local_pods::advertised_pods(desired, cluster, &here);
        self.announcer.advertise_pods(groups).await;
        here
    }

    /// Applies the pods that other nodes advertise by gossip. An advertised pod address is accepted
    /// only if it is routed to the advertising node.
    pub(super) async fn sync_remote_pods(&mut self) {
        let merged = &self.state.merged;
        let advertised = self.pods.as_ref();
        if advertised.is_some_and(|it| self.remote_pods.update(&it.borrow(), merged)) {
            self.sync_cluster().await;
        }
    }

    /// Recomputes the external addresses of Services. The inputs are the other nodes' load-balancer
    /// IP leases, the routes and the configured IP pools.
    pub(super) async fn sync_service_addresses(&mut self) {
        let desired = Arc::clone(&self.state.desired);
        let (config, assigner) = (desired.config(), &mut self.compiled.assigner);
        {
            let nodes = self.gossip.as_ref().map(|(_, nodes)| nodes.borrow());
            if let Some(nodes) = &nodes {
                assigner.set_peers(config, nodes);
            }
            if let Some(state) = &self.state.cluster {
                let own = self.egress.as_ref().map(Egress::claims);
                assigner.set_egress_ips(held_ips(own, nodes.as_deref(), &state.cluster));
            }
        }
        assigner.set_routes(
            config,
            &self.state.merged,
            self.announcer.underlay_addresses(),
        );
        self.sync_services().await;
        let leases = self.state.assigned.advertised.as_ref();
        self.announcer.advertise_leases(config, leases).await;
        if !Arc::ptr_eq(&self.published.borrow().assigned, &self.state.assigned) {
            self.published.send_replace(self.state.clone());
        }
    }

    /// Sends the seed peers to gossip if they have changed.
    pub(super) async fn sync_seed_peers(&mut self) -> anyhow::Result<()> {
        let Some((gossip, _)) = &self.gossip else {
            return Ok(());
        };
        let cluster = self.state.cluster.as_ref().map(|it| &*it.cluster);
        let peers = peers::seed_peers(self.state.desired.config(), cluster);
        if peers != self.peers {
            gossip
                .set_peers(peers.clone())
                .await
                .context(GOSSIP_STOPPED)?;
            self.peers = peers;
        }
        Ok(())
    }
}
