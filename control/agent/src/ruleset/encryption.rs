//! The nftables rule that keeps plaintext from the kernel's VXLAN devices.

use viaduct_nftables::Field::{Iifname, UdpDport};
use viaduct_nftables::{Chain, Hook, Rule, Table, Value, priority};

use crate::options::NetworkOptions;

/// Adds the chain that drops VXLAN from other interfaces than the `underlay`.
///
/// A VXLAN device receives broadcasts from every interface, and those bypass the socket lookup
/// program. `router/bpf/encryption_vxlan.h` drops them too, but only after a new device exists.
pub(super) fn confine_vxlan(table: &mut Table, network: &NetworkOptions, underlay: Value) {
    let elsewhere = Rule::new()
        .is(UdpDport, network.udp_port)
        .is_not(Iifname, underlay)
        .counter()
        .drop();
    let chain = Chain::filter(Hook::Input, priority::RAW, [elsewhere]);
    table.add_chain("plaintext_in", chain);
}
