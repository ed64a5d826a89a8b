//! The nftables rules that tell the fast path (`router/bpf/policy.h`) what policies allow. They
//! mark packets, and an eBPF program reads the mark of each packet that is not dropped.

use ipnet::IpNet;
use viaduct_fib::{CACHEABLE_BIT, PERMITTED_MARK, POLICY_GENERATIONS};
use viaduct_nftables::Field::{CtStatus, Daddr, L4Proto, Mark, Oifname, Saddr};
use viaduct_nftables::{Chain, Expr, Family, Key, Rule, Set, Table, Value};

use super::connection_state::{between_pods, is_new, ports_show_client};
use super::names::{AUDITED, PERMITTED, for_family};
use super::variant::{ChainVariant, PeerRole};

const MARK: &str = "policies_mark";
const MARK_CACHEABLE: &str = "policies_cacheable";
/// The agent's set of the pod interfaces whose eBPF programs can offload tracked connections.
const OFFLOAD_INTERFACES: &str = "followed";

/// Adds the chains to `table`. `cluster` holds the cluster's pod CIDRs.
pub(super) fn fill(table: &mut Table, cluster: &[IpNet]) {
    let nated = Rule::new().has_flag(CtStatus, Value::SNAT | Value::DNAT);
    let set_mark = Rule::new().set(Mark, Expr::map(L4Proto, PERMITTED));
    table.add_chain(MARK, Chain::new([nated.return_to_caller(), set_mark]));

    // An audit has to see the first packet of every connection.
    let audited = Family::ALL.into_iter().flat_map(|family| {
        [Saddr(family), Daddr(family)].map(|end| {
            let is_audited = Rule::new().in_set(end, for_family(AUDITED, family));
            is_audited.return_to_caller()
        })
    });
    // Only between pods can the kernel take over a connection whose start it has not seen.
    let pods = between_pods(cluster).map(|rule| rule.set(Mark, Mark.with_bits(CACHEABLE_BIT)));
    // SNAT may still change the ports of a connection's first packet.
    let rules = [is_new().return_to_caller()].into_iter().chain(audited);
    table.add_chain(MARK_CACHEABLE, Chain::new(rules.chain(pods)));
}

/// Returns the rule that marks a packet with the policy generation.
///
/// It must run before the packet is evaluated. If policies change in between, the eBPF programs see
/// a stale generation. The opposite order could pair a current generation with a stale verdict.
pub(super) fn mark_generation() -> Rule {
    Rule::new()
        .in_set(Oifname, OFFLOAD_INTERFACES)
        .is(Mark, 0_u32)
        .jump(MARK)
}

/// Returns the rule that lets the fast path cache the verdict of `variant`. The fast path tells the
/// client by its port, so the ports must agree with the variant.
pub(super) fn mark_cacheable(variant: ChainVariant) -> Rule {
    let [client, server] = [PeerRole::Client, PeerRole::Server].map(|end| variant.port(end));
    Rule::new()
        .is(Mark.masked(!(POLICY_GENERATIONS - 1)), PERMITTED_MARK)
        .then(&ports_show_client(client, server))
        .jump(MARK_CACHEABLE)
}

/// Returns the map from each protocol that the eBPF programs can offload to the packet mark of an
/// allowed connection.
pub(super) fn permitted_marks(generation: u32) -> Set {
    let mark = Key::new(PERMITTED_MARK | generation);
    let elements = [Value::TCP, Value::UDP].map(|protocol| Key::new(protocol).maps_to(mark));
    Set::map([L4Proto], [Mark]).with_elements(elements.into_iter().collect())
}
