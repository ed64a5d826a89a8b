//! Attaches the tc programs. Ingress programs use tcx links on Linux 6.6 and later, and clsact
//! filters otherwise. The ingress program of a new container is also first attached as a filter.
//! Egress programs use filters, except on the underlay and the egress gateways' tunnel.
//!
//! A new container gets its link later because creating one holds the RTNL lock for 10 to 20 ms.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::ops::Bound;
use std::os::fd::{AsFd, BorrowedFd};

use aya::programs::links::{FdLink, LinkOrder};
use aya::programs::tc::TcAttachOptions;
use aya::programs::{ProgramInfo, SchedClassifier, TcAttachType};

use super::{
    AttachError, AttachHandle, AttachOrigin, AttachPoint, AttachedProgram, interface_name,
};
use crate::bpf::BpfDatapath;
use crate::clsact::{self, TcDirection, TcFilter};
use crate::error::RouterError;
use crate::fd_limit;
use crate::pins::{owner, pinned_programs};

/// The egress program for packets that the kernel sends to pods and other nodes.
const EGRESS_PROGRAM: &str = "viaduct_tc_sent";
/// The names of the tc ingress and egress programs for an isolated pod's interface. They are used
/// if a network policy isolates the pod and only the kernel forwards the pod's packets.
const FROM_ISOLATED: &str = "viaduct_tc_from_isolated";
const TO_ISOLATED: &str = "viaduct_tc_to_isolated";
/// The number of tc filters that are checked each second to see whether they are still attached.
const FILTERS_PER_CHECK: usize = 16;

/// Returns whether the kernel supports tcx links.
pub(crate) fn has_tcx() -> bool {
    SchedClassifier::query_tcx("lo", TcAttachType::Ingress).is_ok()
}

impl BpfDatapath {
    /// Attaches a tc ingress program after any existing ones, or adopts a previous agent's
    /// attachment as [`attach`](Self::attach) does.
    ///
    /// With `prefer_filter`, a device that has a clsact qdisc gets a filter, which is faster to
    /// attach. [`convert_filter_to_link`](Self::convert_filter_to_link) replaces it later.
    pub(crate) fn attach_tc(
        &mut self,
        program: &str,
        name: &str,
        ifindex: u32,
        prefer_filter: bool,
    ) -> Result<(), RouterError> {
        if self.inherit_tc(program, ifindex, prefer_filter) {
            return Ok(());
        }
        let failed = |why: String| {
            let doing = format!("cannot attach a tc program to {name}");
            RouterError::new(doing, why)
        };
        if let Some(node) = self.other_node_at(name, ifindex) {
            return Err(failed(format!(
                "the eBPF programs of node {node} are still attached and forward with their last \
                 state; stop this agent, remove them (viaduct cleanup --node {node}), and start \
                 it again"
            )));
        }
        let key = (AttachPoint::TcIngress, ifindex);
        let handle = if self.clsact {
            self.attach_filter(program, key, true)
                .map(AttachHandle::Filter)
        } else if prefer_filter && let Ok(filter) = self.attach_filter(program, key, false) {
            Ok(AttachHandle::Filter(filter))
        } else {
            self.attach_link(program, name, ifindex)
        };
        let handle = handle.map_err(|e| failed(e.text()))?;
        self.record(key, handle, program, AttachOrigin::New);
        Ok(())
    }

    fn attach_link(
        &mut self,
        program: &str,
        name: &str,
        ifindex: u32,
    ) -> Result<AttachHandle, AttachError> {
        self.remove_pin(ifindex, None);
        let link = self.attach_tcx(program, name, TcAttachType::Ingress)?;
        self.pin(link, ifindex, None)
    }

    /// Attaches the tc program to the host end of an upcall veth, which is the veth pair that
    /// passes packets between the tc programs and a worker thread. Returns the tcx link, which the
    /// caller must keep open, or `None` if a clsact filter is used instead. Deleting the device
    /// also removes the link or filter.
    pub(crate) fn attach_to_upcall(
        &mut self,
        name: &str,
        ifindex: u32,
    ) -> Result<Option<FdLink>, AttachError> {
        let program = "viaduct_tc_upcall";
        if !self.clsact {
            let link = self.attach_tcx(program, name, TcAttachType::Ingress);
            return link.map(Some);
        }
        self.with_program(program, |fd| clsact::attach_to_owned_device(ifindex, fd))?;
        Ok(None)
    }

    /// Attaches a tc egress program to a device. The program records each connection that the
    /// kernel NATs and forwards to that device. If the clsact qdisc is unavailable, no program is
    /// attached.
    pub(crate) fn track_kernel_nat(&mut self, ifindex: u32) {
        self.replace_egress(EGRESS_PROGRAM, ifindex);
        let _ = self.attach_egress(EGRESS_PROGRAM, ifindex);
    }

    /// Detaches a device's egress program. A pod that a policy selects keeps its filter, because the
    /// kernel drops a device's outgoing packets while a clsact qdisc is removed or added.
    pub(super) fn detach_egress(&mut self, ifindex: u32) {
        if self.selected_pods.contains(&ifindex) {
            self.replace_egress(TO_ISOLATED, ifindex);
        } else {
            self.detach_at((AttachPoint::TcEgress, ifindex));
        }
    }

    /// Replaces a device's egress program atomically, if it has one. Detaches it on failure.
    fn replace_egress(&mut self, program: &str, ifindex: u32) {
        let key = (AttachPoint::TcEgress, ifindex);
        let Some(mut attachment) = self.links.remove(&key) else {
            return;
        };
        program.clone_into(&mut attachment.program);
        // An inherited attachment gets its program at the takeover.
        if attachment.origin == AttachOrigin::Inherited || self.replace(&attachment).is_ok() {
            self.links.insert(key, attachment);
        } else {
            attachment.remove();
        }
    }

    /// Attaches a tc egress program to the underlay interface. The program sees reply packets after
    /// the kernel has applied reverse NAT to them, and drops the packets that bypassed policies.
    pub(crate) fn attach_underlay_egress(&mut self, underlay: u32) -> Result<(), RouterError> {
        self.attach_under_traffic("viaduct_tc_left", underlay)
            .map_err(|e| RouterError::new("cannot attach a tc program to the underlay", e.text()))
    }

    /// Attaches a tc egress program. Uses a tcx link where possible, because the kernel drops a
    /// device's outgoing packets while a clsact qdisc is added or removed.
    pub(crate) fn attach_under_traffic(
        &mut self,
        program: &str,
        ifindex: u32,
    ) -> Result<(), AttachError> {
        if self.clsact {
            self.attach_egress(program, ifindex)
        } else {
            self.attach_egress_link(program, ifindex)
        }
    }

    /// Attaches a tc egress program as a pinned tcx link, unless this agent already has an egress
    /// program on the device. A previous agent's link is detached afterwards.
    fn attach_egress_link(&mut self, program: &str, ifindex: u32) -> Result<(), AttachError> {
        let key = (AttachPoint::TcEgress, ifindex);
        if self.links.contains_key(&key) {
            return Ok(());
        }
        let pin = self.pins.join(format!("link-egress-{ifindex}"));
        let link = self.attach_tcx(program, &interface_name(ifindex), TcAttachType::Egress)?;
        let _ = fs::remove_file(&pin);
        let handle = self.pin_at(link, pin)?;
        self.record(key, handle, program, AttachOrigin::New);
        Ok(())
    }

    /// Attaches a tc egress program, unless the device already has one.
    fn attach_egress(&mut self, program: &str, ifindex: u32) -> Result<(), AttachError> {
        let key = (AttachPoint::TcEgress, ifindex);
        if self.links.contains_key(&key) || self.inherit_filter(program, key) {
            return Ok(());
        }
        let handle = AttachHandle::Filter(self.attach_filter(program, key, true)?);
        self.record(key, handle, program, AttachOrigin::New);
        Ok(())
    }

    /// Ensures that each device in `interfaces` has ingress and egress programs that enforce the
    /// policy interlock. The interlock is a safeguard that keeps pods isolated while the nftables
    /// table with the network policy rules is missing (`router/bpf/policy/interlock.h`). Devices
    /// outside `interfaces` lose any programs whose only job is to enforce the interlock, but those
    /// in `selected` keep the egress filter. Returns the first error that occurs.
    pub(crate) fn attach_interlock(
        &mut self,
        interfaces: &BTreeSet<u32>,
        selected: &BTreeSet<u32>,
    ) -> Result<(), RouterError> {
        self.selected_pods.clone_from(selected);
        let unused = self
            .links
            .iter()
            .filter(|((_, ifindex), it)| match &*it.program {
                FROM_ISOLATED => !interfaces.contains(ifindex),
                TO_ISOLATED => !selected.contains(ifindex),
                _ => false,
            });
        for key in unused.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.detach_at(key);
        }
        // An audited pod's filter only preserves the qdisc, also across a restart.
        for &ifindex in selected.difference(interfaces) {
            let _ = self.attach_egress(TO_ISOLATED, ifindex);
        }
        let mut result = Ok(());
        for &ifindex in interfaces {
            result = result.and(self.attach_isolated(ifindex));
        }
        result
    }

    /// Attaches programs that keep a pod isolated while the nftables policy table is missing, and
    /// that do nothing else. Any programs already attached to the pod's interface stay in place,
    /// because they provide the same protection.
    fn attach_isolated(&mut self, ifindex: u32) -> Result<(), RouterError> {
        if !self.links.contains_key(&(AttachPoint::TcIngress, ifindex)) {
            self.attach_tc(FROM_ISOLATED, &interface_name(ifindex), ifindex, true)?;
        }
        self.attach_egress(TO_ISOLATED, ifindex).map_err(|e| {
            let doing = format!("cannot attach a tc program to {}", interface_name(ifindex));
            RouterError::new(doing, e.text())
        })
    }

    /// Returns the ifindexes of the devices on which the eBPF programs track connections that the
    /// kernel NATs. After a restart, the previous agent's programs handle reply packets until this
    /// agent replaces those programs. During that period, the result includes only the devices that
    /// the previous agent tracked.
    ///
    /// These pods' replies return to the kernel without SNAT, so the pods see the client's address.
    pub fn nat_tracked_devices(&self) -> BTreeSet<u32> {
        let takeover_pending = self
            .links
            .values()
            .any(|it| it.origin == AttachOrigin::Inherited);
        let counts = |hook: &AttachedProgram| {
            hook.program == EGRESS_PROGRAM
                && (!takeover_pending || hook.origin != AttachOrigin::New)
        };
        let hooks = self.links.iter();
        let own = hooks.filter_map(|(&(at, ifindex), hook)| {
            (at == AttachPoint::TcEgress && counts(hook)).then_some(ifindex)
        });
        own.chain(self.inherited_nat_devices.iter().copied())
            .collect()
    }

    /// Attaches the ingress and egress programs to a kernel VXLAN device.
    pub(crate) fn attach_to_vxlan(&mut self, ifindex: u32) -> Result<(), RouterError> {
        let doing = "cannot attach a tc program to the kernel's VXLAN device";
        let name = nix::net::if_::if_indextoname(ifindex);
        let name = name.map_err(|e| RouterError::new(doing, e.to_string()))?;
        let name = name.to_string_lossy();
        self.attach_tc("viaduct_tc_overlay", &name, ifindex, false)?;
        self.track_kernel_nat(ifindex);
        self.remove_stale_on_device(ifindex);
        Ok(())
    }

    /// Returns the name of a different node whose agent left tc programs on this device, if one can
    /// be identified. This check is needed because tc, unlike XDP, allows several programs on a
    /// device, so attaching another program would not fail.
    fn other_node_at(&self, name: &str, ifindex: u32) -> Option<String> {
        let filters = clsact::list_on_device(ifindex);
        let mut owners = filters.iter().map(TcFilter::owner);
        if let Some(other) = owners.find(|it| *it != owner(&self.pins)) {
            return Some(other.to_owned());
        }
        let (_, programs) = SchedClassifier::query_tcx(name, TcAttachType::Ingress).ok()?;
        let ours = |program: &&ProgramInfo| program.name().starts_with(b"viaduct_tc_");
        let attached_ids: Vec<u32> = programs.iter().filter(ours).map(ProgramInfo::id).collect();
        if attached_ids.is_empty() {
            return None;
        }
        let dirs = fs::read_dir(self.pins.parent()?).ok()?;
        let others = dirs.filter_map(|folder| Some(folder.ok()?.path()));
        let mut others = others.filter(|folder| *folder != self.pins);
        let other = others.find(|folder| {
            let pinned = pinned_programs(folder);
            pinned.iter().any(|program| attached_ids.contains(program))
        })?;
        Some(owner(&other).to_owned())
    }

    /// Adopts the tc ingress attachment that a previous agent left on a device, provided that this
    /// agent would create the same type of attachment (tcx link or clsact filter). Returns whether
    /// an attachment was adopted.
    fn inherit_tc(&mut self, program: &str, ifindex: u32, prefer_filter: bool) -> bool {
        let link = !self.clsact && self.inherit(program, ifindex, None);
        if link || !(prefer_filter || self.clsact) {
            return link;
        }
        self.inherit_filter(program, (AttachPoint::TcIngress, ifindex))
    }

    fn inherit_filter(&mut self, program: &str, key: (AttachPoint, u32)) -> bool {
        let Some(filter) = self.own_filter(key).ok().flatten() else {
            return false;
        };
        let handle = AttachHandle::Filter(filter);
        self.record(key, handle, program, AttachOrigin::Inherited);
        true
    }

    /// Returns the tc filter that this node's agent has at the given hook and device, as reported
    /// by the kernel.
    fn own_filter(&self, (at, ifindex): (AttachPoint, u32)) -> io::Result<Option<TcFilter>> {
        let mut filters = clsact::list(ifindex, side(at))?.into_iter();
        Ok(filters.find(|it| it.owner() == owner(&self.pins)))
    }

    /// Reattaches tc filters that another process has removed, for example by deleting the qdisc.
    /// Each call checks one batch of filters, and returns the number of filters reattached.
    pub(crate) fn repair_filters(&mut self) -> usize {
        let remaining = (Bound::Excluded(self.filter_cursor), Bound::Unbounded);
        let filters = self.links.range(remaining);
        let filters = filters.filter(|(_, hook)| matches!(hook.handle, AttachHandle::Filter(_)));
        let next = filters.take(FILTERS_PER_CHECK);
        let next: Vec<(AttachPoint, u32)> = next.map(|(place, _)| *place).collect();
        self.filter_cursor = next.last().copied().unwrap_or((AttachPoint::Xdp, 0));
        let repaired = next.into_iter().filter(|it| self.repair_filter(*it));
        repaired.count()
    }

    /// Replaces the clsact filter on one container's interface with a tcx link, if the kernel
    /// supports tcx. Each call converts only one filter, because creating a link holds the RTNL
    /// lock, which blocks all interface changes. The clsact qdisc remains until the container is
    /// deleted.
    pub(crate) fn convert_filter_to_link(&mut self) {
        let remaining = (
            Bound::Excluded((AttachPoint::TcIngress, self.convert_cursor)),
            Bound::Unbounded,
        );
        let is_convertible = |hook: &AttachedProgram| {
            matches!(hook.handle, AttachHandle::Filter(_)) && hook.origin != AttachOrigin::Inherited
        };
        let mut hooks = self.links.range(remaining);
        let next = hooks.find(|(_, hook)| !self.clsact && is_convertible(hook));
        let next = next.map(|(&(_, ifindex), hook)| (ifindex, hook.program.clone()));
        // Go round robin, so that a device that cannot be converted does not block the others.
        self.convert_cursor = next.as_ref().map_or(0, |(ifindex, _)| *ifindex);
        let Some((ifindex, program)) = next else {
            return;
        };
        let existing = self.own_filter((AttachPoint::TcIngress, ifindex));
        // If our filter is missing, the ifindex may belong to another device.
        if !existing.is_ok_and(|it| it.is_some()) || fd_limit::check_fd_headroom("", 1).is_err() {
            return;
        }
        if let Ok(link) = self.attach_link(&program, &interface_name(ifindex), ifindex)
            && let Some(hook) = self.links.get_mut(&(AttachPoint::TcIngress, ifindex))
        {
            hook.handle = link;
            self.remove_filters(clsact::list_on_device(ifindex));
        }
    }

    fn repair_filter(&mut self, key: (AttachPoint, u32)) -> bool {
        let Some(hook) = self.links.get(&key) else {
            return false;
        };
        let is_filter = matches!(hook.handle, AttachHandle::Filter(_));
        if !is_filter || !self.own_filter(key).is_ok_and(|it| it.is_none()) {
            return false;
        }
        // If the device is gone, attaching fails too.
        let program = hook.program.clone();
        let Ok(filter) = self.attach_filter(&program, key, true) else {
            return false;
        };
        if let Some(hook) = self.links.get_mut(&key) {
            hook.handle = AttachHandle::Filter(filter);
        }
        true
    }

    /// Removes each tc filter in `found` that belongs to this node and that the running agent does
    /// not use. Returns the number of filters removed.
    pub(super) fn remove_filters(&self, found: Vec<TcFilter>) -> usize {
        let held = |filter: &TcFilter| {
            let at = match filter.side {
                TcDirection::Ingress => AttachPoint::TcIngress,
                TcDirection::Egress => AttachPoint::TcEgress,
            };
            let hook = self.links.get(&(at, filter.ifindex));
            hook.is_some_and(|it| matches!(it.handle, AttachHandle::Filter(_)))
        };
        let own = found
            .into_iter()
            .filter(|it| it.owner() == owner(&self.pins));
        let foreign = own.filter(|it| !held(it));
        foreign.filter(|filter| filter.remove().is_ok()).count()
    }

    /// Attaches an eBPF program as a clsact filter. If `create_qdisc` is true and the device has no
    /// clsact qdisc, the qdisc is created first.
    fn attach_filter(
        &mut self,
        program: &str,
        (at, ifindex): (AttachPoint, u32),
        create_qdisc: bool,
    ) -> Result<TcFilter, AttachError> {
        let node = owner(&self.pins).to_owned();
        self.with_program(program, |fd| {
            clsact::attach(ifindex, side(at), &node, fd, create_qdisc)
        })
    }

    pub(super) fn with_program<T>(
        &mut self,
        program: &str,
        act: impl FnOnce(BorrowedFd<'_>) -> io::Result<T>,
    ) -> Result<T, AttachError> {
        let program = self.classifier(program)?;
        let fd = program.fd()?;
        act(fd.as_fd()).map_err(|e| match e.raw_os_error() {
            // These errors mean that a kernel module is missing.
            Some(libc::ENOENT | libc::EOPNOTSUPP) => AttachError::Other(format!(
                "{e}; before Linux 6.6, tc programs need the kernel modules sch_ingress and \
                 cls_bpf"
            )),
            _ => e.into(),
        })
    }

    fn attach_tcx(
        &mut self,
        program: &str,
        name: &str,
        direction: TcAttachType,
    ) -> Result<FdLink, AttachError> {
        let program = self.classifier(program)?;
        let order = TcAttachOptions::TcxOrder(LinkOrder::default());
        let id = program.attach_with_options(name, direction, order)?;
        Ok(program.take_link(id)?.try_into()?)
    }
}

/// Returns the devices on which the agent of `node` has attached a tc egress filter. That filter
/// tracks the connections that the kernel NATs.
pub(crate) fn egress_filter_devices(node: &str) -> BTreeSet<u32> {
    let filters = clsact::list_by_owner(node).unwrap_or_default().into_iter();
    let sent = filters.filter(|it| it.side == TcDirection::Egress);
    sent.map(|it| it.ifindex).collect()
}

const fn side(at: AttachPoint) -> TcDirection {
    match at {
        AttachPoint::TcEgress => TcDirection::Egress,
        AttachPoint::TcIngress | AttachPoint::Xdp => TcDirection::Ingress,
    }
}
