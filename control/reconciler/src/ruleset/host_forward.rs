//! Marks pod traffic while it passes other programs' forward chains, so that one rule there can
//! accept it ([`viaduct_nftables::host_forward`]).

use viaduct_nftables::Field::{CtDirection, CtStatus, Daddr, Iifname, Mark, Saddr};
use viaduct_nftables::{Chain, Family, Hook, Rule, Table, Value, priority};
use viaduct_services::ruleset::frontend_dnat_matches;

use super::{OWN_INTERFACE_PREFIX, antispoof, of_family, source_grants};
use crate::options::{InterfaceOptions, NetworkOptions};

/// The mark bit. No other mark of Viaduct has it, and neither do those of kube-proxy, the CNI
/// plugins, Istio or Tailscale.
pub(crate) const MARK_BIT: u32 = 1 << 24;
/// The priority at which the bit is cleared, because the eBPF programs compare whole marks.
const AFTER_FIREWALLS: i32 = priority::FILTER + 1000;

/// Marks packets from a pod's or Viaduct's interface, replies to pods, and connections that are
/// DNATed to a pod or to a Service's backend.
pub(super) fn fill(
    table: &mut Table,
    network: &NetworkOptions,
    pods: &[InterfaceOptions],
    overlay: &[Value],
    has_services: bool,
) {
    let mut matches = vec![
        Rule::new().is_any_of(Iifname, overlay.iter().copied()),
        Rule::new().is(Iifname, Value::interface_prefix(OWN_INTERFACE_PREFIX)),
    ];
    for family in network.own_addresses().map(Family::of) {
        let to_pod =
            Rule::new().is_any_of(Daddr(family), of_family(&network.cluster_prefixes, family));
        matches.extend([
            Rule::new().in_set([Iifname, Saddr(family)], antispoof::pod_set(family)),
            to_pod.clone().is(CtDirection, Value::REPLY),
            to_pod.has_flag(CtStatus, Value::DNAT),
        ]);
        matches.extend(source_grants::sent(pods, family));
        let to_granted = source_grants::received(pods, family);
        matches.extend(to_granted.map(|it| it.is(CtDirection, Value::REPLY)));
        matches.extend(
            frontend_dnat_matches(family)
                .into_iter()
                .filter(|_| has_services),
        );
    }
    for (name, priority, mark) in [
        (
            "host_forward_mark",
            priority::HOST_FORWARD,
            Mark.with_bits(MARK_BIT),
        ),
        (
            "host_forward_unmark",
            AFTER_FIREWALLS,
            Mark.masked(!MARK_BIT),
        ),
    ] {
        let rules = matches
            .iter()
            .map(|it| it.clone().set(Mark, mark.clone()).accept());
        table.add_chain(name, Chain::filter(Hook::Forward, priority, rules));
    }
}
