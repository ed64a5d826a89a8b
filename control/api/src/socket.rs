//! The Unix socket server for control requests. A client sends one line, optionally with a file
//! descriptor. The reply is one line of JSON, or a stream of lines until the client disconnects.
//!
//! Each client runs in its own task, so clients never block each other. A client that sends nothing
//! is closed after [`CLIENT_TIMEOUT`], or earlier if its slot or file descriptor is needed.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::fs::{self, File};
use std::future::{Future, poll_fn};
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use serde::Serialize;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc::Receiver;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use crate::change::ErrorReply;

/// Timeout for reading a request, and for writing a single-line reply.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent clients.
const MAX_CLIENTS: usize = 64;
/// The maximum size of a request on the control socket, in bytes. The limit must fit the largest
/// request, which lists all containers of a node.
const MAX_REQUEST: usize = 512 << 10;
/// Size of the read buffer in bytes.
const READ_CHUNK: usize = 4096;
/// Maximum number of streamed lines per write.
const LINES_PER_WRITE: usize = 256;
/// How long to wait after a failed accept.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Minimum interval between warnings about failed accepts.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A request received on the control socket.
#[derive(Debug)]
pub struct ControlRequest {
    /// The request line, without the newline and surrounding whitespace.
    pub line: String,
    /// The file descriptor passed with the request via `SCM_RIGHTS`, if any.
    pub file: Option<OwnedFd>,
}

/// A handler's reply to a control socket request.
#[derive(Debug)]
pub enum ControlReply {
    /// A single JSON value, sent as one line.
    One(Value),
    /// A stream of newline-terminated lines, sent until the channel closes or the client
    /// disconnects.
    Stream(Receiver<String>),
}

impl ControlReply {
    /// Returns a single-line reply that holds `reply` as JSON.
    pub fn one(reply: &impl Serialize) -> Self {
        Self::One(to_json(reply))
    }
}

impl From<Value> for ControlReply {
    fn from(value: Value) -> Self {
        Self::One(value)
    }
}

/// Converts a request or a reply to JSON, with the fields of each object sorted by name.
///
/// # Panics
/// Panics if `message` has no JSON form, such as a map whose keys are structs.
pub fn to_json(message: &impl Serialize) -> Value {
    serde_json::to_value(message).expect("requests and replies are plain data")
}

/// A connected client whose request has not been read yet.
struct IdleClient {
    since: Instant,
    /// The sender that tells the client's task to close the connection. The task drops the matching
    /// receiver once it has read the client's request.
    evict: oneshot::Sender<()>,
}

/// A Unix socket server that passes each client's request to a handler.
pub struct ControlSocket {
    listener: UnixListener,
    clients: JoinSet<()>,
    /// The clients that have not sent a request yet, oldest first. Entries are removed lazily, so
    /// the queue can also hold clients that have already sent their request.
    idle_clients: VecDeque<IdleClient>,
    /// A spare file descriptor. When the process has run out of descriptors, this one is closed so
    /// that a client can be accepted.
    spare_fd: Option<File>,
    last_warning: Option<Instant>,
}

impl ControlSocket {
    /// Listens at `path` with mode 0600. Replaces any existing socket file, which must be stale
    /// because the caller holds the instance lock.
    ///
    /// # Errors
    /// Fails if the old file cannot be removed, or if binding or setting the mode fails.
    pub fn bind(path: &Path) -> anyhow::Result<Self> {
        let error_context = || format!("cannot listen on {}", path.display());
        match fs::remove_file(path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                return Err(e).with_context(error_context);
            }
            _ => {}
        }
        let listener = UnixListener::bind(path).with_context(error_context)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).with_context(error_context)?;
        Ok(Self {
            listener,
            clients: JoinSet::new(),
            idle_clients: VecDeque::new(),
            spare_fd: open_spare_fd(),
            last_warning: None,
        })
    }

    /// Accepts clients forever, and calls `handler` for each request.
    pub async fn serve<A, F>(&mut self, handler: A) -> Infallible
    where
        A: Fn(ControlRequest) -> F,
        F: Future<Output: Into<ControlReply>> + Send + 'static,
        A: Clone + Send + 'static,
    {
        loop {
            let (listener, spare) = (&self.listener, &mut self.spare_fd);
            let accepted = poll_fn(|context| {
                let accepted = listener.poll_accept(context);
                if accepted.is_pending() {
                    // No client is waiting, so reopen the spare descriptor.
                    *spare = spare.take().or_else(open_spare_fd);
                }
                accepted
            });
            tokio::select! {
                accepted = accepted => match accepted {
                    Ok((stream, _)) => self.admit(stream, handler.clone()),
                    Err(error) => self.handle_accept_error(&error).await,
                },
                // A finished client frees a descriptor, so retry the accept.
                Some(_) = self.clients.join_next() => {}
            }
        }
    }

    fn admit<A, F>(&mut self, stream: UnixStream, handler: A)
    where
        A: Fn(ControlRequest) -> F + Send + 'static,
        F: Future<Output: Into<ControlReply>> + Send + 'static,
    {
        self.idle_clients.retain(|client| !client.evict.is_closed());
        // An evicted client stays in `clients` until its task runs, so the limit may be exceeded
        // briefly.
        if self.clients.len() >= MAX_CLIENTS && !self.evict(Duration::ZERO) {
            tracing::warn!(
                "rejected a control socket client: the limit of {MAX_CLIENTS} clients is reached"
            );
            try_send_error(&stream, "the agent has too many clients; try again");
            return;
        }
        let (evict, evicted) = oneshot::channel();
        self.idle_clients.push_back(IdleClient {
            since: Instant::now(),
            evict,
        });
        self.clients.spawn(serve_client(stream, evicted, handler));
    }

    /// Disconnects the oldest client that has been idle for at least `min_idle`. Returns `false` if
    /// there is no such client.
    fn evict(&mut self, min_idle: Duration) -> bool {
        let old = |client: &IdleClient| client.since.elapsed() >= min_idle;
        while self.idle_clients.front().is_some_and(old) {
            let client = self.idle_clients.pop_front();
            if client.is_some_and(|client| client.evict.send(()).is_ok()) {
                return true;
            }
        }
        false
    }

    /// Handles a failed accept, which usually means that the process or the host has run out of
    /// file descriptors. In that case accept(2) fails even when no client is waiting, because it
    /// allocates the descriptor first.
    async fn handle_accept_error(&mut self, error: &io::Error) {
        if self
            .last_warning
            .is_none_or(|at| at.elapsed() >= LOG_INTERVAL)
        {
            self.last_warning = Some(Instant::now());
            tracing::warn!(
                "cannot accept control socket clients concurrently; serving one at a time: {error}"
            );
        }
        if self.spare_fd.take().is_some() {
            // The next accept uses the freed descriptor.
            return;
        }
        // Evict an idle client to free a descriptor for a waiting one.
        if self.has_backlog() {
            self.evict(ACCEPT_BACKOFF);
        }
        tokio::select! {
            Some(_) = self.clients.join_next() => {}
            () = tokio::time::sleep(ACCEPT_BACKOFF) => {}
        }
    }

    /// Returns whether a client is waiting to be accepted. Also returns `true` if polling the
    /// socket fails.
    fn has_backlog(&self) -> bool {
        let mut listener = [PollFd::new(&self.listener, PollFlags::IN)];
        poll(&mut listener, Some(&Timespec::default())) != Ok(0)
    }
}

fn open_spare_fd() -> Option<File> {
    File::open("/dev/null").ok()
}

/// Reads one client's request, calls `handler`, and writes the reply.
async fn serve_client<A, F>(mut stream: UnixStream, evicted: oneshot::Receiver<()>, handler: A)
where
    A: Fn(ControlRequest) -> F + Send,
    F: Future<Output: Into<ControlReply>> + Send,
{
    let read_result = tokio::select! {
        biased;
        asked = tokio::time::timeout(CLIENT_TIMEOUT, read_request(&mut stream)) => asked,
        Ok(()) = evicted => {
            try_send_error(&stream, "no request received, and other clients are waiting");
            return;
        }
    };
    let request = match read_result {
        Ok(Ok(request)) => request,
        Ok(Err(error)) => {
            tracing::debug!("a control socket client disconnected: {error}");
            try_send_error(&stream, &format!("cannot read the request: {error}"));
            return;
        }
        Err(_) => {
            tracing::debug!("a client of the control socket sent no request");
            try_send_error(&stream, "timed out waiting for a request");
            return;
        }
    };
    let mut reply = match handler(request).await.into() {
        ControlReply::One(value) => value.to_string(),
        ControlReply::Stream(lines) => return stream_lines(stream, lines).await,
    };
    reply.push('\n');
    let written = tokio::time::timeout(CLIENT_TIMEOUT, stream.write_all(reply.as_bytes())).await;
    if !matches!(written, Ok(Ok(()))) {
        tracing::debug!("a control socket client did not wait for its response");
    }
}

/// Writes each line from the channel `lines` to the client, until the channel closes or the client
/// disconnects. The channel keeps a slow client from blocking the producer of the lines.
async fn stream_lines(mut stream: UnixStream, mut lines: Receiver<String>) {
    let (mut reader, mut writer) = stream.split();
    let write_lines = async {
        let mut batch = Vec::new();
        while lines.recv_many(&mut batch, LINES_PER_WRITE).await > 0 {
            if writer.write_all(batch.concat().as_bytes()).await.is_err() {
                return;
            }
            batch.clear();
        }
    };
    let disconnected = async {
        let mut piece = [0; 16];
        while matches!(reader.read(&mut piece).await, Ok(1..)) {}
    };
    tokio::select! {
        () = write_lines => {}
        () = disconnected => {}
    }
}

/// Reads a request up to the first newline or EOF. Data after the newline is ignored.
///
/// # Errors
/// Fails if the client sends nothing, or if the line is too long or not UTF-8.
pub async fn read_request(stream: &mut UnixStream) -> io::Result<ControlRequest> {
    let mut line = Vec::new();
    let mut file = None;
    while !line.ends_with(b"\n") {
        let mut chunk = [0; READ_CHUNK];
        let read = stream
            .async_io(Interest::READABLE, || {
                recv_with_fd(stream, &mut chunk, &mut file)
            })
            .await?;
        if read == 0 {
            break;
        }
        let newline = chunk[..read].iter().position(|byte| *byte == b'\n');
        line.extend_from_slice(&chunk[..newline.map_or(read, |at| at + 1)]);
        if line.len() > MAX_REQUEST {
            let error = format!("it is longer than {MAX_REQUEST} bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidData, error));
        }
    }
    if line.is_empty() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let text = str::from_utf8(&line);
    let text = text.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    let line = text.trim().to_owned();
    Ok(ControlRequest { line, file })
}

/// Reads the available bytes into `buffer`, and stores the last file descriptor received in `file`.
fn recv_with_fd(
    stream: &UnixStream,
    buffer: &mut [u8],
    file: &mut Option<OwnedFd>,
) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut piece = [IoSliceMut::new(buffer)];
    let received = recvmsg(stream, &mut piece, &mut ancillary, RecvFlags::CMSG_CLOEXEC)?;
    for message in ancillary.drain() {
        if let RecvAncillaryMessage::ScmRights(files) = message {
            *file = files.last().or_else(|| file.take());
        }
    }
    Ok(received.bytes)
}

/// Sends a JSON error to the client if that is possible without blocking.
fn try_send_error(stream: &UnixStream, reason: &str) {
    let error = reason.to_owned();
    let line = format!("{}\n", to_json(&ErrorReply { error }));
    let _ = stream.try_write(line.as_bytes());
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;
    use tokio::io::{AsyncBufReadExt, BufReader};
    use tokio::sync::Semaphore;

    use super::*;

    async fn read_reply(stream: &mut UnixStream) -> String {
        let mut line = String::new();
        let _ = BufReader::new(stream).read_line(&mut line).await;
        line
    }

    async fn send_request(path: &Path, request: &str) -> String {
        let mut stream = UnixStream::connect(path).await.expect("it listens");
        // The server may already have rejected the client.
        let _ = stream.write_all(request.as_bytes()).await;
        read_reply(&mut stream).await
    }

    /// Runs `test` against an echo server, and passes it the server's socket path and a semaphore.
    /// The server replies to the request "wait" only after it has acquired that semaphore. It
    /// replies to all other requests immediately.
    async fn with_socket<T: Future<Output = ()>>(
        test: impl FnOnce(std::path::PathBuf, Arc<Semaphore>) -> T,
    ) {
        let directory = tempfile::tempdir().expect("a folder");
        let path = directory.path().join("s.sock");
        let mut socket = ControlSocket::bind(&path).expect("it can be bound");
        let gate = Arc::new(Semaphore::new(0));
        let handler_gate = Arc::clone(&gate);
        let handler = move |request: ControlRequest| {
            let gate = Arc::clone(&handler_gate);
            async move {
                if request.line == "wait" {
                    let _ = gate.acquire().await;
                }
                json!({ "asked": request.line })
            }
        };
        tokio::select! {
            never = socket.serve(handler) => match never {},
            () = test(path, gate) => {}
        }
    }

    const STATUS_REPLY: &str = "{\"asked\":\"status\"}\n";

    #[tokio::test]
    async fn idle_and_blocked_clients_do_not_delay_others() {
        with_socket(|path, gate| async move {
            let mut silent = Vec::new();
            for n in 0..MAX_CLIENTS / 2 {
                let mut client = UnixStream::connect(&path).await.expect("it listens");
                if n % 2 == 0 {
                    client.write_all(b"half a requ").await.expect("open");
                }
                silent.push(client);
                let mut client = UnixStream::connect(&path).await.expect("it listens");
                client.write_all(b"wait\n").await.expect("open");
                silent.push(client);
            }
            for _ in 0..10 {
                assert_eq!(send_request(&path, "status\n").await, STATUS_REPLY);
            }
            gate.close();
            for pair in silent.chunks_mut(2).rev().take(3) {
                assert_eq!(read_reply(&mut pair[1]).await, "{\"asked\":\"wait\"}\n");
            }
        })
        .await;
    }

    #[tokio::test]
    async fn client_over_the_limit_gets_an_error() {
        with_socket(|path, gate| async move {
            let mut busy = Vec::new();
            for _ in 0..MAX_CLIENTS {
                let mut client = UnixStream::connect(&path).await.expect("it listens");
                client.write_all(b"wait\n").await.expect("open");
                busy.push(client);
            }
            // A rejection proves that all their requests have been read.
            let refused = loop {
                let said = send_request(&path, "status\n").await;
                if said != STATUS_REPLY {
                    break said;
                }
            };
            assert!(refused.contains("too many clients"), "{refused}");
            gate.close();
            for client in &mut busy {
                assert_eq!(read_reply(client).await, "{\"asked\":\"wait\"}\n");
            }
            assert_eq!(send_request(&path, "status\n").await, STATUS_REPLY);
        })
        .await;
    }

    #[tokio::test]
    async fn data_after_the_request_line_is_ignored() {
        let (mut client, mut server) = UnixStream::pair().expect("a socket pair");
        client.write_all(b"status\n\xff").await.expect("open");
        let request = read_request(&mut server).await.expect("a request");
        assert_eq!(request.line, "status");
    }

    #[tokio::test]
    async fn bad_requests_get_an_error_without_affecting_others() {
        with_socket(|path, _| async move {
            let long = "x".repeat(MAX_REQUEST + 1);
            assert!(send_request(&path, &long).await.contains("longer than"));
            let mut binary = UnixStream::connect(&path).await.expect("it listens");
            binary.write_all(b"\xff\xfe\n").await.expect("open");
            assert!(read_reply(&mut binary).await.contains("error"));
            assert_eq!(send_request(&path, "status\n").await, STATUS_REPLY);
        })
        .await;
    }
}
