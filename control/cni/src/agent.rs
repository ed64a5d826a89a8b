//! The client for the agent's control socket.

use std::fs;
use std::io::{BufRead, BufReader, ErrorKind, IoSlice, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::net::{
    AddressFamily, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketAddrUnix,
    SocketFlags, SocketType, sendmsg, socket_with,
};
use serde::de::DeserializeOwned;
use serde_json::Value;
use viaduct_cni::protocol::{AddResult, AttachmentId, CniError, CniRequest, code};
use viaduct_cni::startup;

use crate::netconf::NetConf;

/// The timeout for the agent's response. It is long because many containers can start at the same
/// time.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for the agent's response to CNI DEL. It is short because the plugin can complete a
/// DEL without the agent.
const DEL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long CNI ADD waits for an agent that is restarting.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between attempts to reach such an agent.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The reason why a request got no response.
enum NoResponse {
    /// No agent accepted the connection.
    NotRunning(CniError),
    /// The agent closed the connection, and may have applied the request.
    Stopped(CniError),
    /// Another attempt would not help.
    Failed(CniError),
}

/// Sends a request to the agent, optionally with a network namespace's file descriptor, and returns
/// the response.
pub(crate) fn call<T: DeserializeOwned>(
    configuration: &NetConf,
    request: &CniRequest,
    namespace: Option<&OwnedFd>,
) -> Result<T, CniError> {
    use NoResponse::{Failed, NotRunning, Stopped};
    match send(configuration, request, namespace) {
        Ok(line) => decode(&line),
        Err(NotRunning(error) | Stopped(error) | Failed(error)) => Err(error),
    }
}

/// Sends the ADD request for the attachment `id`, and waits for an agent that is restarting.
pub(crate) fn add(
    configuration: &NetConf,
    (id, request): (&AttachmentId, &CniRequest),
    namespace: &OwnedFd,
) -> Result<AddResult, CniError> {
    let deadline = Instant::now() + restart_timeout();
    let mut was_interrupted = false;
    loop {
        let attempt = || {
            if was_interrupted {
                send(configuration, &CniRequest::Del(id.clone()), None)?;
            }
            send(configuration, request, Some(namespace))
        };
        let error = match attempt() {
            Ok(line) => return decode(&line),
            Err(NoResponse::Failed(error)) => return Err(error),
            Err(NoResponse::NotRunning(error)) => error,
            Err(NoResponse::Stopped(error)) => {
                was_interrupted = true;
                error
            }
        };
        if Instant::now() >= deadline {
            return Err(error);
        }
        sleep(RETRY_INTERVAL);
    }
}

/// Returns [`RESTART_TIMEOUT`]. The tests of a debug build can shorten it.
fn restart_timeout() -> Duration {
    let divisor = std::env::var("VIADUCT_TEST_TIMER_DIVISOR").ok();
    let divisor = divisor.and_then(|it| it.parse().ok());
    let divisor = divisor.filter(|it| cfg!(debug_assertions) && *it > 0);
    RESTART_TIMEOUT / divisor.unwrap_or(1)
}

/// Sends a request once, and returns the line of the response.
fn send(
    configuration: &NetConf,
    request: &CniRequest,
    namespace: Option<&OwnedFd>,
) -> Result<String, NoResponse> {
    let timeout = match request {
        CniRequest::Del(_) => DEL_TIMEOUT,
        _ => TIMEOUT,
    };
    let (path, stream) = connect(configuration, timeout)?;
    let failure = |text: String| {
        let text = format!("the agent at {} {text}", path.display());
        CniError::new(code::TRY_AGAIN_LATER, text)
    };
    exchange(stream, request, namespace).map_err(|error| match error.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => NoResponse::Failed(failure(format!(
            "did not respond within {} seconds",
            timeout.as_secs()
        ))),
        ErrorKind::UnexpectedEof => {
            NoResponse::Stopped(failure("closed the connection; is it stopping?".to_owned()))
        }
        _ => NoResponse::Stopped(failure(format!("is unreachable: {error}"))),
    })
}

/// Decodes the agent's response, which can be an error.
fn decode<T: DeserializeOwned>(line: &str) -> Result<T, CniError> {
    let decode_error = |error| {
        let text =
            format!("cannot parse the agent's response ({error}): is it a different version?");
        CniError::new(code::DECODING, text)
    };
    let response: Value = serde_json::from_str(line).map_err(decode_error)?;
    if let Some(error) = response["error"].as_str() {
        let error_code = response["code"]
            .as_u64()
            .and_then(|code| u32::try_from(code).ok());
        return Err(CniError::new(
            error_code.unwrap_or(code::TRY_AGAIN_LATER),
            error,
        ));
    }
    serde_json::from_value(response).map_err(decode_error)
}

/// Connects to the agent of the node that the CNI configuration names. If the configuration names
/// no node, exactly one agent must be running on the host, and that agent is used.
fn connect(
    configuration: &NetConf,
    timeout: Duration,
) -> Result<(PathBuf, UnixStream), NoResponse> {
    let directory = &configuration.directory;
    let sockets = configuration.node.as_ref().map_or_else(
        || {
            let entries = fs::read_dir(directory).into_iter().flatten().flatten();
            let paths = entries.map(|entry| entry.path());
            let sockets = paths.filter(|path| path.extension().is_some_and(|it| it == "sock"));
            sockets.collect()
        },
        |node| vec![directory.join(format!("{node}.sock"))],
    );
    let mut why = "no control socket found".to_owned();
    let mut running = Vec::new();
    for path in sockets {
        match open(&path, timeout) {
            Ok(stream) => running.push((path, stream)),
            Err(error) => why = format!("{}: {error}", path.display()),
        }
    }
    match running.len() {
        1 => Ok(running.remove(0)),
        0 => {
            let starting = startup::describe(directory, configuration.node.as_deref());
            let text = starting.unwrap_or_else(|| {
                format!(
                    "the node's agent (viaduct run) is not running: looked in {}: {why}",
                    directory.display()
                )
            });
            Err(NoResponse::NotRunning(CniError::new(
                code::TRY_AGAIN_LATER,
                text,
            )))
        }
        _ => {
            let text = format!(
                "several agents are running: select one with `node` in the configuration {}",
                configuration.name
            );
            Err(NoResponse::Failed(CniError::new(
                code::INVALID_CONFIGURATION,
                text,
            )))
        }
    }
}

/// Connects to the agent's control socket at `path`. The socket's timeouts are set before
/// connecting, because connect(2) blocks if the agent hangs and its listen backlog is full.
fn open(path: &Path, timeout: Duration) -> std::io::Result<UnixStream> {
    let flags = SocketFlags::CLOEXEC;
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    let stream = UnixStream::from(socket);
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    rustix::net::connect(&stream, &SocketAddrUnix::new(path)?)?;
    Ok(stream)
}

fn exchange(
    mut stream: UnixStream,
    request: &CniRequest,
    namespace: Option<&OwnedFd>,
) -> std::io::Result<String> {
    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    let descriptors = namespace.map(AsFd::as_fd);
    if let Some(descriptor) = &descriptors {
        ancillary.push(SendAncillaryMessage::ScmRights(std::slice::from_ref(
            descriptor,
        )));
    }
    // An agent that rejects a client sends an error without reading the request, so read even if
    // sending fails.
    let sent = sendmsg(
        &stream,
        &[IoSlice::new(&line)],
        &mut ancillary,
        SendFlags::NOSIGNAL,
    )
    .map_err(std::io::Error::from)
    .and_then(|sent| stream.write_all(&line[sent..]));
    let mut response = String::new();
    let read = BufReader::new(stream).read_line(&mut response);
    if response.ends_with('\n') {
        return Ok(response);
    }
    sent?;
    read?;
    Err(ErrorKind::UnexpectedEof.into())
}
