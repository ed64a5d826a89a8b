//! Network interfaces (`RTM_GETLINK`, Linux `net/core/rtnetlink.c`).

use rtnetlink::packet_route::link::{
    LinkAttribute, LinkExtentMask, LinkFlags, LinkInfo as InfoAttribute, LinkMessage, LinkXdp,
    XdpAttached as Attached,
};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use viaduct_encap::MacAddr;

use crate::{Kernel, KernelError};

/// The maximum length of an interface name, in bytes (`IFNAMSIZ` without the terminating zero).
const MAX_NAME_LEN: usize = 15;

/// The attributes of a network interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkInfo {
    /// The ifindex, which is unique only within the network namespace.
    pub index: u32,
    /// The interface name.
    pub name: String,
    /// The MAC address, or `None` if the interface has no Ethernet address.
    pub mac: Option<MacAddr>,
    /// The MTU, in bytes.
    pub mtu: u32,
    /// Whether the interface is administratively up (`IFF_UP`).
    pub up: bool,
    /// Whether the interface is up and has carrier (`IFF_LOWER_UP`).
    pub carrier: bool,
    /// The kind of a virtual interface, such as `veth` or `bridge`, or `None` for hardware.
    pub kind: Option<String>,
    /// The number of RX queues allocated when the interface was created.
    pub num_rx_queues: u32,
    /// The number of TX queues allocated when the interface was created.
    pub num_tx_queues: u32,
    /// The attached XDP program, if any.
    pub xdp: Option<XdpAttached>,
    /// The linked interface (`IFLA_LINK`), such as the other end of a veth pair.
    pub peer: Option<LinkPeer>,
}

/// An XDP program on an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct XdpAttached {
    /// The program ID, as `bpftool prog` shows it.
    pub program_id: u32,
    /// The program's attach mode.
    pub mode: XdpMode,
}

/// The attach mode of an XDP program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum XdpMode {
    /// The XDP program runs in the driver (`XDP_FLAGS_DRV_MODE`).
    Native,
    /// The XDP program runs in the network stack, after the driver (`XDP_FLAGS_SKB_MODE`).
    Generic,
    /// The XDP program runs on the NIC (`XDP_FLAGS_HW_MODE`).
    Offloaded,
    /// Several programs are attached, in different modes.
    Multiple,
}

/// A reference to a linked interface: a veth's peer, or the parent of a stacked device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkPeer {
    /// The peer's ifindex in its own network namespace (`IFLA_LINK`).
    pub index: u32,
    /// The ID of the peer's network namespace as seen from ours (`IFLA_LINK_NETNSID`), or `None` if
    /// the peer is in our namespace.
    pub netns_id: Option<i32>,
}

impl Kernel {
    /// Looks up an interface by name.
    ///
    /// # Errors
    ///
    /// [`KernelError::NoSuchInterface`] if it does not exist, or another variant if the netlink
    /// request fails.
    pub async fn link_by_name(&self, name: &str) -> Result<LinkInfo, KernelError> {
        let missing = || KernelError::NoSuchInterface { name: name.into() };
        if name.is_empty() || name.len() > MAX_NAME_LEN {
            return Err(missing());
        }
        let mut request = LinkMessage::default();
        request.attributes.push(LinkAttribute::IfName(name.into()));
        match self
            .link(&format!("look up interface {name}"), request)
            .await
        {
            Err(error) if error.errno() == Some(libc::ENODEV) => Err(missing()),
            other => other,
        }
    }

    /// Looks up an interface by ifindex. Returns `None` if it does not exist. `what` names the
    /// interface in error messages, such as "interface eth0".
    ///
    /// # Errors
    ///
    /// If the netlink request fails.
    pub async fn link_by_index(
        &self,
        index: u32,
        what: &str,
    ) -> Result<Option<LinkInfo>, KernelError> {
        let mut request = LinkMessage::default();
        request.header.index = index;
        match self.link(&format!("look up {what}"), request).await {
            Ok(link) => Ok(Some(link)),
            Err(error) if error.errno() == Some(libc::ENODEV) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Looks up the interface linked to `link`, such as a veth's peer, even in another network
    /// namespace. Returns `None` if there is none.
    ///
    /// # Errors
    ///
    /// If the netlink request fails, or the caller lacks permission for the peer's namespace.
    pub async fn peer(&self, link: &LinkInfo) -> Result<Option<LinkInfo>, KernelError> {
        let Some(peer) = link.peer else {
            return Ok(None);
        };
        let mut request = LinkMessage::default();
        request.header.index = peer.index;
        if let Some(id) = peer.netns_id {
            // IFLA_IF_NETNSID is the older name of IFLA_TARGET_NETNSID.
            request.attributes.push(LinkAttribute::IfNetnsId(id));
        }
        let what = format!("look up the peer of interface {}", link.name);
        match self.link(&what, request).await {
            Ok(peer) => Ok(Some(peer)),
            // ENODEV: the peer is gone. EINVAL: its namespace is gone, so the ID is invalid.
            Err(error) if matches!(error.errno(), Some(libc::ENODEV | libc::EINVAL)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn link(&self, what: &str, mut request: LinkMessage) -> Result<LinkInfo, KernelError> {
        let without_statistics = LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats]);
        request.attributes.push(without_statistics);
        let answers = self
            .request(what, RouteNetlinkMessage::GetLink(request), 0)
            .await?;
        let link = answers.into_iter().find_map(|answer| match answer {
            RouteNetlinkMessage::NewLink(message) => LinkInfo::from_message(&message),
            _ => None,
        });
        link.ok_or_else(|| KernelError::NoAnswer { what: what.into() })
    }
}

impl LinkInfo {
    /// Parses a link message. Returns `None` for a message that is not about the interface itself,
    /// such as a bridge port message (`AF_BRIDGE`).
    pub(crate) fn from_message(message: &LinkMessage) -> Option<Self> {
        if message.header.interface_family != AddressFamily::Unspec {
            return None;
        }
        let mut link = Self {
            index: message.header.index,
            name: String::new(),
            mac: None,
            mtu: 0,
            up: message.header.flags.contains(LinkFlags::Up),
            carrier: message.header.flags.contains(LinkFlags::LowerUp),
            kind: None,
            num_rx_queues: 1,
            num_tx_queues: 1,
            xdp: None,
            peer: None,
        };
        let mut peer_index = None;
        let mut peer_netns = None;
        for attribute in &message.attributes {
            match attribute {
                LinkAttribute::IfName(name) => link.name.clone_from(name),
                LinkAttribute::Address(bytes) => link.mac = mac(bytes),
                LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
                LinkAttribute::NumRxQueues(queues) => link.num_rx_queues = *queues,
                LinkAttribute::NumTxQueues(queues) => link.num_tx_queues = *queues,
                LinkAttribute::LinkInfo(infos) => link.kind = kind(infos),
                LinkAttribute::Xdp(attributes) => link.xdp = xdp(attributes),
                LinkAttribute::Link(index) => peer_index = Some(*index),
                LinkAttribute::LinkNetNsId(id) => peer_netns = Some(*id),
                _ => {}
            }
        }
        link.peer = peer_index
            // Index 0 means that the peer is gone.
            .filter(|&index| index != 0)
            // A negative ID means that the peer's namespace has no ID here and cannot be queried.
            .filter(|_| peer_netns.is_none_or(|id| id >= 0))
            .map(|index| LinkPeer {
                index,
                netns_id: peer_netns,
            });
        Some(link)
    }
}

/// Parses a link-layer address as a MAC. Returns `None` if the address is all zeros or its length
/// is not 6 bytes.
pub(crate) fn mac(bytes: &[u8]) -> Option<MacAddr> {
    let bytes = <[u8; 6]>::try_from(bytes).ok()?;
    (bytes != [0; 6]).then_some(MacAddr(bytes))
}

fn kind(attributes: &[InfoAttribute]) -> Option<String> {
    attributes.iter().find_map(|attribute| match attribute {
        InfoAttribute::Kind(kind) => Some(kind.to_string()),
        _ => None,
    })
}

fn xdp(attributes: &[LinkXdp]) -> Option<XdpAttached> {
    let mode = attributes.iter().find_map(|attribute| match attribute {
        LinkXdp::Attached(Attached::Driver) => Some(XdpMode::Native),
        LinkXdp::Attached(Attached::SocketBuffer) => Some(XdpMode::Generic),
        LinkXdp::Attached(Attached::Hardware) => Some(XdpMode::Offloaded),
        LinkXdp::Attached(Attached::Multiple) => Some(XdpMode::Multiple),
        _ => None,
    })?;
    // With several programs there is no IFLA_XDP_PROG_ID, so report any one of them.
    let program_id = attributes.iter().find_map(|attribute| match attribute {
        LinkXdp::ProgId(id)
        | LinkXdp::DrvProgId(id)
        | LinkXdp::SkbProgId(id)
        | LinkXdp::HwProgId(id) => Some(*id),
        _ => None,
    })?;
    Some(XdpAttached { program_id, mode })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(attributes: Vec<LinkAttribute>) -> LinkMessage {
        let mut message = LinkMessage::default();
        message.header.index = 7;
        message.attributes = attributes;
        message
    }

    fn parse(attributes: Vec<LinkAttribute>) -> LinkInfo {
        LinkInfo::from_message(&message(attributes)).unwrap()
    }

    #[test]
    fn a_bridge_port_message_is_not_about_the_link() {
        let mut message = message(vec![]);
        message.header.interface_family = AddressFamily::Bridge;
        assert_eq!(LinkInfo::from_message(&message), None);
    }

    #[test]
    fn non_ethernet_addresses_yield_no_mac() {
        for bytes in [vec![], vec![0; 6], vec![1; 4], vec![1; 20]] {
            assert_eq!(parse(vec![LinkAttribute::Address(bytes)]).mac, None);
        }
        let link = parse(vec![LinkAttribute::Address(vec![2, 0, 0, 0, 0, 1])]);
        assert_eq!(link.mac, Some(MacAddr([2, 0, 0, 0, 0, 1])));
    }

    #[test]
    fn peer_that_cannot_be_queried_is_none() {
        let peer = |index, id: Option<i32>| {
            let mut attributes = vec![LinkAttribute::Link(index)];
            attributes.extend(id.map(LinkAttribute::LinkNetNsId));
            parse(attributes).peer
        };
        assert_eq!(peer(0, None), None);
        assert_eq!(peer(3, Some(-1)), None);
        let here = LinkPeer {
            index: 3,
            netns_id: None,
        };
        assert_eq!(peer(3, None), Some(here));
        let there = LinkPeer {
            index: 3,
            netns_id: Some(0),
        };
        assert_eq!(peer(3, Some(0)), Some(there));
    }

    #[test]
    fn xdp_program_id_and_mode_are_parsed() {
        let none = LinkAttribute::Xdp(vec![LinkXdp::Attached(Attached::None)]);
        assert_eq!(parse(vec![none]).xdp, None);
        let native = LinkAttribute::Xdp(vec![
            LinkXdp::Attached(Attached::Driver),
            LinkXdp::DrvProgId(42),
            LinkXdp::ProgId(42),
        ]);
        let expected = XdpAttached {
            program_id: 42,
            mode: XdpMode::Native,
        };
        assert_eq!(parse(vec![native]).xdp, Some(expected));
    }
}
