//! Percent-encodes the bytes of an HTTP/1 request target that nginx accepts and hyper rejects.
//!
//! Only a request line at the start of a read is repaired, and only between messages. hyper parses
//! the result, so the repair has no influence on framing.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::uri::PathAndQuery;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::runtime::Stream;

/// A client connection whose request lines are repaired.
pub(crate) struct LenientStream {
    stream: Box<dyn Stream>,
    /// Whether the next bytes belong to a request header, rather than to a body or a tunnel.
    expects_header: Arc<AtomicBool>,
    /// The repaired bytes that hyper has not read yet.
    pending: Bytes,
}

impl LenientStream {
    pub(crate) fn new(stream: Box<dyn Stream>, expects_header: Arc<AtomicBool>) -> Self {
        Self {
            stream,
            expects_header,
            pending: Bytes::new(),
        }
    }
}

/// Returns `data` with an encoded target, if it starts with a request line that needs one.
fn repair(data: &[u8]) -> Option<Vec<u8>> {
    let (line, rest) = data.split_at(data.iter().position(|it| *it == b'\n')?);
    let mut words = line.split(|it| *it == b' ').filter(|it| !it.is_empty());
    let (method, target, version) = (words.next()?, words.next()?, words.next()?);
    let is_request = method.iter().all(u8::is_ascii_uppercase)
        && target.starts_with(b"/")
        && version.starts_with(b"HTTP/1.");
    if !is_request || PathAndQuery::try_from(target).is_ok() {
        return None;
    }
    let mut repaired = Vec::with_capacity(data.len());
    for &byte in line {
        if byte.is_ascii() && !b"\"<>`".contains(&byte) {
            repaired.push(byte);
        } else {
            repaired.extend(format!("%{byte:02X}").bytes());
        }
    }
    repaired.extend(rest);
    Some(repaired)
}

impl AsyncRead for LenientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.pending.is_empty() {
            let start = buffer.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
            if self.expects_header.load(Ordering::Relaxed)
                && let Some(repaired) = repair(&buffer.filled()[start..])
            {
                buffer.set_filled(start);
                self.pending = repaired.into();
            }
        }
        let count = self.pending.len().min(buffer.remaining());
        buffer.put_slice(&self.pending.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for LenientStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
