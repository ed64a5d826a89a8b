//! Writes backend groups to the socket load balancing maps.

use super::desired::BackendGroup;
use crate::backend_groups::BpfBackendGroup;
use crate::bpf::{GroupIndexKey, GroupMemberKey, L4Addr, ServiceMapEntry, SocketPrograms};
use crate::error::RouterError;

impl BpfBackendGroup for BackendGroup {
    type Programs = SocketPrograms;

    fn write(&self, group_id: u32, programs: &mut SocketPrograms) -> Result<(), RouterError> {
        let doing = "cannot write all of a Service's backends to the BPF maps";
        for (key, backend) in backend_entries(self, group_id) {
            programs.backends.set(key, backend, doing)?;
        }
        for member in member_keys(self, group_id) {
            programs.members.set(member, 1, doing)?;
        }
        Ok(())
    }

    fn remove(&self, group_id: u32, programs: &mut SocketPrograms) {
        for (key, _) in backend_entries(self, group_id) {
            let _ = programs.backends.unset(&key, "");
        }
        for member in member_keys(self, group_id) {
            let _ = programs.members.unset(&member, "");
        }
    }

    fn link(&self, id: u32, at: L4Addr, programs: &mut SocketPrograms) -> Result<(), RouterError> {
        let entry = ServiceMapEntry {
            group: id,
            backends: u32::try_from(self.backends.len()).unwrap_or(u32::MAX),
            affinity: self.affinity,
        };
        (programs.frontends).set(at, entry, "cannot write a Service to its BPF map")
    }

    fn unlink(at: L4Addr, programs: &mut SocketPrograms) {
        let _ = programs.frontends.unset(&at, "");
    }
}

/// Returns the keys by which the programs find a client's last backend, for session affinity.
fn member_keys(backends: &BackendGroup, group: u32) -> impl Iterator<Item = GroupMemberKey> {
    let is_sticky = backends.affinity > 0;
    let members = backends.members().filter(move |_| is_sticky);
    members.map(move |backend| GroupMemberKey { group, backend })
}

fn backend_entries(
    backends: &BackendGroup,
    group: u32,
) -> impl Iterator<Item = (GroupIndexKey, L4Addr)> {
    let key = move |number| GroupIndexKey { group, number };
    (0..).map(key).zip(backends.endpoints())
}
