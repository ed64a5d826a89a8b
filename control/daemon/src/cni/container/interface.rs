//! Creates, checks and removes a container's veth pair.
//!
//! A container gets /32 and /128 addresses, with default routes through `169.254.1.1` and
//! `fe80::1`. If it already has a default route, it gets routes only to the cluster CIDRs.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;

use ipnet::IpNet;
use viaduct_config::Endpoint;
use viaduct_encap::MacAddr;
use viaduct_mounts::sysctl;
use viaduct_netlink::{Kernel, KernelError, LinkInfo, VethPair};
use viaduct_reconciler::{GATEWAY_V4, GATEWAY_V6};

use super::{ContainerError, ContainerRoute, VethNamespaces, VethOptions};

/// Creates the veth pair and configures the container's end. Removes the pair if configuration
/// fails.
pub(super) async fn create(
    namespaces: &VethNamespaces,
    endpoint: &Endpoint,
    veth: &VethOptions,
) -> Result<Vec<ContainerRoute>, ContainerError> {
    let kernel = &namespaces.container;
    let name_taken = |error: &KernelError| error.exists();
    let pair = VethPair {
        name: &veth.name,
        // The kernel rejects the all-zeros MAC.
        mac: endpoint.mac.map_or(MacAddr::ZERO, |mac| MacAddr(mac.0)),
        other: &endpoint.interface,
        other_mac: veth.host_mac,
        other_namespace: namespaces.host_netns.as_raw_fd(),
        mtu: veth.mtu,
        queues: veth.queues,
    };
    if let Err(error) = kernel.add_veth_pair(&pair).await {
        // The kernel does not report which of the two names is taken.
        return Err(match kernel.link_by_name(&veth.name).await {
            Ok(_) if name_taken(&error) => ContainerError::Exists(veth.name.clone()),
            _ if name_taken(&error) => ContainerError::HostExists(endpoint.interface.clone()),
            _ => error.into(),
        });
    }
    let link = kernel.link_by_name(&veth.name).await?;
    let done = async {
        // Bring the host end up first, so that the container's end has carrier when it comes up and
        // gets its link-local address at once.
        let host = &namespaces.host;
        let end = host.link_by_name(&endpoint.interface).await?;
        if let Err(error) = host.add_clsact(&end).await {
            // The datapath can attach without clsact, but more slowly.
            tracing::debug!(%error, "cannot add the clsact qdisc; attaching the container's eBPF program will be \
                 slower");
        }
        if let Some(limit) = veth.offload_limit {
            host.set_offload_limit(&end.name, limit).await?;
            kernel.set_offload_limit(&link.name, limit).await?;
        }
        host.bring_up_with_alias(&endpoint.interface, veth.alias.clone())
            .await?;
        configure(kernel, &link, endpoint, veth).await
    };
    match done.await {
        Ok(routes) => Ok(routes),
        Err(error) => {
            // Deleting one end deletes the pair.
            kernel.remove_link(&link).await?;
            Err(error.into())
        }
    }
}

async fn configure(
    kernel: &Kernel,
    link: &LinkInfo,
    endpoint: &Endpoint,
    veth: &VethOptions,
) -> Result<Vec<ContainerRoute>, KernelError> {
    let six = endpoint.addresses.iter().any(IpAddr::is_ipv6);
    if six {
        // If IPv6 is unavailable, adding the addresses fails with the kernel's error.
        set_ipv6_sysctl(&veth.name, "disable_ipv6", "0");
        // Skip DAD so that the link-local address is usable at once, and ignore router
        // advertisements.
        set_ipv6_sysctl(&veth.name, "accept_dad", "0");
        set_ipv6_sysctl(&veth.name, "accept_ra", "0");
    }
    kernel.bring_up(link).await?;
    for &address in &endpoint.addresses {
        kernel.add_global_address(link, address).await?;
    }
    let mut routes = Vec::new();
    let families: BTreeSet<bool> = endpoint.addresses.iter().map(IpAddr::is_ipv4).collect();
    for v4 in families {
        let (everything, gateway) = default_route(v4);
        match kernel.add_onlink_route(link, everything, gateway).await {
            Ok(()) => routes.push(ContainerRoute {
                destination: everything,
                gateway,
            }),
            // Another interface has the default route.
            Err(error) if error.exists() => {
                let prefixes = veth.prefixes.iter();
                for &destination in prefixes.filter(|it| it.addr().is_ipv4() == v4) {
                    kernel.add_onlink_route(link, destination, gateway).await?;
                    routes.push(ContainerRoute {
                        destination,
                        gateway,
                    });
                }
            }
            Err(error) => return Err(error),
        }
    }
    Ok(routes)
}

fn default_route(v4: bool) -> (IpNet, IpAddr) {
    let all: IpAddr = if v4 {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    (IpNet::new_assert(all, 0), gateway(all))
}

/// Returns the gateway address that containers use for the IP family of `address`. The host
/// responds to ARP or NDP requests for this address on every pod interface.
pub(in crate::cni) fn gateway(address: IpAddr) -> IpAddr {
    if address.is_ipv4() {
        GATEWAY_V4.into()
    } else {
        GATEWAY_V6.into()
    }
}

/// Sets an IPv6 sysctl of `interface` in the calling thread's network namespace. A failure is
/// logged and otherwise ignored. Without the sysctl, the container's link-local address merely
/// spends one second in duplicate address detection.
fn set_ipv6_sysctl(interface: &str, name: &str, value: &str) {
    let setting = format!("ipv6/conf/{interface}/{name}");
    if let Err(error) = sysctl::write(&setting, value) {
        tracing::debug!(setting, %error, "cannot set a sysctl in the container");
    }
}

/// Checks that the container's interface is up and has its addresses and routes.
pub(super) async fn check(
    kernel: &Kernel,
    name: &str,
    addresses: &[IpAddr],
    routes: &[ContainerRoute],
) -> Result<(), ContainerError> {
    let differs = |what: String| Err(ContainerError::Mismatch(what));
    let link = match kernel.link_by_name(name).await {
        Err(KernelError::NoSuchInterface { .. }) => {
            return differs(format!("the container has no interface {name} any more"));
        }
        link => link?,
    };
    if !link.up {
        return differs(format!("{name} is down in the container"));
    }
    let assigned = kernel.addresses(link.index).await?;
    for &address in addresses {
        if !assigned.iter().any(|it| it.address.addr() == address) {
            return differs(format!("{name} has no address {address} any more"));
        }
    }
    for route in routes {
        if !kernel
            .has_route_via(&link, route.destination, route.gateway)
            .await?
        {
            let destination = route.destination;
            return differs(format!(
                "the container has no route to {destination} on {name} any more"
            ));
        }
    }
    Ok(())
}

/// Deletes a veth pair by the name of its host end. Succeeds if the interface does not exist.
///
/// # Errors
///
/// Fails if a netlink request fails.
pub(in crate::cni) async fn remove(kernel: &Kernel, host: &str) -> Result<(), KernelError> {
    match kernel.link_by_name(host).await {
        Err(KernelError::NoSuchInterface { .. }) => Ok(()),
        link => kernel.remove_link(&link?).await,
    }
}
