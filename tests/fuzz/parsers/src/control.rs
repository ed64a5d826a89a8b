//! The framing and the requests of the control socket.

use std::sync::LazyLock;

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::runtime::{Builder, Runtime};
use viaduct_api::change::{Change, EntryKind};
use viaduct_api::request::Request;
use viaduct_api::socket::read_request;
use viaduct_cni::protocol::CniRequest;
use viaduct_config::ConfigEntry;

use crate::{cni, config};

/// The maximum input size in bytes. The input is sent before it is read, so it has to fit in the
/// socket's buffer.
const MAX_INPUT: usize = 16 << 10;

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let runtime = Builder::new_current_thread().enable_io().build();
    runtime.expect("a runtime")
});

/// Sends `data` over a socket pair. Returns the request line, or `None` if the server rejects it.
async fn receive(data: &[u8]) -> Option<String> {
    let (mut client, mut server) = UnixStream::pair().expect("a socket pair");
    client.write_all(data).await.expect("sent");
    drop(client);
    Some(read_request(&mut server).await.ok()?.line)
}

/// Reads and parses a request as the agent does. Asserts that the request is the first line, and
/// that it is formatted as a line that parses to the same request.
pub(crate) fn check(data: &[u8]) -> bool {
    if data.is_empty() || data.len() > MAX_INPUT {
        return false;
    }
    let line = RUNTIME.block_on(receive(data));
    let first = data.split(|byte| *byte == b'\n').next().unwrap_or_default();
    assert_eq!(line.as_deref(), str::from_utf8(first).ok().map(str::trim));
    let Some(line) = line else {
        return false;
    };
    if let Ok(request) = serde_json::from_str::<CniRequest>(&line) {
        cni::assert_round_trip(&request);
        return true;
    }
    let Ok(request) = line.parse::<Request>() else {
        return false;
    };
    if let Request::Change(Change::Add(kind, entry)) = &request {
        // serde_json may round a float differently each time. No valid entry has one.
        if has_float(entry) {
            return false;
        }
        let tagged = match kind {
            EntryKind::Pod => json!({ "port": entry }),
            EntryKind::Route => json!({ "route": entry }),
        };
        if let Ok(entry) = serde_json::from_value::<ConfigEntry>(tagged) {
            config::check_entries([&entry]);
        }
    }
    let formatted = request.to_string();
    assert!(!formatted.contains('\n'), "{formatted}");
    assert_eq!(formatted.parse::<Request>().expect("parsed"), request);
    true
}

fn has_float(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(has_float),
        Value::Object(fields) => fields.values().any(has_float),
        _ => value.is_f64(),
    }
}
