//! The rule that releases a packet to an isolated pod. The interlock (`router/bpf/policy/interlock.h`)
//! makes the eBPF programs and the kernel drop packets to and from isolated pods unless nftables
//! rules release the packets. The rules for packets from pods are in
//! `control/reconciler/src/ruleset/interlock.rs`, because a node without policies needs them
//! too.
//!
//! The table may be deleted while a packet traverses it. The packet then enters no further base
//! chain. It finishes its current chain, but finds all maps empty (`nft_map_deactivate`,
//! `net/netfilter/nf_tables_api.c`), so no policy appears to apply. A packet is therefore released
//! by a map lookup, as the last step of the base chain that evaluated it.

use viaduct_fib::ALLOWED_PRIORITY;
use viaduct_nftables::Field::{IpFamily, L4Proto, Priority};
use viaduct_nftables::{Expr, Family, Rule, Value};

/// The priority of an isolated pod's packet that policies have not evaluated
/// (`router/bpf/base/marks.h`). The eBPF programs let no such packet reach a pod or the tunnel.
pub(super) const UNEVALUATED_PRIORITY: u32 = ALLOWED_PRIORITY + 1;

/// The protocols that IPVS load-balances, whose evaluation may be deferred.
pub(super) const PROTOCOLS: [Value; 3] = [Value::TCP, Value::UDP, Value::SCTP];

/// Matches a request whose evaluation has been deferred. Multicast neighbour discovery has the same
/// priority.
pub(super) fn is_deferred() -> Rule {
    Rule::new()
        .is(Priority, UNEVALUATED_PRIORITY)
        .is_any_of(L4Proto, PROTOCOLS)
}

/// Returns the rule that lets an allowed packet reach a pod. The rule sets the packet priority that
/// the eBPF program requires before it delivers the packet. Once the table is deleted, the map
/// lookup fails and the priority is not set.
pub(super) fn release_to_pod() -> Rule {
    let priorities = Family::ALL.map(|family| (Value::from(family), Value::from(ALLOWED_PRIORITY)));
    Rule::new().set(Priority, Expr::InlineMap(IpFamily, priorities.to_vec()))
}
