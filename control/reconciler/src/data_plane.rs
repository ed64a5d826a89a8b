//! The control plane's interface to the datapath.

use std::collections::BTreeSet;
use std::error::Error;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_config::Endpoint;
use viaduct_encap::{MacAddr, Vni};
use viaduct_fib::{FibUpdate, InterfaceId};
use viaduct_ir::{Policer, PolicyTables, Shaper};
use viaduct_netlink::LinkInfo;
use viaduct_services::ruleset::ServiceRuleset;

use crate::egress::GatewayTunnel;
use crate::options::UnderlayAddresses;

/// The flows that the datapath tracks beside conntrack.
pub trait TrackedFlows: std::fmt::Debug + Send + Sync {
    /// Deletes the flows from and to `addresses`.
    ///
    /// # Errors
    ///
    /// If the flows cannot be listed or deleted.
    fn forget(&self, addresses: &BTreeSet<IpAddr>) -> std::io::Result<()>;
}

/// The datapath operations that the reconciler calls.
///
/// A failed call changes nothing, unless its documentation says otherwise. Calls may block for
/// milliseconds.
pub trait DataPlane: Send {
    /// Attaches the datapath to the underlay interface. Until the datapath is attached, the kernel
    /// forwards the pods' packets.
    ///
    /// # Errors
    ///
    /// Fails if the interface cannot be attached. The reconciler retries later.
    fn attach_underlay(&mut self, link: &LinkInfo) -> Result<(), DataPlaneError>;

    /// Undoes [`attach_underlay`](Self::attach_underlay). The interface may be gone.
    ///
    /// # Errors
    ///
    /// Fails if cleanup is incomplete. The underlay still counts as detached.
    fn detach_underlay(&mut self) -> Result<(), DataPlaneError>;

    /// Returns whether the underlay interface still has the same queues as when the datapath was
    /// attached to it.
    fn underlay_queues_match(&self) -> bool;

    /// Replaces the local underlay addresses at which the datapath receives overlay packets.
    ///
    /// # Errors
    ///
    /// Fails if the update could not be applied in full.
    fn set_own_addresses(&mut self, addresses: UnderlayAddresses) -> Result<(), DataPlaneError>;

    /// Attaches the datapath to the host end of a pod's veth pair, so that the datapath can receive
    /// packets from the pod and transmit packets to it.
    ///
    /// # Errors
    ///
    /// Fails if the interface cannot be attached. The reconciler retries later.
    fn attach_interface(
        &mut self,
        id: InterfaceId,
        pod: PodAttachParams<'_>,
        link: &LinkInfo,
    ) -> Result<(), DataPlaneError>;

    /// Updates the MAC address of a pod or of the underlay interface.
    ///
    /// # Errors
    ///
    /// Fails if the XDP programs could not be updated.
    fn set_interface_mac(&mut self, id: InterfaceId, mac: MacAddr) -> Result<(), DataPlaneError>;

    /// Changes [`PodAttachParams::bypasses_workers`] for an attached pod.
    ///
    /// # Errors
    ///
    /// Fails if the eBPF programs could not be updated.
    fn set_bypasses_workers(
        &mut self,
        _id: InterfaceId,
        _bypasses: bool,
    ) -> Result<(), DataPlaneError> {
        Ok(())
    }

    /// Changes [`PodAttachParams::af_xdp`] for an attached pod.
    ///
    /// # Errors
    ///
    /// Fails if the workers or the eBPF programs could not be updated.
    fn set_af_xdp(&mut self, _id: InterfaceId, _af_xdp: bool) -> Result<(), DataPlaneError> {
        Ok(())
    }

    /// Replaces the pods that have a memif interface. They need not be attached.
    fn set_memif_pods(&mut self, _pods: &[MemifPod<'_>]) {}

    /// Sets whether a pod runs its own XDP program on its end of the veth pair. If so, the datapath
    /// delivers packets to the pod in such a way that they pass through that program.
    /// [`attach_interface`](Self::attach_interface) resets the setting to `false`.
    ///
    /// # Errors
    ///
    /// Fails if the eBPF programs could not be updated.
    fn set_own_xdp(&mut self, _id: InterfaceId, _enabled: bool) -> Result<(), DataPlaneError> {
        Ok(())
    }

    /// Undoes [`attach_interface`](Self::attach_interface). The interface may be gone.
    ///
    /// # Errors
    ///
    /// Fails if cleanup is incomplete. The pod interface still counts as detached.
    fn detach_interface(&mut self, id: InterfaceId) -> Result<(), DataPlaneError>;

    /// Releases the ID of a detached pod interface, so that the next pod that gets this ID does not
    /// inherit the old interface's counters.
    fn forget_interface(&mut self, id: InterfaceId);

    /// Adds a steering filter to the underlay interface's XDP program. The filter makes the program
    /// pass packets for the pod IP `address` to the datapath's userspace workers.
    ///
    /// # Errors
    ///
    /// Fails if the filter cannot be added.
    fn add_steering_filter(&mut self, vni: Vni, address: IpAddr) -> Result<(), DataPlaneError>;

    /// Undoes [`add_steering_filter`](Self::add_steering_filter).
    ///
    /// # Errors
    ///
    /// Fails if the filter may still exist. It still counts as removed.
    fn remove_steering_filter(&mut self, vni: Vni, address: IpAddr) -> Result<(), DataPlaneError>;

    /// Sets the only VTEP that is allowed to send tunnel packets whose inner source address is in
    /// `prefix`. If another node sends such a packet, the packet is not passed to the kernel for
    /// forwarding. If `vtep` is `None`, the entry for `prefix` is removed.
    ///
    /// # Errors
    ///
    /// Fails if the update could not be applied.
    fn set_source_vtep(
        &mut self,
        vni: Vni,
        prefix: IpNet,
        vtep: Option<IpAddr>,
    ) -> Result<(), DataPlaneError>;

    /// Returns whether the eBPF fast path supports pods that a network policy selects. Without
    /// this support, the datapath must not be attached to such pods.
    fn can_offload_policy_flows(&self) -> bool {
        false
    }

    /// Sets the network policies. Connections that another generation allowed are evaluated again.
    /// Without `tables`, only the kernel evaluates connections.
    ///
    /// # Errors
    ///
    /// Fails if the update could not be applied.
    fn set_policies(
        &mut self,
        _generation: u32,
        _tables: Option<&PolicyTables>,
    ) -> Result<(), DataPlaneError> {
        Ok(())
    }

    /// Sets the number of completed nftables transactions. A new number invalidates the decisions
    /// about NATed connections that the datapath has cached.
    fn set_ruleset_epoch(&mut self, _epoch: u32) {}

    /// Sets whether the datapath must leave new conntrack entries to the kernel, whose rules count
    /// them for the quota.
    fn set_quota_sees_flows(&mut self, _is_needed: bool) {}

    /// Sets the Services, whether nftables has them, and the host's addresses. Once this returns,
    /// the datapath must open no UDP flow to a removed backend.
    fn set_services(
        &mut self,
        _rules: &Arc<ServiceRuleset>,
        _installed: bool,
        _host: &[IpAddr],
        _has_flowtable: bool,
    ) {
    }

    /// Sets the pod interfaces whose traffic is blocked whenever Viaduct's nftables table is
    /// missing. The given set of ifindexes replaces the previous set. It can include interfaces
    /// that the datapath is not attached to. `selected` also has the audited pods, and those that
    /// are about to change their datapath because of a policy.
    ///
    /// # Errors
    ///
    /// Fails if any of the interfaces could not be updated.
    fn set_interlocked(
        &mut self,
        _interfaces: &BTreeSet<u32>,
        _selected: &BTreeSet<u32>,
    ) -> Result<(), DataPlaneError> {
        Ok(())
    }

    /// Replaces the shapers, and returns for each whether its pod's tc program is attached.
    ///
    /// # Errors
    ///
    /// Fails if the update could not be applied in full.
    fn set_shapers(&mut self, shapers: &[Shaper]) -> Result<Vec<bool>, DataPlaneError> {
        Ok(vec![true; shapers.len()])
    }

    /// Replaces the policers, and returns the number of packets that each has dropped, or `None`
    /// for one that is not attached.
    ///
    /// # Errors
    ///
    /// Fails if the update could not be applied in full.
    fn set_policers(&mut self, _policers: &[Policer]) -> Result<Vec<Option<u64>>, DataPlaneError> {
        Ok(Vec::new())
    }

    /// Replaces the underlay addresses of all nodes, including this one. Pods are not allowed to
    /// send tunnel packets to these addresses.
    ///
    /// # Errors
    ///
    /// Fails if the update could not be applied in full.
    fn set_nodes(&mut self, addresses: &BTreeSet<IpAddr>) -> Result<(), DataPlaneError>;

    /// Replaces the set of destination addresses whose packets the datapath leaves to the kernel.
    /// This applies even to addresses inside the cluster CIDRs.
    ///
    /// # Errors
    ///
    /// Fails if the update could not be applied in full.
    fn set_host_addresses(&mut self, addresses: &[IpAddr]) -> Result<(), DataPlaneError>;

    /// Sets the ifindexes of the default network's kernel VXLAN devices, for the IPv4 and IPv6
    /// underlay.
    ///
    /// # Errors
    ///
    /// Fails if the update could not be applied in full.
    fn set_overlay_devices(&mut self, _devices: [Option<u32>; 2]) -> Result<(), DataPlaneError> {
        Ok(())
    }

    /// Sets the tunnel whose headers the datapath may add and remove in place of the kernel.
    ///
    /// # Errors
    ///
    /// Fails if the update could not be applied in full.
    fn set_gateway_tunnel(&mut self, _tunnel: &GatewayTunnel) -> Result<(), DataPlaneError> {
        Ok(())
    }

    /// Returns the ifindexes of the interfaces on which the datapath tracks connections that the
    /// kernel has NATed. The datapath passes the replies of those connections to the kernel, which
    /// reverses the NAT.
    fn nat_tracked_interfaces(&self) -> BTreeSet<u32> {
        BTreeSet::new()
    }

    /// Returns the datapath's flows, if it tracks any.
    fn tracked_flows(&self) -> Option<Arc<dyn TrackedFlows>> {
        None
    }

    /// Removes the fast-path entries that `changes` affect, so that the userspace workers handle
    /// the matching packets. This method is called before the changes are published in the FIB, so
    /// that the fast path never uses stale state.
    fn invalidate_fast_path(&mut self, _changes: &[FibUpdate]) {}

    /// Applies `changes` to the fast path, after they are published in the FIB.
    fn update_fast_path(&mut self, _changes: &[FibUpdate]) {}

    /// Repairs changes that other programs have made to the datapath, and retries failed
    /// operations. The agent calls this method once a second.
    fn maintain(&mut self) {}

    /// Waits until every worker has started a new batch of packets, so that no worker still uses
    /// previously published state. Implementations must not wait indefinitely.
    fn quiesce(&mut self);
}

/// The properties of a pod that its eBPF programs need.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each is a fact of its own")]
pub struct PodAttachParams<'a> {
    /// The VNI of the pod's network.
    pub vni: Vni,
    /// The pod's MAC address.
    pub mac: MacAddr,
    /// The pod's IP addresses.
    pub addresses: &'a [IpAddr],
    /// The further sources from which the pod may send to the kernel.
    pub granted_sources: &'a [IpNet],
    /// Whether the kernel is also configured to forward the traffic of the pod's network, as a
    /// fallback for the datapath.
    pub has_fallback: bool,
    /// Whether the pod's packets are not steered to the workers, because the kernel enforces its
    /// policies, its bandwidth limit or its source grant.
    pub bypasses_workers: bool,
    /// Whether the pod should get `AF_XDP` sockets, in addition to the tc programs.
    pub af_xdp: bool,
    /// Whether the pod is a container whose startup waits for the eBPF program to be attached.
    pub container: bool,
}

/// The observed ends of a pod's veth pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VethEnds {
    /// The ifindex of the host end.
    pub ifindex: u32,
    /// The MAC of the host end.
    pub gateway_mac: MacAddr,
    /// The MAC of the pod's end.
    pub mac: MacAddr,
}

/// A pod that has a memif interface.
#[derive(Clone, Copy, Debug)]
pub struct MemifPod<'a> {
    /// The ID of the pod interface.
    pub id: InterfaceId,
    /// The pod's veth pair.
    pub veth: VethEnds,
    /// The pod's addresses, memif ports and network namespace.
    pub endpoint: &'a Endpoint,
    /// The prefixes of the pod's source grants.
    pub granted_sources: &'a [IpNet],
}

/// An error from the datapath. Operators see only this error's own message and not its chain of
/// source errors, so the message should be self-contained.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct DataPlaneError(#[from] Box<dyn Error + Send + Sync>);

impl DataPlaneError {
    /// Wraps a datapath error or message.
    pub fn new(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self(error.into())
    }
}
