//! Detects IPsec (XFRM) policies (`linux/xfrm.h`).

use std::io;

use rtnetlink::packet_core::NLM_F_REQUEST;
use rtnetlink::sys::protocols::NETLINK_XFRM;
use rtnetlink::sys::{self, AsyncSocket, AsyncSocketExt, TokioSocket};

/// The netlink message types for querying IPsec policy counts: `GET_INFO` is the request
/// (`XFRM_MSG_GETSPDINFO`), and `INFO` is the reply (`XFRM_MSG_NEWSPDINFO`).
const GET_INFO: u16 = 0x25;
const INFO: u16 = 0x24;
/// The size in bytes of the netlink header. `FLAGS` is the size of the unused flags field that
/// follows the header.
const HEADER: usize = 16;
const FLAGS: usize = 4;
/// The number of IPsec policy counters in an `XFRM_MSG_NEWSPDINFO` reply, including the counters
/// for per-socket policies.
const COUNTS: usize = 6;

/// Returns whether the thread's network namespace has any IPsec policies. Such policies might
/// encrypt outgoing traffic.
///
/// # Errors
///
/// If the kernel supports IPsec but the query fails.
pub async fn has_ipsec_policies() -> io::Result<bool> {
    let mut socket = match TokioSocket::new(NETLINK_XFRM) {
        // The kernel has no XFRM support.
        Err(e) if e.raw_os_error() == Some(libc::EPROTONOSUPPORT) => return Ok(false),
        socket => socket?,
    };
    socket.socket_mut().bind_auto()?;
    let request = request();
    socket
        .send_to(&request, &sys::SocketAddr::new(0, 0))
        .await?;
    let (answer, _) = socket.recv_from_full().await?;
    parse_has_policies(&answer)
        .ok_or_else(|| io::Error::other("the kernel's reply has no IPsec policy count"))
}

fn request() -> Vec<u8> {
    let length = u32::try_from(HEADER + FLAGS).unwrap_or(u32::MAX);
    let mut bytes = length.to_ne_bytes().to_vec();
    bytes.extend(GET_INFO.to_ne_bytes());
    bytes.extend(NLM_F_REQUEST.to_ne_bytes());
    bytes.resize(HEADER + FLAGS, 0);
    bytes
}

/// Parses an `XFRM_MSG_NEWSPDINFO` reply, and returns whether any IPsec policy counter in its first
/// attribute is nonzero. Returns `None` if the reply is an error or is truncated.
fn parse_has_policies(reply: &[u8]) -> Option<bool> {
    let kind = reply.get(4..6)?;
    let counts = reply.get(HEADER + FLAGS + 4..)?.get(..4 * COUNTS)?;
    (kind == INFO.to_ne_bytes()).then(|| counts.iter().any(|byte| *byte != 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policies_are_counted() {
        let mut reply = request();
        reply[4..6].copy_from_slice(&INFO.to_ne_bytes());
        reply.extend([28, 0, 1, 0]);
        reply.extend([0; 24]);
        assert_eq!(parse_has_policies(&reply), Some(false));
        reply[HEADER + FLAGS + 8] = 1;
        assert_eq!(parse_has_policies(&reply), Some(true));
        // An error reply, then a truncated one.
        reply[4] = 2;
        assert_eq!(parse_has_policies(&reply), None);
        assert_eq!(parse_has_policies(&request()), None);
    }
}
