//! The reasons for which nftables rules drop packets, apart from a network policy's denial.

macro_rules! rule_drops {
    ($($name:ident $label:literal $meaning:literal;)*) => {
        /// The reason of an nftables rule that drops or rejects packets.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum RuleDrop {
            $(#[doc = $meaning] $name,)*
        }

        impl RuleDrop {
            /// All reasons.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Returns the name in `viaduct drops`, which is also the rule's comment.
            pub const fn label(self) -> &'static str {
                match self {
                    $(Self::$name => $label,)*
                }
            }

            /// Returns the explanation for an operator.
            pub const fn meaning(self) -> &'static str {
                match self {
                    $(Self::$name => $meaning,)*
                }
            }
        }
    };
}

// A check that the eBPF programs make too has the same label there.
rule_drops! {
    Spoofed "spoofed" "A pod's packet to the kernel had a spoofed source MAC or IP address.";
    UnknownVtep "unknown-vtep"
        "A tunnel packet's inner source address does not belong to the node that sent it.";
    TunnelFromPod "tunnel-from-pod" "A pod sent a packet to a node's VXLAN port.";
    Multicast "multicast"
        "A pod sent a packet other than neighbour discovery to a multicast, broadcast or loopback \
         address.";
    NoFallback "no-slow-path"
        "This network has no kernel fallback, and the packet was not for the workers.";
    RouterMessage "router-message" "A pod sent an IPv6 router advertisement or redirect.";
    TunnelMtu "tunnel-mtu"
        "An ICMP error from a pod or from this node would have lowered a tunnel's path MTU.";
    Unencrypted "unencrypted" "Encryption is required, and the packet would have bypassed it.";
    Unshaped "unshaped" "The pod's bandwidth limit could not be applied; see `viaduct status`.";
    ConntrackQuota "conntrack-quota"
        "The conntrack table was nearly full of established flows, and the pod was above its share. \
         Raising `nf_conntrack_max` raises this quota.";
    InvalidState "invalid-state"
        "A policy, a source range or NAT needed the packet's connection, which conntrack did not \
         know. Late packets of closed connections are the usual cause.";
    HiddenSource "hidden-source"
        "Another program's SNAT hid an isolated pod's address before policies saw its packet.";
    NoSnatAddress "no-snat-address"
        "A client needed SNAT to the podCIDR's second or last address, but a pod has it.";
    NoEgressGateway "no-egress-gateway"
        "An egress policy selected the packet, and had no working gateway; see `viaduct status`.";
    WrongEgressIp "wrong-egress-ip"
        "The connection was older than a change of its egress policy, and had another source IP.";
    RulesLoading "rules-loading"
        "The kernel was still loading address or port ranges, just after a start of the agent.";
    NoBackend "no-backend" "The Service has no ready endpoint, or no such port.";
    NoLocalBackend "no-local-backend"
        "The Service's traffic policy is Local, and it has no ready endpoint on this node.";
    UnusedPort "unused-port"
        "A packet for a routed load-balancer IP or an egress IP matched no Service port and no connection.";
    SourceRange "source-range" "The client is outside the Service's `loadBalancerSourceRanges`.";
    DsrUnexpected "dsr-unexpected"
        "A packet for direct server return had a source in the cluster, or no backend on this node.";
    DnsRelay "dns-relay" "An external client's query was addressed to another node's DNS server.";
    DnsDown "dns-down"
        "The agent's DNS server or proxy was down. Its TCP reset was dropped, so the client retries.";
    DnsPortInUse "dns-port-in-use"
        "A proxied DNS query matched an earlier conntrack entry. The proxy retries from another port.";
}

impl RuleDrop {
    /// Returns the reason that has this `label`.
    pub fn from_label(label: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|it| it.label() == label)
    }
}
