//! The Services as kube-proxy's nftables mode programs them: DNAT to a random backend, and
//! masquerading for all but a pod's connection to a ClusterIP.

use super::model::{Family, OPEN_PORT, SERVICE_PORT, SPECIAL_PODS, Service};
use crate::common::KUBE_DNS;

/// Returns a script that creates or updates the rules.
pub(super) fn ruleset(is_replaced: bool) -> String {
    Family::BOTH.map(|it| table(it, is_replaced)).concat()
}

fn table(family: Family, is_replaced: bool) -> String {
    let (ip, pods) = match family {
        Family::V4 => ("ip", "10.244.0.0/16"),
        Family::V6 => ("ip6", "fd00:10:244::/48"),
    };
    let mark = "meta mark set meta mark | 0x4000";
    let (dns, [first, second]) = (
        KUBE_DNS[family as usize],
        SPECIAL_PODS.map(|it| family.pod(it)),
    );
    let mut rules = vec![format!(
        "{ip} daddr {dns} dnat to numgen random mod 2 map {{ 0 : {first}, 1 : {second} }}"
    )];
    for (service, offset) in Service::ALL.into_iter().flat_map(|it| [(it, 0), (it, 1)]) {
        let backends = service.backends(is_replaced).iter().enumerate();
        let slots = backends.map(|(slot, pod)| format!("{slot} : {}", family.pod(pod)));
        let slots: Vec<_> = slots.collect();
        let (count, slots, port) = (slots.len(), slots.join(", "), OPEN_PORT + offset);
        let dnat = format!("dnat to numgen random mod {count} map {{ {slots} }} : {port}");
        let to_port = |port: u16| format!("meta l4proto {{ tcp, udp }} th dport {}", port + offset);
        let to = |address| format!("{ip} daddr {address} {}", to_port(SERVICE_PORT));
        rules.extend([
            format!(
                "{} {ip} saddr != {pods} {mark}",
                to(service.cluster_ip(family))
            ),
            format!("{} {dnat}", to(service.cluster_ip(family))),
            format!("{} {mark} {dnat}", to(service.load_balancer_ip(family))),
            format!(
                "fib daddr type local {} {mark} {dnat}",
                to_port(service.node_port())
            ),
        ]);
    }
    let rules = rules.join("\n");
    format!(
        "add table {ip} kube-proxy
        flush table {ip} kube-proxy
        table {ip} kube-proxy {{
            chain services {{
                {rules}
            }}
            chain prerouting {{ type nat hook prerouting priority -100; jump services; }}
            chain output {{ type nat hook output priority -100; jump services; }}
            chain forward {{ type filter hook forward priority -110; ct state invalid drop; }}
            chain postrouting {{
                type nat hook postrouting priority 100
                meta mark & 0x4000 != 0 meta mark set meta mark ^ 0x4000 masquerade
            }}
        }}\n"
    )
}
