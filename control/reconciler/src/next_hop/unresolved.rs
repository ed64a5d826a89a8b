//! The reasons why a remote node is unreachable, with remedies for operators.

use std::net::IpAddr;

/// The reason why the next hop to a remote node cannot be resolved.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UnresolvedReason {
    /// The underlay interface does not exist.
    #[error("there is no such interface")]
    UnderlayGone,
    /// The datapath is not attached to the underlay interface. Holds the reason.
    #[error("{0}")]
    UnderlayNotAttached(String),
    /// The underlay interface is down.
    #[error("it is down")]
    UnderlayDown,
    /// The configuration needs an Ethernet interface, and the underlay is none. Holds its link kind.
    #[error(
        "{0} interfaces have no MAC, which only the kernel fallback supports, and only without encryption"
    )]
    UnderlayWithoutMac(String),
    /// This node has no underlay address in the VTEP's address family.
    #[error("this node's underlay interface has no address in that IP family")]
    NoOwnAddress,
    /// The underlay interface has no address by which other nodes can reach this node.
    #[error("it has no address that other nodes could send to{0}")]
    NoAddress(String),
    /// None of this node's addresses is usable on the underlay interface.
    #[error("it has none of this node's addresses ({0})")]
    AddressesGone(String),
    /// The kernel has no route to the VTEP.
    #[error("no route")]
    NoRoute,
    /// The route to the VTEP uses an interface other than the underlay.
    #[error("the route uses another interface ({0})")]
    OtherInterface(String),
    /// The route's interface was removed after the route was read.
    #[error("the route uses a deleted interface")]
    InterfaceGone,
    /// The kernel does not know the next hop's MAC yet.
    #[error("neighbour {0} not resolved yet")]
    NeighbourPending(IpAddr),
    /// ARP or NDP resolution of the next hop failed.
    #[error("neighbour {0} did not respond")]
    NeighbourFailed(IpAddr),
}

impl UnresolvedReason {
    /// Returns advice for the operator. `underlay` is the name of the underlay interface.
    pub(crate) fn remedy(&self, underlay: &str) -> String {
        match self {
            Self::UnderlayGone => {
                format!("create {underlay}, or set another `interface` in [underlay]")
            }
            Self::UnderlayNotAttached(_) => {
                "fix the cause; Viaduct retries every second".to_owned()
            }
            Self::UnderlayDown => {
                format!(
                    "bring it up (ip link set {underlay} up), and check its cable or its virtual \
                     switch"
                )
            }
            Self::UnderlayWithoutMac(_) => {
                "enable [kernel_fallback] and remove [encryption], or set `interface` in [underlay] to an \
                 Ethernet interface".to_owned()
            }
            Self::NoOwnAddress => format!(
                "give {underlay} an address of that family, or reach the other node by its address of the other family"
            ),
            Self::NoAddress(_) => format!(
                "give {underlay} an address that other nodes reach, or set another `interface` in [underlay]"
            ),
            Self::AddressesGone(_) => format!(
                "give {underlay} this address again, or correct `address` and `address6` in [underlay]"
            ),
            Self::NoRoute => format!(
                "add a route on {underlay} to the other node's address (ip route get ADDRESS \
                 shows the route in use)"
            ),
            Self::OtherInterface(_) => format!(
                "route traffic to the other node through {underlay}: `ip route get ADDRESS` and \
                 `ip rule` show why it goes elsewhere"
            ),
            Self::InterfaceGone | Self::NeighbourPending(_) => {
                "wait a few seconds: the lookup is retried".to_owned()
            }
            Self::NeighbourFailed(address) => format!(
                "check that the node is running and that {address} responds from here (ping \
                 {address}); if it is gone for good, remove its routes (viaduct forget NODE, \
                 viaduct route del PREFIX, or kubectl delete node)"
            ),
        }
    }
}
