//! The nftables rules for the further source prefixes that the operator grants to pods.
//!
//! The prefixes are outside the cluster, so only the kernel forwards their packets, and other pods
//! take them for external clients. The granted pod's own policies apply to them. In the tunnel they
//! are SNATed to the gateway address, which is neither a pod's nor a node's identity.

use viaduct_nftables::Field::{Daddr, Iifname, Oifname, Saddr};
use viaduct_nftables::{Chain, Family, Field, Hook, Rule, RuleDrop, Table, Value, priority};
use viaduct_policy::ruleset::PolicyRuleset;

use super::node_sets::node_set;
use super::{DISCOVERY, of_family};
use crate::options::{AgentOptions, PortOptions};

/// Returns one match for each of `pods` that has a grant in `family`.
fn matches(pods: &[PortOptions], family: Family, interface: Field, address: Field) -> Vec<Rule> {
    let granted = pods
        .iter()
        .filter(|it| of_family(&it.granted_sources, family).next().is_some());
    let rule = |pod: &PortOptions| {
        (Rule::new().is(interface, Value::interface(&pod.interface)))
            .is_any_of(address, of_family(&pod.granted_sources, family))
    };
    granted.map(rule).collect()
}

/// Returns the matches for the packets that `pods` send from their granted prefixes.
pub(super) fn sent(pods: &[PortOptions], family: Family) -> impl Iterator<Item = Rule> {
    matches(pods, family, Iifname, Saddr(family)).into_iter()
}

/// Returns the matches for the packets that are routed to `pods` for their granted prefixes.
pub(super) fn received(pods: &[PortOptions], family: Family) -> impl Iterator<Item = Rule> {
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
        .ports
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
            for (sent, received) in sent(pods, family).zip(received(pods, family)) {
                // A request that IPVS has load-balanced passes the output hook, without an interface.
                let balanced =
                    Rule::new().is_any_of(Saddr(family), of_family(&pod.granted_sources, family));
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
