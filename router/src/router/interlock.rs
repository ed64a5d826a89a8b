//! The interlock, an eBPF check that keeps pods isolated while the nftables table that enforces
//! network policies is missing (`router/bpf/policy/interlock.h`).

use std::collections::BTreeSet;

use viaduct_fib::InterfaceId;

use super::Router;
use crate::error::RouterError;

impl Router {
    /// Sets the ifindexes of the interfaces that the policy interlock protects. The interlock lets
    /// the kernel forward a packet to or from such an interface only if the nftables network policy
    /// rules have evaluated the packet. An interface that is not already attached to the datapath
    /// gets tc programs that enforce only the interlock. The `selected` interfaces, a superset,
    /// keep an egress filter when they are detached.
    ///
    /// # Errors
    /// Returns the first failure. The other interfaces are still interlocked.
    pub fn set_interlocked(
        &mut self,
        interfaces: &BTreeSet<u32>,
        selected: &BTreeSet<u32>,
    ) -> Result<(), RouterError> {
        let noted = self.programs.set_interlocked(interfaces);
        let mut result = noted.and(self.programs.attach_interlock(interfaces, selected));
        if !interfaces.is_empty() {
            result = result.and(self.programs.guard_local_input());
        }
        // IPVS, flowtables and an egress gateway that loses its table can send a locked packet to the underlay.
        match self.attached(InterfaceId::UNDERLAY).map(|it| it.ifindex) {
            Some(it) if !interfaces.is_empty() || self.options.locks_all_pods => {
                result.and(self.programs.attach_underlay_egress(it))
            }
            _ => result,
        }
    }
}
