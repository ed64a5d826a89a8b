//! The control plane's API to native routing.

use std::collections::BTreeMap;

use netlink_packet_route::link::InfoVxlan;
use viaduct_fib::InterfaceId;

use super::Router;
use crate::bpf::{NativeChange, NativePath, NativeRouting, NativeState, ProbeLink};
use crate::error::RouterError;
use crate::netlink::{attribute, link, parse_each};

impl Router {
    /// Probes the direct paths to other nodes, and should be called once a second. Returns the
    /// paths that have started or stopped working.
    pub fn probe_native_paths(&mut self) -> Vec<NativeChange> {
        self.with_probe_link(NativeRouting::probe)
            .unwrap_or_default()
    }

    /// Makes the other nodes return to VXLAN at once. Call this at shutdown, because the next agent
    /// may not accept native packets.
    pub fn revoke_native_paths(&mut self) {
        self.with_probe_link(NativeRouting::revoke);
    }

    /// Returns the state of the direct path to each on-link node, or `None` if native routing is
    /// off.
    pub fn native_paths(&self) -> Option<BTreeMap<NativePath, NativeState>> {
        self.programs.native.as_ref().map(NativeRouting::states)
    }

    fn with_probe_link<T>(
        &mut self,
        run: impl FnOnce(&mut NativeRouting, &ProbeLink<'_>) -> T,
    ) -> Option<T> {
        let ifindex = self.attached(InterfaceId::UNDERLAY)?.ifindex;
        let mut native = self.programs.native.take()?;
        let link = ProbeLink {
            ifindex,
            in_cluster: &|vni, address| self.programs.is_for_workers(vni, address) == Some(true),
        };
        let result = run(&mut native, &link);
        self.programs.native = Some(native);
        Some(result)
    }

    /// Restricts native routing to IPv4 VTEPs if the IPv6 VXLAN device drops a zero UDP checksum,
    /// as one that flannel created does.
    pub(super) fn check_native_device(&mut self, device6: Option<u32>) -> Result<(), RouterError> {
        let Some(native) = &mut self.programs.native else {
            return Ok(());
        };
        native.allow_ipv6_vteps(device6.is_none_or(|it| accepts_zero_checksum(it) == Some(true)))
    }
}

fn accepts_zero_checksum(ifindex: u32) -> Option<bool> {
    let attributes = link::get(ifindex).ok()?;
    let info = attribute(&attributes, libc::IFLA_LINKINFO)?;
    let vxlan = attribute(info, libc::IFLA_INFO_DATA)?;
    Some(parse_each(vxlan).any(|it| matches!(it, InfoVxlan::UDPZeroCsumRX(true))))
}
