//! Attaches and detaches interfaces: their eBPF programs, and their AF_XDP sockets.

use std::net::IpAddr;

use viaduct_encap::MacAddr;
use viaduct_fib::InterfaceId;

use super::attached::{AttachHook, AttachedInterface, Attachment, PodAttachment};
use super::xsk_binding::first_xsk_slot;
use super::{Router, RouterOptions};
use crate::bpf::attach::AttachPoint;
use crate::bpf::{DeviceEntry, XdpMode};
use crate::error::RouterError;
use crate::fd_limit;
use crate::worker::InterfaceQueues;
use crate::xsk::Xsk;

/// Returns the names of the eBPF programs that the underlay's attachment does not need.
pub(super) const fn unused_programs(options: &RouterOptions) -> &'static [&'static str] {
    match options.underlay {
        AttachHook::Tc => &["viaduct_underlay"],
        AttachHook::Xdp => &[],
    }
}

impl Router {
    /// Attaches an interface to the datapath under the ID `endpoint`. `pod` must be `None` if the
    /// interface is the underlay interface.
    ///
    /// With XDP, this also binds an AF_XDP socket to each queue and gives it to a worker. An
    /// interface on which that fails is attached at tc alone. Until the underlay is attached, pods'
    /// packets go to the kernel.
    ///
    /// # Errors
    /// Names the step that failed. The interface is left unchanged.
    pub fn attach(
        &mut self,
        endpoint: InterfaceId,
        interface: &str,
        ifindex: u32,
        pod: Option<PodAttachment>,
    ) -> Result<AttachedInterface, RouterError> {
        // Process late worker replies first, because one of them may free this interface.
        self.workers.process_pending();
        self.check_free(endpoint, interface, ifindex)?;
        let wants_sockets = match &pod {
            Some(pod) => pod.af_xdp && self.options.fast_path,
            None => self.options.underlay == AttachHook::Xdp,
        };
        let mut new = AttachedInterface::at_tc(interface, ifindex, pod);
        if wants_sockets {
            match self.attach_with_sockets(endpoint, new.clone()) {
                Ok(attached) => return Ok(attached),
                Err(error) => new.reason = Some(error.to_string()),
            }
            self.check_free(endpoint, interface, ifindex)?;
        } else if new.pod.is_none() {
            new.reason = self.options.not_xdp.map(str::to_owned);
        }
        self.attach_tc(endpoint, new)
    }

    /// Attaches the datapath to an interface at the tc hook. The interface gets no AF_XDP sockets
    /// of its own. Its packets reach each worker through a dedicated veth pair, the upcall veth.
    fn attach_tc(
        &mut self,
        interface: InterfaceId,
        attached: AttachedInterface,
    ) -> Result<AttachedInterface, RouterError> {
        let ifindex = attached.ifindex;
        fd_limit::check_fd_headroom(&format!("cannot attach {}", attached.interface), 1)?;
        let workers = 0..self.workers.len();
        let links = workers
            .map(|_| Box::new(InterfaceQueues::via_upcall(interface)))
            .collect();
        let registered = self.register(interface, &attached, links);
        let result = registered.and_then(|()| self.attach_tc_program(interface, &attached));
        if let Err(e) = result {
            self.unregister(interface, &attached);
            return Err(e);
        }
        self.track_nat_connections(&attached);
        self.programs.remove_stale_on_device(ifindex);
        self.record_attached(interface, &attached);
        self.steer_pods_if_underlay(interface)?;
        Ok(attached)
    }

    pub(super) fn attach_tc_program(
        &mut self,
        interface: InterfaceId,
        attached: &AttachedInterface,
    ) -> Result<(), RouterError> {
        let (name, ifindex) = (&attached.interface, attached.ifindex);
        let Some(pod) = &attached.pod else {
            return self
                .programs
                .attach_tc("viaduct_tc_underlay", name, ifindex, false);
        };
        self.programs.fast_path.set_link(interface, ifindex)?;
        self.programs
            .attach_tc("viaduct_tc_pod", name, ifindex, pod.container)
    }

    pub(super) fn record_attached(&mut self, interface: InterfaceId, attached: &AttachedInterface) {
        if let Some(slot) = self.interfaces.get_mut(usize::from(interface.0)) {
            *slot = Some(attached.clone());
        }
    }

    /// If `interface` is the underlay, starts steering pods' packets to the workers.
    pub(super) fn steer_pods_if_underlay(
        &mut self,
        interface: InterfaceId,
    ) -> Result<(), RouterError> {
        if interface == InterfaceId::UNDERLAY
            && let Err(e) = self.steer_pods(true)
        {
            let _ = self.detach(interface);
            return Err(e);
        }
        Ok(())
    }

    fn check_free(
        &self,
        endpoint: InterfaceId,
        interface: &str,
        ifindex: u32,
    ) -> Result<(), RouterError> {
        let mut held = self.workers.iter();
        let held = held.find_map(|worker| worker.busy_reason(endpoint, ifindex));
        // The last interface ID is reserved for the upcall veth.
        let interfaces = self.interfaces.get(..=self.options.max_pods);
        let why = match interfaces.unwrap_or_default().get(usize::from(endpoint.0)) {
            Some(None) => match held {
                None => return Ok(()),
                Some(why) => why,
            },
            None => format!(
                "the limit of {} pod interfaces is reached; raise workers.max_pods",
                self.options.max_pods
            ),
            Some(Some(other)) => format!("{endpoint} is taken by {}", other.interface),
        };
        Err(RouterError::new(format!("cannot attach {interface}"), why))
    }

    /// Steers all pods' packets to the workers if `open` is true, and otherwise to the kernel.
    fn steer_pods(&mut self, open: bool) -> Result<(), RouterError> {
        let pods = (0u16..)
            .map(InterfaceId)
            .zip(self.interfaces.clone())
            .skip(1);
        for (interface, pod) in pods {
            if let Some(pod) = pod {
                self.set_device(interface, &pod, open)?;
            }
        }
        Ok(())
    }

    /// Writes an interface's entry in the BPF device map. If `open` is false, the entry lists zero
    /// queues, which makes the eBPF programs pass the interface's packets to the kernel.
    pub(super) fn set_device(
        &mut self,
        interface: InterfaceId,
        attached: &AttachedInterface,
        open: bool,
    ) -> Result<(), RouterError> {
        let workers = u32::try_from(self.workers.len()).unwrap_or(1);
        let pod = attached.pod.as_ref();
        let device = DeviceEntry {
            base: first_xsk_slot(interface),
            queues: match attached.attachment {
                _ if !open => 0,
                Attachment::AfXdp(_) => attached.queues,
                // Each worker's upcall veth has one queue.
                Attachment::Tc => 1,
            },
            workers,
            vni: pod.map_or(0, |pod| pod.vni.get()),
            mac: pod
                .map(|pod| pod.mac)
                .or(attached.own_mac)
                .map_or([0; 6], |mac| mac.0),
            no_kernel_fallback: pod.map_or(0, |pod| u8::from(!pod.kernel_fallback)),
            native_veth: u8::from(attached.native_veth),
            interface_id: interface.0,
            bypasses_workers: pod.map_or(0, |pod| u8::from(pod.bypasses_workers)),
            generic_xdp: u8::from(attached.attachment == Attachment::AfXdp(XdpMode::Generic)),
            first_worker: u32::try_from(attached.first_worker).unwrap_or(0),
        };
        self.programs
            .set_device(&attached.interface, attached.ifindex, device)
    }

    /// Attaches a tc program to the default network's IPv4 and IPv6 VXLAN devices, and detaches the
    /// program from the devices given in an earlier call. After one of these devices decapsulates a
    /// packet that qualifies for the fast path, the program delivers the packet directly to the
    /// destination pod.
    ///
    /// # Errors
    /// Fails if a device cannot be attached. Its packets then use the kernel fallback.
    pub fn set_overlay_devices(&mut self, devices: [Option<u32>; 2]) -> Result<(), RouterError> {
        let gone = self.vxlan_devices.iter().flatten();
        let gone: Vec<u32> = gone
            .filter(|it| !devices.contains(&Some(**it)))
            .copied()
            .collect();
        let mut done = self.check_native_device(devices[1]);
        for (family, device) in (0u32..).zip(devices) {
            let hooked = match device {
                Some(index)
                    if !self
                        .programs
                        .links
                        .contains_key(&(AttachPoint::TcIngress, index)) =>
                {
                    self.programs.attach_to_vxlan(index)
                }
                _ => Ok(()),
            };
            let index = if hooked.is_ok() { device } else { None };
            let noted = self.programs.set_overlay(family, index.unwrap_or(0));
            done = done.and(hooked).and(noted);
        }
        for index in gone {
            self.programs.detach(index);
        }
        self.vxlan_devices = devices;
        done
    }

    /// Lets the tc programs stand in for the IPv4 and IPv6 devices of the tunnel to egress gateways
    /// (`router/bpf/tc/tc_gateway.h`). `tags` holds each gateway's overlay address and VTEP.
    ///
    /// # Errors
    /// Fails if a map entry cannot be written. The devices then forward those packets.
    pub fn set_gateway_tunnel(
        &mut self,
        devices: [Option<u32>; 2],
        tags: &[(MacAddr, [IpAddr; 2])],
    ) -> Result<(), RouterError> {
        let before = std::mem::replace(&mut self.gateway_devices, devices);
        let mut done = self.programs.set_gateway_tags(tags);
        for ((key, old), new) in (2..).zip(before).zip(devices) {
            if let Some(old) = old.filter(|it| Some(*it) != new) {
                self.programs.detach(old);
            }
            if let Some(new) = new {
                // Without the program, the device adds the headers.
                let _ = (self.programs).attach_under_traffic("viaduct_tc_gateway", new);
            }
            done = done.and(self.programs.set_overlay(key, new.unwrap_or(0)));
        }
        done
    }

    /// Updates the MAC address of a pod or of the underlay interface. Frames that arrive on the
    /// underlay with any other destination MAC are passed to the kernel.
    ///
    /// # Errors
    /// Fails if an eBPF map cannot be updated.
    pub fn set_mac(&mut self, interface: InterfaceId, mac: MacAddr) -> Result<(), RouterError> {
        let open = self.attached(InterfaceId::UNDERLAY).is_some();
        let attached = self.interfaces.get_mut(usize::from(interface.0));
        let Some(attached) = attached.and_then(Option::as_mut) else {
            return Ok(());
        };
        if let Some(pod) = &mut attached.pod {
            pod.mac = mac;
        } else {
            attached.own_mac = Some(mac);
        }
        let attached = attached.clone();
        if interface == InterfaceId::UNDERLAY {
            self.programs
                .fast_path
                .set_underlay(attached.ifindex, mac)?;
        }
        self.set_device(interface, &attached, open)
    }

    /// Changes [`PodAttachment::bypasses_workers`] for an attached pod.
    ///
    /// # Errors
    /// Fails if an eBPF map cannot be updated.
    pub fn set_bypasses_workers(
        &mut self,
        interface: InterfaceId,
        bypasses: bool,
    ) -> Result<(), RouterError> {
        let Some(mut attached) = self.attached(interface).cloned() else {
            return Ok(());
        };
        if let Some(pod) = &mut attached.pod {
            pod.bypasses_workers = bypasses;
        }
        self.record_attached(interface, &attached);
        self.set_device(
            interface,
            &attached,
            self.attached(InterfaceId::UNDERLAY).is_some(),
        )
    }

    /// Adds an interface's AF_XDP sockets, addresses and device entry to the BPF maps. Then hands
    /// each socket to the worker that will serve it.
    pub(super) fn register(
        &mut self,
        interface: InterfaceId,
        attached: &AttachedInterface,
        mut links: Vec<Box<InterfaceQueues>>,
    ) -> Result<(), RouterError> {
        let workers = links.len();
        for (worker, link) in links.iter_mut().enumerate() {
            for (queue, xsk) in attached.queues_of(worker, workers).zip(&link.queues) {
                let slot = first_xsk_slot(interface) + queue;
                self.programs.set_socket(slot, xsk.fd())?;
                link.credits.push(self.programs.queue_credit(slot));
            }
        }
        let underlay = self.attached(InterfaceId::UNDERLAY).is_some();
        if let Some(pod) = &attached.pod {
            self.programs
                .set_sources(attached.ifindex, &pod.addresses, &pod.granted_sources)?;
        }
        self.set_device(
            interface,
            attached,
            underlay || interface == InterfaceId::UNDERLAY,
        )?;
        if let Some(sockets) = self.sockets.get_mut(usize::from(interface.0)) {
            sockets.extend(links.iter().flat_map(|l| &l.queues).map(Xsk::fd));
        }
        for (link, worker) in links.into_iter().zip(self.workers.iter_mut()) {
            worker.add_interface(link)?;
        }
        Ok(())
    }

    /// Detaches an interface from the datapath. This drains the interface's packets, closes its
    /// AF_XDP sockets, reclaims their UMEM frames and removes the interface's eBPF programs.
    /// Detaching the underlay interface also steers all pods' packets to the kernel.
    ///
    /// # Errors
    /// Fails if the pods' packets cannot be steered to the kernel. The interface is still detached.
    pub fn detach(&mut self, interface: InterfaceId) -> Result<(), RouterError> {
        let Some(attached) = self
            .interfaces
            .get_mut(usize::from(interface.0))
            .and_then(Option::take)
        else {
            return Ok(());
        };
        // To avoid losing packets, first steer them to the kernel, then let the workers drain, and
        // only then detach the programs.
        let closed = match interface {
            InterfaceId::UNDERLAY => self.steer_pods(false),
            _ => Ok(()),
        };
        self.unregister(interface, &attached);
        self.programs.detach(attached.ifindex);
        attached.restore_offloads();
        closed
    }

    pub(super) fn unregister(&mut self, interface: InterfaceId, attached: &AttachedInterface) {
        // The tc program drops anything that workers still send to this interface over the upcall
        // veth.
        let unlinked = self.programs.fast_path.unset_link(interface);
        drop(unlinked);
        self.programs.remove_device(attached.ifindex);
        if let Some(pod) = &attached.pod {
            self.programs
                .remove_sources(attached.ifindex, &pod.addresses, &pod.granted_sources);
        }
        self.remove_sockets(interface, attached);
        self.workers.remove_interface(interface, attached);
    }

    /// Clears the map slots. That precedes closing the sockets, whose descriptors may be reused.
    pub(super) fn remove_sockets(&mut self, interface: InterfaceId, attached: &AttachedInterface) {
        if let Some(sockets) = self.sockets.get_mut(usize::from(interface.0)) {
            sockets.clear();
        }
        for slot in (first_xsk_slot(interface)..).take(attached.queues as usize) {
            self.programs.remove_socket(slot);
        }
    }
}
