//! Request mirroring: sends copies of requests to other backends and discards their responses.
//!
//! At most 256 copies are in flight. A copy is abandoned if the mirror reads the body more slowly
//! than the main backend.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::Request;
use http::header::{CONNECTION, UPGRADE};
use tokio::task::spawn_local;
use tokio::time::timeout;

use crate::backend::ServiceBackend;
use crate::failure::Failure;
use crate::transport::connection::ClientConnection;
use crate::upload::{RequestBody, Upload, discard};
use crate::upstream::Versions;
use crate::workers::ProxyWorker;

/// The timeout for a mirrored request and its response.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts sending a copy of `request` and its body `upload` to one endpoint of `backend`. Does
/// nothing if too many mirrored requests are in flight, or if the backend has no endpoint.
pub(crate) fn send(
    (worker, client): (&ProxyWorker, &Rc<ClientConnection>),
    backend: &Arc<ServiceBackend>,
    request: &Request<RequestBody>,
    upload: Option<&RefCell<Upload>>,
) {
    let Ok(slot) = Arc::clone(&worker.mirror_slots).try_acquire_owned() else {
        return;
    };
    let Some(endpoint) = backend.choose(&[]) else {
        return;
    };
    let mut copy = Request::new(upload.map_or(RequestBody::Empty, |it| it.borrow_mut().mirror()));
    copy.method_mut().clone_from(request.method());
    copy.uri_mut().clone_from(request.uri());
    copy.extensions_mut().clone_from(request.extensions());
    copy.headers_mut().clone_from(request.headers());
    for name in [CONNECTION, UPGRADE] {
        copy.headers_mut().remove(name);
    }
    let (pool, client) = (Rc::clone(&worker.pool), Rc::clone(client));
    let backend = Arc::clone(backend);
    spawn_local(async move {
        let exchange = async {
            let target = (&*backend, endpoint.0.address);
            let mut lease = pool.lease(target, Versions::of(&backend), &client).await?;
            lease.adapt(&mut copy, backend.http_tls().is_some())?;
            let response = lease.send(copy).await;
            let response = response.map_err(|it| Failure::of_backend(it.error()))?;
            discard(lease.into_body(response.into_body())).await;
            Ok(())
        };
        let result = timeout(MIRROR_TIMEOUT, exchange).await;
        if let Err(failure) = result.unwrap_or(Err(Failure::BackendTimeout)) {
            tracing::debug!("a mirrored request failed: {failure}");
        }
        drop((endpoint, slot));
    });
}
