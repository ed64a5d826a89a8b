//! The inputs from which the desired kernel entries are computed.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_netlink::LinkInfo;
use viaduct_nftables::check_interface_name;

use crate::options::{AgentOptions, InterfaceOptions, NetworkOptions, RouteOptions};
use crate::status::NarrowPaths;

/// Returns `options` without the pods that must get no routes and no nftables rules. A pod is
/// removed if a different interface has taken the name of the pod's interface, or if nftables
/// cannot match that name. The reconciler reports these pods as down.
pub(super) fn with_own_interfaces<'a>(
    options: &'a AgentOptions,
    links: &[LinkInfo],
) -> Cow<'a, AgentOptions> {
    let named: HashMap<&str, &LinkInfo> = links.iter().map(|link| (&*link.name, link)).collect();
    let foreign = |pod: &InterfaceOptions| {
        let link = named.get(&*pod.interface);
        link.is_some_and(|link| !pod.binding.accepts(link))
            || check_interface_name(&pod.interface).is_err()
    };
    if !options.interfaces.iter().any(foreign) {
        return Cow::Borrowed(options);
    }
    let mut options = options.clone();
    options.interfaces.retain(|pod| !foreign(pod));
    Cow::Owned(options)
}

/// The inputs from which the desired addresses, routes, neighbours and FDB entries are computed.
pub(super) struct EntryInputs<'a> {
    pub(super) network: &'a NetworkOptions,
    pub(super) routes: &'a Arc<Vec<RouteOptions>>,
    pub(super) narrow_paths: &'a NarrowPaths,
    pub(super) devices: VxlanIfindexes,
    /// The VXLAN devices for direct server return.
    pub(super) dsr_devices: VxlanIfindexes,
    pub(super) pods: &'a [PodLink<'a>],
    /// Whether the host has IPv6.
    pub(super) v6: bool,
    /// Whether the VXLAN devices' MTU is large enough for IPv6.
    pub(super) device_v6: bool,
    /// The cluster prefixes that must not get an unreachable route.
    pub(super) spared: &'a BTreeSet<IpNet>,
}

impl EntryInputs<'_> {
    /// Returns whether the kernel can forward IPv6 pod traffic between nodes.
    pub(super) fn overlay_has_v6(&self) -> bool {
        self.v6 && self.device_v6
    }
}

/// The ifindexes of the VXLAN devices, by underlay address family.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct VxlanIfindexes {
    pub(super) v4: Option<u32>,
    pub(super) v6: Option<u32>,
}

impl VxlanIfindexes {
    pub(super) fn for_vtep(self, vtep: IpAddr) -> Option<u32> {
        if vtep.is_ipv4() { self.v4 } else { self.v6 }
    }

    pub(super) fn iter(self) -> impl Iterator<Item = u32> {
        self.v4.into_iter().chain(self.v6)
    }
}

/// A pod whose interface exists, with the ifindex of that interface.
pub(super) struct PodLink<'a> {
    pub(super) index: u32,
    pub(super) pod: &'a InterfaceOptions,
}
