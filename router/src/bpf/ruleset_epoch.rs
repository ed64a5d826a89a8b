//! Tells the fast path about changes of the nftables rules (`router/bpf/flow/revalidation.h`).

use super::BpfDatapath;
use super::mirror::MapOps;

impl BpfDatapath {
    /// Sets the number of completed nftables transactions. A failed write is repeated by the next
    /// call, and cached decisions expire within three seconds anyway.
    /// A new number invalidates the policy verdicts of NATed connections.
    pub fn set_ruleset_epoch(&mut self, epoch: u32) {
        let (map, written) = &mut self.ruleset_epoch;
        if *written != epoch && map.put(&0, &epoch).is_ok() {
            *written = epoch;
        }
    }

    /// Returns whether this agent has written its nftables table.
    pub(crate) const fn has_ruleset(&self) -> bool {
        self.ruleset_epoch.1 != 0
    }
}
