//! Lists, creates and configures kernel VXLAN devices (Linux `drivers/net/vxlan`).

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{
    InfoData, InfoKind, InfoVxlan, LinkAttribute, LinkExtentMask, LinkFlags, LinkInfo as Info,
    LinkMessage,
};
use tokio::sync::Mutex;
use viaduct_encap::{MacAddr, Vni};

use crate::{Kernel, KernelError, LinkInfo};

/// The prefix of the interface alias (`IFLA_IFALIAS`) that tags Viaduct's devices. The node's name
/// follows the prefix.
const OWNER_ALIAS_PREFIX: &str = "made by viaduct";
const FOR_NODE: &str = " for node ";

/// A lock that is held while a VXLAN device is being created. The lock is released once the name of
/// the owning node has been written to the device's interface alias.
static CREATION_LOCK: LazyLock<Arc<Mutex<()>>> = LazyLock::new(Arc::default);

/// The parameters that identify a VXLAN device. Changing any of them requires recreating the
/// device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VxlanSettings {
    /// The VXLAN network identifier.
    pub vni: Vni,
    /// UDP destination port.
    pub port: u16,
    /// This node's underlay address, or `None` to let the kernel choose.
    pub local: Option<IpAddr>,
    /// The ifindex of the underlay interface, or `None` to follow the routing table.
    pub underlay: Option<u32>,
    /// Whether the device learns FDB entries from received packets.
    pub learning: bool,
    /// Whether the device sends a zero UDP checksum over an IPv6 underlay.
    pub zero_tx6: bool,
    /// Whether the device accepts a zero UDP checksum over an IPv6 underlay.
    pub zero_rx6: bool,
    /// The outer TOS, without the ECN bits. The value 1 inherits the inner packet's TOS.
    pub tos: u8,
}

/// A VXLAN device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VxlanDevice {
    /// The generic link attributes.
    pub link: LinkInfo,
    /// The VXLAN-specific attributes.
    pub settings: VxlanSettings,
    /// The name of the node whose agent created the device, as read from the device's interface
    /// alias. The name is empty if the alias names no node. `None` if Viaduct did not create the
    /// device.
    pub owner: Option<String>,
}

impl VxlanDevice {
    /// Returns whether Viaduct created the device.
    pub fn is_ours(&self) -> bool {
        self.owner.is_some()
    }
}

/// The link attributes that can change without recreating the device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkState {
    /// The device's MAC address.
    pub mac: MacAddr,
    /// The device's MTU, in bytes.
    pub mtu: u32,
}

impl Kernel {
    /// Lists all interfaces, and separately the VXLAN devices among them.
    ///
    /// # Errors
    ///
    /// If the netlink request fails.
    pub async fn links(&self) -> Result<(Vec<LinkInfo>, Vec<VxlanDevice>), KernelError> {
        let mut request = LinkMessage::default();
        let without_statistics = LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats]);
        request.attributes.push(without_statistics);
        let request = RouteNetlinkMessage::GetLink(request);
        let answers = self.dump("list interfaces", request).await?;
        let mut links = Vec::new();
        let mut devices = Vec::new();
        for answer in &answers {
            if let RouteNetlinkMessage::NewLink(message) = answer
                && let Some(link) = LinkInfo::from_message(message)
            {
                devices.extend(device(message, &link));
                links.push(link);
            }
        }
        Ok((links, devices))
    }

    /// Creates a VXLAN device and tags it as owned by `node`. The device stays down until
    /// [`set_link`](Self::set_link) is called.
    ///
    /// # Errors
    ///
    /// If a netlink request fails. [`KernelError::exists`] is true if the name, or the combination
    /// of VNI and port, is taken.
    pub async fn add_vxlan(
        &self,
        name: &str,
        settings: &VxlanSettings,
        state: LinkState,
        node: &str,
    ) -> Result<(), KernelError> {
        let mut request = LinkMessage::default();
        request.attributes = vec![
            LinkAttribute::IfName(name.into()),
            LinkAttribute::Address(state.mac.0.to_vec()),
            LinkAttribute::Mtu(state.mtu),
            LinkAttribute::LinkInfo(vec![
                Info::Kind(InfoKind::Vxlan),
                Info::Data(InfoData::Vxlan(attributes(settings))),
            ]),
        ];
        let what = format!("create VXLAN device {name}");
        let flags = NLM_F_CREATE | NLM_F_EXCL | NLM_F_ACK;
        let making = Arc::clone(&CREATION_LOCK).lock_owned().await;
        let (kernel, name, node) = (self.clone(), name.to_owned(), node.to_owned());
        // Use a separate task, so that cancelling the caller cannot leave the device untagged.
        let made = tokio::spawn(async move {
            let _making = making;
            let request = RouteNetlinkMessage::NewLink(request);
            kernel.request(&what, request, flags).await?;
            // The kernel ignores an alias passed at creation (`rtnl_create_link`).
            kernel.set_owner(&name, &node).await
        });
        made.await.expect("it does not panic")
    }

    /// Waits until every VXLAN device that this process is creating has been tagged with its owner.
    /// The tag is an interface alias that names the owning node.
    pub async fn wait_for_owner_aliases() {
        drop(CREATION_LOCK.lock().await);
    }

    /// Sets the alias that tags a device as created by Viaduct for `node`.
    ///
    /// # Errors
    ///
    /// If the netlink request fails.
    pub async fn set_owner(&self, name: &str, node: &str) -> Result<(), KernelError> {
        let mut alias = LinkMessage::default();
        alias.attributes = vec![
            LinkAttribute::IfName(name.into()),
            LinkAttribute::IfAlias(format!("{OWNER_ALIAS_PREFIX}{FOR_NODE}{node}")),
        ];
        let what = format!("mark {name} as owned by {node}");
        self.request(&what, RouteNetlinkMessage::SetLink(alias), NLM_F_ACK)
            .await
            .map(drop)
    }

    /// Sets an interface's MAC and MTU, and brings it up.
    ///
    /// # Errors
    ///
    /// If the netlink request fails.
    pub async fn set_link(&self, link: &LinkInfo, state: LinkState) -> Result<(), KernelError> {
        let mut request = LinkMessage::default();
        request.header.index = link.index;
        request.header.flags = LinkFlags::Up;
        request.header.change_mask = LinkFlags::Up;
        if link.mac != Some(state.mac) {
            let mac = LinkAttribute::Address(state.mac.0.to_vec());
            request.attributes.push(mac);
        }
        if link.mtu != state.mtu {
            request.attributes.push(LinkAttribute::Mtu(state.mtu));
        }
        let what = format!("set up {}", link.name);
        self.request(&what, RouteNetlinkMessage::SetLink(request), NLM_F_ACK)
            .await
            .map(drop)
    }

    /// Deletes an interface. Succeeds if it is already gone.
    ///
    /// # Errors
    ///
    /// If the netlink request fails.
    pub async fn remove_link(&self, link: &LinkInfo) -> Result<(), KernelError> {
        let mut request = LinkMessage::default();
        request.header.index = link.index;
        let what = format!("remove interface {}", link.name);
        let request = RouteNetlinkMessage::DelLink(request);
        match self.request(&what, request, NLM_F_ACK).await {
            Err(error) if error.errno() == Some(libc::ENODEV) => Ok(()),
            other => other.map(drop),
        }
    }
}

fn attributes(settings: &VxlanSettings) -> Vec<InfoVxlan> {
    let mut all = vec![
        InfoVxlan::Id(settings.vni.get()),
        InfoVxlan::Port(settings.port),
        InfoVxlan::Learning(settings.learning),
        InfoVxlan::Tos(settings.tos),
    ];
    all.extend(settings.underlay.map(InfoVxlan::Link));
    match settings.local {
        Some(IpAddr::V4(local)) => all.push(InfoVxlan::Local(local)),
        Some(IpAddr::V6(local)) => {
            all.push(InfoVxlan::Local6(local));
            all.push(InfoVxlan::UDPZeroCsumTX(settings.zero_tx6));
            all.push(InfoVxlan::UDPZeroCsumRX(settings.zero_rx6));
        }
        None => {}
    }
    all
}

fn device(message: &LinkMessage, link: &LinkInfo) -> Option<VxlanDevice> {
    let mut owner = None;
    let mut data = None;
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfAlias(alias) => owner = owner_of(alias),
            LinkAttribute::LinkInfo(infos) => {
                data = infos.iter().find_map(|info| match info {
                    Info::Data(InfoData::Vxlan(data)) => Some(data),
                    _ => None,
                });
            }
            _ => {}
        }
    }
    let mut settings = VxlanSettings {
        vni: Vni::new(0)?,
        port: 0,
        local: None,
        underlay: None,
        learning: false,
        zero_tx6: false,
        zero_rx6: false,
        tos: 0,
    };
    for attribute in data? {
        match attribute {
            InfoVxlan::Id(id) => settings.vni = Vni::new(*id)?,
            InfoVxlan::Port(port) => settings.port = *port,
            InfoVxlan::Local(local) => settings.local = Some((*local).into()),
            InfoVxlan::Local6(local) => settings.local = Some((*local).into()),
            InfoVxlan::Link(index) if *index != 0 => settings.underlay = Some(*index),
            InfoVxlan::Tos(tos) => settings.tos = *tos,
            InfoVxlan::Learning(learning) => settings.learning = *learning,
            InfoVxlan::UDPZeroCsumTX(zero) => settings.zero_tx6 = *zero,
            InfoVxlan::UDPZeroCsumRX(zero) => settings.zero_rx6 = *zero,
            _ => {}
        }
    }
    Some(VxlanDevice {
        link: link.clone(),
        settings,
        owner,
    })
}

pub(crate) fn owner_of(alias: &str) -> Option<String> {
    let rest = alias.strip_prefix(OWNER_ALIAS_PREFIX)?;
    match rest.strip_prefix(FOR_NODE) {
        Some(node) => Some(node.to_owned()),
        None => rest.is_empty().then(String::new),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_is_parsed_from_the_alias() {
        assert_eq!(owner_of("made by viaduct for node a-1"), Some("a-1".into()));
        assert_eq!(owner_of("made by viaduct"), Some(String::new()));
        assert_eq!(owner_of("made by viaducts"), None);
        assert_eq!(owner_of("flannel"), None);
    }
}
