//! Reads the nftables counters of dropped packets, including those that network policies deny.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use viaduct_nftables::query::{self, InstalledRule};
use viaduct_nftables::{NftError, RuleDrop, Verdict};
use viaduct_policy::ruleset::HOST_DENY_CHAINS;

/// The verdict maps from a pod's IPv4 address to its policy chain, each with a flag that is `true`
/// for ingress. The names of the IPv6 maps end in `6`.
const DISPATCH_MAPS: [(&str, bool); 6] = [
    ("policies_in", true),
    ("policies_out", false),
    ("replies_in", true),
    ("replies_out", false),
    ("audits_in", true),
    ("audits_out", false),
];

/// The IPs of the pods that each policy chain applies to. A key holds the chain's name, and a flag
/// that is `true` for ingress.
type PodsByChain = BTreeMap<(String, bool), BTreeSet<IpAddr>>;

/// The number of packets that the nftables chain of a network policy has denied since the chain's
/// rules last changed. For audit-only policies, the counter holds the packets that would have been
/// denied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DenyCounter {
    /// The name of the nftables chain. It changes whenever the rules change.
    pub chain: String,
    /// The IPs of the pods that the chain applies to. Empty for the chains of host policies.
    pub pods: BTreeSet<IpAddr>,
    /// Whether the chain filters ingress to the pods, rather than egress from them.
    pub ingress: bool,
    /// Whether the policies are audit-only. If so, the counted packets were forwarded instead of
    /// dropped, and only the first packet of each connection is counted.
    pub audited: bool,
    /// The admin policy and rule that denied the connections, or `None` if they were denied by
    /// default because no rule allowed them.
    pub rule: Option<String>,
    /// The number of packets.
    pub packets: u64,
}

/// The nonzero counters of the nftables rules that drop packets.
#[derive(Debug, Default)]
pub struct DropCounters {
    /// The packets that network policies have denied.
    pub denials: Vec<DenyCounter>,
    /// The packets that all other rules have dropped, by reason and chain.
    pub by_reason: BTreeMap<RuleDrop, BTreeMap<String, u64>>,
}

/// Reads this node's counters. A counter restarts at 0 when the rules of its nftables chain change.
///
/// # Errors
/// Fails if the rules or the maps cannot be read from the kernel.
pub async fn drop_counters() -> Result<DropCounters, NftError> {
    let rules = query::installed_rules().await?;
    let of_host =
        HOST_DENY_CHAINS.map(|(chain, ingress)| ((chain.to_owned(), ingress), BTreeSet::new()));
    let mut chains = PodsByChain::from(of_host);
    for (map, ingress) in DISPATCH_MAPS {
        for map in [map.to_owned(), format!("{map}6")] {
            for (address, verdict) in query::address_verdicts(&map).await? {
                if let Verdict::Jump(chain) = verdict {
                    let pods = chains.entry((chain.to_string(), ingress)).or_default();
                    pods.insert(address);
                }
            }
        }
    }
    Ok(DropCounters {
        denials: attribute_counters(&rules, chains),
        by_reason: sum_by_reason(&rules),
    })
}

/// Sums the nonzero counters of the rules that have a [`RuleDrop`].
fn sum_by_reason(rules: &[InstalledRule]) -> BTreeMap<RuleDrop, BTreeMap<String, u64>> {
    let mut sums = BTreeMap::<_, BTreeMap<_, _>>::new();
    for rule in rules {
        let reason = rule.comment.as_deref().and_then(RuleDrop::from_label);
        if let (Some(reason), Some(packets @ 1..)) = (reason, rule.packets) {
            let chains = sums.entry(reason).or_default();
            *chains.entry(rule.chain.clone()).or_default() += packets;
        }
    }
    sums
}

/// Sums the counters in `rules` by chain and policy rule, and attributes each sum to the pods that
/// the chain applies to.
fn attribute_counters(rules: &[InstalledRule], mut chains: PodsByChain) -> Vec<DenyCounter> {
    let mut counts = BTreeMap::<&str, BTreeMap<Option<&str>, u64>>::new();
    let mut gotos = BTreeSet::<(&str, &str)>::new();
    let is_denial =
        |it: &&InstalledRule| it.comment.as_deref() != Some(RuleDrop::RulesLoading.label());
    for rule in rules.iter().filter(is_denial) {
        if let Some(packets) = rule.packets {
            // A comment without a space names only the direction, not a rule.
            let policy_rule = rule.comment.as_deref().filter(|it| it.contains(' '));
            let counts = counts.entry(rule.chain.as_str()).or_default();
            *counts.entry(policy_rule).or_default() += packets;
        } else if let Some(Verdict::Goto(next)) = &rule.verdict {
            gotos.insert((rule.chain.as_str(), &**next));
        }
    }
    // Admin policy chains `goto` further chains, which apply to the same pods.
    for (chain, next) in gotos {
        for ingress in [true, false] {
            let pods = chains.get(&(chain.to_owned(), ingress)).cloned();
            if let Some(pods) = pods {
                let more = chains.entry((next.to_owned(), ingress)).or_default();
                more.extend(pods);
            }
        }
    }
    let mut all = Vec::new();
    for ((chain, ingress), pods) in chains {
        let counts = counts.get(&*chain).into_iter().flatten();
        let counts = counts.filter(|(_, packets)| **packets > 0);
        all.extend(counts.map(|(rule, packets)| DenyCounter {
            chain: chain.clone(),
            pods: pods.clone(),
            ingress,
            audited: chain.starts_with("audit_"),
            rule: rule.map(str::to_owned),
            packets: *packets,
        }));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denied_packets_are_attributed_to_selected_pods() {
        let rule = |chain: &str, packets, verdict| InstalledRule {
            chain: chain.to_owned(),
            comment: None,
            packets,
            verdict: Some(verdict),
        };
        let commented = |packets, comment: &str| InstalledRule {
            comment: Some(comment.to_owned()),
            ..rule("policy_2", Some(packets), Verdict::Drop)
        };
        let rules = [
            rule("policy_1", None, Verdict::Return),
            rule("policy_1", Some(3), Verdict::Drop),
            rule("policy_2", Some(4), Verdict::Drop),
            commented(6, "ingress rule 1 of admin"),
            commented(1, "ingress"),
            // Not a denial.
            commented(9, RuleDrop::RulesLoading.label()),
            rule("policy_2", None, Verdict::Goto("policy_1".into())),
            rule("policy_3", Some(0), Verdict::Drop),
            rule("audit_1", Some(5), Verdict::Return),
        ];
        let pods = |all: &[&str]| -> BTreeSet<IpAddr> {
            all.iter()
                .map(|it| it.parse().expect("an address"))
                .collect()
        };
        let chains = PodsByChain::from([
            (("policy_1".to_owned(), true), pods(&["10.0.0.1"])),
            (("policy_2".to_owned(), true), pods(&["10.0.0.2"])),
            (("policy_3".to_owned(), false), pods(&["10.0.0.1"])),
            (("audit_1".to_owned(), true), pods(&["10.0.0.1"])),
        ]);
        let denied = |chain: &str, all: &[&str], packets, audited| DenyCounter {
            rule: None,
            chain: chain.to_owned(),
            pods: pods(all),
            ingress: true,
            audited,
            packets,
        };
        let by_rule = DenyCounter {
            rule: Some("ingress rule 1 of admin".to_owned()),
            ..denied("policy_2", &["10.0.0.2"], 6, false)
        };
        assert_eq!(
            attribute_counters(&rules, chains),
            [
                denied("audit_1", &["10.0.0.1"], 5, true),
                denied("policy_1", &["10.0.0.1", "10.0.0.2"], 3, false),
                denied("policy_2", &["10.0.0.2"], 5, false),
                by_rule,
            ]
        );
    }
}
