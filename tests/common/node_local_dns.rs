//! The interface and the netfilter rules that NodeLocal DNSCache (`node-local-dns`) adds to a node.

use super::{Namespace, run_ok};

/// The cache's customary addresses.
pub const NODE_LOCAL_DNS: [&str; 2] = ["169.254.20.10", "fd00:169:254::10"];

impl Namespace {
    /// Gives this node the `addresses`, and exempts their port 53 from conntrack. One of them may be
    /// the ClusterIP of the cluster's DNS. The caller starts a server that is bound to them.
    pub fn add_node_local_dns(&self, addresses: &[&str]) {
        // Not every kernel has dummy interfaces.
        self.run("ip link add nodelocaldns up type bridge");
        for address in addresses {
            let (ip, flags) = if address.contains(':') {
                ("ip6", "nodad")
            } else {
                ("ip", "")
            };
            self.run(&format!(
                "ip address add {address} dev nodelocaldns {flags}"
            ));
            self.notrack(&[
                &format!("{ip} daddr {address} th dport 53"),
                &format!("{ip} saddr {address} th sport 53"),
            ]);
        }
    }

    /// Exempts the received and sent TCP and UDP packets that fit any of `matches` from conntrack.
    pub fn notrack(&self, matches: &[&str]) {
        let rule = |it| format!("meta l4proto {{ tcp, udp }} {it} notrack;");
        let rules = matches.iter().map(rule).collect::<Vec<_>>().concat();
        run_ok(self.command("nft").arg(format!(
            "table inet exempt {{
                chain received {{ type filter hook prerouting priority raw; {rules} }}
                chain sent {{ type filter hook output priority raw; {rules} }}
            }}"
        )));
    }
}
