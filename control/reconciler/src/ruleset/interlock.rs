//! The nftables side of the interlock (`router/bpf/policy/interlock.h`). The interlock makes the eBPF
//! programs and the kernel drop packets to and from isolated pods unless these nftables rules
//! release the packets.
//!
//! The table may be deleted while a packet traverses it. The packet then enters no further base
//! chain. It finishes its current chain, but finds all maps empty (`nft_map_deactivate`,
//! `net/netfilter/nf_tables_api.c`), so no policy appears to apply. A packet is therefore released
//! by a map lookup, as the last step of the base chain that evaluated it.

use ipnet::IpNet;
use viaduct_encap::MacAddr;
use viaduct_nftables::Field::{DestinationMac, IpFamily, PacketType, Priority, Saddr};
use viaduct_nftables::{Chain, Expr, Family, Hook, Rule, Table, Value, priority};
use viaduct_policy::ruleset::{FROM_POD, FROM_POD_BEFORE_IPVS};

use super::of_family;

/// The base chain between DNAT and routing.
pub(super) const AFTER_DNAT: &str = "interlock";
/// The chain that evaluates and releases locked packets.
const LOCKED: &str = "locked";
/// The priority of a locked packet that the anti-spoofing chain has seen.
const SEEN_PRIORITY: u32 = 0;

/// Returns the rule that records that a locked packet has been seen by the anti-spoofing chain. A
/// packet is locked if the eBPF program has marked it so that it is dropped unless nftables allows
/// it. The rule clears the packet priority that the eBPF program has set.
pub(super) fn mark_seen() -> Rule {
    Rule::new()
        .is(PacketType, Value::BROADCAST)
        .set(Priority, SEEN_PRIORITY)
}

/// Adds the chains that let packets from pods continue. The eBPF program changes the type
/// (`pkttype`) of these packets so that the kernel would drop them, and the chains restore the
/// type. The chains run before routing, because the kernel allows setting the type only there. The
/// chains run after DNAT, because policies apply to a Service's backend.
///
/// Packets may be locked without policies: for encryption, for egress IPs, or by a previous agent's
/// programs. A pod that no policy selects needs no evaluation here.
pub(super) fn fill(table: &mut Table, cluster: &[IpNet], has_policies: bool, has_services: bool) {
    let select_locked = Rule::new()
        .is(PacketType, Value::BROADCAST)
        .is(Priority, SEEN_PRIORITY)
        .is_not(DestinationMac, MacAddr::BROADCAST)
        .goto(LOCKED);
    table.add_chain(
        AFTER_DNAT,
        Chain::filter(Hook::Prerouting, priority::DSTNAT + 10, [select_locked]),
    );
    let from_pod = if has_services {
        FROM_POD
    } else {
        FROM_POD_BEFORE_IPVS
    };
    let unselected = Family::ALL.map(|family| {
        (Rule::new().is_any_of(Saddr(family), of_family(cluster, family)))
            .not_in_set(Saddr(family), format!("policed{}", family.suffix()))
            .then(&release())
            .accept()
    });
    let evaluate = unselected.into_iter().chain([Rule::new().jump(from_pod)]);
    let rules = evaluate.filter(|_| has_policies).chain([release()]);
    table.add_chain(LOCKED, Chain::new(rules));
}

/// Returns the rule that restores a packet's type. Once the table is deleted, its map lookup fails
/// and the packet stays locked.
fn release() -> Rule {
    let types = Family::ALL.map(|family| (Value::from(family), Value::HOST));
    Rule::new().set(PacketType, Expr::InlineMap(IpFamily, types.into()))
}
