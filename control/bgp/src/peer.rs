//! The settings of a session.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::bfd;
use crate::route::NextHops;

/// The settings of the session with one router. The agent stores them, so the field names are a
/// stored format. Times are in seconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The router's address and port.
    pub address: SocketAddr,
    /// The local address, or `None` to let the kernel choose.
    pub source: Option<IpAddr>,
    /// This node's AS number.
    pub local_asn: u32,
    /// The router's AS number.
    pub remote_asn: u32,
    /// This node's BGP identifier, or `None` to derive it from the next hops.
    pub router_id: Option<Ipv4Addr>,
    /// The default next hops. The addresses of the connection and of its interface replace them.
    pub next_hops: NextHops,
    /// The proposed hold time.
    pub hold_time: u16,
    /// The KEEPALIVE interval, if it is to be less than a third of the negotiated hold time.
    pub keepalive_time: Option<u16>,
    /// The restart time, at most 4095. `None` turns graceful restart off.
    pub restart_time: Option<u16>,
    /// Whether an eBGP peer may be more than one hop away.
    pub multihop: bool,
    /// The file with the TCP MD5 password. It is read for each connection.
    pub password_file: Option<PathBuf>,
    /// The BFD settings, or `None` if BFD is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bfd: Option<bfd::Profile>,
}

impl Peer {
    /// Returns whether the session is iBGP.
    pub(crate) fn is_internal(&self) -> bool {
        self.local_asn == self.remote_asn
    }

    /// Returns this node's BGP identifier. An IPv6-only node hashes its address into a unicast IPv4
    /// address, because routers that predate RFC 6286 accept nothing else.
    pub(crate) fn identifier(&self) -> Ipv4Addr {
        self.router_id.or(self.next_hops.v4).unwrap_or_else(|| {
            let octets = self.next_hops.v6.map(|it| it.octets());
            let [a, b, c, d] = crc32c::crc32c(&octets.unwrap_or_default()).to_be_bytes();
            Ipv4Addr::new(a % 126 + 1, b, c, d)
        })
    }
}
