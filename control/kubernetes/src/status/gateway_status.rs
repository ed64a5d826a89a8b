//! Writes the statuses of Ingresses and Gateway API objects, and the Services that expose Gateways.
//!
//! A status is computed from the store. If the live object differs from the stored one, the write
//! is skipped: the watch delivers the change, and the status is computed again.

use std::fmt::Debug;

use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use kube::{Api, Client, Error, Resource};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::sleep;
use viaduct_model::{GATEWAY_CONTROLLER, GATEWAY_NAME_ANNOTATION, ObjectName};

use super::desired::{DesiredStatus, GatewayUpdates, GatewayWriteTarget};
use super::schedule::{POLL_INTERVAL, WriteSchedule};
use crate::decode::{
    BackendTlsPolicyObject, ClassObject, GatewayClassObject, GatewayObject, GrpcRouteObject,
    HttpRouteObject, IngressObject, ListenerSetObject, ServiceObject, StoredKind, TcpRouteObject,
    TlsRouteObject, UdpRouteObject,
};
use crate::store::ObjectStore;

/// The field manager for server-side apply of the Gateways' Services.
const FIELD_MANAGER: &str = "viaduct-ingress";

/// The result of one write.
#[derive(Debug, PartialEq, Eq)]
enum WriteOutcome {
    Done,
    /// The write was skipped because the object on the API server differs from the copy in the
    /// local store.
    Changed,
}

/// Performs the pending writes whose target `is_wanted`. Every
/// node runs this loop, so the nodes take turns to avoid duplicate writes. A node waits longer the
/// more nodes are ahead of it, and writes only if the change is still needed by then.
pub(crate) async fn run(
    client: &Client,
    store: &ObjectStore,
    mut desired: watch::Receiver<DesiredStatus>,
    is_wanted: fn(GatewayWriteTarget) -> bool,
) {
    let mut schedule = WriteSchedule::new();
    loop {
        let GatewayUpdates {
            objects,
            writer_rank: turn,
        } = desired.borrow_and_update().gateways.clone();
        schedule.update(&objects, turn);
        let due = schedule.take_due().into_iter();
        for (target, wanted) in due.filter(|((kind, _), _)| is_wanted(*kind)) {
            match write(client, store, &target, wanted).await {
                Ok(WriteOutcome::Done) => {}
                Ok(WriteOutcome::Changed) => schedule.retry(&target),
                Err(Error::Api(status)) if status.code == 409 => schedule.retry(&target),
                // `ApiHealth` reports the error.
                Err(error) => {
                    tracing::debug!(name = %target.1, "cannot write a status or a Service: {error}");
                }
            }
        }
        tokio::select! {
            Ok(()) = desired.changed() => {}
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

async fn write(
    client: &Client,
    store: &ObjectStore,
    (kind, name): &(GatewayWriteTarget, ObjectName),
    wanted: Value,
) -> Result<WriteOutcome, Error> {
    let (client, namespace) = (client.clone(), &name.namespace);
    match kind {
        GatewayWriteTarget::GatewayClass => {
            let api = Api::<GatewayClassObject>::all(client);
            write_status(&api, store, &name.name, wanted).await
        }
        GatewayWriteTarget::Gateway => {
            let api = Api::<GatewayObject>::namespaced(client, namespace);
            write_status(&api, store, &name.name, wanted).await
        }
        GatewayWriteTarget::HttpRoute => {
            let api = Api::<HttpRouteObject>::namespaced(client, namespace);
            write_status(&api, store, &name.name, wanted).await
        }
        GatewayWriteTarget::GrpcRoute => {
            let api = Api::<GrpcRouteObject>::namespaced(client, namespace);
            write_status(&api, store, &name.name, wanted).await
        }
        GatewayWriteTarget::TlsRoute => {
            let api = Api::<TlsRouteObject>::namespaced(client, namespace);
            write_status(&api, store, &name.name, wanted).await
        }
        GatewayWriteTarget::TcpRoute => {
            let api = Api::<TcpRouteObject>::namespaced(client, namespace);
            write_status(&api, store, &name.name, wanted).await
        }
        GatewayWriteTarget::UdpRoute => {
            let api = Api::<UdpRouteObject>::namespaced(client, namespace);
            write_status(&api, store, &name.name, wanted).await
        }
        GatewayWriteTarget::ListenerSet => {
            let api = Api::<ListenerSetObject>::namespaced(client, namespace);
            write_status(&api, store, &name.name, wanted).await
        }
        GatewayWriteTarget::BackendTlsPolicy => {
            let api = Api::<BackendTlsPolicyObject>::namespaced(client, namespace);
            write_status(&api, store, &name.name, wanted).await
        }
        GatewayWriteTarget::Ingress => {
            let api = Api::<IngressObject>::namespaced(client, namespace);
            write_status(&api, store, &name.name, wanted).await
        }
        GatewayWriteTarget::IngressClass => annotate_class(client, store, &name.name, wanted).await,
        GatewayWriteTarget::Service if wanted.is_null() => delete_service(client, name).await,
        GatewayWriteTarget::Service => {
            let api = Api::<ServiceObject>::namespaced(client, namespace);
            apply_service(&api, &name.name, wanted).await
        }
    }
}

/// Patches an object's status, unless the object on the API server differs from the copy in
/// `store`.
async fn write_status<K>(
    api: &Api<K>,
    store: &ObjectStore,
    name: &str,
    mut wanted: Value,
) -> Result<WriteOutcome, Error>
where
    K: StoredKind + Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let object = api.get(name).await?;
    let version = object.meta().resource_version.clone();
    if !store.is_current(object) {
        return Ok(WriteOutcome::Changed);
    }
    set_transition_times(
        &mut wanted,
        &Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
    );
    let patch = json!({ "metadata": { "resourceVersion": version }, "status": wanted });
    let (params, patch) = (PatchParams::default(), Patch::Merge(patch));
    api.patch_status(name, &params, &patch).await?;
    Ok(WriteOutcome::Done)
}

/// Patches an `IngressClass`'s annotations, unless the object differs from the copy in `store`.
async fn annotate_class(
    client: Client,
    store: &ObjectStore,
    name: &str,
    wanted: Value,
) -> Result<WriteOutcome, Error> {
    let api = Api::<ClassObject>::all(client);
    let object = api.get(name).await?;
    let version = object.meta().resource_version.clone();
    if !store.is_current(object) {
        return Ok(WriteOutcome::Changed);
    }
    let patch = json!({ "metadata": { "resourceVersion": version, "annotations": wanted } });
    api.patch(name, &PatchParams::default(), &Patch::Merge(patch))
        .await?;
    Ok(WriteOutcome::Done)
}

async fn apply_service(
    api: &Api<ServiceObject>,
    name: &str,
    wanted: Value,
) -> Result<WriteOutcome, Error> {
    let params = PatchParams::apply(FIELD_MANAGER).force();
    api.patch(name, &params, &Patch::Apply(wanted)).await?;
    tracing::info!(name, "applied a Gateway's Service");
    Ok(WriteOutcome::Done)
}

/// Deletes the Service of a deleted Gateway, after confirming with the API server that the Service
/// is unneeded. The confirmation is required because the deletion releases the Gateway's address,
/// and the local store might be stale or incomplete.
async fn delete_service(client: Client, name: &ObjectName) -> Result<WriteOutcome, Error> {
    let api = Api::<ServiceObject>::namespaced(client.clone(), &name.namespace);
    let Some(service) = api.get_opt(&name.name).await? else {
        return Ok(WriteOutcome::Done);
    };
    let annotations = service.metadata.annotations.unwrap_or_default();
    let gateway = annotations.get(GATEWAY_NAME_ANNOTATION);
    let Some(gateway) = gateway.and_then(|it| it.split_once('/')) else {
        // Without a valid annotation, the Service's owner is unknown.
        return Ok(WriteOutcome::Done);
    };
    if is_needed(client, &name.name, gateway).await? {
        return Ok(WriteOutcome::Done);
    }
    let this = Preconditions {
        uid: service.metadata.uid,
        resource_version: None,
    };
    let params = DeleteParams::default().preconditions(this);
    match api.delete(&name.name, &params).await {
        Ok(_) => tracing::info!(%name, "deleted the Service of a deleted Gateway"),
        Err(Error::Api(status)) if status.code == 404 => {}
        Err(error) => return Err(error),
    }
    Ok(WriteOutcome::Done)
}

/// Returns whether the Service that was created for a Gateway is still needed. It is needed if that
/// Gateway exists and does not belong to another controller.
async fn is_needed(
    client: Client,
    service: &str,
    (namespace, name): (&str, &str),
) -> Result<bool, Error> {
    let gateways = Api::<GatewayObject>::namespaced(client.clone(), namespace);
    let Some(gateway) = gateways.get_opt(name).await? else {
        return Ok(false);
    };
    let found = gateway.pruned();
    // A Service's name ends with its Gateway's UID.
    if !service.ends_with(&found.uid) {
        return Ok(false);
    }
    let classes = Api::<GatewayClassObject>::all(client);
    let class = classes.get_opt(&found.spec.gateway_class_name).await?;
    Ok(class.is_none_or(|it| it.pruned().spec.controller_name == GATEWAY_CONTROLLER))
}

/// Sets `lastTransitionTime` on every condition that lacks it.
fn set_transition_times(status: &mut Value, now: &str) {
    match status {
        Value::Object(fields) => {
            if fields.contains_key("observedGeneration") {
                let since = fields.entry("lastTransitionTime");
                since.or_insert_with(|| now.into());
            }
            fields
                .values_mut()
                .for_each(|it| set_transition_times(it, now));
        }
        Value::Array(items) => items
            .iter_mut()
            .for_each(|it| set_transition_times(it, now)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::{Arc, Mutex};

    use http::{Method, Request, Response};
    use kube::client::Body;
    use tower::service_fn;

    use super::*;

    /// Returns whether a Gateway's Service gets deleted, given that the API server holds the
    /// Gateway `gateway` and the GatewayClass `class`.
    fn is_removed(gateway: &Value, class: &Value) -> bool {
        let service = json!({ "metadata": { "name": "edge-1", "uid": "x", "annotations": { "viaduct/gateway": "shop/edge" } } });
        let group = "/apis/gateway.networking.k8s.io/v1";
        let objects = BTreeMap::from([
            (
                "/api/v1/namespaces/viaduct/services/edge-1".to_owned(),
                service,
            ),
            (
                format!("{group}/namespaces/shop/gateways/edge"),
                gateway.clone(),
            ),
            (format!("{group}/gatewayclasses/ours"), class.clone()),
        ]);
        let removed = Arc::new(Mutex::new(false));
        let noted = Arc::clone(&removed);
        let server = service_fn(move |request: Request<Body>| {
            if request.method() == Method::DELETE {
                *noted.lock().expect("nobody fails") = true;
            }
            let found = objects.get(request.uri().path());
            let (code, answer) = if let Some(found) = found.filter(|it| !it.is_null()) {
                (200, found.clone())
            } else {
                let status = json!({ "kind": "Status", "status": "Failure", "code": 404, "reason": "NotFound", "message": "" });
                (404, status)
            };
            let answer = Response::builder()
                .status(code)
                .body(Body::from(answer.to_string().into_bytes()));
            async move { answer }
        });
        let name = ObjectName {
            namespace: "viaduct".into(),
            name: "edge-1".into(),
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let outcome = runtime.expect("a thread").block_on(async {
            let client = Client::new(server, "default");
            write(
                &client,
                &ObjectStore::default(),
                &(GatewayWriteTarget::Service, name),
                Value::Null,
            )
            .await
        });
        assert_eq!(outcome.expect("it answers"), WriteOutcome::Done);
        *removed.lock().expect("nobody fails")
    }

    #[test]
    fn service_is_deleted_only_when_its_gateway_is_gone() {
        let gateway = |uid: &str| json!({ "metadata": { "name": "edge", "namespace": "shop", "uid": uid }, "spec": { "gatewayClassName": "ours" } });
        let class =
            |of: &str| json!({ "metadata": { "name": "ours" }, "spec": { "controllerName": of } });
        let (ours, others) = (class("viaduct/gateway"), class("example/other"));
        assert!(is_removed(&Value::Null, &ours));
        assert!(is_removed(&gateway("2"), &ours));
        assert!(is_removed(&gateway("1"), &others));
        assert!(!is_removed(&gateway("1"), &ours));
        assert!(!is_removed(&gateway("1"), &Value::Null));
    }

    #[test]
    fn new_conditions_get_a_transition_time() {
        let mut status = json!({
            "conditions": [
                { "type": "A", "observedGeneration": 1 },
                { "type": "B", "observedGeneration": 1, "lastTransitionTime": "then" },
            ],
            "listeners": [{ "name": "http", "conditions": [{ "observedGeneration": 1 }] }],
        });
        set_transition_times(&mut status, "now");
        assert_eq!(status["conditions"][0]["lastTransitionTime"], "now");
        assert_eq!(status["conditions"][1]["lastTransitionTime"], "then");
        let inner = &status["listeners"][0];
        assert_eq!(inner["conditions"][0]["lastTransitionTime"], "now");
        assert!(inner["lastTransitionTime"].is_null());
    }
}
