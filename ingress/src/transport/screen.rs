//! Keeps the HTTP/1 headers that need costly options away from a hyper connection without them.
//!
//! hyper records the spelling of header names, or accepts over 100 lines, only for a whole
//! connection. A *plain* header needs neither option. A [`ScreenedStream`] passes plain headers,
//! and stops before any other. Its owner then moves the stream to a hyper connection with the *full*
//! options.
//!
//! The screen selects only the options. hyper parses every header, and reports the length of a
//! request's body, so the screen has no influence on framing.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use memchr::memchr_iter;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::runtime::{SendCell, Stream};

/// hyper's default limit for header lines.
const MAX_PLAIN_LINES: usize = 100;

/// The messages that a stream receives.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Messages {
    Requests,
    Responses,
}

/// What a stream does with the bytes that it receives.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Passes them.
    Open = 0,
    /// Screens the header with which they start, once the last message is sent.
    Header = 1,
    /// Holds them, because that header is not plain.
    Stopped = 2,
    /// Passes the rest of a request's header.
    Parsing = 3,
    /// Passes a request's body, and holds what follows until the response has ended.
    Responding = 4,
    /// Passes them, because they precede the end of the request.
    Requesting = 5,
    /// Holds them until hyper has written a request, which is discarded.
    Replaying = 6,
}

/// The state that a stream shares with its owner.
#[derive(Default)]
pub(crate) struct Screen {
    phase: SendCell,
    /// The number of bytes that remain of a request's header or body.
    remaining: SendCell,
    /// 1 while hyper may have bytes to send.
    is_unflushed: SendCell,
}

impl Screen {
    fn phase(&self) -> Phase {
        match self.phase.get() {
            1 => Phase::Header,
            2 => Phase::Stopped,
            3 => Phase::Parsing,
            4 => Phase::Responding,
            5 => Phase::Requesting,
            6 => Phase::Replaying,
            _ => Phase::Open,
        }
    }

    fn enter(&self, phase: Phase) {
        self.phase.set(phase as u64);
    }

    /// Returns whether hyper has sent everything that it has started to send.
    pub(crate) fn is_flushed(&self) -> bool {
        self.is_unflushed.get() == 0
    }

    /// Returns whether the stream has to move to a connection with the full options.
    pub(crate) fn is_stopped(&self) -> bool {
        self.phase() == Phase::Stopped && self.is_flushed()
    }

    /// Ends the screening.
    pub(crate) fn open(&self) {
        self.enter(Phase::Open);
    }

    /// Records that hyper has parsed a request, whose body has `length` bytes.
    pub(crate) fn begin_request(&self, length: Option<u64>) {
        if self.phase() == Phase::Parsing {
            self.enter(length.map_or(Phase::Open, |_| Phase::Responding));
            self.remaining.set(length.unwrap_or(0));
        }
    }

    /// Records that hyper has taken the whole response.
    pub(crate) fn end_request(&self) {
        if self.phase() == Phase::Responding {
            self.enter(Phase::Header);
            self.is_unflushed.set(1);
        }
    }

    /// Screens the response to the next request, which must have no body.
    pub(crate) fn expect_response(&self) {
        self.enter(Phase::Requesting);
    }

    /// Passes the held response to a new hyper connection. That needs a request too, which must
    /// have no body and is not sent.
    pub(crate) fn replay_response(&self) {
        self.enter(Phase::Replaying);
    }
}

/// Returns the length of the header with which `data` starts, if it is complete and plain.
fn plain_header(data: &[u8], messages: Messages) -> Option<usize> {
    let mut start = 0;
    for (index, end) in memchr_iter(b'\n', data).enumerate() {
        let line = data[start..end].strip_suffix(b"\r")?;
        start = end + 1;
        let is_plain = match (index, messages) {
            (0, Messages::Requests) => !line.is_empty() && !line.starts_with(b"CONNECT"),
            // Another header follows an interim response.
            (0, _) => matches!(line.get(8..10), Some([b' ', b'2'..=b'5'])),
            _ if line.is_empty() => return Some(start),
            _ => index <= MAX_PLAIN_LINES && is_plain_line(line, messages),
        };
        if !is_plain {
            return None;
        }
    }
    None
}

fn is_plain_line(line: &[u8], messages: Messages) -> bool {
    let has_name =
        |name: &[u8]| (line.get(..name.len())).is_some_and(|it| it.eq_ignore_ascii_case(name));
    let needs_options = match line[0].to_ascii_lowercase() {
        // The limit for lines applies to trailers too.
        b't' => has_name(b"transfer-encoding"),
        b'u' => messages == Messages::Requests && has_name(b"upgrade:"),
        _ => false,
    };
    !needs_options && has_title_case(line)
}

/// Returns whether a line's name is spelled as hyper spells it, like `Content-Type`. The value
/// must not be empty, or hyper would add a space.
fn has_title_case(mut line: &[u8]) -> bool {
    while let [b'A'..=b'Z', rest @ ..] = line {
        let end = rest.iter().position(|it| !it.is_ascii_lowercase());
        match &rest[end.unwrap_or(rest.len())..] {
            [b'-', next @ ..] => line = next,
            [b':', value @ ..] => return !value.trim_ascii_start().is_empty(),
            _ => break,
        }
    }
    false
}

/// An HTTP/1 connection whose headers are screened.
pub(crate) struct ScreenedStream {
    stream: Box<dyn Stream>,
    messages: Messages,
    screen: Arc<Screen>,
    /// The received bytes that hyper has not read yet.
    held: Bytes,
}

impl ScreenedStream {
    pub(crate) fn new(stream: Box<dyn Stream>, messages: Messages, screen: Arc<Screen>) -> Self {
        if messages == Messages::Requests {
            screen.enter(Phase::Header);
        }
        Self {
            stream,
            messages,
            screen,
            held: Bytes::new(),
        }
    }

    /// Returns how many of the received bytes `data` hyper may read now.
    fn admit(&self, data: &[u8]) -> usize {
        let screen = &self.screen;
        let pass_remaining = || {
            let count = screen.remaining.get().min(data.len() as u64);
            screen.remaining.set(screen.remaining.get() - count);
            usize::try_from(count).unwrap_or(data.len())
        };
        match screen.phase() {
            Phase::Parsing | Phase::Responding | Phase::Header if screen.remaining.get() > 0 => {
                pass_remaining()
            }
            Phase::Header if screen.is_flushed() => match plain_header(data, self.messages) {
                Some(length) if self.messages == Messages::Requests => {
                    screen.enter(Phase::Parsing);
                    screen.remaining.set(length as u64);
                    pass_remaining()
                }
                Some(_) => {
                    screen.open();
                    data.len()
                }
                None => {
                    screen.enter(Phase::Stopped);
                    0
                }
            },
            Phase::Header | Phase::Stopped | Phase::Responding | Phase::Replaying => 0,
            // If hyper sees no end of the header where the screen does, hyper is right.
            Phase::Open | Phase::Parsing | Phase::Requesting => {
                screen.open();
                data.len()
            }
        }
    }

    /// Records a write. Returns `false` if it is to be discarded.
    fn begin_write(&self, cx: &Context<'_>) -> bool {
        if self.screen.phase() == Phase::Replaying {
            self.screen.open();
            cx.waker().wake_by_ref();
            return false;
        }
        self.screen.is_unflushed.set(1);
        true
    }
}

impl AsyncRead for ScreenedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let count;
        if self.held.is_empty() {
            if self.screen.phase() == Phase::Open {
                return Pin::new(&mut self.stream).poll_read(cx, buffer);
            }
            let start = buffer.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
            let data = &buffer.filled()[start..];
            if data.is_empty() {
                return Poll::Ready(Ok(()));
            }
            count = self.admit(data);
            if count < data.len() {
                self.held = Bytes::copy_from_slice(&data[count..]);
                buffer.set_filled(start + count);
            }
        } else {
            count = self.admit(&self.held[..self.held.len().min(buffer.remaining())]);
            buffer.put_slice(&self.held.split_to(count));
        }
        // The write or the flush that releases the held bytes wakes the task.
        if count == 0 {
            Poll::Pending
        } else {
            Poll::Ready(Ok(()))
        }
    }
}

impl AsyncWrite for ScreenedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        if !self.begin_write(cx) {
            return Poll::Ready(Ok(data.len()));
        }
        Pin::new(&mut self.stream).poll_write(cx, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if !self.begin_write(cx) {
            return Poll::Ready(Ok(data.iter().map(|it| it.len()).sum()));
        }
        Pin::new(&mut self.stream).poll_write_vectored(cx, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        if !self.screen.is_flushed() {
            self.screen.is_unflushed.set(0);
            match self.screen.phase() {
                Phase::Requesting => self.screen.enter(Phase::Header),
                Phase::Header if !self.held.is_empty() => cx.waker().wake_by_ref(),
                _ => {}
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // No other connection may read the requests that follow the last one.
        self.screen.open();
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use super::Messages::{Requests, Responses};
    use super::*;

    #[test]
    fn only_complete_headers_that_need_no_option_are_plain() {
        let (get, ok) = ("GET / HTTP/1.1", "HTTP/1.1 200 OK");
        let lines = |count| "A: 1\r\n".repeat(count);
        for (messages, first, rest, is_plain) in [
            (Requests, get, "Host: a\r\nX-Id: aB\r\n", true),
            (Requests, get, "Upgrade-Insecure-Requests: 1\r\n", true),
            (Requests, get, &lines(100), true),
            (Requests, get, &lines(101), false),
            (Requests, get, "host: a\r\n", false),
            (Requests, get, "Host: a\n", false),
            (Requests, get, "Transfer-Encoding: chunked\r\n", false),
            (Requests, get, "Upgrade: websocket\r\n", false),
            (Requests, "CONNECT a:1 HTTP/1.1", "", false),
            (Requests, "", "", false),
            (Requests, get, "X-Empty: \r\n", false),
            (Responses, ok, "Content-Length: 4\r\n", true),
            (Responses, ok, "ETag: a\r\n", false),
            (Responses, "HTTP/1.1 103 Early Hints", "", false),
            (Responses, ok, "Transfer-Encoding: chunked\r\n", false),
            (Responses, ok, &lines(101), false),
        ] {
            let header = format!("{first}\r\n{rest}\r\n");
            let found = plain_header(format!("{header}body\r\n\r\n").as_bytes(), messages);
            assert_eq!(found, is_plain.then_some(header.len()), "{header}");
            let partial = &header.as_bytes()[..header.len() - 1];
            assert_eq!(plain_header(partial, messages), None, "{header}");
        }
    }
}
