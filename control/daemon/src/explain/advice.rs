//! Advice for operators on each drop reason.

/// Returns advice for operators about a packet drop. `reason` is the name of the drop reason, as
/// `viaduct drops` shows it. Returns `None` if the reason does not depend on the individual packet.
pub(super) fn advice(reason: &str) -> Option<&'static str> {
    Some(match reason {
        "spoofed-source" | "spoofed" => {
            "A pod may send only from its own addresses; `viaduct interfaces` lists them. A VPN or \
             virtual machines inside the pod must be masqueraded, or their addresses must be \
             assigned to the pod (viaduct pod add --address)."
        }
        "spoofed-mac" => {
            "A pod may send only from its interface's MAC. The agent picks up a changed MAC \
             within seconds. Anything bridged behind the interface must be routed instead."
        }
        "foreign-mac" => {
            "The pod's gateway has the MAC of the host end of its veth pair: check `ip neigh` in \
             the pod, and remove any permanent entry with a different MAC."
        }
        "vlan-tagged" => "Remove the VLAN device inside the pod: the overlay has no VLANs.",
        "not-ip" | "no-slow-path" => {
            "Only IPv4 and IPv6 are forwarded between the pods of this network."
        }
        "malformed" | "bad-option" | "source-route" => {
            "Check the program that sends these packets: routers need not forward them."
        }
        "no-key" => {
            "Give the other node [encryption] (chart value encryption.enabled); `viaduct peers` \
             shows which nodes have a key."
        }
        "no-egress-gateway" => {
            "Check that the policy is valid, and that its `nodeSelector` matches a reachable node \
             with an egress IP of this family. `viaduct status` reports the cause."
        }
        "multicast" => {
            "Applications must use unicast, and can find their peers through cluster DNS."
        }
        "tunnel-from-pod" => {
            "Pods may not reach the nodes' VXLAN port; use another UDP port for the pod's own \
             tunnel."
        }
        "no-route" => {
            "Check that the pod exists. `viaduct routes ADDRESS` shows which nodes claim the address \
             and what was rejected. `viaduct peers` shows whether a node is missing."
        }
        "next-hop-unresolved" => {
            "On this node, `ip route get` with the other node's address shows the route, and `ip \
             neigh` whether the next hop responds."
        }
        "hop-limit-exceeded" => {
            "This is normal for traceroute. Otherwise there is a routing loop: `traceroute` from \
             the pod shows where."
        }
        "too-big" => {
            "Set the pod interface's MTU to `pod_mtu` of `viaduct status -o json`, and check that \
             nothing on the path to the sender drops ICMP errors."
        }
        "bad-outer" | "bad-outer-checksum" => {
            "Check the other node: its VXLAN device must use neither group policies (gbp) nor \
             gpe, and nothing on the path may modify packets."
        }
        "unknown-vni" => "Both nodes need the same `vni` and `port` for the network.",
        "wrong-vtep-mac" => {
            "The other node uses a MAC for this node that differs from `vtep_mac`: check its \
             route to this node (`viaduct routes` there), or flannel's annotation."
        }
        "unknown-vtep" => {
            "This node has no route to the source address via the sending node: compare `viaduct \
             routes` with the source address."
        }
        "not-local" => {
            "The other node routes the pod's address to this node: check its route (`viaduct \
             routes` there), and whether the pod has moved."
        }
        "congestion-marked" => {
            "A router on the underlay sets congestion marks on packets that are not ECN-capable: \
             it is misconfigured (RFC 3168)."
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use viaduct_router::DropReason;

    #[test]
    fn every_per_packet_drop_reason_has_advice() {
        // These reasons depend on load or on the agent's state, not on the packet.
        let others = [
            "rate-from-pod",
            "rate-to-pod",
            "no-headroom",
            "unknown-port",
            "exception-overload",
            "no-frame",
            "handoff-full",
            "late",
            "punt-failed",
            "tx-ring-full",
            "memif-ring-full",
            "memif-bad-descriptor",
        ];
        for reason in DropReason::ALL {
            let name = reason.label();
            assert_eq!(advice(name).is_none(), others.contains(&name), "{name}");
        }
    }
}
