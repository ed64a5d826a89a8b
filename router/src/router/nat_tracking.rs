//! Selects the interfaces on which the eBPF programs track connections that the kernel NATs.

use viaduct_fib::InterfaceId;
use viaduct_ir::{FastPathBackends, Frontend};

use super::Router;
use super::attached::AttachedInterface;
use crate::bpf::NatOffload;
use crate::error::RouterError;

impl Router {
    /// Starts tracking the connections that the kernel NATs and forwards to a pod. Only the default
    /// network has NAT.
    pub(super) fn track_nat_connections(&mut self, attached: &AttachedInterface) {
        if attached.pod.as_ref().is_some_and(|pod| pod.kernel_fallback) {
            self.programs.track_kernel_nat(attached.ifindex);
        }
    }

    /// Takes the handle that offloads NATed connections to the fast path. Returns `None` if the
    /// handle was already taken, or if
    /// [`Router::can_offload_connections`] is false.
    pub fn take_nat_offload(&mut self) -> Option<NatOffload> {
        let translations = self.programs.translations.take();
        translations.filter(|_| self.can_offload_connections())
    }

    /// Returns whether the fast path may open connections. That needs this agent's nftables rules,
    /// which keep the kernel's SNAT away from the fast path's source ports.
    pub fn may_open_node_ports(&self) -> bool {
        self.can_offload_connections()
            && self.programs.has_ruleset()
            && self.programs.backends_are_in_sync()
    }

    /// Sets the backends of UDP flows and fast NodePorts. UDP flows need nftables to have the same
    /// backends, which `in_nftables` confirms.
    ///
    /// # Errors
    /// Fails once if the kernel rejects the program for UDP flows, and then opens them itself.
    pub fn set_backends(
        &mut self,
        backends: &FastPathBackends,
        in_nftables: bool,
    ) -> Result<(), RouterError> {
        if self.can_offload_connections() {
            self.programs.write_backends(backends)?;
            self.programs.allow_udp_services(in_nftables);
        }
        Ok(())
    }

    /// Returns whether the fast path opens connections to a frontend.
    pub fn serves_frontend(&self, frontend: &Frontend) -> bool {
        self.may_open_node_ports() && self.programs.has_frontend(frontend)
    }

    /// If `ifindex` is the underlay interface, starts tracking the replies that the kernel
    /// reverse-NATs and sends to external clients through that interface. Returns whether `ifindex`
    /// is the underlay interface.
    pub fn track_external_replies(&mut self, ifindex: u32) -> bool {
        let underlay = self.attached(InterfaceId::UNDERLAY).map(|it| it.ifindex);
        if underlay != Some(ifindex) {
            return false;
        }
        // Without the program, the replies stay in the kernel.
        let _ = self.programs.attach_underlay_egress(ifindex);
        true
    }
}
