//! The nftables rules for direct server return (DSR). The rules handle client packets that other
//! nodes forward to this node's backends (`router/src/dsr/`), and client packets that this node
//! itself assigns to a local backend. The kernel DNATs these packets, and sends the replies from
//! the address that the client connected to.
//!
//! Forwarded packets keep the client's source address. They arrive on dedicated VXLAN devices with
//! a VNI of their own.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_fib::{DSR_MARK, Frontend, Service};
use viaduct_nftables::{RefCountedSet, Table};

use super::sets::family;

/// The names of the DSR VXLAN devices, for IPv4 and IPv6.
pub const DEVICES: [&str; 2] = ["viaduct-dsr", "viaduct-dsr6"];
/// The netfilter hook priority at which a chain runs just after DNAT.
const POST_DNAT_PRIORITY: i32 = -99;

/// The nftables maps and chains that DNAT direct-server-return traffic to local backends.
#[derive(Debug, Default)]
pub(super) struct DsrRules {
    sets: BTreeMap<DsrMapName, RefCountedSet>,
    /// The load-balancing chains, keyed by frontend kind, IPv6 flag and backend count. Chains are
    /// never removed, because there are only a few of them.
    lb_chains: BTreeMap<(DsrFrontendKind, bool, usize), Arc<str>>,
}

/// The kind of frontend that a DSR client connects to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum DsrFrontendKind {
    /// An address of the Service itself, such as a load-balancer IP.
    ServiceIp,
    /// A NodePort, on the address of any node.
    NodePort,
}

/// Identifies one nftables map for direct server return (DSR). The boolean field is `true` for
/// IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DsrMapName(DsrFrontendKind, DsrMapKind, bool);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum DsrMapKind {
    /// Maps a frontend to its load-balancing chain.
    Services,
    /// Maps a frontend and a backend index to that backend.
    Backends,
}

impl DsrFrontendKind {
    /// Returns the nftables expression that extracts the frontend's lookup key from a packet.
    fn key(self, v6: bool) -> String {
        match self {
            Self::ServiceIp => format!("{} daddr . meta l4proto . th dport", family(v6).0),
            Self::NodePort => "meta l4proto . th dport".to_owned(),
        }
    }

    const fn name_suffix(self) -> &'static str {
        match self {
            Self::ServiceIp => "",
            Self::NodePort => "_ports",
        }
    }
}

impl DsrMapName {
    fn text(self) -> String {
        let Self(frontend_kind, content, v6) = self;
        let content = match content {
            DsrMapKind::Services => "direct",
            DsrMapKind::Backends => "direct_backends",
        };
        format!(
            "{content}{}{}",
            frontend_kind.name_suffix(),
            if v6 { "6" } else { "" }
        )
    }

    fn declaration(self) -> String {
        let Self(frontend_kind, content, v6) = self;
        let (ip, address) = family(v6);
        match (content, frontend_kind) {
            (DsrMapKind::Services, DsrFrontendKind::ServiceIp) => {
                format!("type {address} . inet_proto . inet_service : verdict")
            }
            (DsrMapKind::Services, DsrFrontendKind::NodePort) => {
                "type inet_proto . inet_service : verdict".to_owned()
            }
            (DsrMapKind::Backends, _) => {
                let key = frontend_kind.key(v6);
                format!("typeof {key} . numgen random mod 2 : {ip} daddr . th dport")
            }
        }
    }
}

impl DsrRules {
    /// Calls `change` on each nftables map element of the Service frontend `at`. The `change`
    /// function adds or removes the element. Nothing happens unless the Service uses direct server
    /// return (DSR) and has backends on this node.
    pub(super) fn update_elements(
        &mut self,
        at: Frontend,
        service: &Service,
        change: fn(&mut RefCountedSet, &str),
    ) {
        if service.dsr_backends().is_none() || service.local_backends.is_empty() {
            return;
        }
        let v6 = at.address.is_ipv6();
        let port = format!("{} . {}", at.protocol, at.port);
        let (frontend_kind, key) = if service.node_port {
            (DsrFrontendKind::NodePort, port)
        } else {
            (
                DsrFrontendKind::ServiceIp,
                format!("{} . {port}", at.address),
            )
        };
        let count = service.local_backends.len();
        let chain = lb_chain_name(frontend_kind, v6, count);
        let mut put = |content, element: &str| {
            let set = self.sets.entry(DsrMapName(frontend_kind, content, v6));
            change(set.or_default(), element);
        };
        put(DsrMapKind::Services, &format!("{key} : goto {chain}"));
        for (number, backend) in service.local_backends.iter().enumerate() {
            let backend = format!("{} . {}", backend.ip(), backend.port());
            put(
                DsrMapKind::Backends,
                &format!("{key} . {number} : {backend}"),
            );
        }
        let pick = self.lb_chains.entry((frontend_kind, v6, count));
        pick.or_insert_with(|| {
            let backends = DsrMapName(frontend_kind, DsrMapKind::Backends, v6).text();
            let (ip, key) = (family(v6).0, frontend_kind.key(v6));
            format!("    dnat {ip} to {key} . numgen random mod {count} map @{backends}\n").into()
        });
    }

    /// Adds the DSR maps and load-balancing chains to `table`, or updates them.
    pub(super) fn put_services(&self, table: &mut Table) {
        for ((reached, v6, count), rules) in &self.lb_chains {
            table.add_transient_chain(lb_chain_name(*reached, *v6, *count), rules);
        }
        for v6 in [false, true] {
            self.declare(table, v6);
        }
    }

    /// Adds the fixed DSR chains to `table`, including `direct`, which performs the DNAT.
    ///
    /// Forwarded packets with a source in `cluster` are dropped as spoofed. `tunnel_mtu` is the
    /// largest packet that fits the tunnels between nodes.
    pub(super) fn fill(table: &mut Table, cluster: &[IpNet], tunnel_mtu: u32) {
        let (mut look_up, mut antispoof, mut mss_clamp) = Default::default();
        for v6 in [false, true] {
            append_family_rules(
                v6,
                cluster,
                tunnel_mtu,
                &mut look_up,
                &mut antispoof,
                &mut mss_clamp,
            );
        }
        let (look_up, antispoof, mss_clamp): (String, String, String) =
            (look_up, antispoof, mss_clamp);
        // The IPv4 device's name is a prefix of the IPv6 device's, so one wildcard matches both.
        let [device, _] = DEVICES;
        table.add_chains(&format!(
            "  chain direct {{\n{look_up}  }}\n  \
             chain direct_end {{\n    type filter hook prerouting priority {POST_DNAT_PRIORITY}; policy accept;\n    \
             meta mark {DSR_MARK:#x} meta mark set 0\n    \
             iifname \"{device}*\" goto direct_arrived\n  }}\n  \
             chain direct_arrived {{\n{antispoof}    ct status dnat accept\n    counter drop\n  }}\n  \
             chain direct_sizes {{\n    type filter hook postrouting priority mangle; policy accept;\n{mss_clamp}  }}\n"
        ));
    }

    fn declare(&self, table: &mut Table, v6: bool) {
        for frontend_kind in [DsrFrontendKind::ServiceIp, DsrFrontendKind::NodePort] {
            for content in [DsrMapKind::Services, DsrMapKind::Backends] {
                let name = DsrMapName(frontend_kind, content, v6);
                table.map(name.text(), &name.declaration());
                if let Some(elements) = self.sets.get(&name) {
                    table.set_elements(&name.text(), elements.elements());
                }
            }
        }
    }

    /// Returns the nftables rules that send direct server return (DSR) packets to the chain
    /// `direct`. A DSR packet can arrive just after its Service has lost its backends on this node.
    /// If such a packet is addressed to one of the Service's own IPs, it is load-balanced across
    /// the whole cluster instead.
    pub(super) fn jumps() -> String {
        let devices = devices();
        let mut jumps =
            format!("    meta mark {DSR_MARK:#x} jump direct\n    iifname {devices} jump direct\n");
        for (kind, ip, six) in [("ipv4", "ip", ""), ("ipv6", "ip6", "6")] {
            let _ = writeln!(
                jumps,
                "    iifname {devices} meta nfproto {kind} {ip} daddr != @services_outer_addresses{six} accept"
            );
        }
        jumps
    }
}

/// Appends the nftables rules of one IP family to three strings. `look_up` gets the Service lookup,
/// `antispoof` the rules that drop spoofed sources, and `mss_clamp` the MSS clamping.
fn append_family_rules(
    v6: bool,
    cluster: &[IpNet],
    tunnel_mtu: u32,
    look_up: &mut String,
    antispoof: &mut String,
    mss_clamp: &mut String,
) {
    let (ip, _) = family(v6);
    let (kind, headers) = if v6 { ("ipv6", 60) } else { ("ipv4", 40) };
    for frontend_kind in [DsrFrontendKind::ServiceIp, DsrFrontendKind::NodePort] {
        let services = DsrMapName(frontend_kind, DsrMapKind::Services, v6).text();
        let key = frontend_kind.key(v6);
        let _ = writeln!(look_up, "    meta nfproto {kind} {key} vmap @{services}");
    }
    let nodes = if v6 { "@nodes_ip6" } else { "@nodes_ip" };
    let inside: Vec<String> = (cluster.iter())
        .filter(|it| it.addr().is_ipv6() == v6)
        .map(ToString::to_string)
        .collect();
    let inside = format!("{{ {} }}", inside.join(", "));
    let mut outside = String::new();
    let _ = writeln!(antispoof, "    {ip} saddr {nodes} counter drop");
    if inside != "{  }" {
        let _ = writeln!(antispoof, "    {ip} saddr {inside} counter drop");
        outside = format!("{ip} daddr != {inside} ");
    }
    // A `hostNetwork` backend may advertise a larger MSS than the tunnel allows. This rule never
    // raises the MSS (`nft_exthdr_tcp_set_eval` in Linux `net/netfilter/nft_exthdr.c`).
    let size = tunnel_mtu.saturating_sub(headers);
    let _ = writeln!(
        mss_clamp,
        "    tcp flags & (syn | ack) == syn | ack meta nfproto {kind} {outside}ct direction reply ct status dnat \
         tcp option maxseg size set {size}"
    );
}

fn devices() -> String {
    let [v4, v6] = DEVICES;
    format!("{{ \"{v4}\", \"{v6}\" }}")
}

fn lb_chain_name(frontend_kind: DsrFrontendKind, v6: bool, backends: usize) -> String {
    let six = if v6 { "6" } else { "" };
    format!("direct{}{six}_{backends}", frontend_kind.name_suffix())
}
