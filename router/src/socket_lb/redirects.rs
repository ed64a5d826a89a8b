//! Detects the rules with which a service mesh redirects a pod's connections to its proxy. The
//! messages are those of Linux `include/uapi/linux/netfilter/nf_tables.h`.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use netlink_packet_netfilter::nftables::{NfTablesMessage, RuleMessage};
use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage, NetfilterProtoFamily};
use nix::sched::{CloneFlags, setns};

use crate::netlink::{NETFILTER_HEADER_LEN, Netlink, attribute, attributes};
use crate::netns::on_temporary_thread;

const NFTA_RULE_EXPRESSIONS: u16 = 4;
const NFTA_EXPR_NAME: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_TARGET_NAME: u16 = 1;
const NFTA_NAT_TYPE: u16 = 1;
const NFT_NAT_DNAT: u32 = 1;
/// The maximum number of nftables rules that are read from one network namespace. A pod controls
/// its own ruleset, so without a limit the pod could make the scan arbitrarily expensive.
const MAX_RULES: usize = 256;
/// The procfs files that list the iptables-legacy tables that have been used in the current
/// thread's network namespace.
const LEGACY_TABLES: [&str; 2] = [
    "/proc/thread-self/net/ip_tables_names",
    "/proc/thread-self/net/ip6_tables_names",
];

/// Returns, for each network namespace file, whether netfilter rules in that namespace might
/// redirect connections. The result is `true` if the namespace has any of the following:
///
/// - a REDIRECT, TPROXY or DNAT rule of nftables or iptables-nft
/// - an nftables ruleset of more than 256 rules, which is not read to its end
/// - a `nat` table of iptables-legacy, whose rules netlink does not show
///
/// One thread visits all namespaces, because starting a thread costs more than a scan.
///
/// # Errors
/// Fails if that thread cannot be started. A namespace's own result is an error if its file cannot
/// be entered, or if its rules cannot be listed.
pub fn find_redirect_rules(namespaces: &[&Path]) -> io::Result<Vec<io::Result<bool>>> {
    if namespaces.is_empty() {
        return Ok(Vec::new());
    }
    on_temporary_thread(|| Ok(namespaces.iter().copied().map(enter_and_scan).collect()))
}

/// Moves the calling thread into a network namespace, and returns whether netfilter rules in that
/// namespace might redirect connections.
fn enter_and_scan(namespace: &Path) -> io::Result<bool> {
    setns(File::open(namespace)?, CloneFlags::CLONE_NEWNET)?;
    if LEGACY_TABLES.into_iter().any(lists_nat_table) {
        return Ok(true);
    }
    // The socket is not kept for notifications, because it would keep the namespace alive.
    let netlink = Netlink::open(viaduct_netlink_client::NETFILTER)?;
    let all_families = NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, 0);
    let all_rules = NfTablesMessage::GetRule(RuleMessage { attributes: vec![] });
    let mut rules = 0;
    netlink.dump_any(NetfilterMessage::new(all_families, all_rules), |rule| {
        rules += 1;
        rules > MAX_RULES || is_redirect_rule(rule)
    })
}

/// Returns whether the file at `path`, which lists iptables-legacy tables, contains the `nat`
/// table. The file exists only if the iptables-legacy kernel module is loaded.
fn lists_nat_table(path: &str) -> bool {
    fs::read_to_string(path).is_ok_and(|tables| tables.lines().any(|it| it == "nat"))
}

fn is_redirect_rule(message: &[u8]) -> bool {
    let rule = message.get(NETFILTER_HEADER_LEN..).unwrap_or_default();
    let expressions = attribute(rule, NFTA_RULE_EXPRESSIONS).unwrap_or_default();
    attributes(expressions).any(|(_, expression)| is_redirect(expression))
}

fn is_redirect(expression: &[u8]) -> bool {
    let data = attribute(expression, NFTA_EXPR_DATA).unwrap_or_default();
    match attribute(expression, NFTA_EXPR_NAME).unwrap_or_default() {
        b"redir\0" | b"tproxy\0" => true,
        b"nat\0" => attribute(data, NFTA_NAT_TYPE) == Some(&NFT_NAT_DNAT.to_be_bytes()[..]),
        // iptables-nft wraps the targets of xtables.
        b"target\0" => matches!(
            attribute(data, NFTA_TARGET_NAME).unwrap_or_default(),
            b"REDIRECT\0" | b"TPROXY\0" | b"DNAT\0"
        ),
        _ => false,
    }
}
