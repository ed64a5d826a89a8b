//! Lists the XDP and tc ingress programs that other software has attached to a device.

use std::collections::BTreeSet;

use aya::programs::{SchedClassifier, TcAttachType};

use crate::bpf::BpfDatapath;
use crate::clsact::{self, TcDirection};
use crate::pins::attached_program_ids;
use crate::rtnetlink::{attribute, read_u32};
use crate::upcall::link_attributes;

/// Constants from `include/uapi/linux/if_link.h`.
const IFLA_XDP: u16 = 43;
const IFLA_XDP_PROG_ID: u16 = 4;

impl BpfDatapath {
    /// Returns a short description of each ingress program and filter that other software has
    /// attached to a device.
    pub fn foreign_programs(&self, name: &str, ifindex: u32) -> Vec<String> {
        let mut found = BTreeSet::new();
        if let Some(id) =
            xdp_program_id(ifindex).filter(|id| !attached_program_ids(&self.pins).contains(id))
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
    let link = link_attributes(ifindex).ok()?;
    let xdp = attribute(&link, IFLA_XDP)?;
    attribute(xdp, IFLA_XDP_PROG_ID).and_then(read_u32)
}
