//! The interlock keeps isolated pods closed while the firewall table is missing (`router/bpf/interlock.h`).

use std::collections::BTreeSet;

use super::Router;
use crate::error::RouterError;

impl Router {
    /// Interlocks the interfaces with these indexes, and no others: the kernel forwards packets from and to them only if the
    /// firewall table has judged them. An interface that is no attached port gets hooks that do nothing else.
    ///
    /// # Errors
    /// The first interface that could not be interlocked. The others are.
    pub fn set_interlocked(&mut self, interfaces: &BTreeSet<u32>) -> Result<(), RouterError> {
        let noted = self.pinholes.set_interlocked(interfaces);
        noted.and(self.pinholes.hook_interlocked(interfaces))
    }
}
