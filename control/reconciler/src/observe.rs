//! Read access to the kernel state that the reconciler needs: links, addresses, routes and
//! neighbours.

use std::net::IpAddr;

use tracing::debug;
use viaduct_encap::MacAddr;
use viaduct_netlink::{
    InterfaceAddress, Kernel, KernelError, KernelNextHop, LinkInfo, Neighbour, NeighbourState,
    RouteMtu, UdpFlow, XdpMode,
};

use crate::options::{InterfaceOptions, UnderlayOptions};

/// The observed state of the underlay interface.
#[derive(Clone, Debug, Default)]
pub(crate) struct ObservedUnderlay {
    /// The underlay interface, or `None` if it does not exist. The interface is found even if it
    /// has been renamed.
    pub(crate) link: Option<LinkInfo>,
    /// All addresses on the interface.
    pub(crate) addresses: Vec<InterfaceAddress>,
}

/// The observed state of a pod's interface.
#[derive(Clone, Debug, Default)]
pub(crate) struct ObservedInterface {
    /// The pod's interface, or `None` if it does not exist. The interface is found even if it has
    /// been renamed.
    pub(crate) link: Option<LinkInfo>,
    /// The pod's MAC, if it could be determined.
    pub(crate) mac: Option<MacAddr>,
    /// Whether the pod runs a native-mode XDP program on its end of the veth pair.
    pub(crate) own_xdp: bool,
}

/// The kernel's route to a remote VTEP.
#[derive(Clone, Debug, Default)]
pub(crate) struct ObservedVtep {
    /// The route's paths. Each flow uses one of them.
    pub(crate) paths: Vec<ObservedPath>,
    /// The ifindexes of all the route's next hops, usable or not.
    pub(crate) interfaces: Vec<u32>,
    /// The route MTU or cached path MTU, if the kernel has one.
    pub(crate) mtu: Option<RouteMtu>,
}

impl ObservedVtep {
    /// Returns this route as an underlay without MACs uses it: no next hop needs to be resolved.
    pub(crate) fn without_resolution(&self) -> Self {
        let mut direct = self.clone();
        for path in &mut direct.paths {
            path.neighbour = Some(Neighbour {
                mac: Some(MacAddr([0; 6])),
                state: NeighbourState::Fixed,
            });
        }
        direct
    }
}

/// One path of the kernel's route to a remote VTEP.
#[derive(Clone, Debug)]
pub(crate) struct ObservedPath {
    /// The path's interface, gateway and weight.
    pub(crate) route: KernelNextHop,
    /// The interface's name, if it is not the underlay.
    pub(crate) name: Option<String>,
    /// The next hop's neighbour entry, if the path uses the underlay.
    pub(crate) neighbour: Option<Neighbour>,
}

/// Reads the underlay interface and its addresses. `tracked_index` is its last known ifindex, or 0
/// if there is none.
pub(crate) async fn underlay(
    kernel: &Kernel,
    options: &UnderlayOptions,
    tracked_index: u32,
) -> Result<ObservedUnderlay, KernelError> {
    let Some(link) = link(kernel, &options.name, tracked_index).await? else {
        return Ok(ObservedUnderlay::default());
    };
    Ok(ObservedUnderlay {
        addresses: kernel.addresses(link.index).await?,
        link: Some(link),
    })
}

/// Reads a pod's interface, MAC and XDP state. `tracked_index` is the interface's last known
/// ifindex, or 0 if there is none.
pub(crate) async fn interface(
    kernel: &Kernel,
    options: &InterfaceOptions,
    tracked_index: u32,
) -> Result<ObservedInterface, KernelError> {
    let Some(link) = link(kernel, &options.interface, tracked_index).await? else {
        return Ok(ObservedInterface::default());
    };
    let peer = kernel.peer(&link).await.unwrap_or_else(|error| {
        debug!(pod = %options.name, %error, "cannot look up the pod's veth peer");
        None
    });
    let own_xdp = peer.as_ref().and_then(|peer| peer.xdp);
    let own_xdp = own_xdp.is_some_and(|xdp| xdp.mode == XdpMode::Native);
    let configured = options.configured_mac();
    let mac = match configured.or_else(|| peer.and_then(|peer| peer.mac)) {
        Some(known) => Some(known),
        None => pod_mac(kernel, options, &link).await?,
    };
    Ok(ObservedInterface {
        link: Some(link),
        mac,
        own_xdp,
    })
}

/// Returns all of this host's addresses.
pub(crate) async fn host(kernel: &Kernel) -> Result<Vec<IpAddr>, KernelError> {
    let mut all = kernel.all_addresses().await?;
    all.retain(|it| !it.is_floating);
    Ok(all.into_iter().map(|entry| entry.address.addr()).collect())
}

/// Looks up the kernel route and the neighbour entries that the tunnel packets of `flow` use to
/// reach a remote VTEP.
pub(crate) async fn vtep(
    kernel: &Kernel,
    underlay: u32,
    flow: &UdpFlow,
) -> Result<ObservedVtep, KernelError> {
    let routes = kernel.lookup_route(flow).await?;
    let mut paths = Vec::with_capacity(routes.ways.len());
    for route in routes.ways {
        let (mut name, mut neighbour) = (None, None);
        if route.interface == underlay {
            let first = route.gateway.unwrap_or(flow.destination);
            neighbour = kernel.neighbour(underlay, first).await?;
        } else {
            let link = {
                let what = format!("the interface of the route to {}", flow.destination);
                kernel.link_by_index(route.interface, &what).await?
            };
            name = link.map(|link| link.name);
        }
        paths.push(ObservedPath {
            route,
            name,
            neighbour,
        });
    }
    Ok(ObservedVtep {
        paths,
        interfaces: routes.interfaces,
        mtu: routes.mtu,
    })
}

/// Looks up an interface by its last known ifindex, `tracked_index`. If no interface has that
/// ifindex, looks up the interface by `name`.
async fn link(
    kernel: &Kernel,
    name: &str,
    tracked_index: u32,
) -> Result<Option<LinkInfo>, KernelError> {
    if tracked_index != 0
        && let Some(link) = kernel
            .link_by_index(tracked_index, &format!("interface {name}"))
            .await?
    {
        return Ok(Some(link));
    }
    match kernel.link_by_name(name).await {
        Ok(link) => Ok(Some(link)),
        Err(KernelError::NoSuchInterface { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Looks up a pod's MAC in the neighbour table. This is used when the pod's end of the veth pair is
/// not visible to the agent. If the table has no entry for the pod, probes the pod's addresses so
/// that a later call can succeed.
async fn pod_mac(
    kernel: &Kernel,
    options: &InterfaceOptions,
    link: &LinkInfo,
) -> Result<Option<MacAddr>, KernelError> {
    for &address in &options.addresses {
        let neighbour = kernel.neighbour(link.index, address).await?;
        if let Some(mac) = neighbour.and_then(|known| known.usable_mac()) {
            return Ok(Some(mac));
        }
    }
    for &address in &options.addresses {
        if let Err(error) = kernel.probe(link.index, address).await {
            debug!(pod = %options.name, %error, "cannot probe for the pod's MAC");
        }
    }
    Ok(None)
}
