//! Serves one client's TCP connection. Pipelined queries are resolved concurrently, and each
//! response is sent as soon as it is ready (RFC 7766, section 6.2.1.1).

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::exchange::{DnsTransport, MAX_QUERY_SIZE, QueryAction};
use crate::framing::{read_message, write_message};
use crate::service::DnsService;

/// The timeout for reading a query from a TCP client or writing a response to it.
const TCP_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of forwarded queries in progress on one connection. At this limit, the server
/// stops reading from the connection.
const MAX_PIPELINED: usize = 128;

/// The sending side of a connection, shared by its queries.
struct Responder {
    /// The write half of the TCP connection. It becomes `None` after a failed write, because that
    /// write might have left a partial message on the stream.
    writer: Mutex<Option<OwnedWriteHalf>>,
    /// Whether the connection timed out because the client was idle or stopped reading responses.
    timed_out: AtomicBool,
}

/// Serves DNS queries on `stream` until the connection closes or times out, and then completes the
/// queries in progress.
pub(crate) async fn serve_connection(
    stream: TcpStream,
    client: SocketAddr,
    handler: &Arc<impl DnsService>,
) {
    // Nagle's algorithm would hold a response back until the previous one is acknowledged.
    let _ = stream.set_nodelay(true);
    let Some(stream) = handler.take_over(stream, client).await else {
        return;
    };
    let (mut reader, writer) = stream.into_split();
    let responder = Arc::new(Responder {
        writer: Mutex::new(Some(writer)),
        timed_out: AtomicBool::new(false),
    });
    let mut forwarded = JoinSet::new();
    while responder.is_open().await {
        let packet = match timeout(TCP_TIMEOUT, read_message(&mut reader, MAX_QUERY_SIZE)).await {
            Ok(Ok(packet)) => packet,
            Ok(Err(_)) => break,
            Err(_) => {
                responder.timed_out.store(true, Ordering::Relaxed);
                break;
            }
        };
        match handler.receive(&packet, client, DnsTransport::Tcp) {
            QueryAction::Ignore => break,
            QueryAction::Reply(response) => responder.send(&response).await,
            QueryAction::Forward(mut pending) => {
                let (handler, responder) = (Arc::clone(handler), Arc::clone(&responder));
                // `pending` holds its slot until the response is written, which bounds the memory
                // that a client can occupy by not reading.
                forwarded.spawn(async move {
                    if let Some(response) = handler.finish(&mut pending).await {
                        responder.send(&response).await;
                    }
                });
            }
        }
        // The set counts finished queries too, and for those this returns at once.
        if forwarded.len() >= MAX_PIPELINED {
            forwarded.join_next().await;
        }
    }
    while forwarded.join_next().await.is_some() {}
    if responder.timed_out.load(Ordering::Relaxed) {
        handler.on_timeout();
    }
}

impl Responder {
    async fn is_open(&self) -> bool {
        self.writer.lock().await.is_some()
    }

    async fn send(&self, response: &[u8]) {
        let mut writer = self.writer.lock().await;
        let Some(stream) = writer.as_mut() else {
            return;
        };
        let written = timeout(TCP_TIMEOUT, write_message(stream, response)).await;
        if written.is_err() {
            self.timed_out.store(true, Ordering::Relaxed);
        }
        if !matches!(written, Ok(Ok(()))) {
            *writer = None;
        }
    }
}
