//! Sends unfragmentable ICMP echo requests of any size (RFC 792; RFC 4443, section 4.1), and ICMP
//! timestamp requests.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
};
use socket2::{Domain, Protocol, Socket, Type};
use viaduct_encap::checksum;

/// The length of an echo header: type, code, checksum, identifier and sequence number.
const HEADER_LEN: usize = 8;
/// How long to wait for a reply.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_millis(400);
/// The number of attempts before a host counts as unreachable.
pub(crate) const TRIES: u16 = 3;
/// The number of milliseconds in a day. ICMP timestamps count milliseconds since midnight, UTC.
const DAY_MS: i64 = 86_400_000;

/// Returns a new ICMP identifier, so that concurrent probes can tell their replies apart.
pub(crate) fn next_identifier() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let [.., high, low] = std::process::id().to_be_bytes();
    u16::from_be_bytes([high, low]).wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Returns whether a socket operation timed out.
pub(crate) fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)
}

/// A raw ICMP socket connected to one host.
pub(crate) struct Pinger {
    socket: Socket,
    v6: bool,
    pub(crate) identifier: u16,
}

impl Pinger {
    /// Opens a raw ICMP socket to `address`.
    ///
    /// # Errors
    /// Fails without `CAP_NET_RAW` or a route.
    pub(crate) fn connect(address: IpAddr) -> io::Result<Self> {
        let at = SocketAddr::new(address, 0);
        let protocol = if at.is_ipv4() {
            Protocol::ICMPV4
        } else {
            Protocol::ICMPV6
        };
        let socket = Socket::new(Domain::for_address(at), Type::RAW, Some(protocol))?;
        // Set DF and ignore the kernel's cached path MTU, which is what the probe measures.
        if at.is_ipv4() {
            set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
        } else {
            set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::PROBE)?;
        }
        socket.connect(&at.into())?;
        Ok(Self {
            socket,
            v6: at.is_ipv6(),
            identifier: next_identifier(),
        })
    }

    /// Returns the source address of the requests.
    pub(crate) fn source(&self) -> io::Result<IpAddr> {
        let address = self.socket.local_addr()?.as_socket();
        Ok(address.ok_or(ErrorKind::AddrNotAvailable)?.ip())
    }

    /// Sends an echo request in an IP packet of `bytes` bytes. Returns the round-trip time, or
    /// `None` if no reply arrives.
    ///
    /// # Errors
    /// Fails if the packet cannot be sent.
    pub(crate) fn ping(&mut self, bytes: u16, sequence: u16) -> io::Result<Option<Duration>> {
        let ip = if self.v6 { 40 } else { 20 };
        let length = usize::from(bytes).saturating_sub(ip).max(HEADER_LEN);
        let mut request = self.request(if self.v6 { 128 } else { 8 }, sequence, length);
        for (byte, value) in request[HEADER_LEN..].iter_mut().zip((0..=250).cycle()) {
            *byte = value;
        }
        let began = Instant::now();
        self.send(&mut request)?;
        self.wait_for_reply(&request, began)
    }

    /// Waits for the reply to the ICMP message `request`, sent at `sent_at`. Returns the round-trip
    /// time, or `None` if no reply arrives.
    ///
    /// # Errors
    /// Fails if the socket cannot receive.
    pub(crate) fn wait_for_reply(
        &mut self,
        request: &[u8],
        sent_at: Instant,
    ) -> io::Result<Option<Duration>> {
        let kind = if self.v6 { 129 } else { 0 };
        self.wait(sent_at, |answer| {
            (answer[0] == kind && answer[4..] == request[4..]).then(|| sent_at.elapsed())
        })
    }

    /// Sends an ICMP timestamp request, and returns how many milliseconds the remote clock is ahead
    /// of the local one. Returns `None` if no usable timestamp arrives. Over IPv6, the result is
    /// always `None`.
    ///
    /// # Errors
    /// Fails if the request cannot be sent.
    pub(crate) fn query_clock_offset(&mut self, sequence: u16) -> io::Result<Option<i64>> {
        if self.v6 {
            return Ok(None);
        }
        let began = Instant::now();
        let sent = now_ms();
        let mut request = self.request(13, sequence, HEADER_LEN + 12);
        request[HEADER_LEN..][..4].copy_from_slice(&sent.to_be_bytes());
        self.send(&mut request)?;
        self.wait(began, |answer| {
            let time = |at: usize| Some(u32::from_be_bytes(*answer.get(at..)?.first_chunk()?));
            let (came, left) = (time(HEADER_LEN + 4)?, time(HEADER_LEN + 8)?);
            // A set high bit marks a non-standard timestamp.
            let is_time = (came | left) >> 31 == 0;
            (answer[0] == 14 && answer[4..8] == request[4..8] && is_time)
                .then(|| clock_offset([sent, came, left, now_ms()]))
        })
    }

    fn request(&self, kind: u8, sequence: u16, length: usize) -> Vec<u8> {
        let mut request = vec![0; length];
        request[0] = kind;
        request[4..6].copy_from_slice(&self.identifier.to_be_bytes());
        request[6..8].copy_from_slice(&sequence.to_be_bytes());
        request
    }

    fn send(&mut self, request: &mut [u8]) -> io::Result<()> {
        if !self.v6 {
            // The kernel computes the checksum only for ICMPv6.
            let sum = !checksum::fold(checksum::sum(request));
            request[2..4].copy_from_slice(&sum.to_be_bytes());
        }
        self.socket.write_all(request)
    }

    /// Receives ICMP messages and passes each to `read`, until `read` returns a value. Returns that
    /// value, or `None` on a timeout or an ICMP error.
    fn wait<T>(
        &mut self,
        began: Instant,
        read: impl Fn(&[u8]) -> Option<T>,
    ) -> io::Result<Option<T>> {
        let mut buffer = vec![0; usize::from(u16::MAX)];
        loop {
            let Some(left) = REPLY_TIMEOUT.checked_sub(began.elapsed()) else {
                return Ok(None);
            };
            self.socket
                .set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
            match self.socket.read(&mut buffer) {
                Ok(length) => {
                    if let Some(found) = self.message(&buffer[..length]).and_then(&read) {
                        return Ok(Some(found));
                    }
                }
                Err(error) if is_timeout(&error) => return Ok(None),
                // The request caused an ICMP error, so no reply will come.
                Err(error) if error.raw_os_error().is_some() => return Ok(None),
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the ICMP message in a received packet. For IPv4, this method skips the IP header,
    /// because a raw IPv4 socket includes that header in the packet.
    fn message<'a>(&self, packet: &'a [u8]) -> Option<&'a [u8]> {
        let header = match packet.first() {
            Some(first) if !self.v6 => usize::from(first & 0xf) * 4,
            _ => 0,
        };
        packet.get(header..).filter(|it| it.len() >= HEADER_LEN)
    }
}

fn now_ms() -> u32 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let milliseconds = since.map_or(0, |it| it.as_millis()) % u128::from(DAY_MS.unsigned_abs());
    u32::try_from(milliseconds).unwrap_or_default()
}

/// Computes the remote clock's offset in milliseconds from the originate, receive and transmit
/// timestamps and the reply's arrival time. The result is within half a day in either direction.
fn clock_offset([sent, received, transmitted, returned]: [u32; 4]) -> i64 {
    let difference = |one: u32, other: u32| {
        let apart = i64::from(one) - i64::from(other);
        (apart + DAY_MS / 2).rem_euclid(DAY_MS) - DAY_MS / 2
    };
    i64::midpoint(
        difference(received, sent),
        difference(transmitted, returned),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_offset_wraps_at_midnight() {
        let day = u32::try_from(DAY_MS).expect("it fits");
        assert_eq!(clock_offset([1000, 1010, 1010, 1020]), 0);
        assert_eq!(clock_offset([1000, 6010, 6011, 1021]), 5000);
        assert_eq!(clock_offset([5000, 10, 10, 5020]), -5000);
        assert_eq!(clock_offset([day - 1000, 1010, 1010, day - 980]), 2000);
        assert_eq!(clock_offset([1000, day - 990, day - 990, 1020]), -2000);
    }
}
