//! Attaches an interface at XDP, and chooses its XDP mode and its workers.

use viaduct_fib::InterfaceId;

use super::Router;
use super::attached::{AttachedInterface, Attachment};
use super::nic::defers_interrupts;
use super::xsk_binding::{SocketMode, lacks_private_umems};
use crate::bpf::XdpMode;
use crate::bpf::attach::AttachPoint;
use crate::error::RouterError;
use crate::fd_limit;
use crate::sys::{self, Offload};
use crate::worker::InterfaceQueues;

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
        interface: InterfaceId,
        mut new: AttachedInterface,
    ) -> Result<AttachedInterface, RouterError> {
        if new.pod.is_some() {
            new.first_worker = self.worker_with_fewest_pods();
        }
        let mut attached = new.clone();
        let mut result = self.attach_xsk(interface, &mut attached, None);
        // Zero-copy needs native XDP, and some drivers refuse it only when the program attaches.
        if attached.zero_copy
            && (result.is_err() || attached.attachment == Attachment::AfXdp(XdpMode::Generic))
        {
            self.detach(interface)?;
            attached = new;
            attached.not_zero_copy = Some("native XDP failed in zero-copy mode".to_owned());
            result = self.attach_xsk(interface, &mut attached, Some(SocketMode::Copy));
        }
        result.map(|()| attached)
    }

    pub(super) fn worker_with_fewest_pods(&self) -> usize {
        let pods = || self.interfaces.iter().skip(1).flatten();
        let count = |worker: &usize| {
            pods()
                .filter(|it| it.queues > 0 && it.first_worker == *worker)
                .count()
        };
        (0..self.workers.len()).min_by_key(count).unwrap_or(0)
    }

    /// Returns an interface's XDP mode, and the reason. By default, a NIC never gets generic mode,
    /// which would copy the host's traffic too.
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
        endpoint: InterfaceId,
        attached: &mut AttachedInterface,
        mode: Option<SocketMode>,
    ) -> Result<Vec<Box<InterfaceQueues>>, RouterError> {
        let interface = &attached.interface.clone();
        let underlay = attached.pod.is_none();
        let channels = self.options.checked_channels(interface, underlay)?;
        // Up to two descriptors per queue, plus the XDP link and the tc link.
        let doing = format!("cannot attach {interface}");
        fd_limit::check_fd_headroom(&doing, 2 * channels.rx as usize + 2)?;
        (attached.queues, attached.tx_queues) = (channels.rx, channels.tx);
        let (xdp_mode, reason) = self.choose_xdp_mode(attached);
        attached.attachment = Attachment::AfXdp(xdp_mode);
        attached.reason = Some(reason.to_owned());
        let mut links = if underlay && self.options.zero_copy && mode.is_none() {
            self.bind_zero_copy_or_copy(attached, channels)?
        } else {
            let mode = mode.unwrap_or(SocketMode::Copy);
            let links = self.workers.bind(endpoint, attached, mode);
            links.map_err(|e| e.describe(interface))?
        };
        let mut sockets = links.iter().flat_map(|link| &link.queues);
        attached.zero_copy = sockets.all(|xsk| xsk.options().zero_copy);
        if let Some(why) = attached.not_zero_copy.clone() {
            attached.add_reason(&why);
        }
        if underlay && !attached.zero_copy && links.iter().any(|it| lacks_private_umems(it)) {
            attached.add_reason("its queues lose bursts for lack of locked memory (ulimit -l)");
        }
        if underlay {
            self.tune_sockets(attached, &mut links);
        }
        Ok(links)
    }

    /// Sets the options of the underlay's sockets. They work without them, but more slowly.
    fn tune_sockets(&self, attached: &mut AttachedInterface, links: &mut [Box<InterfaceQueues>]) {
        let interface = &attached.interface;
        // A veth has no TX ring that pushes back, so only the send buffer protects its peer.
        let needs_buffer = !attached.zero_copy && !sys::is_veth(interface);
        // Busy polling suppresses the wake-up of virtio_net's separate NAPI instance for TX.
        let would_stall = attached.zero_copy && sys::is_virtio(interface);
        let polls = !self.options.adaptive
            && attached.attachment == Attachment::AfXdp(XdpMode::Native)
            && !would_stall
            && defers_interrupts(interface);
        let mut sockets = links.iter_mut().flat_map(|it| &mut it.queues);
        let tuned = sockets.try_for_each(|xsk| {
            if needs_buffer {
                xsk.raise_send_buffer()?;
            }
            if polls {
                xsk.enable_busy_polling()?;
            }
            std::io::Result::Ok(())
        });
        match tuned {
            Err(e) => attached.add_reason(&format!("the kernel refused a socket option: {e}")),
            // The kernel polls nothing if the driver reports no NAPI ID for the queue.
            Ok(()) if polls => attached.add_reason("busy polling is requested"),
            Ok(()) => {}
        }
    }

    fn attach_xsk(
        &mut self,
        interface: InterfaceId,
        attached: &mut AttachedInterface,
        mode: Option<SocketMode>,
    ) -> Result<(), RouterError> {
        let links = self.bind_sockets(interface, attached, mode)?;
        let result = (self.register(interface, attached, links))
            .and_then(|()| self.attach_xdp_program(attached))
            .and_then(|()| self.attach_tc_program(interface, attached));
        if let Err(e) = result {
            self.unregister(interface, attached);
            self.programs.detach(attached.ifindex);
            attached.restore_offloads();
            return Err(e);
        }
        self.track_nat_connections(attached);
        self.programs.remove_stale_on_device(attached.ifindex);
        self.record_attached(interface, attached);
        if let Err(e) = self.start_admitting(interface) {
            let _ = self.detach(interface);
            return Err(e);
        }
        self.steer_pods_if_underlay(interface)
    }

    /// Lets XDP steer an interface's leased flows to the workers. That waits until this agent has
    /// replaced its predecessor's tc program, whose policies apply until then.
    pub(super) fn start_admitting(&mut self, interface: InterfaceId) -> Result<(), RouterError> {
        let Some(attached) = self
            .attached(interface)
            .filter(|it| it.has_sockets())
            .cloned()
        else {
            return Ok(());
        };
        self.set_device(
            interface,
            &attached,
            self.attached(InterfaceId::UNDERLAY).is_some(),
        )?;
        let is_own = self
            .programs
            .runs_own_program(AttachPoint::TcIngress, attached.ifindex);
        self.programs.fast_path.set_has_sockets(interface, is_own)
    }

    /// Attaches the XDP program and disables offloads that conflict with it.
    pub(super) fn attach_xdp_program(
        &mut self,
        attached: &mut AttachedInterface,
    ) -> Result<(), RouterError> {
        let Attachment::AfXdp(mode) = attached.attachment else {
            return Ok(());
        };
        self.start_leases()
            .map_err(|e| RouterError::new("cannot load the program for leases", e))?;
        if attached.pod.is_none() {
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
        // A generic XDP program only costs time without the agent, so its link is not pinned.
        self.programs.remove_pin(ifindex, Some(XdpMode::Generic));
        self.programs
            .attach(program, name, ifindex, mode, self.busy_timeout)?;
        self.programs.remove_pin(ifindex, Some(XdpMode::Generic));
        attached.native_veth = mode == XdpMode::Native && sys::is_veth(&attached.interface);
        self.record_queues(attached);
        Ok(())
    }

    /// Records the queues that an interface has with its XDP program, which may have added some.
    fn record_queues(&self, attached: &mut AttachedInterface) {
        if attached.pod.is_none() {
            attached.watched = self.options.watched_settings(&attached.interface);
        }
        if let Ok(all) = sys::channels(&attached.interface)
            && all.rx > attached.queues
        {
            let (used, all) = (attached.queues, all.rx);
            attached.add_reason(&format!(
                "the workers are limited to {used} of its {all} queues"
            ));
        }
    }
}
