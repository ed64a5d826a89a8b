//! Writes backend groups to the socket load balancing maps.

use super::desired::BackendGroup;
use crate::backend_groups::BpfBackendGroup;
use crate::bpf::{GroupIndexKey, GroupMemberKey, L4Addr, SocketPrograms};
use crate::error::RouterError;

impl BpfBackendGroup<SocketPrograms> for BackendGroup {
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
}

fn member_keys(backends: &BackendGroup, group: u32) -> impl Iterator<Item = GroupMemberKey> {
    let members = backends.members().filter(|_| backends.sticky);
    members.map(move |backend| GroupMemberKey { group, backend })
}

fn backend_entries(
    backends: &BackendGroup,
    group: u32,
) -> impl Iterator<Item = (GroupIndexKey, L4Addr)> {
    let key = move |number| GroupIndexKey { group, number };
    (0..).map(key).zip(backends.endpoints())
}
