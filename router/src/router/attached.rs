//! Descriptions of attached interfaces.

use std::net::IpAddr;

use viaduct_encap::{MacAddr, Vni};

use super::nic::WatchedSettings;
use crate::bpf::XdpMode;
use crate::error::RouterError;
use crate::sys::{self, Offload};

/// The programs and sockets that an interface has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Attachment {
    /// Only the tc programs. Packets reach each worker through its upcall veth.
    #[default]
    Tc,
    /// The tc programs, behind an XDP program that sends known flows to AF_XDP sockets on the
    /// interface's own queues.
    AfXdp(XdpMode),
}

impl Attachment {
    /// Returns the mode of the XDP program, if there is one.
    pub const fn xdp_mode(self) -> Option<XdpMode> {
        match self {
            Self::Tc => None,
            Self::AfXdp(mode) => Some(mode),
        }
    }
}

/// The state of an interface that is attached to the datapath.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AttachedInterface {
    /// The interface name.
    pub interface: String,
    /// The interface index.
    pub ifindex: u32,
    /// The programs and sockets that the interface has.
    pub attachment: Attachment,
    /// The reason for the hook or the XDP mode, if the agent has chosen it.
    pub reason: Option<String>,
    /// The worker that owns queue 0. The next workers own the next queues.
    pub(crate) first_worker: usize,
    /// Whether the kernel reports all of the interface's AF_XDP sockets as zero-copy.
    pub zero_copy: bool,
    /// The reason why zero-copy mode is not in use, if it was wanted.
    pub not_zero_copy: Option<String>,
    /// Whether a jumbo MTU ruled out zero-copy mode. `None` if that mode was not wanted.
    pub(crate) bound_with_jumbo_mtu: Option<bool>,
    /// The underlay's settings just after its XDP program attached.
    pub(crate) watched: Option<WatchedSettings>,
    /// The number of RX queues, each of which is owned by a worker thread. This is zero if the
    /// interface uses the tc hook instead of XDP.
    pub queues: u32,
    /// Number of TX queues. Zero if the interface is attached at tc.
    pub tx_queues: u32,
    /// The NIC offloads that were disabled when the interface was attached to the datapath. They
    /// are enabled again when the interface is detached.
    pub(crate) disabled_offloads: Vec<Offload>,
    /// Whether the interface is a veth that runs native XDP. On such an interface, a VLAN tag might
    /// be in the packet's metadata instead of its headers.
    pub native_veth: bool,
    /// The underlay's own MAC, once known. Incoming frames must be addressed to it.
    pub own_mac: Option<MacAddr>,
    /// The pod behind the interface. `None` for the underlay.
    pub pod: Option<PodAttachment>,
}

impl AttachedInterface {
    /// Creates the state for an interface that is attached to the datapath at the tc hook.
    pub(super) fn at_tc(interface: &str, ifindex: u32, pod: Option<PodAttachment>) -> Self {
        Self {
            interface: interface.to_owned(),
            ifindex,
            pod,
            ..Self::default()
        }
    }

    /// Returns whether the workers have AF_XDP sockets on the interface.
    pub const fn has_sockets(&self) -> bool {
        self.attachment.xdp_mode().is_some()
    }

    /// Appends a clause to the reason.
    pub(super) fn add_reason(&mut self, clause: &str) {
        self.reason = Some(match self.reason.take() {
            Some(reason) => format!("{reason}; {clause}"),
            None => clause.to_owned(),
        });
    }

    /// Returns the RX queues that belong to one of `workers` workers.
    pub(super) fn queues_of(
        &self,
        worker: usize,
        workers: usize,
    ) -> impl Iterator<Item = u32> + Clone + use<> {
        (0..self.queues)
            .skip((worker + workers - self.first_worker) % workers)
            .step_by(workers)
    }

    /// Returns whether a worker transmits to the interface through its upcall veth.
    pub(super) fn sends_by_upcall(&self, worker: usize, workers: usize) -> bool {
        let mut own = self.queues_of(worker, workers);
        own.all(|it| it >= self.tx_queues)
    }

    /// Disables a NIC offload until the interface is detached. `why` is the reason for disabling
    /// the offload, and is included in the error message if the call fails.
    pub(super) fn disable_offload(
        &mut self,
        offload: Offload,
        why: &str,
    ) -> Result<(), RouterError> {
        let was = sys::set_offload(&self.interface, offload, false).map_err(|e| {
            RouterError::new(
                format!("cannot disable {offload} on {} ({why})", self.interface),
                format!("{e}; with underlay.hook = \"tc\" it may stay on"),
            )
        })?;
        if was {
            self.disabled_offloads.push(offload);
        }
        Ok(())
    }

    /// Re-enables the disabled offloads. Ignores errors, because the interface may be gone.
    pub(super) fn restore_offloads(&self) {
        for offload in &self.disabled_offloads {
            let _ = sys::set_offload(&self.interface, *offload, true);
        }
    }
}

/// The properties of a pod that are needed to attach the pod's interface to the datapath.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is a fact of its own")]
pub struct PodAttachment {
    /// The VNI of the pod's network.
    pub vni: Vni,
    /// The pod's MAC. Frames with any other source MAC are dropped.
    pub mac: MacAddr,
    /// The pod's IP addresses.
    pub addresses: Vec<IpAddr>,
    /// The only other sources that the pod may use. They need `bypasses_workers`.
    pub granted_sources: Vec<ipnet::IpNet>,
    /// Whether the pod's network has a kernel fallback.
    pub kernel_fallback: bool,
    /// Whether the kernel gets the pod's packets that the fast path does not forward, because it
    /// enforces the pod's network policies, bandwidth limit or source grant.
    pub bypasses_workers: bool,
    /// Whether the pod should get [`Attachment::AfXdp`].
    pub af_xdp: bool,
    /// Whether the interface belongs to a container whose startup is blocked until the interface
    /// has been attached to the datapath.
    ///
    /// If so, and if its interface has a clsact qdisc, the program first attaches as a filter,
    /// which is immediate. A tcx link waits for all CPUs (`tcx_link_prog_attach` in
    /// `kernel/bpf/tcx.c`), and blocks all other interface changes for 10 to 20 ms.
    pub container: bool,
}

/// The hook at which the datapath first sees an interface's packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttachHook {
    /// The tc hook. It works on any interface, and leaves the interface's offloads enabled. Packets
    /// reach each worker through a dedicated veth pair, the upcall veth.
    Tc,
    /// The XDP hook. Workers bind AF_XDP sockets to the interface's own queues.
    Xdp,
}
