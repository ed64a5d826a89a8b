//! One request's use of a connection: sends the request, reads the response, and returns the
//! connection to the pool.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use http::header::{HOST, TE, TRANSFER_ENCODING};
use http::uri::{self, Authority, Scheme};
use http::{Request, Response, Uri, Version};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

use super::connect::Connection;
use super::http1::SendError;
use super::{ConnectionPool, Group};
use crate::backend::READ_TIMEOUT;
use crate::failure::Failure;
use crate::upload::RequestBody;

/// A connection that serves one request. Dropping the lease closes an HTTP/1 connection.
pub(crate) struct ConnectionLease {
    pub(super) connection: Connection,
    pub(super) pool: Rc<ConnectionPool>,
    pub(super) group: Rc<Group>,
    /// Whether the connection came from the pool. The endpoint may have closed it in the meantime.
    pub(crate) is_reused: bool,
}

impl ConnectionLease {
    /// Converts an HTTP/1.1 request in origin form to the connection's HTTP version.
    ///
    /// # Errors
    /// Fails if the `Host` is not a valid HTTP/2 authority.
    pub(crate) fn adapt(
        &self,
        request: &mut Request<RequestBody>,
        is_tls: bool,
    ) -> Result<(), Failure> {
        if matches!(self.connection, Connection::Http1(_)) {
            request.headers_mut().remove(TE);
            return Ok(());
        }
        request.headers_mut().remove(TRANSFER_ENCODING);
        let host = request.headers_mut().remove(HOST);
        let mut parts = uri::Parts::default();
        parts.scheme = Some(if is_tls { Scheme::HTTPS } else { Scheme::HTTP });
        parts.authority = host.and_then(|it| Authority::try_from(it.as_bytes()).ok());
        parts.path_and_query = request.uri().path_and_query().cloned();
        *request.uri_mut() = Uri::from_parts(parts).map_err(|_| Failure::InvalidRequest)?;
        *request.version_mut() = Version::HTTP_2;
        Ok(())
    }

    /// Sends a request, and waits for the response header.
    pub(crate) async fn send(
        &mut self,
        request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, SendError> {
        match &mut self.connection {
            Connection::Http1(connection) => connection.send(request).await,
            Connection::Http2(connection) => {
                connection.last_used.set(Instant::now());
                connection.sender.clone().try_send_request(request).await
            }
        }
    }

    /// Keeps further requests off the connection, because the endpoint may be unreachable.
    pub(crate) fn retire(self) {
        if let Connection::Http2(connection) = self.connection {
            connection.is_retired.set(true);
        }
    }

    /// Returns the body of the response. Reading the body drives the connection.
    pub(crate) fn into_body(self, body: Incoming) -> BackendBody {
        BackendBody {
            body,
            lease: ReleaseOnDrop(Some(self)),
        }
    }

    /// Like [`into_body`](Self::into_body), but a task drives the connection until `limit`
    /// completes. An upload thus continues even if the response is not read, or has ended.
    pub(crate) fn into_duplex_body(
        self,
        body: Incoming,
        limit: impl Future<Output = ()> + 'static,
    ) -> BackendBody {
        if matches!(self.connection, Connection::Http2(_)) {
            return self.into_body(body);
        }
        spawn_local(self.finish(limit));
        BackendBody {
            body,
            lease: ReleaseOnDrop(None),
        }
    }

    /// Drives an HTTP/1 connection to the end of both messages, and then pools it.
    async fn finish(self, limit: impl Future<Output = ()>) {
        let Connection::Http1(mut connection) = self.connection else {
            return;
        };
        let is_ready = tokio::select! {
            ready = poll_fn(|cx| connection.poll_reusable(cx)) => ready,
            () = limit => false,
        };
        if is_ready {
            self.pool.put(&self.group, connection);
        }
    }

    fn release(mut self) {
        let Connection::Http1(connection) = &mut self.connection else {
            return;
        };
        if connection.is_reusable() {
            if let Connection::Http1(connection) = self.connection {
                self.pool.put(&self.group, connection);
            }
        } else if !connection.is_closed() {
            // The end of the request is still in the write buffer.
            spawn_local(self.finish(sleep(READ_TIMEOUT)));
        }
    }
}

struct ReleaseOnDrop(Option<ConnectionLease>);

impl Drop for ReleaseOnDrop {
    fn drop(&mut self) {
        if let Some(lease) = self.0.take() {
            lease.release();
        }
    }
}

/// The body of an endpoint's response.
pub(crate) struct BackendBody {
    // Field order is drop order. hyper closes the connection if an unfinished body is dropped.
    body: Incoming,
    lease: ReleaseOnDrop,
}

impl Body for BackendBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let Self { body, lease } = self.get_mut();
        let Some(Connection::Http1(connection)) = lease.0.as_mut().map(|it| &mut it.connection)
        else {
            return Pin::new(body).poll_frame(cx);
        };
        // Only `drive` adds data to the body, so the body needs no waker.
        let mut poll = || Pin::new(&mut *body).poll_frame(&mut Context::from_waker(Waker::noop()));
        if let Poll::Ready(frame) = poll() {
            return Poll::Ready(frame);
        }
        connection.drive(cx);
        poll()
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
