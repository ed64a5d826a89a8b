//! Writes the load-balancer addresses of Services to their statuses.
//!
//! All nodes compute the same addresses, and the first live node writes them (see
//! [`schedule`](super::schedule)). Concurrent writes are harmless: they are identical, and each is
//! conditional on the object's resourceVersion.

use std::net::IpAddr;

use kube::api::{Patch, PatchParams};
use kube::{Api, Client, Error};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::sleep;
use viaduct_model::ObjectName;

use super::desired::{DesiredStatus, LbStatusUpdates};
use super::schedule::{POLL_INTERVAL, WriteSchedule};
use crate::decode::{ServiceObject, StoredKind};
use crate::store::ObjectStore;

/// Applies the pending status updates. The nodes attempt each update in a
/// fixed order, so this node delays an update in proportion to the number of nodes ahead of it.
pub(crate) async fn run(
    client: &Client,
    store: &ObjectStore,
    mut desired: watch::Receiver<DesiredStatus>,
) {
    let mut schedule = WriteSchedule::new();
    loop {
        let LbStatusUpdates {
            addresses,
            writer_rank: turn,
        } = desired.borrow_and_update().services.clone();
        schedule.update(&addresses, turn);
        for (name, wanted) in schedule.take_due() {
            // `ApiHealth` reports the error.
            if let Err(error) = write(client, store, &name, &wanted).await {
                tracing::debug!(%name, "cannot write the load-balancer status: {error}");
            }
        }
        tokio::select! {
            Ok(()) = desired.changed() => {}
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Patches the load-balancer addresses in an object's status. Does nothing if they already equal
/// `wanted`, or if the object on the API server differs from the copy in `store`.
async fn write(
    client: &Client,
    store: &ObjectStore,
    name: &ObjectName,
    wanted: &[IpAddr],
) -> Result<(), Error> {
    let api = Api::<ServiceObject>::namespaced(client.clone(), &name.namespace);
    let object = api.get(&name.name).await?;
    let version = object.metadata.resource_version.clone();
    let live = object.pruned();
    let known_now = store.with(|cluster| cluster.services.get(name).cloned());
    let same = known_now.is_some_and(|known| *known == live);
    if !same || live.balanced == wanted {
        return Ok(());
    }
    let ingress: Vec<_> = wanted.iter().map(|it| json!({ "ip": it })).collect();
    let patch = json!({
        "metadata": { "resourceVersion": version },
        "status": { "loadBalancer": { "ingress": ingress } },
    });
    let patch = Patch::Merge(patch);
    api.patch_status(&name.name, &PatchParams::default(), &patch)
        .await?;
    tracing::info!(%name, ?wanted, "updated the load-balancer status");
    Ok(())
}
