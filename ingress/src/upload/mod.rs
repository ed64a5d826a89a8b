//! Request bodies on their way to a backend: streaming, buffering, replay after a failed attempt,
//! and copies for mirrors.

mod spool;

use std::cell::RefCell;
use std::error::Error;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::mem;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming};
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::{Instant, timeout};

use self::spool::Spool;
use crate::ProxyOptions;
use crate::failure::Failure;
use crate::transport::idle::IdleTracker;
use crate::transport::runtime::BodyError;

/// The maximum size of a body that is retained for another attempt.
const MAX_REPLAY_BYTES: usize = 64 << 10;
/// The maximum number of chunks that are retained for another attempt, or queued for one mirror.
const MAX_CHUNKS: usize = 16;

/// The body of a client's request.
pub(crate) struct Upload {
    /// The unread part. It is `None` after the end of the body, and after a failure.
    source: Option<Incoming>,
    /// The buffered part that is still to be sent. It precedes `source`.
    spool: Option<Box<Spool>>,
    /// The `Content-Length`, if the client sent one or the whole body is buffered.
    pub(crate) length: Option<u64>,
    /// The number of bytes that may still be read.
    allowance: u64,
    /// The number of chunks read so far.
    chunks: usize,
    /// The first chunks, as far as they fit into `replay_room`.
    retained: Vec<Bytes>,
    replay_room: usize,
    /// The number of the current attempt. Only that attempt may read.
    attempt: usize,
    /// The queues of mirrored requests. `None` marks the end of the body.
    mirrors: Vec<mpsc::Sender<Option<Bytes>>>,
    activity: Arc<IdleTracker>,
    /// The time at which the last chunk was read.
    pub(crate) progressed: Instant,
    /// The time since which the proxy has been waiting for the client's next chunk.
    pub(crate) stalled_since: Option<Instant>,
    pub(crate) failure: Option<Failure>,
}

impl Upload {
    /// Wraps a request body. A small body is retained for further attempts if `may_replay` is set.
    pub(crate) fn new(source: Incoming, may_replay: bool, activity: Arc<IdleTracker>) -> Self {
        Self {
            length: source.size_hint().exact(),
            source: Some(source),
            spool: None,
            allowance: u64::MAX,
            chunks: 0,
            retained: Vec::new(),
            replay_room: if may_replay { MAX_REPLAY_BYTES } else { 0 },
            attempt: 0,
            mirrors: Vec::new(),
            activity,
            progressed: Instant::now(),
            stalled_since: None,
            failure: None,
        }
    }

    /// Limits the size of the body. Fails if its declared length is larger.
    pub(crate) fn limit(&mut self, bytes: u64) -> Result<(), Failure> {
        self.allowance = bytes;
        if self.length.is_some_and(|it| it > bytes) {
            return Err(Failure::BodyTooLarge);
        }
        Ok(())
    }

    /// Returns whether a part of the body is still to be read.
    pub(crate) fn is_open(&self) -> bool {
        self.source.is_some() || self.spool.is_some()
    }

    /// Returns whether another attempt could send the body from its start.
    pub(crate) fn can_replay(&self) -> bool {
        self.failure.is_none() && self.retained.len() == self.chunks
    }

    /// Stops reading the body.
    pub(crate) fn fail(&mut self, failure: Failure) {
        (self.source, self.spool, self.failure) = (None, None, Some(failure));
        self.mirrors.clear();
    }

    /// Returns a copy of the body for a mirror. The copy fails if it falls too far behind.
    pub(crate) fn mirror(&mut self) -> RequestBody {
        let (sender, receiver) = mpsc::channel(MAX_CHUNKS);
        self.mirrors.push(sender);
        RequestBody::Mirror(receiver)
    }

    fn finish(&mut self) {
        self.source = None;
        for mirror in self.mirrors.drain(..) {
            let _ = mirror.try_send(None);
        }
    }

    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, BodyError>>> {
        if let Some(spool) = &mut self.spool {
            let data = spool.pop()?;
            self.spool.take_if(|it| it.is_drained());
            self.progressed = Instant::now();
            self.record(&data);
            return Poll::Ready(Some(Ok(data)));
        }
        let Some(source) = &mut self.source else {
            return Poll::Ready(self.failure.map(|it| Err(it.into())));
        };
        let Poll::Ready(frame) = Pin::new(&mut *source).poll_frame(cx) else {
            self.stalled_since.get_or_insert_with(Instant::now);
            return Poll::Pending;
        };
        // hyper stops polling a body that has reached its `Content-Length`.
        let is_last = source.is_end_stream() || source.size_hint().exact() == Some(0);
        (self.progressed, self.stalled_since) = (Instant::now(), None);
        self.activity.touch();
        Poll::Ready(match frame.map(|it| it.map(Frame::into_data)) {
            Some(Ok(Ok(data))) if data.len() as u64 > self.allowance => {
                // Discard the rest, so that a reset does not overtake the response.
                if let Some(rest) = self.source.take() {
                    spawn_local(discard(rest));
                }
                self.fail(Failure::BodyTooLarge);
                Some(Err(Failure::BodyTooLarge.into()))
            }
            Some(Ok(Ok(data))) => {
                self.allowance -= data.len() as u64;
                self.record(&data);
                if is_last {
                    self.finish();
                }
                Some(Ok(data))
            }
            // Trailers are dropped, because they would bypass the checks on headers.
            None | Some(Ok(Err(_))) => {
                self.finish();
                None
            }
            Some(Err(error)) => {
                let cause = error.source().and_then(|it| it.downcast_ref::<io::Error>());
                self.fail(match cause.map(io::Error::kind) {
                    Some(ErrorKind::InvalidData | ErrorKind::InvalidInput) => {
                        Failure::InvalidRequest
                    }
                    _ => Failure::ClientClosed,
                });
                Some(Err(error.into()))
            }
        })
    }

    fn record(&mut self, data: &Bytes) {
        if self.can_replay() && self.chunks < MAX_CHUNKS && data.len() <= self.replay_room {
            self.replay_room -= data.len();
            self.retained.push(data.clone());
        }
        self.chunks += 1;
        (self.mirrors).retain(|it| it.try_send(Some(data.clone())).is_ok());
    }
}

impl Drop for Upload {
    /// Discards the unread part of the body. Closing the connection instead could reset it before
    /// the client has read the response. The time spent on this counts as idle.
    fn drop(&mut self) {
        if let Some(rest) = self.source.take() {
            spawn_local(discard(rest));
        }
    }
}

/// Reads a body into a file to learn its length. If it does not fit, the rest is streamed later.
pub(crate) async fn buffer(
    upload: &RefCell<Upload>,
    ingress: &str,
    options: &ProxyOptions,
) -> Result<(), Failure> {
    let directory = &options.spool_directory;
    let warn = |why: io::Error| spool::warn(ingress, directory, &why);
    let Ok(mut spool) = Spool::create(directory, ingress).map_err(warn) else {
        return Ok(());
    };
    let replay_room = mem::take(&mut upload.borrow_mut().replay_room);
    let length = loop {
        let next = poll_fn(|cx| upload.borrow_mut().poll_chunk(cx));
        match timeout(options.client_timeout, next).await {
            Ok(Some(Ok(data))) => {
                if spool.push(data).map_err(warn).is_err() {
                    break None;
                }
            }
            Ok(Some(Err(_))) => {
                return Err(upload.borrow().failure.unwrap_or(Failure::ClientClosed));
            }
            Ok(None) => break Some(spool.size as u64),
            Err(_) => upload.borrow_mut().fail(Failure::ClientTimeout),
        }
    };
    let mut upload = upload.borrow_mut();
    upload.retained.clear();
    (upload.length, upload.chunks, upload.replay_room) = (length, 0, replay_room);
    upload.spool = (!spool.is_drained()).then(|| Box::new(spool));
    Ok(())
}

/// Reads a body up to its end or its first error.
pub(crate) async fn discard(mut body: impl Body + Unpin) {
    while let Some(Ok(_)) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {}
}

/// The body of a request to a backend.
pub(crate) enum RequestBody {
    Empty,
    Client {
        upload: Rc<RefCell<Upload>>,
        attempt: usize,
        /// The index of the next chunk to send.
        next: usize,
    },
    Mirror(mpsc::Receiver<Option<Bytes>>),
}

impl RequestBody {
    /// Returns the body for a new attempt, and cuts off the previous attempt.
    pub(crate) fn attempt(upload: &Rc<RefCell<Upload>>) -> Self {
        let mut state = upload.borrow_mut();
        state.attempt += 1;
        Self::Client {
            upload: Rc::clone(upload),
            attempt: state.attempt,
            next: 0,
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let chunk = match self.get_mut() {
            Self::Empty => None,
            Self::Client {
                upload,
                attempt,
                next,
            } => {
                let mut upload = upload.borrow_mut();
                if upload.attempt != *attempt {
                    return Poll::Ready(Some(Err("the request was retried".into())));
                }
                let chunk = match upload.retained.get(*next) {
                    Some(retained) => Some(Ok(retained.clone())),
                    None => ready!(upload.poll_chunk(cx)),
                };
                *next += 1;
                chunk
            }
            Self::Mirror(queue) => match ready!(queue.poll_recv(cx)) {
                Some(chunk) => chunk.map(Ok),
                None => Some(Err("the mirror is too slow".into())),
            },
        };
        Poll::Ready(chunk.map(|it| it.map(Frame::data)))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Empty => true,
            Self::Client { upload, next, .. } => {
                let upload = upload.borrow();
                !upload.is_open() && upload.failure.is_none() && *next >= upload.chunks
            }
            Self::Mirror(_) => false,
        }
    }
}
