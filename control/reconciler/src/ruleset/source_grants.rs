//! The nftables rules for the further source prefixes that the operator grants to pods.
//!
//! The prefixes are outside the cluster, so only the kernel forwards their packets, and other pods
//! take them for external clients. The granted pod's own policies apply to them. In the tunnel they
//! are [SNATed](super::source_nat) to an address that is neither a pod's nor a node's identity.

use ipnet::IpNet;
use viaduct_nftables::Field::{Daddr, Iifname, Oifname, Saddr};
use viaduct_nftables::{Chain, Family, Field, Hook, Rule, RuleDrop, Table, Value, priority};
use viaduct_policy::ruleset::PolicyRuleset;

use super::node_sets::node_set;
use super::{DISCOVERY, of_family};
use crate::options::{AgentOptions, InterfaceOptions};

/// Returns disjoint matches for `pod`'s grants in `family`. None needs an interval set: while the
/// kernel loads that, the granted sources would bypass the pod's policies.
fn grants(pod: &InterfaceOptions, family: Family, address: Field) -> Vec<Rule> {
    let prefixes = IpNet::aggregate(&of_family(&pod.granted_sources, family).collect());
    let lists = prefixes.chunks(Rule::MAX_COMPARED_RANGES);
    (lists.map(|list| Rule::new().is_any_of(address, list.iter().copied()))).collect()
}

/// Returns the matches for the grants of `pods` in `family`, each on its pod's interface.
fn matches(
    pods: &[InterfaceOptions],
    family: Family,
    interface: Field,
    address: Field,
) -> Vec<Rule> {
    let rules = pods.iter().flat_map(|pod| {
        let on_interface = || Rule::new().is(interface, Value::interface(&pod.interface));
        (grants(pod, family, address).into_iter()).map(move |it| on_interface().then(&it))
    });
    rules.collect()
}

/// Returns the matches for the packets that `pods` send from their granted prefixes.
pub(super) fn sent(pods: &[InterfaceOptions], family: Family) -> impl Iterator<Item = Rule> {
    matches(pods, family, Iifname, Saddr(family)).into_iter()
}

/// Returns the matches for the packets that are routed to `pods` for their granted prefixes.
pub(super) fn received(pods: &[InterfaceOptions], family: Family) -> impl Iterator<Item = Rule> {
    matches(pods, family, Oifname, Daddr(family)).into_iter()
}

/// Adds the chains that subject granted prefixes to policies and to required encryption.
pub(super) fn fill(
    table: &mut Table,
    options: &AgentOptions,
    overlay: &[Value],
    policies: Option<&PolicyRuleset>,
) {
    let (mut prerouting, mut forward, mut output) = (Vec::new(), Vec::new(), Vec::new());
    let granted = options
        .interfaces
        .iter()
        .filter(|it| !it.granted_sources.is_empty());
    for (index, pod) in granted.enumerate() {
        let mut addresses = pod.addresses.iter();
        let selected = policies.and_then(|all| addresses.find(|it| all.policies.selects(it)));
        let chains = policies.zip(selected).map(|(policies, address)| {
            let names = ["from", "to"].map(|it| format!("granted_{it}_{index}"));
            for (name, chain) in names.iter().zip(policies.chains_for_any_address(*address)) {
                table.add_chain(&**name, chain);
            }
            names
        });
        let pods = std::slice::from_ref(pod);
        for family in Family::ALL {
            // A request that IPVS has load-balanced passes the output hook, without an interface.
            let balanced = grants(pod, family, Saddr(family));
            let both_directions = sent(pods, family).zip(received(pods, family));
            for ((sent, received), balanced) in both_directions.zip(balanced) {
                if options.underlay.requires_encryption() {
                    // Outside the tunnel, only the sources of pods and nodes are encrypted.
                    let plaintext = (Rule::new().in_set(Daddr(family), node_set(family)))
                        .is_none_of(Oifname, overlay.iter().copied())
                        .drop(RuleDrop::Unencrypted);
                    forward.push(sent.clone().then(&plaintext));
                    output.push(balanced.clone().then(&plaintext));
                }
                if let Some([from, to]) = &chains {
                    prerouting.extend([sent.clone().jump(DISCOVERY), sent.jump(&**from)]);
                    output.push(balanced.jump(&**from));
                    forward.push(received.clone().jump(&**to));
                    forward.push(received.then(&PolicyRuleset::release_to_pod()));
                }
            }
        }
    }
    for (name, hook, priority, rules) in [
        // After DNAT, and before the interlock releases the packet.
        (
            "granted_in",
            Hook::Prerouting,
            priority::DSTNAT + 5,
            prerouting,
        ),
        (
            "granted_forward",
            Hook::Forward,
            priority::FORWARD_MARKS + 1,
            forward,
        ),
        ("granted_out", Hook::Output, priority::FILTER, output),
    ] {
        if !rules.is_empty() {
            table.add_chain(name, Chain::filter(hook, priority, rules));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[test]
    fn many_grants_need_no_interval_set() {
        let mut pods = testing::options().interfaces;
        let prefix = |it| format!("198.18.{}.0/24", 2 * it).parse().unwrap();
        pods[0].granted_sources = (0..20).map(prefix).collect();
        let rules: Vec<_> = sent(&pods, Family::V4).collect();
        assert_eq!(rules.len(), 3);
        assert!(!rules.iter().any(|it| it.needs_intervals(|_| false)));
    }
}
