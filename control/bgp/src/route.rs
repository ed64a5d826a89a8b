//! The routes to announce.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// The routes for one peer.
pub type Routes = BTreeMap<IpNet, Arc<Attributes>>;

/// The configurable path attributes of a route. An UPDATE has room for 100 communities. The agent
/// stores them, so the field names are a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Attributes {
    /// The communities (RFC 1997).
    pub communities: BTreeSet<u32>,
    /// The large communities (RFC 8092).
    pub large_communities: BTreeSet<[u32; 3]>,
    /// The LOCAL_PREF, which only iBGP peers receive.
    pub local_pref: u32,
    /// Whether routers should prefer any other node's route. eBGP peers receive a prepended
    /// AS_PATH, and iBGP peers a LOCAL_PREF of 0.
    pub last_resort: bool,
}

/// This node's address in each family. A family without a next hop is not announced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextHops {
    /// The next hop of IPv4 routes.
    pub v4: Option<Ipv4Addr>,
    /// The next hop of IPv6 routes.
    pub v6: Option<Ipv6Addr>,
}

impl NextHops {
    /// Replaces the next hop in the family of `address`.
    #[must_use]
    pub fn with(mut self, address: IpAddr) -> Self {
        match address {
            IpAddr::V4(address) => self.v4 = Some(address),
            IpAddr::V6(address) => self.v6 = Some(address),
        }
        self
    }

    /// Returns whether the family of `prefix` has a next hop.
    pub fn covers(self, prefix: &IpNet) -> bool {
        match prefix {
            IpNet::V4(_) => self.v4.is_some(),
            IpNet::V6(_) => self.v6.is_some(),
        }
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = IpAddr> {
        let v4 = self.v4.map(IpAddr::V4);
        v4.into_iter().chain(self.v6.map(IpAddr::V6))
    }
}
