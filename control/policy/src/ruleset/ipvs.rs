//! The nftables chains that evaluate the requests that IPVS load-balances.
//!
//! IPVS takes a request at the `input` hook, DNATs it, and sends it through the `output` hook
//! (`ip_vs_nat_send_or_cont`, `net/netfilter/ipvs/ip_vs_xmit.c`). Replies pass the `forward` hook
//! before their reverse NAT, so they need no rules here. Both directions have a conntrack entry if
//! `net.ipv4.vs.conntrack` is 1, which kube-proxy sets.
//!
//! Before routing, a request to a Service looks like one to the host. Its evaluation is therefore
//! deferred: to the `output` hook if IPVS takes it, and otherwise to the end of the `input` hook.

use viaduct_nftables::Field::{CtDirection, CtState, Daddr, DaddrType, L4Proto, Priority};
use viaduct_nftables::Field::{Saddr, SaddrType, TcpFlags};
use viaduct_nftables::{Chain, Family, Hook, Rule, Table, Value, priority};

use super::base_chains::{FROM_POD, goto_if_selected};
use super::connection_state::is_new;
use super::in_transit::IN_TRANSIT;
use super::interlock::{self, PROTOCOLS, UNEVALUATED_PRIORITY, is_deferred};
use super::names::{AUDIT, ISOLATED, for_family};
use super::untracked::{FROM_HOST, is_untracked};

/// The name of the chain that replaces [`FROM_POD`] on a node where IPVS may implement Services.
pub const FROM_POD_BEFORE_IPVS: &str = "policies_before_ipvs";
const SENT: &str = "policies_sent";
const BALANCED: &str = "policies_balanced";

/// Returns `table` with the chains added.
pub(super) fn with_ipvs_chains(mut table: Table) -> Table {
    for (name, chain) in [
        (FROM_POD_BEFORE_IPVS, before_ipvs()),
        (SENT, sent()),
        (BALANCED, balanced()),
        ("policies_output", output_hook()),
    ] {
        table.add_chain(name, chain);
    }
    table
}

/// Returns the chain [`FROM_POD_BEFORE_IPVS`].
fn before_ipvs() -> Chain {
    let defer = Family::ALL.map(|family| {
        Rule::new()
            .in_set(Saddr(family), for_family(ISOLATED, family))
            .is(CtDirection, Value::ORIGINAL)
            .is_any_of(L4Proto, PROTOCOLS)
            .is(DaddrType, Value::LOCAL)
            .set(Priority, UNEVALUATED_PRIORITY)
            .return_to_caller()
    });
    Chain::new(defer.into_iter().chain([Rule::new().goto(FROM_POD)]))
}

fn output_hook() -> Chain {
    let mut rules = vec![is_deferred().goto(BALANCED)];
    rules.extend(goto_if_selected(Daddr, SENT));
    rules.extend(goto_if_selected(Saddr, SENT));
    Chain::filter(Hook::Output, priority::FILTER, rules)
}

/// Returns the chain that tells the packets of IPVS from the host's own. The latter are not
/// released, so the interlock drops a received packet that only resembles them.
fn sent() -> Chain {
    let unrelated = Value::INVALID | Value::ESTABLISHED | Value::NEW | Value::UNTRACKED;
    Chain::new([
        is_untracked().is(SaddrType, Value::LOCAL).goto(FROM_HOST),
        Rule::new().is(SaddrType, Value::LOCAL).accept(),
        // A `reject` rule sends its reset from the peer's address.
        Rule::new()
            .has_flag(TcpFlags, Value::RST)
            .has_flag(CtState, Value::INVALID | Value::RELATED | Value::UNTRACKED)
            .accept(),
        // IPVS also forwards the ICMP errors of its connections.
        Rule::new()
            .is_none_of(L4Proto, PROTOCOLS)
            .has_flag(CtState, unrelated)
            .accept(),
        // At each commit, the kernel validates all policy chains once per path to them.
        Rule::new().goto(BALANCED),
    ])
}

/// Returns the chain that evaluates and releases a packet of IPVS. It sets no offload mark, because
/// the fast path cannot repeat the NAT.
fn balanced() -> Chain {
    Chain::new([
        Rule::new().jump(IN_TRANSIT),
        is_new().jump(AUDIT),
        interlock::release_to_pod(),
    ])
}
