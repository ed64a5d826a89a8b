//! Relates this host and its underlay interface to the `InternalIP` of its Node object.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::ensure;
use nix::net::if_::InterfaceFlags;
use viaduct_config::{Config, UnderlaySelection};
use viaduct_model::{Cluster, Node};

use crate::util::host_addresses::HostAddresses;

/// The machine that this node's Node object describes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum NodeMachine {
    #[default]
    Unknown,
    /// This host, which has had an `InternalIP` since the agent started. Its addresses may change.
    ThisHost,
    /// Another machine, with this VTEP address. This host has copied its name.
    Other(IpAddr),
}

impl NodeMachine {
    /// Compares the Node's addresses with those that `host` reads.
    pub(crate) fn identify(node: &Node, host: impl FnOnce() -> Option<HostAddresses>) -> Self {
        let Some(host) = (!node.addresses.is_empty()).then(host).flatten() else {
            return Self::Unknown;
        };
        let has_any = |ips: &[IpAddr]| host.all.iter().any(|it| ips.contains(&it.ip));
        let vteps = node.vtep.as_ref().map_or(&[][..], |it| &it.addresses);
        match vteps.first() {
            _ if has_any(&node.addresses) => Self::ThisHost,
            Some(vtep) if !has_any(vteps) => Self::Other(*vtep),
            _ => Self::Unknown,
        }
    }
}

/// Returns whether the `InternalIP` selects the underlay interface.
pub(super) fn selects_underlay(config: &Config) -> bool {
    config.underlay.interface_is_default && config.underlay.select == UnderlaySelection::NodeIp
}

/// Makes the interface with the node's `InternalIP` the underlay, and that IP the preferred VTEP
/// address. If there is no such interface, that of the default route stays: a cloud controller may
/// need the pod network before it can publish the address.
///
/// # Errors
/// If there is no default route either.
pub(super) fn select_underlay(config: &mut Config, cluster: &Cluster) -> anyhow::Result<()> {
    let addresses = internal_ips(config, cluster);
    let host = HostAddresses::read().unwrap_or_default();
    if let Some((_, interface)) = locate(&host, addresses, &config.underlay.interface) {
        config.underlay.interface = interface;
        config.underlay.node_ips = addresses.to_vec();
        return Ok(());
    }
    let why = match addresses.first() {
        Some(address) => {
            format!("no interface that can be the underlay has the InternalIP {address}")
        }
        None => format!("the Node {} has no InternalIP", config.node.name),
    };
    let interface = &config.underlay.interface;
    ensure!(
        !interface.is_empty(),
        "{why}, and there is no default route: set `interface` in [underlay]"
    );
    tracing::warn!("{why}: tunnels use {interface}, the interface of the default route");
    Ok(())
}

/// Returns a warning and its fix if the node's `InternalIP` is on another interface than the
/// underlay, unless the configuration names the underlay. `own` holds the underlay's addresses.
pub(crate) fn mismatch(
    config: &Config,
    cluster: &Cluster,
    own: &[IpAddr],
    host: impl FnOnce() -> Arc<HostAddresses>,
) -> Option<(String, String)> {
    let (underlay, addresses) = (&config.underlay.interface, internal_ips(config, cluster));
    if !config.underlay.interface_is_default || own.contains(addresses.first()?) {
        return None;
    }
    let (address, interface) =
        locate(&host(), addresses, underlay).filter(|(_, it)| it != underlay)?;
    let text =
        format!("tunnels use {underlay}, but the node's InternalIP {address} is on {interface}");
    let step = if selects_underlay(config) {
        "restart the agent"
    } else {
        "set `select = \"node-ip\"` in [underlay] on all nodes"
    };
    let fix =
        format!("to use {interface}, {step}; to keep {underlay}, set `interface` in [underlay]");
    Some((text, fix))
}

fn internal_ips<'a>(config: &Config, cluster: &'a Cluster) -> &'a [IpAddr] {
    let node = cluster.nodes.get(&config.node.name);
    node.map_or(&[], |node| &node.addresses)
}

/// Returns the first of `addresses` that an interface has, and the name of that interface. If
/// several interfaces have the address, `preferred` wins.
fn locate(host: &HostAddresses, addresses: &[IpAddr], preferred: &str) -> Option<(IpAddr, String)> {
    let entries = host.all.iter().filter(|it| can_transmit(it.flags));
    let entries = entries.filter_map(|entry| {
        let rank = addresses.iter().position(|it| *it == entry.ip)?;
        let name = entry.interface();
        Some((rank, name != preferred, entry.ip, name))
    });
    let (.., address, name) = entries.min()?;
    Some((address, name.to_owned()))
}

/// Returns `false` for loopback and dummy devices, which hold the node's address on routed hosts
/// and with kube-proxy in IPVS mode.
fn can_transmit(flags: InterfaceFlags) -> bool {
    let dummy = InterfaceFlags::IFF_BROADCAST | InterfaceFlags::IFF_NOARP;
    !flags.contains(InterfaceFlags::IFF_LOOPBACK) && !flags.contains(dummy)
}
