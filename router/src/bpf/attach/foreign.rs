//! Lists the XDP and tc ingress programs that other software has attached to a device.

use std::collections::BTreeSet;

use aya::programs::{SchedClassifier, TcAttachType};
use netlink_packet_route::link::LinkXdp;

use crate::bpf::BpfDatapath;
use crate::clsact::{self, TcDirection};
use crate::netlink::{attribute, link, parse_each};
use crate::pins::own_program_ids;

impl BpfDatapath {
    /// Returns a short description of each ingress program and filter that other software has
    /// attached to a device.
    pub fn foreign_programs(&self, name: &str, ifindex: u32) -> Vec<String> {
        let mut found = BTreeSet::new();
        if let Some(id) =
            xdp_program_id(ifindex).filter(|id| !own_program_ids(&self.pins).contains(id))
        {
            found.insert(format!("XDP program {id}"));
        }
        let linked = SchedClassifier::query_tcx(name, TcAttachType::Ingress);
        let linked = linked.map_or_else(|_| Vec::new(), |(_, programs)| programs);
        for program in linked {
            if !program.name().starts_with(b"viaduct_tc_") {
                let name = String::from_utf8_lossy(program.name()).into_owned();
                found.insert(format!("tc program {} ({name})", program.id()));
            }
        }
        found.extend(clsact::describe_foreign(ifindex, TcDirection::Ingress).unwrap_or_default());
        found.into_iter().collect()
    }
}

/// Returns the ID of the XDP program attached to a device.
fn xdp_program_id(ifindex: u32) -> Option<u32> {
    let attributes = link::get(ifindex).ok()?;
    parse_each(attribute(&attributes, libc::IFLA_XDP)?).find_map(|it| match it {
        LinkXdp::ProgId(id) => Some(id),
        _ => None,
    })
}
