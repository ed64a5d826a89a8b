//! The nftables rules for source NAT.
//!
//! - Packets that enter the tunnel with a source outside the cluster, and DNATed pod-to-pod packets
//!   (Service or `hostPort`), are SNATed to the node's overlay address. The reply then returns to
//!   this node's kernel, which can reverse the NAT, rather than to a worker. Local pods' packets
//!   keep their source if eBPF programs track the connection ([`nat_tracking`]).
//! - With Cilium's policies, sources that are not the host's get the [`gateway_address`] instead.
//! - Granted sources get an address that no external client shares: the [`last_address`] with
//!   Cilium's policies, and otherwise the gateway address.
//! - That SNAT runs before other source NAT, such as kube-proxy's at `srcnat`. At equal priority
//!   the kernel runs the newest chain first, and a reply to the node's underlay IP would bypass the
//!   tunnel.
//! - The SNAT of a DNATed connection picks a random source port, as in kube-proxy. Two clients with
//!   the same port could otherwise race for one conntrack tuple, and one would lose its packet.
//! - Masqueraded pod traffic that leaves the cluster keeps its source port if possible, which NAT
//!   traversal (STUN) relies on.
//! - With encryption, packets for other nodes are SNATed to the VTEP address instead of being
//!   masqueraded. The kernel could pick another address, which WireGuard peers would reject.

use std::net::IpAddr;

use ipnet::IpNet;
use viaduct_fib::FAST_PATH_SNAT_PORTS;
use viaduct_ir::{gateway_address, last_address};
use viaduct_nftables::Field::{
    CtDaddr, CtStatus, Daddr, Iifname, L4Proto, Mark, Oifname, Saddr, SaddrType, Sport,
};
use viaduct_nftables::{
    Chain, Direction, Family, Hook, Rule, RuleDrop, SourcePort, Table, Value, priority,
};
use viaduct_services::ruleset::dnat_matches;

use super::node_sets::node_set;
use super::{LOOPBACK, antispoof, nat_tracking, of_family, source_grants};
use crate::options::{InterfaceOptions, NetworkOptions, UnderlayAddresses};

/// The mark bit with which kube-proxy requests masquerading (`--iptables-masquerade-bit`).
const KUBE_PROXY_MASQUERADE_BIT: u32 = 1 << 14;

/// The inputs of the source NAT rules.
pub(super) struct SourceNat<'a> {
    pub(super) network: &'a NetworkOptions,
    pub(super) pods: &'a [InterfaceOptions],
    /// The names of the VXLAN devices.
    pub(super) overlay: &'a [Value],
    /// The name of the underlay interface.
    pub(super) underlay: Value,
    /// This node's VTEP addresses, if it encrypts.
    pub(super) encrypted_vteps: Option<UnderlayAddresses>,
    /// Whether the agent implements Services.
    pub(super) has_services: bool,
    /// Whether the fast path SNATs connections too, with [`FAST_PATH_SNAT_PORTS`].
    pub(super) fast_node_ports: bool,
}

impl SourceNat<'_> {
    /// Adds the source NAT chains to `table`. If `masquerade` is `Some`, pod traffic that leaves
    /// the cluster is masqueraded, except to the listed prefixes.
    pub(super) fn fill(&self, table: &mut Table, masquerade: Option<&[IpNet]>) {
        let own_addresses = || self.network.own_addresses();
        let snat = own_addresses().flat_map(|own| self.snat_rules(own));
        let snat = own_addresses().map(|own| self.skip_egress(own)).chain(snat);
        table.add_chain(
            "translated",
            Chain::nat(Hook::Postrouting, priority::SRCNAT - 5, snat),
        );
        let egress = own_addresses().flat_map(|own| {
            let leaving = masquerade.map(|exempt| self.leaves_cluster(Family::of(own), exempt));
            (leaving.into_iter())
                .flat_map(move |it| self.masquerade(it, own, SourcePort::Preserved))
        });
        let to_granted =
            own_addresses().flat_map(|own| source_grants::received(self.pods, Family::of(own)));
        let egress = to_granted.map(Rule::accept).chain(egress);
        table.add_chain(
            "outside",
            Chain::nat(Hook::Postrouting, priority::SRCNAT, egress),
        );
    }

    /// Adds the chain for other nodes' pods that reach a NodePort [through the
    /// tunnel](super::pod_to_node). A remote backend would take the overlay address for this node.
    pub(super) fn fill_relayed(&self, table: &mut Table) {
        let rules = self.network.own_addresses().flat_map(|own| {
            let family = Family::of(own);
            let relayed = Rule::new()
                .is_any_of(Iifname, self.overlay.iter().copied())
                .is_any_of(Oifname, self.overlay.iter().copied())
                .is_none_of(
                    CtDaddr(Direction::Original, family),
                    of_family(&self.network.cluster_prefixes, family),
                );
            self.snat_to_gateway(relayed, own)
        });
        table.add_chain(
            "to_nodes_relayed",
            Chain::nat(Hook::Postrouting, priority::SRCNAT - 8, rules),
        );
    }

    /// Returns the shortcut for flows to outside, which match none of [`Self::snat_rules`].
    fn skip_egress(&self, own: IpAddr) -> Rule {
        let family = Family::of(own);
        Rule::new()
            .is_not(CtStatus.masked(Value::DNAT), Value::DNAT)
            .is_none_of(
                Daddr(family),
                of_family(&self.network.cluster_prefixes, family),
            )
            .is_none_of(Oifname, self.overlay.iter().copied())
            .accept()
    }

    /// Returns the rules that bring replies back to this node, for the family of its overlay
    /// address `own`.
    fn snat_rules(&self, own: IpAddr) -> Vec<Rule> {
        let family = Family::of(own);
        let cluster = || of_family(&self.network.cluster_prefixes, family);
        let dnated = || Rule::new().has_flag(CtStatus, Value::DNAT);
        let into_tunnel = Rule::new()
            .is_any_of(Oifname, self.overlay.iter().copied())
            .is_none_of(Saddr(family), cluster());
        let between_pods = dnated()
            .is_any_of(Saddr(family), cluster())
            .is_any_of(Daddr(family), cluster());
        let mut rules = Vec::new();
        let granted = self
            .pods
            .iter()
            .flat_map(|it| of_family(&it.granted_sources, family));
        let external = if self.network.snat_to_gateway {
            let last = last_address(&self.network.pod_prefixes, own.is_ipv6());
            for granted in source_grants::sent(self.pods, family) {
                rules.extend(self.snat_if_free(granted.then(&into_tunnel), last));
            }
            into_tunnel.clone()
        } else {
            into_tunnel.clone().is_any_of(Saddr(family), granted)
        };
        rules.extend(self.snat_to_gateway(external.is_not(SaddrType, Value::LOCAL), own));
        rules.extend(self.snat(dnated().then(&into_tunnel), own, SourcePort::Random));
        rules.extend(self.snat(into_tunnel, own, SourcePort::Preserved));
        rules.push(dnated().then(&self.keep_pod_source(family)));
        rules.extend(self.snat(between_pods, own, SourcePort::Random));
        if self.fast_node_ports {
            // The host's own sockets need no SNAT, unless they are bound to such a port.
            let from_host = Rule::new()
                .is_any_of(Oifname, self.overlay.iter().copied())
                .is(Saddr(family), own)
                .is_below(Sport, FAST_PATH_SNAT_PORTS.end);
            rules.push(snat_above_fast_path(&from_host, own, SourcePort::Preserved));
        }
        if self.has_services {
            // Masquerade if the backend is another node's host. It would otherwise reply directly
            // to the client, or see its own address as the source.
            for to_service in dnat_matches(family) {
                let to_host = to_service
                    .is(Oifname, self.underlay)
                    .is_none_of(Daddr(family), cluster());
                rules.extend(self.masquerade(to_host, own, SourcePort::Random));
            }
        } else {
            for request in nat_tracking::ipvs_requests(self.network, own) {
                rules.push(request.clone().then(&self.keep_pod_source(family)));
                let from_pod = request.is_any_of(Saddr(family), cluster());
                rules.extend(self.snat(from_pod, own, SourcePort::Random));
            }
            let marked = dnated().is_not(Mark.masked(KUBE_PROXY_MASQUERADE_BIT), 0_u32);
            rules.extend(self.snat_to_vtep(&marked, own, SourcePort::Random));
        }
        if family == Family::V4 {
            // A pod cannot reply to 127.0.0.1, so SNAT `hostPort` connections from loopback.
            rules.push(
                dnated()
                    .is(Saddr(family), LOOPBACK)
                    .is_not(Oifname, Value::interface("lo"))
                    .snat(own, SourcePort::Preserved),
            );
        }
        rules
    }

    /// Returns the rules that SNAT the packets of `matches` to the gateway in the family of `own`.
    fn snat_to_gateway(&self, matches: Rule, own: IpAddr) -> Vec<Rule> {
        let gateway = gateway_address(&self.network.pod_prefixes, own.is_ipv6());
        self.snat_if_free(matches, gateway)
    }

    /// Returns the rules that SNAT the packets of `matches` to `address`, unless a pod has it.
    fn snat_if_free(&self, matches: Rule, address: Option<IpAddr>) -> Vec<Rule> {
        let mut pods = self.pods.iter().filter(|it| it.network == 0);
        match address {
            Some(to) if !pods.any(|it| it.addresses.contains(&to)) => {
                self.snat(matches, to, SourcePort::Random).collect()
            }
            // The client would pass for this node or for a pod.
            _ => vec![matches.drop(RuleDrop::NoSnatAddress)],
        }
    }

    /// Returns the rules that SNAT the packets of `matches` to this node's address `own`.
    fn snat(&self, matches: Rule, own: IpAddr, port: SourcePort) -> impl Iterator<Item = Rule> {
        let tcp = (self.fast_node_ports).then(|| snat_above_fast_path(&matches, own, port));
        // Replies to the VXLAN port would be dropped as tunnel packets. Above a high port, too few
        // others would remain.
        let vxlan_port = self.network.udp_port;
        let udp = (port == SourcePort::Random && FAST_PATH_SNAT_PORTS.contains(&vxlan_port))
            .then(|| snat_from(Value::UDP, vxlan_port + 1, &matches, own, port));
        tcp.into_iter().chain(udp).chain([matches.snat(own, port)])
    }

    /// Returns the rules that masquerade the packets of `matches`, in the family of `own`.
    fn masquerade(
        &self,
        matches: Rule,
        own: IpAddr,
        port: SourcePort,
    ) -> impl Iterator<Item = Rule> {
        let to_node = self.snat_to_vtep(&matches, own, port);
        to_node.into_iter().chain([matches.masquerade(port)])
    }

    /// Returns the rule that SNATs the packets of `matches` to the VTEP address in the family of
    /// `own`, if they will be encrypted.
    fn snat_to_vtep(&self, matches: &Rule, own: IpAddr, port: SourcePort) -> Option<Rule> {
        let (vtep, family) = (self.encrypted_vteps?.same_family_as(own)?, Family::of(own));
        let to_node = Rule::new()
            .is(Oifname, self.underlay)
            .in_set(Daddr(family), node_set(family));
        Some(to_node.then(matches).snat(vtep, port))
    }

    /// Returns the rule that skips SNAT for connections that the eBPF programs track, except for
    /// hairpin traffic and packets that kube-proxy marked for masquerading.
    fn keep_pod_source(&self, family: Family) -> Rule {
        let rule = nat_tracking::tracked_request(self.network, family)
            .not_in_set([Oifname, Saddr(family)], antispoof::pod_set(family));
        // When the agent implements Services, it owns the marks, and kube-proxy's bit has no
        // meaning.
        if self.has_services {
            rule.accept()
        } else {
            rule.is(Mark.masked(KUBE_PROXY_MASQUERADE_BIT), 0_u32)
                .accept()
        }
    }

    /// Returns a rule that matches pod traffic to destinations outside the cluster and outside
    /// `exempt`.
    fn leaves_cluster(&self, family: Family, exempt: &[IpNet]) -> Rule {
        let cluster = of_family(&self.network.cluster_prefixes, family);
        Rule::new()
            .is_any_of(Saddr(family), of_family(&self.network.pod_prefixes, family))
            .is_none_of(Daddr(family), cluster.chain(of_family(exempt, family)))
            .is_none_of(Oifname, self.overlay.iter().copied())
    }
}

/// Returns the rule that SNATs TCP to a port that the fast path does not use.
fn snat_above_fast_path(matches: &Rule, own: IpAddr, port: SourcePort) -> Rule {
    snat_from(Value::TCP, FAST_PATH_SNAT_PORTS.end, matches, own, port)
}

/// Returns the rule that SNATs a protocol to the ports from `first` on. The kernel maps privileged
/// ports to other privileged ports, so they need no such rule.
fn snat_from(protocol: Value, first: u16, matches: &Rule, own: IpAddr, port: SourcePort) -> Rule {
    Rule::new()
        .is(L4Proto, protocol)
        .is_at_least(Sport, FAST_PATH_SNAT_PORTS.start)
        .then(matches)
        .snat_from_port(own, port, first)
}
