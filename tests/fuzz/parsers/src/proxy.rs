//! The PROXY protocol header that a load balancer sends to the ingress.

use std::future::ready;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncRead, ReadBuf};
use viaduct_model::ProxyProtocol;

use crate::included::proxy_header::{ConnectionAddrs, Peek, encode_header, read};

/// A stream that delivers at most `segment` bytes at a time.
struct Segmented<'a> {
    unread: &'a [u8],
    segment: usize,
}

impl Segmented<'_> {
    fn available(&self, room: usize) -> usize {
        room.min(self.segment).min(self.unread.len())
    }
}

impl AsyncRead for Segmented<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let unread = self.unread;
        let (bytes, rest) = unread.split_at(self.available(buffer.remaining()));
        buffer.put_slice(bytes);
        self.unread = rest;
        Poll::Ready(Ok(()))
    }
}

impl Peek for Segmented<'_> {
    fn peek(&self, buffer: &mut [u8]) -> impl Future<Output = io::Result<usize>> + Send {
        let length = self.available(buffer.len());
        buffer[..length].copy_from_slice(&self.unread[..length]);
        ready(Ok(length))
    }
}

/// Returns the addresses in the header at the start of `data`, and the number of bytes consumed.
/// Returns `None` if the header is rejected.
fn read_header(data: &[u8], segment: usize) -> Option<(Option<ConnectionAddrs>, usize)> {
    let mut stream = Segmented {
        unread: data,
        segment,
    };
    let polled = pin!(read(&mut stream)).poll(&mut Context::from_waker(Waker::noop()));
    let Poll::Ready(result) = polled else {
        panic!("the stream never blocks");
    };
    Some((result.ok()?, data.len() - stream.unread.len()))
}

/// Reads a header from the start of a connection. Asserts that segmentation does not affect the
/// result, that no payload is consumed, and that the addresses survive both encodings.
pub(crate) fn check(data: &[u8]) -> bool {
    let header = read_header(data, usize::MAX);
    for segment in [1, 7] {
        assert_eq!(read_header(data, segment), header, "segments of {segment}");
    }
    let Some((addrs, consumed)) = header else {
        return false;
    };
    let length = if data.starts_with(b"PROXY ") {
        let newline = data.iter().position(|byte| *byte == b'\n');
        1 + newline.filter(|at| *at < 107).expect("a short line")
    } else {
        16 + usize::from(u16::from_be_bytes([data[14], data[15]]))
    };
    assert_eq!(consumed, length);
    if let Some(addrs) = addrs {
        for version in [ProxyProtocol::V1, ProxyProtocol::V2] {
            let encoded = encode_header(version, &addrs);
            let expected = Some((Some(addrs), encoded.len()));
            assert_eq!(read_header(&encoded, usize::MAX), expected);
        }
    }
    true
}
