//! Attaches an interface at XDP, and chooses its XDP mode and its workers.

use viaduct_fib::PortId;

use super::attached::AttachedInterface;
use super::xsk_binding::{SocketMode, lacks_private_umems};
use super::{Router, STARTUP_BUSY_TIMEOUT, TcRole};
use crate::bpf::XdpMode;
use crate::bpf::attach::AttachPoint;
use crate::error::RouterError;
use crate::fd_limit;
use crate::sys::{self, Offload};
use crate::worker::PortQueues;
use crate::xsk::has_multi_buffer;

/// Returns the reason why XDP cannot serve an underlay interface, if that is known in advance.
pub fn xdp_obstacle(interface: &str) -> Option<&'static str> {
    if sys::device_driver_info(interface)?.driver == "bonding" {
        return Some("a bond runs XDP on its members, where its AF_XDP sockets get no packets");
    }
    sys::always_strips_vlan_tags(interface)
        .then_some("rx-vlan-offload is fixed on, which hides VLAN tags from XDP")
}

impl Router {
    /// Attaches an interface at XDP, with sockets in the best mode available.
    pub(super) fn attach_with_sockets(
        &mut self,
        port: PortId,
        mut new: AttachedInterface,
    ) -> Result<AttachedInterface, RouterError> {
        if new.pod.is_some() {
            new.first_worker = self.worker_with_fewest_pods();
        }
        let mut attached = new.clone();
        let mut result = self.attach_xsk(port, &mut attached, None);
        // Zero-copy needs native XDP, and some drivers refuse it only when the program attaches.
        if attached.zero_copy && (result.is_err() || attached.mode == Some(XdpMode::Generic)) {
            self.detach(port)?;
            attached = new;
            attached.not_zero_copy = Some("native XDP failed in zero-copy mode".to_owned());
            result = self.attach_xsk(port, &mut attached, Some(SocketMode::CopyAfterZeroCopy));
        }
        result.map(|()| attached)
    }

    pub(super) fn worker_with_fewest_pods(&self) -> usize {
        let pods = || self.ports.iter().skip(1).flatten();
        let count = |worker: &usize| {
            pods()
                .filter(|it| it.queues > 0 && it.first_worker == *worker)
                .count()
        };
        (0..self.workers.len()).min_by_key(count).unwrap_or(0)
    }

    /// Returns the XDP mode for an interface in AF_XDP mode, and the reason. A NIC never gets generic
    /// mode, which would copy the host's traffic too.
    fn choose_xdp_mode(&self, attached: &AttachedInterface) -> (XdpMode, &'static str) {
        let configured = self.options.xdp_mode.filter(|_| attached.pod.is_none());
        match configured {
            None if !sys::is_veth(&attached.interface) => (XdpMode::Native, "its driver has XDP"),
            None | Some(XdpMode::Generic) if !self.programs.reads_kernel => (
                XdpMode::Native,
                "generic XDP needs BTF and no lockdown, so bulk TCP is slow",
            ),
            None => (XdpMode::Generic, "a veth keeps GSO only with generic XDP"),
            Some(mode) => (mode, "underlay.xdp selects this mode"),
        }
    }

    /// Binds sockets to an interface. Without a `mode`, they get the best mode available.
    pub(super) fn bind_sockets(
        &mut self,
        port: PortId,
        attached: &mut AttachedInterface,
        mode: Option<SocketMode>,
    ) -> Result<Vec<Box<PortQueues>>, RouterError> {
        let interface = &attached.interface.clone();
        let underlay = attached.pod.is_none();
        let channels = self.options.checked_channels(interface, underlay)?;
        // Up to two descriptors per queue, plus the XDP link and the tc link.
        let doing = format!("cannot attach {interface}");
        let per_queue = 1 + usize::from(attached.af_xdp);
        fd_limit::check_fd_headroom(&doing, per_queue * channels.rx as usize + 2)?;
        (attached.queues, attached.tx_queues) = (channels.rx, channels.tx);
        attached.mode = Some(XdpMode::Native);
        let mut timeout = self.busy_timeout;
        if attached.af_xdp {
            let (mode, reason) = self.choose_xdp_mode(attached);
            // A failure is not retried, because the interface then works at tc.
            timeout = STARTUP_BUSY_TIMEOUT;
            (attached.mode, attached.reason) = (Some(mode), Some(reason.to_owned()));
        } else {
            self.upcalls
                .grow_umems(&self.options, &mut self.programs, &mut self.workers)?;
            attached.reason = xdp_obstacle(interface)
                .filter(|_| self.options.xdp_mode != Some(XdpMode::Generic))
                .map(str::to_owned);
        }
        if let Ok(all) = sys::channels(interface)
            && all.rx > channels.rx
        {
            let (used, all) = (channels.rx, all.rx);
            attached.reason = Some(format!(
                "the workers are limited to {used} of its {all} queues"
            ));
        }
        let links = if underlay && self.options.zero_copy && mode.is_none() {
            self.workers.bind_zero_copy_or_copy(attached, timeout)?
        } else {
            let mode = mode.unwrap_or(SocketMode::Copy);
            let links = self.workers.bind(port, attached, mode, timeout);
            links.map_err(|e| e.describe(interface))?
        };
        let mut sockets = links.iter().flat_map(|link| &link.queues);
        attached.zero_copy = sockets.all(|xsk| xsk.options().zero_copy);
        if underlay && !attached.zero_copy && links.iter().any(|it| lacks_private_umems(it)) {
            attached.reason =
                Some("its queues lose bursts for lack of locked memory (ulimit -l)".to_owned());
        }
        Ok(links)
    }

    fn attach_xsk(
        &mut self,
        port: PortId,
        attached: &mut AttachedInterface,
        mode: Option<SocketMode>,
    ) -> Result<(), RouterError> {
        let links = self.bind_sockets(port, attached, mode)?;
        let result = (self.register(port, attached, links))
            .and_then(|()| self.attach_xdp_program(attached))
            .and_then(|()| self.attach_behind_xdp(port, attached));
        if let Err(e) = result {
            self.unregister(port, attached);
            self.programs.detach(attached.ifindex);
            attached.restore_offloads();
            return Err(e);
        }
        self.programs.remove_stale_on_device(attached.ifindex);
        self.record_attached(port, attached);
        if let Err(e) = self.start_admitting(port) {
            let _ = self.detach(port);
            return Err(e);
        }
        self.steer_pods_if_underlay(port)
    }

    /// Lets XDP admit an interface's known flows to the workers. In AF_XDP mode, that waits until
    /// this agent has replaced its predecessor's tc program, whose policies apply until then.
    pub(super) fn start_admitting(&mut self, port: PortId) -> Result<(), RouterError> {
        let Some(attached) = self.attached(port).filter(|it| it.mode.is_some()).cloned() else {
            return Ok(());
        };
        self.set_device(port, &attached, self.attached(PortId::UNDERLAY).is_some())?;
        let is_own = self
            .programs
            .runs_own_program(AttachPoint::TcIngress, attached.ifindex);
        self.programs
            .fast_path
            .set_has_sockets(port, is_own || !attached.af_xdp)
    }

    /// Attaches the XDP program and disables offloads that conflict with it.
    pub(super) fn attach_xdp_program(
        &mut self,
        attached: &mut AttachedInterface,
    ) -> Result<(), RouterError> {
        let underlay = attached.pod.is_none();
        if underlay {
            attached.disable_offload(Offload::Lro, "LRO frames do not fit a worker's buffers")?;
            // A veth always keeps the tag in packet metadata, where its XDP program can read it.
            if !sys::is_veth(&attached.interface) {
                attached.disable_offload(Offload::RxVlan, "XDP would not see frames' VLAN tags")?;
            }
        }
        let program = match attached.pod {
            Some(_) => "viaduct_pod",
            None => "viaduct_underlay",
        };
        let (name, ifindex) = (&attached.interface, attached.ifindex);
        let wanted = if attached.af_xdp {
            attached.mode
        } else {
            self.options.xdp_mode
        };
        // Such a link is of no use without the agent, and `xsk` pods must not inherit its mode.
        let is_transient = attached.af_xdp && wanted == Some(XdpMode::Generic);
        if is_transient {
            self.programs.remove_pin(ifindex, wanted);
        }
        let (mode, not_native) =
            self.programs
                .attach(program, name, ifindex, wanted, self.busy_timeout)?;
        if is_transient {
            self.programs.remove_pin(ifindex, wanted);
        }
        attached.mode = Some(mode);
        attached.not_native = not_native;
        attached.native_veth = mode == XdpMode::Native && sys::is_veth(&attached.interface);
        // If GRO cannot be changed, assume that the interface does not support it.
        if mode == XdpMode::Generic
            && !attached.af_xdp
            && sys::set_offload(&attached.interface, Offload::Gro, false).unwrap_or(false)
        {
            // Generic XDP runs after GRO, and GRO packets do not fit in a frame.
            attached.disabled_offloads.push(Offload::Gro);
        }
        Ok(())
    }

    /// Attaches the tc programs. Outside AF_XDP mode, the underlay's delivers the packets that XDP
    /// has decapsulated, and forwards those that XDP passes while the agent is down.
    fn attach_behind_xdp(
        &mut self,
        port: PortId,
        attached: &mut AttachedInterface,
    ) -> Result<(), RouterError> {
        if attached.af_xdp {
            self.attach_tc_program(port, attached)?;
        } else if attached.pod.is_none() && self.options.tc == TcRole::FastPath {
            if !self.programs.reads_kernel && !has_multi_buffer() {
                attached.reason =
                    Some("workers decapsulate, because XDP needs BTF for checksums".to_owned());
            }
            self.programs.attach_tc(
                "viaduct_tc_behind",
                &attached.interface,
                attached.ifindex,
                false,
            )?;
            attached.xdp_decap = self.can_decap_in_xdp(attached);
        }
        self.track_nat_connections(attached)
    }

    /// Returns whether the XDP program is allowed to decapsulate VXLAN packets on this interface.
    /// This requires that the interface's tc ingress program belongs to this agent, because another
    /// agent's program might not understand the decapsulated packets. It also requires native XDP,
    /// because with generic XDP the skb already exists and would keep its tunnel GSO state.
    fn can_decap_in_xdp(&self, attached: &AttachedInterface) -> bool {
        attached.mode == Some(XdpMode::Native)
            && !attached.af_xdp
            && self
                .programs
                .runs_own_program(AttachPoint::TcIngress, attached.ifindex)
    }

    /// Enables VXLAN decapsulation in the underlay interface's XDP program. Decapsulation is
    /// enabled only if that interface's tc ingress program was loaded by this agent, not by another
    /// one.
    pub(super) fn enable_xdp_decap(&mut self) -> Result<(), RouterError> {
        let Some(mut underlay) = self.attached(PortId::UNDERLAY).cloned() else {
            return Ok(());
        };
        if underlay.xdp_decap || !self.can_decap_in_xdp(&underlay) {
            return Ok(());
        }
        underlay.xdp_decap = true;
        self.set_device(PortId::UNDERLAY, &underlay, true)?;
        self.record_attached(PortId::UNDERLAY, &underlay);
        Ok(())
    }
}
