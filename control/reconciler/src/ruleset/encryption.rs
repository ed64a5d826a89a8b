//! The nftables rules for required encryption.

use viaduct_fib::HOST_REPLY_PRIORITY;
use viaduct_nftables::Field::{
    CtDirection, Daddr, DaddrType, Dport, Iifname, L4Proto, Priority, Saddr, SaddrType, UdpDport,
};
use viaduct_nftables::{
    Chain, Family, Hook, Rule, RuleDrop, Set, SourcePort, Table, Value, priority,
};

use super::node_sets::node_set;
use super::of_family;
use crate::options::{NetworkOptions, UnderlayOptions};

const NODE_PORTS: &str = "peer_node_ports";

/// Adds the chain that drops VXLAN from other interfaces than the `underlay`.
///
/// A VXLAN device receives broadcasts from every interface, and those bypass the socket lookup
/// program. `router/bpf/encryption/encryption_vxlan.h` drops them too, but only after a new device exists.
pub(super) fn confine_vxlan(table: &mut Table, network: &NetworkOptions, underlay: Value) {
    let elsewhere = Rule::new()
        .is(UdpDport, network.udp_port)
        .is_not(Iifname, underlay)
        .drop(RuleDrop::Unencrypted);
    let chain = Chain::filter(Hook::Input, priority::RAW, [elsewhere]);
    table.add_chain("plaintext_in", chain);
}

/// Adds the chains for the host's packets to other nodes' NodePorts and hostPorts, from an address
/// that those nodes would reject after decryption. Requests are SNATed. A reply only happens to have
/// such a port, and is labelled so that the eBPF programs leave it alone.
pub(super) fn snat_host_requests(
    table: &mut Table,
    network: &NetworkOptions,
    underlay: &UnderlayOptions,
) {
    let Some(sets) = underlay.encryption.as_ref().map(|it| it.frontends.lock()) else {
        return;
    };
    let port = [L4Proto, Dport];
    table.add_set(
        NODE_PORTS,
        Set::new(port).with_elements(sets.on_all_nodes.clone()),
    );
    let (mut requests, mut replies) = (Vec::new(), Vec::new());
    for family in Family::ALL {
        let set = format!("peer_frontends{}", family.suffix());
        let frontend = [Daddr(family), L4Proto, Dport];
        let elements = sets.by_address[family as usize].clone();
        table.add_set(&*set, Set::new(frontend).with_elements(elements));
        let accepted = || {
            let all = underlay
                .addresses
                .iter()
                .chain(sets.sources.iter().copied());
            all.filter(move |it| Family::of(*it) == family)
        };
        let to_node = Rule::new().in_set(Daddr(family), node_set(family));
        for to_frontend in [
            to_node.clone().in_set(port, NODE_PORTS),
            to_node.in_set(frontend, set),
        ] {
            let reply = to_frontend.clone().is(CtDirection, Value::REPLY);
            replies.push(reply.set(Priority, HOST_REPLY_PRIORITY));
            let request = to_frontend
                .is_none_of(Saddr(family), accepted())
                .is_none_of(Saddr(family), of_family(&network.pod_prefixes, family))
                .is(SaddrType, Value::LOCAL)
                .is_not(DaddrType, Value::LOCAL);
            requests.extend(
                accepted()
                    .next()
                    .map(|it| request.snat(it, SourcePort::Preserved)),
            );
        }
    }
    let requests = Chain::nat(Hook::Postrouting, priority::SRCNAT - 4, requests);
    table.add_chain("host_requests", requests);
    let replies = Chain::filter(Hook::Output, priority::FILTER, replies);
    table.add_chain("host_replies", replies);
}
