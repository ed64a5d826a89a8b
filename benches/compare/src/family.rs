//! The IP family of a testbed. Testbeds are described in IPv4, and translated for IPv6.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The IP family of both the pods and the underlay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Family {
    V4,
    V6,
}

impl Family {
    /// Returns `address`, or for IPv6 the address in `fd00::/96` that ends in it.
    pub(crate) fn address(self, address: Ipv4Addr) -> IpAddr {
        match self {
            Self::V4 => address.into(),
            Self::V6 => Ipv6Addr::from((0xfd00 << 112) | u128::from(address.to_bits())).into(),
        }
    }

    /// Translates and formats an address with its IPv4 prefix length.
    pub(crate) fn cidr(self, address: Ipv4Addr, len: u8) -> String {
        let len = self.pick(len, len + 96);
        format!("{}/{len}", self.address(address))
    }

    /// Returns the value for this family.
    pub(crate) fn pick<T>(self, v4: T, v6: T) -> T {
        match self {
            Self::V4 => v4,
            Self::V6 => v6,
        }
    }

    /// Returns the length of an IP header in bytes.
    pub(crate) fn header_len(self) -> usize {
        self.pick(20, 40)
    }

    /// Returns the bytes that VXLAN encapsulation adds to a pod's frame.
    pub(crate) fn outer_len(self) -> usize {
        14 + self.header_len() + 8 + 8
    }
}
