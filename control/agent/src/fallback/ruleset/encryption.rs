//! The nftables rules that keep VXLAN packets on the underlay, where they are encrypted.
//!
//! Over IPv6, the kernel's VXLAN device follows a route through another interface, although the
//! device is bound to the underlay. It also receives broadcasts from every interface, and those
//! bypass the socket lookup program. `router/bpf/encryption_vxlan.h` covers both cases without
//! nftables, but reaches a new device up to a second later.

use viaduct_nftables::Field::{Iifname, Oifname, UdpDport};
use viaduct_nftables::{Chain, Hook, Rule, Table, Value, priority};

use crate::options::{AgentOptions, NetworkOptions};

/// Adds the chains, if encryption is required.
pub(super) fn fill(table: &mut Table, options: &AgentOptions, network: &NetworkOptions) {
    let encryption = options.underlay.encryption.as_ref();
    if encryption.is_some_and(|it| it.required) {
        for (name, hook, interface) in [
            ("plaintext_in", Hook::Input, Iifname),
            ("plaintext_out", Hook::Output, Oifname),
        ] {
            let elsewhere = Rule::new()
                .is(UdpDport, network.udp_port)
                .is_not(interface, Value::interface(&options.underlay.name))
                .counter()
                .drop();
            table.add_chain(name, Chain::filter(hook, priority::RAW, [elsewhere]));
        }
    }
}
