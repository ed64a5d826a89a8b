//! A dry run of the agent's startup checks, which does not reconfigure the host.

use std::net::IpAddr;

use viaduct_netlink::{Kernel, KernelError, LinkInfo};

use crate::fallback::device;
use crate::next_hop::{IPV6_MIN_MTU, UnresolvedReason, overlay_mtu};
use crate::observe;
use crate::options::{AgentOptions, RouteOptions, UnderlayAddresses};
use crate::reconciler;

/// The state and the problems that an agent would find at startup.
#[derive(Clone, Debug, Default)]
pub struct StartupPreview {
    /// This node's underlay addresses. Configured addresses are included even if the interface
    /// lacks them.
    pub addresses: UnderlayAddresses,
    /// The underlay interface, if it exists.
    pub underlay: Option<LinkInfo>,
    /// The reason why the underlay cannot be used, if any.
    pub underlay_problem: Option<String>,
    /// The interface of each pod, in the order in which the agent's options list the pods. An
    /// element is `None` if the interface does not exist.
    pub interfaces: Vec<Option<LinkInfo>>,
    /// A warning if the underlay's MTU is too small for IPv6 pod traffic.
    pub mtu_problem: Option<String>,
    /// The pods that would be down if an agent started. Each element holds the pod's index in the
    /// agent's options, and the reason why the pod would be down.
    pub interface_problems: Vec<(usize, String)>,
    /// The routes that would be unusable if an agent started. Each element holds the route's index
    /// in the agent's options, and the reason why the route would be unusable.
    pub route_problems: Vec<(usize, String)>,
    /// A description of an existing network device that conflicts with the VXLAN device that the
    /// agent needs, if there is such a device.
    pub device_conflict: Option<String>,
}

/// Checks the underlay, pods and routes in `options` against the host, without starting an agent.
///
/// # Errors
///
/// Fails if a netlink request fails.
pub async fn preview(
    kernel: &Kernel,
    options: &AgentOptions,
) -> Result<StartupPreview, KernelError> {
    let mut preview = StartupPreview::default();
    let wanted = &options.underlay;
    let underlay = observe::underlay(kernel, wanted, 0).await?;
    let assigned = &underlay.addresses;
    let chosen = wanted.choose_addresses(assigned);
    preview.addresses = chosen.or(wanted.addresses);
    let problem = match &underlay.link {
        None => Some(UnresolvedReason::UnderlayGone),
        Some(link) => reconciler::check_underlay_link(link, options)
            .err()
            .or((!link.up).then_some(UnresolvedReason::UnderlayDown)),
    };
    let problem = problem.or_else(|| {
        let none = chosen == UnderlayAddresses::default();
        none.then(|| reconciler::no_address_reason(preview.addresses, assigned))
    });
    preview.underlay_problem =
        problem.map(|problem| format!("{problem}; {}", problem.remedy(&wanted.name)));
    preview.underlay = underlay.link;
    preview.mtu_problem = mtu_problem(&preview, options);
    for (index, interface) in options.interfaces.iter().enumerate() {
        let seen = observe::interface(kernel, interface, 0).await?;
        if let Err(reason) = reconciler::check_attachable(&seen) {
            let remedy = reason.remedy(&interface.interface);
            preview
                .interface_problems
                .push((index, format!("{reason}; {remedy}")));
        }
        preview.interfaces.push(seen.link);
    }
    let host = observe::host(kernel).await?;
    for (index, route) in options.routes.iter().enumerate() {
        if let Some(problem) = route_problem(route, preview.addresses, &host) {
            preview.route_problems.push((index, problem));
        }
    }
    let mut options = options.clone();
    options.underlay.addresses = preview.addresses;
    let contradiction = device::find_conflict(kernel, &options).await?;
    preview.device_conflict = contradiction.map(|error| error.to_string());
    Ok(preview)
}

/// Returns a warning if an IPv6 overlay's MTU would be below the IPv6 minimum.
fn mtu_problem(preview: &StartupPreview, options: &AgentOptions) -> Option<String> {
    let link = preview.underlay.as_ref()?;
    let left = preview
        .addresses
        .iter()
        .map(|own| overlay_mtu(options.underlay.vxlan_mtu(link.mtu), own));
    let left = left.min()?;
    let mut networks = options.networks.iter();
    let six = networks.any(|network| network.overlay_v6().is_some());
    (six && u32::from(left) < IPV6_MIN_MTU).then(|| {
        format!(
            "an MTU of {} leaves {left} bytes for pod packets, and IPv6 needs {IPV6_MIN_MTU}: the \
             kernel forwards no IPv6 between nodes, and the workers only small packets; set a \
             larger MTU",
            link.mtu
        )
    })
}

/// Returns the reason why `route` is unusable, if any. A route is unusable if its VTEP is an
/// address of this host, or if this node has no underlay address in the VTEP's address family.
fn route_problem(route: &RouteOptions, own: UnderlayAddresses, host: &[IpAddr]) -> Option<String> {
    let vtep = route.vtep;
    if host.contains(&vtep) {
        return Some(format!(
            "{vtep} is this host's own address: a route must point to another node"
        ));
    }
    if own.same_family_as(vtep).is_none() {
        return Some(format!(
            "the underlay has no address in the IP family of {vtep}; add one, or set another vtep"
        ));
    }
    None
}
