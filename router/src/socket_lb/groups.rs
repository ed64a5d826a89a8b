//! Writes backend groups to the socket load balancing maps.

use std::net::SocketAddr;
use std::sync::Arc;

use viaduct_ir::Protocol;

use crate::backend_groups::BpfBackendGroup;
use crate::bpf::{GroupIndexKey, L4Addr, ServiceMapEntry, SocketPrograms};
use crate::error::RouterError;

/// The backends of one or more Service addresses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BackendGroup {
    pub(super) protocol: Protocol,
    pub(super) backends: Arc<[SocketAddr]>,
}

impl BackendGroup {
    pub(super) fn endpoints(&self) -> impl Iterator<Item = L4Addr> {
        let backends = self.backends.iter();
        backends.map(|backend| L4Addr::new(*backend, self.protocol))
    }
}

impl BpfBackendGroup for BackendGroup {
    type Programs = SocketPrograms;

    fn write(&self, group_id: u32, programs: &mut SocketPrograms) -> Result<(), RouterError> {
        let doing = "cannot write all of a Service's backends to the BPF maps";
        for (key, backend) in backend_entries(self, group_id) {
            programs.backends.set(key, backend, doing)?;
        }
        Ok(())
    }

    fn remove(&self, group_id: u32, programs: &mut SocketPrograms) {
        for (key, _) in backend_entries(self, group_id) {
            let _ = programs.backends.unset(&key, "");
        }
    }

    fn link(&self, id: u32, at: L4Addr, programs: &mut SocketPrograms) -> Result<(), RouterError> {
        let entry = ServiceMapEntry {
            group: id,
            backends: u32::try_from(self.backends.len()).unwrap_or(u32::MAX),
        };
        (programs.frontends).set(at, entry, "cannot write a Service to its BPF map")
    }

    fn unlink(at: L4Addr, programs: &mut SocketPrograms) {
        let _ = programs.frontends.unset(&at, "");
    }
}

fn backend_entries(
    backends: &BackendGroup,
    group: u32,
) -> impl Iterator<Item = (GroupIndexKey, L4Addr)> {
    let key = move |number| GroupIndexKey { group, number };
    (0..).map(key).zip(backends.endpoints())
}
