//! All addresses of a node. Every feature takes its selection of them from here.

use std::net::IpAddr;

use ipnet::IpNet;

/// Returns the second address of a node's first podCIDR in a family. It is the gateway of pods with
/// a subnet. With Cilium's policies, it is also the source of the external clients that the node
/// SNATs, which other nodes can thus tell from the node itself.
pub fn gateway_address(pod_cidrs: &[IpNet], ipv6: bool) -> Option<IpAddr> {
    let first = pod_cidrs.iter().find(|it| it.addr().is_ipv6() == ipv6)?;
    first.hosts().find(|it| *it != first.network())
}

/// Returns the last address of a node's first podCIDR in a family. With Cilium's policies, granted
/// sources are SNATed to it, so that denying them spares the clients at the [`gateway_address`].
pub fn last_address(pod_cidrs: &[IpNet], ipv6: bool) -> Option<IpAddr> {
    let first = pod_cidrs.iter().find(|it| it.addr().is_ipv6() == ipv6)?;
    Some(first.broadcast()).filter(|it| *it != first.network())
}

/// The addresses of one node, from its Node object or from a route to it. An address may occur in
/// several lists.
#[derive(Clone, Copy, Debug)]
pub struct NodeIps<'a> {
    /// The VTEP address that a route has selected.
    pub vtep: Option<IpAddr>,
    /// The addresses that the node announces for its VTEP.
    pub announced: &'a [IpAddr],
    /// The addresses that serve NodePorts: the `InternalIP`s, or else the `ExternalIP`s.
    pub primary: &'a [IpAddr],
    /// The other `ExternalIP`s. These are often NATed outside the host, which could then not
    /// receive packets for them from a tunnel.
    pub external: &'a [IpAddr],
}

impl<'a> NodeIps<'a> {
    /// Sorts the addresses of a Node object.
    ///
    /// Unlike in kube-proxy, the fallback to `ExternalIP`s is not per IP family. A node with a
    /// private IPv4 address would otherwise expose its NodePorts on its public IPv6 address.
    pub const fn of_object(
        announced: &'a [IpAddr],
        internal: &'a [IpAddr],
        external: &'a [IpAddr],
    ) -> Self {
        let (primary, external) = if internal.is_empty() {
            (external, internal)
        } else {
            (internal, external)
        };
        Self {
            vtep: None,
            announced,
            primary,
            external,
        }
    }

    /// Returns the addresses that identify the node as a VTEP.
    pub fn identifying(self) -> impl Iterator<Item = IpAddr> + 'a {
        self.announced.iter().copied().chain(self.vtep)
    }

    /// Returns the addresses at which the cluster reaches the node.
    pub fn in_cluster(self) -> impl Iterator<Item = IpAddr> + 'a {
        self.identifying().chain(self.primary.iter().copied())
    }

    /// Returns the addresses in the Node's status.
    pub fn listed(self) -> impl Iterator<Item = IpAddr> + 'a {
        self.primary.iter().chain(self.external).copied()
    }

    /// Returns every address.
    pub fn all(self) -> impl Iterator<Item = IpAddr> + 'a {
        self.identifying().chain(self.listed())
    }
}
