//! The nftables side of the interlock (`router/bpf/interlock.h`). The interlock makes the eBPF
//! programs and the kernel drop packets to and from isolated pods unless these nftables rules
//! release the packets.
//!
//! The table may be deleted while a packet traverses it. The packet then enters no further base
//! chain. It finishes its current chain, but finds all maps empty (`nft_map_deactivate`,
//! `net/netfilter/nf_tables_api.c`), so no policy appears to apply. A packet is therefore released
//! by a map lookup, as the last step of the base chain that evaluated it.

use viaduct_fib::JUDGED_PRIORITY;

/// The nftables rule that records that a locked packet has been seen by the anti-spoofing chain. A
/// packet is locked if the eBPF program has marked it so that it is dropped unless nftables allows
/// it. The rule clears the packet priority that the eBPF program has set.
pub const MARK_SEEN_RULE: &str = "    meta pkttype broadcast meta priority set 0:0\n";

/// Returns an nftables map lookup that evaluates to `value` while Viaduct's table exists. Once the
/// table is deleted, the lookup fails and the rest of the rule is skipped.
fn while_table_exists(value: &str) -> String {
    format!("meta nfproto map {{ ipv4 : {value}, ipv6 : {value} }}")
}

/// Returns the nftables statement that lets an allowed packet reach a pod. The statement sets the
/// packet priority that the eBPF program requires before it delivers the packet.
pub(super) fn release_to_pod() -> String {
    let class = format!("{:x}:{:x}", JUDGED_PRIORITY >> 16, JUDGED_PRIORITY & 0xffff);
    format!("meta priority set {}", while_table_exists(&class))
}

/// Returns the nftables chains that let packets from pods continue. The eBPF program changes the
/// type (`pkttype`) of these packets so that the kernel would drop them, and the chains restore the
/// type. The chains run before routing, because the kernel allows setting the type only there. The
/// chains run after DNAT, because policies apply to a Service's backend.
///
/// `policy_chain` is the chain that evaluates policies, if there are any. Even without policies, a
/// previous agent's eBPF programs may still lock packets.
pub fn chains(policy_chain: Option<&str>) -> String {
    let policy_chain = policy_chain.map_or_else(String::new, |chain| format!("    jump {chain}\n"));
    format!(
        "  chain interlock {{\n    type filter hook prerouting priority dstnat + 10; policy accept;\n    \
         meta pkttype broadcast meta priority 0:0 ether daddr != ff:ff:ff:ff:ff:ff goto locked\n  }}\n  \
         chain locked {{\n{policy_chain}    meta pkttype set {}\n  }}\n",
        while_table_exists("host")
    )
}
