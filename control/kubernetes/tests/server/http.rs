//! The server side of a minimal HTTP implementation, which handles one request per connection.

use std::io;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

pub(crate) type Stream = BufReader<TcpStream>;

/// A parsed HTTP request.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecordedRequest {
    pub(crate) method: String,
    pub(crate) path: String,
    pub(crate) query: String,
    /// The value of the `Authorization` header.
    pub(crate) authorization: String,
    pub(crate) user_agent: String,
    pub(crate) accept_encoding: String,
    pub(crate) body: Value,
}

impl RecordedRequest {
    /// Reads a request. Returns `None` if the client has disconnected.
    pub(super) async fn read(stream: &mut Stream) -> io::Result<Option<Self>> {
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        let mut words = line.split_whitespace();
        let (Some(method), Some(target)) = (words.next(), words.next()) else {
            return Ok(None);
        };
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let mut request = Self {
            method: method.to_owned(),
            path: path.to_owned(),
            query: query.to_owned(),
            ..Self::default()
        };
        let mut length = 0;
        loop {
            let mut line = String::new();
            stream.read_line(&mut line).await?;
            let Some((name, value)) = line.split_once(':') else {
                break;
            };
            match name.to_ascii_lowercase().as_str() {
                "content-length" => length = value.trim().parse().expect("a number"),
                "authorization" => value.trim().clone_into(&mut request.authorization),
                "user-agent" => value.trim().clone_into(&mut request.user_agent),
                "accept-encoding" => value.trim().clone_into(&mut request.accept_encoding),
                _ => {}
            }
        }
        let mut body = vec![0; length];
        stream.read_exact(&mut body).await?;
        request.body = serde_json::from_slice(&body).unwrap_or_default();
        Ok(Some(request))
    }

    /// Returns the value of a query parameter.
    pub(crate) fn query_param(&self, name: &str) -> Option<&str> {
        let mut fields = self.query.split('&').filter_map(|it| it.split_once('='));
        fields.find(|(key, _)| *key == name).map(|(_, value)| value)
    }

    pub(super) fn number(&self, name: &str) -> u64 {
        self.query_param(name)
            .and_then(|it| it.parse().ok())
            .unwrap_or(0)
    }

    pub(crate) fn is_watch(&self) -> bool {
        self.query_param("watch").is_some()
    }

    /// Returns whether this is a GET other than a watch, such as a page of a list.
    pub(crate) fn is_list(&self) -> bool {
        self.method == "GET" && !self.is_watch()
    }
}

pub(super) async fn respond(
    stream: &mut Stream,
    code: u16,
    headers: &str,
    body: &Value,
) -> io::Result<()> {
    let body = body.to_string();
    let length = body.len();
    let head = format!(
        "HTTP/1.1 {code} -\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n{headers}\r\n"
    );
    stream.write_all((head + &body).as_bytes()).await?;
    stream.shutdown().await
}

/// Sends the head of a chunked response.
pub(super) async fn begin_chunked(stream: &mut Stream) -> io::Result<()> {
    let head = "HTTP/1.1 200 -\r\nConnection: close\r\nContent-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n";
    stream.write_all(head.as_bytes()).await
}

/// Sends one chunk. An empty chunk ends the response.
pub(super) async fn chunk(stream: &mut Stream, text: &str) -> io::Result<()> {
    let chunk = format!("{:x}\r\n{text}\r\n", text.len());
    stream.write_all(chunk.as_bytes()).await
}
