//! Creates veth pairs that have one end in another network namespace, and configures the
//! container's end.

use std::net::IpAddr;
use std::os::fd::RawFd;

use ipnet::IpNet;
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::address::{
    AddressAttribute, AddressFlags, AddressMessage, AddressScope,
};
use rtnetlink::packet_route::link::{
    InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo as Info, LinkMessage,
};
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteType,
};
use viaduct_encap::MacAddr;

use crate::routes::{family, ip};
use crate::shaping::new_clsact;
use crate::{Kernel, KernelError, LinkInfo};

/// The parameters of a veth pair to create.
#[derive(Clone, Copy, Debug)]
pub struct VethPair<'a> {
    /// The name of the end in this network namespace.
    pub name: &'a str,
    /// The MAC address of the end in this network namespace.
    pub mac: MacAddr,
    /// The name of the peer, which is created in `other_namespace`.
    pub other: &'a str,
    /// The MAC address of the peer.
    pub other_mac: MacAddr,
    /// The peer's network namespace.
    pub other_namespace: RawFd,
    /// The MTU of both ends, in bytes.
    pub mtu: u32,
    /// The number of RX and TX queues of both ends, unless it is the default.
    pub queues: Option<u32>,
}

impl Kernel {
    /// Creates a veth pair and leaves both ends down.
    ///
    /// # Errors
    ///
    /// If the netlink request fails. [`KernelError::exists`] is true if either name is taken.
    pub async fn add_veth_pair(&self, pair: &VethPair<'_>) -> Result<(), KernelError> {
        let end = |name: &str, mac: MacAddr| {
            let mut attributes = vec![
                LinkAttribute::IfName(name.into()),
                LinkAttribute::Address(mac.0.to_vec()),
                LinkAttribute::Mtu(pair.mtu),
            ];
            attributes.extend(pair.queues.map(LinkAttribute::NumRxQueues));
            attributes.extend(pair.queues.map(LinkAttribute::NumTxQueues));
            attributes
        };
        let mut other = LinkMessage::default();
        other.attributes = end(pair.other, pair.other_mac);
        let namespace = LinkAttribute::NetNsFd(pair.other_namespace);
        other.attributes.push(namespace);
        let mut request = LinkMessage::default();
        request.attributes = end(pair.name, pair.mac);
        request.attributes.push(LinkAttribute::LinkInfo(vec![
            Info::Kind(InfoKind::Veth),
            Info::Data(InfoData::Veth(InfoVeth::Peer(other))),
        ]));
        let what = format!("create the veth pair {} and {}", pair.other, pair.name);
        let flags = NLM_F_CREATE | NLM_F_EXCL | NLM_F_ACK;
        let request = RouteNetlinkMessage::NewLink(request);
        self.request(&what, request, flags).await.map(drop)
    }

    /// Adds the clsact qdisc, which tc filters need. If the interface is up, the kernel drops its
    /// outgoing packets during the change (`qdisc_graft` in `net/sched/sch_api.c`).
    ///
    /// # Errors
    ///
    /// If the netlink request fails.
    pub async fn add_clsact(&self, link: &LinkInfo) -> Result<(), KernelError> {
        let what = format!("give {} the clsact qdisc", link.name);
        let request = new_clsact(link.index);
        let flags = NLM_F_CREATE | NLM_F_EXCL | NLM_F_ACK;
        self.request(&what, request, flags).await.map(drop)
    }

    /// Brings an interface up.
    ///
    /// # Errors
    ///
    /// If the netlink request fails.
    pub async fn bring_up(&self, link: &LinkInfo) -> Result<(), KernelError> {
        self.up(&link.name, Vec::new()).await
    }

    /// Brings an interface up and sets its alias (`IFLA_IFALIAS`).
    ///
    /// # Errors
    ///
    /// If the netlink request fails.
    pub async fn bring_up_with_alias(&self, name: &str, alias: String) -> Result<(), KernelError> {
        self.up(name, vec![LinkAttribute::IfAlias(alias)]).await
    }

    /// Sets an interface's MTU.
    ///
    /// # Errors
    ///
    /// If the netlink request fails.
    pub async fn set_mtu(&self, link: &LinkInfo, mtu: u32) -> Result<(), KernelError> {
        let mut request = LinkMessage::default();
        request.header.index = link.index;
        request.attributes = vec![LinkAttribute::Mtu(mtu)];
        let what = format!("set the MTU of {}", link.name);
        let request = RouteNetlinkMessage::SetLink(request);
        self.request(&what, request, NLM_F_ACK).await.map(drop)
    }

    /// Sets an interface's GSO and GRO limits for both IP versions, in bytes.
    ///
    /// # Errors
    ///
    /// If the netlink request fails, as it does above the device's `tso_max_size`.
    pub async fn set_offload_limit(&self, name: &str, limit: u32) -> Result<(), KernelError> {
        let mut request = LinkMessage::default();
        request.attributes = vec![
            LinkAttribute::IfName(name.into()),
            LinkAttribute::GsoMaxSize(limit),
            LinkAttribute::GroMaxSize(limit),
            LinkAttribute::GsoIpv4MaxSize(limit),
            LinkAttribute::GroIpv4MaxSize(limit),
        ];
        let what = format!("set the GSO and GRO limits of {name} to {limit} bytes");
        let request = RouteNetlinkMessage::SetLink(request);
        self.request(&what, request, NLM_F_ACK).await.map(drop)
    }

    /// Returns an interface's alias (`IFLA_IFALIAS`), which is empty if it has none.
    ///
    /// # Errors
    ///
    /// If the netlink request fails.
    pub async fn alias(&self, link: &LinkInfo) -> Result<String, KernelError> {
        let mut request = LinkMessage::default();
        request.header.index = link.index;
        let what = format!("read the alias of {}", link.name);
        let request = RouteNetlinkMessage::GetLink(request);
        let replies = self.request(&what, request, 0).await?;
        let mut attributes = replies.into_iter().flat_map(|reply| match reply {
            RouteNetlinkMessage::NewLink(message) => message.attributes,
            _ => Vec::new(),
        });
        let alias = attributes.find_map(|attribute| match attribute {
            LinkAttribute::IfAlias(alias) => Some(alias),
            _ => None,
        });
        Ok(alias.unwrap_or_default())
    }

    async fn up(&self, name: &str, attributes: Vec<LinkAttribute>) -> Result<(), KernelError> {
        let mut request = LinkMessage::default();
        request.header.flags = LinkFlags::Up;
        request.header.change_mask = LinkFlags::Up;
        request.attributes = attributes;
        request.attributes.push(LinkAttribute::IfName(name.into()));
        let what = format!("bring {name} up");
        let request = RouteNetlinkMessage::SetLink(request);
        self.request(&what, request, NLM_F_ACK).await.map(drop)
    }

    /// Adds a /32 or /128 address with global scope. Duplicate address detection is skipped, so the
    /// address is usable at once.
    ///
    /// # Errors
    ///
    /// If the netlink request fails.
    pub async fn add_global_address(
        &self,
        link: &LinkInfo,
        address: IpAddr,
    ) -> Result<(), KernelError> {
        let mut request = AddressMessage::default();
        request.header.family = family(address);
        request.header.index = link.index;
        request.header.prefix_len = IpNet::from(address).prefix_len();
        request.header.scope = AddressScope::Universe;
        request.attributes = vec![
            AddressAttribute::Local(address),
            AddressAttribute::Address(address),
            AddressAttribute::Flags(AddressFlags::Nodad),
        ];
        let what = format!("give {} the address {address}", link.name);
        let request = RouteNetlinkMessage::NewAddress(request);
        let flags = NLM_F_CREATE | NLM_F_EXCL | NLM_F_ACK;
        self.request(&what, request, flags).await.map(drop)
    }

    /// Adds an `onlink` route to `destination` via `gateway` to the main table.
    ///
    /// # Errors
    ///
    /// If the netlink request fails.
    pub async fn add_onlink_route(
        &self,
        link: &LinkInfo,
        destination: IpNet,
        gateway: IpAddr,
    ) -> Result<(), KernelError> {
        let mut request = RouteMessage::default();
        let header = &mut request.header;
        header.address_family = family(gateway);
        header.destination_prefix_length = destination.prefix_len();
        header.table = RouteHeader::RT_TABLE_MAIN;
        header.protocol = RouteProtocol::Static;
        header.kind = RouteType::Unicast;
        header.flags = RouteFlags::Onlink;
        request.attributes = vec![
            RouteAttribute::Oif(link.index),
            RouteAttribute::Gateway(gateway.into()),
        ];
        if destination.prefix_len() > 0 {
            let destination = RouteAttribute::Destination(destination.addr().into());
            request.attributes.push(destination);
        }
        let what = format!(
            "add a route to {destination} via {gateway} on {}",
            link.name
        );
        let request = RouteNetlinkMessage::NewRoute(request);
        let flags = NLM_F_CREATE | NLM_F_EXCL | NLM_F_ACK;
        self.request(&what, request, flags).await.map(drop)
    }

    /// Returns whether a route to `destination` via `gateway` exists on the interface.
    ///
    /// # Errors
    ///
    /// If the netlink request fails.
    pub async fn has_route_via(
        &self,
        link: &LinkInfo,
        destination: IpNet,
        gateway: IpAddr,
    ) -> Result<bool, KernelError> {
        let mut request = RouteMessage::default();
        request.header.address_family = family(gateway);
        let request = RouteNetlinkMessage::GetRoute(request);
        let routes = self.dump("list routes", request).await?;
        Ok(routes.iter().any(|answer| {
            let RouteNetlinkMessage::NewRoute(route) = answer else {
                return false;
            };
            let has = |wanted: &dyn Fn(&RouteAttribute) -> bool| route.attributes.iter().any(wanted);
            route.header.destination_prefix_length == destination.prefix_len()
                && has(&|it| matches!(it, RouteAttribute::Oif(index) if *index == link.index))
                && has(&|it| matches!(it, RouteAttribute::Gateway(by) if ip(by) == Some(gateway)))
                && (destination.prefix_len() == 0
                    || has(&|it| matches!(it, RouteAttribute::Destination(to) if ip(to) == Some(destination.addr()))))
        }))
    }
}
