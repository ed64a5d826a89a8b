//! Reads the nftables counters that count the packets denied by network policies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde_json::Value;
use viaduct_nftables::{Nft, NftError, TABLE};

/// The number of packets that the nftables chain of a network policy has denied since the chain's
/// rules last changed. For audit-only policies, the counter holds the packets that would have been
/// denied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DenyCounter {
    /// The name of the nftables chain. It changes whenever the rules change.
    pub chain: String,
    /// The IPs of the pods that the chain applies to.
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

/// Returns this node's nonzero counters of packets that network policies have denied. A counter
/// restarts at 0 when the rules of its nftables chain change.
///
/// # Errors
/// Fails if `nft` cannot list the rules or the maps.
pub async fn deny_counters() -> Result<Vec<DenyCounter>, String> {
    let nft = Nft::default();
    let read = async {
        let rules = nft.ruleset_of("inet").await?;
        let mut maps = Vec::new();
        for (map, ingress) in [
            ("policies_in", true),
            ("policies_out", false),
            ("turned_in", true),
            ("turned_out", false),
            ("audits_in", true),
            ("audits_out", false),
        ] {
            for six in ["", "6"] {
                maps.push((nft.map(&format!("{map}{six}")).await?, ingress));
            }
        }
        Ok::<_, NftError>((rules, maps))
    };
    let (rules, maps) = read.await.map_err(|error| error.to_string())?;
    let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap_or_default();
    let maps: Vec<_> = maps.iter().map(|(text, it)| (parse(text), *it)).collect();
    Ok(parse_counters(&parse(&rules), &maps))
}

/// Extracts the deny counters from `rules`, an nftables listing in JSON. Each element of `maps`
/// holds a verdict map from pod IP to chain, and a flag that is `true` if the map is for ingress.
fn parse_counters(rules: &Value, maps: &[(Value, bool)]) -> Vec<DenyCounter> {
    let mut chains = BTreeMap::<(String, bool), BTreeSet<IpAddr>>::new();
    for (map, ingress) in maps {
        for element in objects(map, "map").flat_map(|it| list(&it["elem"])) {
            let address = element[0].as_str().and_then(|it| it.parse().ok());
            let chain = element[1]["jump"]["target"].as_str();
            if let Some((address, chain)) = address.zip(chain) {
                let pods = chains.entry((chain.to_owned(), *ingress)).or_default();
                pods.insert(address);
            }
        }
    }
    let mut counts = BTreeMap::<&str, BTreeMap<Option<&str>, u64>>::new();
    let mut gotos = BTreeSet::new();
    let rules = objects(rules, "rule").filter(|rule| rule["table"] == TABLE);
    for rule in rules {
        let chain = rule["chain"].as_str().unwrap_or_default();
        let statement = |what: &str| list(&rule["expr"]).find_map(|it| it.get(what));
        if let Some(counter) = statement("counter") {
            let packets = counter["packets"].as_u64();
            // A comment without a space names only the direction, not a rule.
            let by = rule["comment"].as_str().filter(|it| it.contains(' '));
            let counts = counts.entry(chain).or_default();
            *counts.entry(by).or_default() += packets.unwrap_or(0);
        } else if let Some(next) = statement("goto").and_then(|it| it["target"].as_str()) {
            gotos.insert((chain, next));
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

fn objects<'a>(listing: &'a Value, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    list(&listing["nftables"]).filter_map(move |it| it.get(kind))
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn denied_packets_are_attributed_to_selected_pods() {
        let rule = |table: &str, chain: &str, expr: Value| json!({ "rule": { "table": table, "chain": chain, "expr": expr } });
        let drop = |packets: u64| json!([{ "match": {} }, { "counter": { "packets": packets, "bytes": 1 } }, { "drop": null }]);
        let rules = json!({ "nftables": [
            { "metainfo": {} },
            rule("viaduct", "policy_1", json!([{ "return": null }])),
            rule("viaduct", "policy_1", drop(3)),
            rule("viaduct", "policy_2", drop(4)),
            json!({ "rule": { "table": "viaduct", "chain": "policy_2", "expr": drop(6), "comment": "ingress rule 1 of admin" } }),
            json!({ "rule": { "table": "viaduct", "chain": "policy_2", "expr": drop(1), "comment": "ingress" } }),
            rule("viaduct", "policy_2", json!([{ "goto": { "target": "policy_1" } }])),
            rule("viaduct", "policy_3", drop(0)),
            rule("viaduct", "audit_1", json!([{ "counter": { "packets": 5 } }, { "return": null }])),
            rule("other", "policy_1", drop(99)),
        ]});
        let map =
            |elements: Value| json!({ "nftables": [{ "map": { "name": "x", "elem": elements } }] });
        let to = |chain: &str| json!({ "jump": { "target": chain } });
        let maps = [
            (
                map(json!([
                    ["10.0.0.1", to("policy_1")],
                    ["10.0.0.2", to("policy_2")]
                ])),
                true,
            ),
            (map(json!([["10.0.0.1", to("policy_3")]])), false),
            (map(json!([["10.0.0.1", to("audit_1")]])), true),
            (json!({}), true),
        ];
        let pods = |all: &[&str]| {
            all.iter()
                .map(|it| it.parse().expect("an address"))
                .collect()
        };
        let refused = |chain: &str, all: &[&str], packets, audited| DenyCounter {
            rule: None,
            chain: chain.to_owned(),
            pods: pods(all),
            ingress: true,
            audited,
            packets,
        };
        let by_rule = DenyCounter {
            rule: Some("ingress rule 1 of admin".to_owned()),
            ..refused("policy_2", &["10.0.0.2"], 6, false)
        };
        assert_eq!(
            parse_counters(&rules, &maps),
            [
                refused("audit_1", &["10.0.0.1"], 5, true),
                refused("policy_1", &["10.0.0.1", "10.0.0.2"], 3, false),
                refused("policy_2", &["10.0.0.2"], 5, false),
                by_rule,
            ]
        );
    }
}
