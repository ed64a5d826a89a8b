//! Detects IPsec (XFRM) policies (`linux/xfrm.h`).

use std::io;

use viaduct_netlink_client::{Netlink, RawMessage, XFRM, attribute};

/// `XFRM_MSG_GETSPDINFO`, the request for the numbers of policies.
const GET_INFO: u16 = 0x25;
/// The size of the unused flags that start the request and its reply.
const FLAGS_LEN: usize = 4;
/// The attribute `XFRMA_SPD_INFO`, which holds the counts, including those of per-socket policies.
const COUNTS: u16 = 1;

/// Returns whether the thread's network namespace has any IPsec policies. Such policies might
/// encrypt outgoing traffic.
///
/// # Errors
///
/// If the kernel supports IPsec but the query fails.
pub fn has_ipsec_policies() -> io::Result<bool> {
    let mut socket = match Netlink::open(XFRM) {
        // The kernel has no XFRM support.
        Err(e) if e.raw_os_error() == Some(libc::EPROTONOSUPPORT) => return Ok(false),
        socket => socket?,
    };
    let reply = socket.get(RawMessage {
        kind: GET_INFO,
        payload: vec![0; FLAGS_LEN],
    })?;
    let counts = reply.get(FLAGS_LEN..).and_then(|it| attribute(it, COUNTS));
    let counts =
        counts.ok_or_else(|| io::Error::other("the kernel's reply has no policy count"))?;
    Ok(counts.iter().any(|byte| *byte != 0))
}
