//! Request mirroring: sends copies of requests to other backends and discards their responses.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_LENGTH, HOST, TRANSFER_ENCODING, UPGRADE};
use http::{Uri, Version};
use pingora_core::connectors::http::Connector;
use pingora_core::protocols::http::client::HttpSession;
use pingora_core::upstreams::peer::{HttpPeer, Peer};
use pingora_core::{Error, ErrorType, OrErr, Result};
use pingora_http::RequestHeader;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

use crate::backend::{BackendProtocol, ServiceBackend, peer};
use crate::connection::ClientConnection;
use crate::proxy_header::ConnectionAddrs;

/// The maximum number of body chunks that are queued for one mirrored request. If the mirror
/// backend falls further behind the primary backend, the mirrored request is abandoned.
const MAX_QUEUED_CHUNKS: usize = 16;
/// The maximum number of mirrored requests in flight. Further requests are not mirrored, because
/// each mirrored request can buffer up to 1 MB of body.
const MAX_IN_FLIGHT: usize = 256;
/// The timeout for a mirrored request and its response.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(60);

/// A chunk of a request body, or the end of the body.
enum BodyChunk {
    Data(Bytes),
    End,
}

/// The connection pool and concurrency limit for mirrored requests.
pub(crate) struct MirrorClient {
    connector: Connector,
    slots: Arc<Semaphore>,
}

impl MirrorClient {
    pub(crate) fn new() -> Self {
        Self {
            connector: Connector::new(None),
            slots: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
        }
    }
}

/// The mirrored copies of one request. Each copy is represented by the channel through which it
/// receives the request body.
#[derive(Debug, Default)]
pub(crate) struct MirroredRequests(Vec<mpsc::Sender<BodyChunk>>);

impl MirroredRequests {
    /// Starts sending a copy of `request` to one endpoint of the backend `to`. Does nothing if too
    /// many mirrored requests are in flight, or if the backend has no endpoint.
    pub(crate) fn add(
        &mut self,
        mirror_client: &Arc<MirrorClient>,
        (to, client): (&Arc<ServiceBackend>, Option<&ClientConnection>),
        request: &RequestHeader,
        has_body: bool,
    ) -> Result<()> {
        let Ok(slot) = Arc::clone(&mirror_client.slots).try_acquire_owned() else {
            return Ok(());
        };
        let Some(lease) = to.choose(&[]) else {
            return Ok(());
        };
        let request = convert_request(request, to.protocol, has_body)?;
        let peer = peer(lease.0.address, to, client);
        let (to, ends) = (Arc::clone(to), client.map(|it| it.addrs));
        let mirror_client = Arc::clone(mirror_client);
        let (sender, body) = mpsc::channel(MAX_QUEUED_CHUNKS);
        tokio::spawn(async move {
            let target = (&*to, ends.as_ref());
            let exchanged = exchange(&mirror_client.connector, &peer, target, request, body);
            if let Err(error) = exchanged.await {
                tracing::debug!("a mirrored request failed: {error}");
            }
            drop((lease, slot));
        });
        self.0.push(sender);
        Ok(())
    }

    /// Passes a body chunk to all mirrored requests, and ends their bodies if `end` is set. A
    /// mirrored request whose queue is full is abandoned.
    pub(crate) fn send(&mut self, data: Option<&Bytes>, end: bool) {
        let data = data.filter(|it| !it.is_empty());
        self.0.retain(|it| {
            let sent = data.is_none_or(|data| it.try_send(BodyChunk::Data(data.clone())).is_ok());
            if sent && end {
                // A copy that does not receive `End` is abandoned.
                let _ = it.try_send(BodyChunk::End);
            }
            sent && !end
        });
    }
}

/// Returns a copy of the request header, converted to the HTTP version that the backend protocol
/// `protocol` uses.
fn convert_request(
    from: &RequestHeader,
    protocol: BackendProtocol,
    has_body: bool,
) -> Result<RequestHeader> {
    let wrong = "a mirrored request";
    let host = from.headers.get(HOST).map(|it| it.as_bytes().to_vec());
    let host = host.or_else(|| from.uri.authority().map(|it| it.as_str().into()));
    let host = host.unwrap_or_default();
    let path = from.uri.path_and_query().map_or("/", |it| it.as_str());
    let mut request = from.clone();
    for name in [CONNECTION, UPGRADE, TRANSFER_ENCODING] {
        request.remove_header(&name);
    }
    if protocol == BackendProtocol::Http2 {
        request.set_version(Version::HTTP_2);
        request.remove_header(&HOST);
        let uri = Uri::builder().scheme("http").authority(&host[..]);
        let uri = uri.path_and_query(path).build();
        request.set_uri(uri.or_err(ErrorType::InvalidHTTPHeader, wrong)?);
        return Ok(request);
    }
    request.set_version(Version::HTTP_11);
    request.set_raw_path(path.as_bytes())?;
    request.insert_header(HOST, host)?;
    if has_body && !request.headers.contains_key(CONTENT_LENGTH) {
        request.insert_header(TRANSFER_ENCODING, "chunked")?;
    }
    Ok(request)
}

async fn exchange(
    connector: &Connector,
    peer: &HttpPeer,
    (to, addrs): (&ServiceBackend, Option<&ConnectionAddrs>),
    request: RequestHeader,
    body: mpsc::Receiver<BodyChunk>,
) -> Result<()> {
    let (mut session, _) = connector.get_http_session(peer).await?;
    let result = timeout(MIRROR_TIMEOUT, async {
        if let Some((tls, at)) = to.tls.as_ref().zip(peer.address().as_inet()) {
            tls.verify_names(session.digest(), to.connect(*at, addrs))
                .await?;
        }
        send_and_discard(&mut session, request, body).await
    });
    let late = |_| Error::e_explain(ErrorType::ReadTimedout, "the mirror timed out");
    let result = result.await.unwrap_or_else(late);
    // The pool holds an HTTP/2 connection until all its streams are released, even failed ones.
    if result.is_ok() || session.as_http2().is_some() {
        (connector.release_http_session(session, peer, peer.options.idle_timeout)).await;
    }
    result
}

/// Sends a request and discards the response.
async fn send_and_discard(
    session: &mut HttpSession,
    request: RequestHeader,
    mut body: mpsc::Receiver<BodyChunk>,
) -> Result<()> {
    session.write_request_header(Box::new(request)).await?;
    loop {
        match body.recv().await {
            Some(BodyChunk::Data(data)) => session.write_request_body(data, false).await?,
            Some(BodyChunk::End) => break,
            None => return Error::e_explain(ErrorType::WriteError, "the mirror is too slow"),
        }
    }
    session.finish_request_body().await?;
    session.read_response_header().await?;
    while session.read_response_body().await?.is_some() {}
    Ok(())
}
