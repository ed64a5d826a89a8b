//! Writes this Node's annotations and its `NetworkUnavailable` condition.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::sleep;
use viaduct_model::{Node, REFUSALS_ANNOTATION, VTEP_ANNOTATION, claim_list};

use super::desired::DesiredStatus;
use crate::decode::{NETWORK_UNAVAILABLE, NodeObject};
use crate::store::ObjectStore;

/// The interval at which the Node is compared with the desired state.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum delay after a failed patch.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// A patch for this Node or for its status subresource.
#[derive(Debug, PartialEq)]
enum NodePatch {
    Object(Value),
    Status(Value),
}

impl DesiredStatus {
    /// Returns the patches that bring the Node to the desired state.
    fn node_patches(&self, object: &Node) -> Vec<NodePatch> {
        let mut missing = Vec::new();
        if let Some(vtep) = self
            .vtep
            .as_ref()
            .filter(|vtep| object.vtep.as_ref() != Some(vtep) || object.flannel != self.flannel)
        {
            let flannels = vtep.to_flannel_annotations().into_iter();
            // Without flannel compatibility, flannel's annotations are stale. A `null` removes
            // them.
            let flannels = flannels.map(|(name, it)| (name, self.flannel.then_some(it)));
            let ours = (VTEP_ANNOTATION.to_owned(), Some(vtep.to_annotation()));
            let annotations: BTreeMap<_, _> = flannels.chain([ours]).collect();
            missing.push(NodePatch::Object(
                json!({ "metadata": { "annotations": annotations } }),
            ));
        }
        let update = self
            .network
            .as_ref()
            .filter(|it| object.network != Some(it.is_ok()));
        if let Some(network) = update {
            let now = Time(Timestamp::now());
            let (status, reason, message) = match network {
                Ok(()) => (
                    "False",
                    "ViaductIsReady",
                    "Viaduct is forwarding pod traffic",
                ),
                Err(why) => ("True", "ViaductIsNotReady", &why[..]),
            };
            let condition = json!({
                "type": NETWORK_UNAVAILABLE, "status": status, "reason": reason, "message": message,
                "lastHeartbeatTime": now, "lastTransitionTime": now,
            });
            missing.push(NodePatch::Status(
                json!({ "status": { "conditions": [condition] } }),
            ));
        }
        if let Some(refusals) = self.refusals.as_ref().filter(|it| **it != object.refusals) {
            let annotations = json!({ REFUSALS_ANNOTATION: claim_list::annotation(refusals) });
            missing.push(NodePatch::Object(
                json!({ "metadata": { "annotations": annotations } }),
            ));
        }
        missing
    }
}

/// Keeps this Node's annotations and `NetworkUnavailable` condition in the desired state.
pub(crate) async fn sync_node_status(
    api: &Api<NodeObject>,
    node: &str,
    store: &ObjectStore,
    mut desired: watch::Receiver<DesiredStatus>,
) {
    let params = PatchParams::default();
    loop {
        let mut wanted = desired.borrow_and_update().clone();
        // The first holder keeps its MAC and key. The agent reports the conflict.
        (wanted.vtep).take_if(|vtep| store.with(|it| vtep.would_displace(node, &it.nodes)));
        let missing = store.node(node).map(|object| wanted.node_patches(&object));
        let mut wait = POLL_INTERVAL;
        for change in missing.iter().flatten() {
            // `ApiHealth` reports any error.
            let done = match change {
                NodePatch::Object(patch) => api.patch(node, &params, &Patch::Merge(patch)).await,
                NodePatch::Status(patch) => {
                    api.patch_status(node, &params, &Patch::Strategic(patch))
                        .await
                }
            };
            if let Err(error) = done {
                tracing::debug!("{error}");
                // Add jitter, because all nodes tend to fail at the same time.
                let jitter = Timestamp::now().subsec_nanosecond().unsigned_abs();
                wait = RETRY_DELAY + Duration::from_nanos(jitter.into()) * 10;
            }
        }
        tokio::select! {
            Ok(()) = desired.changed(), if wait == POLL_INTERVAL => {}
            () = sleep(wait) => {}
        }
    }
}
