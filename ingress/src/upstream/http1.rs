//! An HTTP/1.1 connection to an endpoint.
//!
//! It has no task of its own: the request that uses the connection polls it, which saves two task
//! switches for each message. Its stream moves between hyper connections, so that
//! [plain responses](crate::transport::screen) do not pay for the full options.

use std::future::poll_fn;
use std::mem;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use http::header::UPGRADE;
use http::{Method, Request, Response};
use hyper::body::{Body, Incoming};
use hyper::client::conn::TrySendError;
use hyper::client::conn::http1::{Builder, Connection, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::task::coop::unconstrained;

use crate::transport::runtime::{MAX_HEADERS, Stream};
use crate::transport::screen::{Messages, Screen, ScreenedStream};
use crate::upload::RequestBody;

/// The maximum size of an HTTP/1 connection's buffers, and of a response header.
pub(super) const MAX_BUFFER: u32 = 128 << 10;
/// The number of requests that keep the full options after a response has needed them.
const FULL_REQUESTS: u8 = 64;

/// The error of a request. It holds the request if no part of it was sent.
pub(crate) type SendError = TrySendError<Request<RequestBody>>;
type Sent = Result<Response<Incoming>, SendError>;
type Io = TokioIo<ScreenedStream>;

/// The options of a hyper connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Options {
    Plain,
    Full,
    /// The full ones, and a 101 response may take the stream. That is final.
    Upgradeable,
}

/// The future that does a connection's I/O.
enum Driver {
    Movable(Box<Connection<Io, RequestBody>>),
    Upgradeable(Pin<Box<dyn Future<Output = hyper::Result<()>>>>),
    Closed,
}

pub(super) struct Http1 {
    sender: SendRequest<RequestBody>,
    driver: Driver,
    options: Options,
    /// The number of further requests that get the full options.
    full_requests: u8,
    keeps_case: bool,
    screen: Arc<Screen>,
}

impl Http1 {
    /// Starts a connection. With `keeps_case`, responses keep the spelling of their header names.
    pub(super) async fn start(stream: Box<dyn Stream>, keeps_case: bool) -> hyper::Result<Self> {
        let screen = Arc::default();
        let stream = ScreenedStream::new(stream, Messages::Responses, Arc::clone(&screen));
        let options = if keeps_case {
            Options::Plain
        } else {
            Options::Full
        };
        let (sender, driver) = handshake(TokioIo::new(stream), options, keeps_case).await?;
        Ok(Self {
            sender,
            driver,
            options,
            full_requests: 0,
            keeps_case,
            screen,
        })
    }

    /// Reads and writes as much as possible. Errors are reported to the request in flight.
    pub(super) fn drive(&mut self, cx: &mut Context<'_>) {
        let polled = match &mut self.driver {
            Driver::Movable(connection) => Pin::new(&mut **connection).poll(cx),
            Driver::Upgradeable(connection) => connection.as_mut().poll(cx),
            Driver::Closed => return,
        };
        if polled.is_ready() {
            self.driver = Driver::Closed;
        }
    }

    pub(super) const fn is_closed(&self) -> bool {
        matches!(self.driver, Driver::Closed)
    }

    /// Returns whether the connection is open and can take a request.
    pub(super) fn is_reusable(&mut self) -> bool {
        self.drive(&mut Context::from_waker(Waker::noop()));
        self.sender.is_ready() && self.screen.is_flushed()
    }

    /// Drives the connection until it can take a request. Returns `false` if it closes.
    pub(super) fn poll_reusable(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        self.drive(cx);
        match self.sender.poll_ready(cx) {
            Poll::Ready(Ok(())) if !self.screen.is_flushed() && !self.is_closed() => Poll::Pending,
            polled => polled.map(|it| it.is_ok()),
        }
    }

    /// Sends a request, and waits for the response header.
    pub(super) async fn send(&mut self, request: Request<RequestBody>) -> Sent {
        let options = self.select_options(&request);
        if options != self.options {
            Box::pin(self.move_to(options)).await;
        }
        if self.options == Options::Plain {
            self.screen.expect_response();
        }
        let is_head = request.method() == Method::HEAD;
        // Only `drive` completes this future, so it needs no waker. It must then be exempt from
        // tokio's task budget, which relies on the waker.
        let mut response = pin!(unconstrained(self.sender.try_send_request(request)));
        let mut is_sent = false;
        let sent = poll_fn(|cx| {
            let mut noop = Context::from_waker(Waker::noop());
            // Reading the body wakes the waker that the response arrived with. The task's own waker
            // would cost it a useless poll, so it is registered only to wait.
            if mem::replace(&mut is_sent, true) {
                self.drive(&mut noop);
                if let Poll::Ready(result) = response.as_mut().poll(&mut noop) {
                    return Poll::Ready(Some(result));
                }
            }
            self.drive(cx);
            match response.as_mut().poll(&mut noop) {
                Poll::Pending if self.screen.is_stopped() => Poll::Ready(None),
                polled => polled.map(Some),
            }
        });
        match sent.await {
            Some(sent) => sent,
            None => Box::pin(self.replay(is_head)).await,
        }
    }

    fn select_options(&mut self, request: &Request<RequestBody>) -> Options {
        self.full_requests = self.full_requests.saturating_sub(1);
        // The stream cannot move during an upload. Without the spelling, the full options cost less
        // than the screen.
        let is_plain = self.keeps_case && self.full_requests == 0 && request.body().is_end_stream();
        if request.headers().keys().any(|it| it == UPGRADE) {
            Options::Upgradeable
        } else if is_plain {
            Options::Plain
        } else {
            Options::Full
        }
    }

    /// Reads the response that the screen has stopped, with the full options.
    async fn replay(&mut self, is_head: bool) -> Sent {
        self.full_requests = FULL_REQUESTS;
        self.move_to(Options::Full).await;
        self.screen.replay_response();
        let mut request = Request::new(RequestBody::Empty);
        *request.method_mut() = if is_head { Method::HEAD } else { Method::GET };
        self.send(request).await
    }

    /// Moves the stream to a new hyper connection, if it can move.
    async fn move_to(&mut self, options: Options) {
        match mem::replace(&mut self.driver, Driver::Closed) {
            Driver::Movable(old) => {
                if let Ok(new) = handshake(old.into_parts().io, options, self.keeps_case).await {
                    (self.sender, self.driver) = new;
                    self.options = options;
                }
            }
            other => self.driver = other,
        }
    }
}

async fn handshake(
    io: Io,
    options: Options,
    keeps_case: bool,
) -> hyper::Result<(SendRequest<RequestBody>, Driver)> {
    let mut builder = Builder::new();
    builder
        .title_case_headers(true)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .max_buf_size(MAX_BUFFER as usize);
    if options != Options::Plain {
        (builder.preserve_header_case(keeps_case)).max_headers(MAX_HEADERS);
    }
    let (sender, connection) = builder.handshake(io).await?;
    let driver = match options {
        Options::Upgradeable => Driver::Upgradeable(Box::pin(connection.with_upgrades())),
        Options::Plain | Options::Full => Driver::Movable(Box::new(connection)),
    };
    Ok((sender, driver))
}
