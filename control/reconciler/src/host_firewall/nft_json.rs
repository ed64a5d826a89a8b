//! Parses the supported subset of `nft -j -t list ruleset` output (libnftables-json(5)).

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::Deserialize;
use serde_json::Value as Json;
use viaduct_nftables::host_forward::COMMENT;

use super::model::{
    HostAction, HostChain, HostFirewallRule, HostMatch, HostTable, MatchField, MatchValue,
    NetfilterHook, protocol_number,
};

#[derive(Deserialize)]
struct JsonRuleset {
    nftables: Vec<JsonItem>,
}

/// One object of the JSON ruleset. Only chains and rules are read. Tables, sets and counters are
/// ignored.
#[derive(Deserialize)]
struct JsonItem {
    chain: Option<ChainItem>,
    rule: Option<RuleItem>,
}

#[derive(Deserialize)]
struct ChainItem {
    family: String,
    table: String,
    name: String,
    hook: Option<String>,
    policy: Option<String>,
    dev: Option<Json>,
    r#type: Option<String>,
}

#[derive(Deserialize)]
struct RuleItem {
    family: String,
    table: String,
    chain: String,
    #[serde(default)]
    expr: Vec<Json>,
    comment: Option<String>,
}

/// Parses all tables except the one named `own`.
pub(super) fn parse_tables(text: &str, own: &str) -> Result<Vec<HostTable>, serde_json::Error> {
    let ruleset: JsonRuleset = serde_json::from_str(text)?;
    let mut tables: BTreeMap<(String, String), HostTable> = BTreeMap::new();
    for item in ruleset.nftables {
        if let Some(chain) = item.chain.filter(|chain| chain.table != own) {
            let key = (chain.family.clone(), chain.table.clone());
            let table = tables.entry(key).or_insert_with(|| HostTable {
                name: format!("{} {}", chain.family, chain.table),
                families: families(&chain.family),
                chains: BTreeMap::new(),
            });
            let hook = chain.hook.as_deref().and_then(hook);
            let drops = chain.policy.as_deref() == Some("drop");
            let made = HostChain {
                hook: hook.map(|hook| (hook, drops)),
                is_nat: chain.r#type.as_deref() == Some("nat"),
                device: chain.dev.as_ref().and_then(Json::as_str).map(Into::into),
                rules: Vec::new(),
            };
            table.chains.insert(chain.name, made);
        }
        if let Some(of) = item.rule.filter(|rule| rule.table != own) {
            let table = tables.get_mut(&(of.family, of.table));
            if let Some(chain) = table.and_then(|table| table.chains.get_mut(&of.chain)) {
                if of.comment.as_deref() == Some(COMMENT) {
                    chain.rules.push(HostFirewallRule::accept_marked());
                } else {
                    parse_rule(&mut chain.rules, &of.expr);
                }
            }
        }
    }
    Ok(tables.into_values().collect())
}

fn families(family: &str) -> [bool; 2] {
    match family {
        "ip" => [true, false],
        "ip6" => [false, true],
        "inet" | "netdev" => [true, true],
        // The packets of interest do not traverse the bridge and ARP families.
        _ => [false, false],
    }
}

fn hook(name: &str) -> Option<NetfilterHook> {
    Some(match name {
        "ingress" => NetfilterHook::Ingress,
        "prerouting" => NetfilterHook::Prerouting,
        "input" => NetfilterHook::Input,
        "forward" => NetfilterHook::Forward,
        "output" => NetfilterHook::Output,
        "postrouting" => NetfilterHook::Postrouting,
        _ => return None,
    })
}

/// Parses the statements of an nftables rule and appends the parsed rule to `all`. If the rule uses
/// a verdict map, one rule is appended for each element of the map.
fn parse_rule(all: &mut Vec<HostFirewallRule>, parts: &[Json]) {
    let mut matches = Vec::new();
    let mut rest = parts.iter().peekable();
    while let Some(part) = rest.next() {
        let Some((name, body)) = part.as_object().and_then(|part| part.iter().next()) else {
            continue;
        };
        match name.as_str() {
            "match" => matches.extend(parse_match(body)),
            "vmap" => return verdict_map(all, &matches, body),
            "counter" | "log" | "notrack" | "mangle" | "meter" | "comment" => {}
            // An iptables extension is a target in the last position, and a match elsewhere.
            "xt" if rest.peek().is_none() => {
                return all.push(HostFirewallRule {
                    matches,
                    action: xt_target(body),
                });
            }
            _ => match action(name, body) {
                Some(action) => return all.push(HostFirewallRule { matches, action }),
                None => matches.push(HostMatch::Unknown),
            },
        }
    }
}

fn xt_target(body: &Json) -> HostAction {
    match body["name"].as_str() {
        Some("REJECT" | "DROP") => HostAction::Drop,
        Some("NFQUEUE" | "QUEUE") | None => HostAction::Unknown,
        // Marks, logging and NAT do not drop the packet.
        Some(_) => HostAction::Continue,
    }
}

fn action(name: &str, body: &Json) -> Option<HostAction> {
    let target = || body["target"].as_str().unwrap_or_default().to_owned();
    Some(match name {
        "accept" => HostAction::Accept,
        "drop" | "reject" => HostAction::Drop,
        "return" => HostAction::Return,
        "jump" => HostAction::Jump(target()),
        "goto" => HostAction::Goto(target()),
        "queue" => HostAction::Unknown,
        "continue" | "masquerade" | "snat" | "dnat" | "redirect" | "flow" | "ct helper" => {
            HostAction::Continue
        }
        _ => return None,
    })
}

fn verdict_map(all: &mut Vec<HostFirewallRule>, before: &[HostMatch], body: &Json) {
    let Some(elements) = body["data"]["set"].as_array() else {
        // A named map, whose elements are not listed.
        return all.push(HostFirewallRule {
            matches: before.iter().cloned().chain([HostMatch::Unknown]).collect(),
            action: HostAction::Unknown,
        });
    };
    let key = parse_field(&body["key"]);
    for element in elements {
        let matched = match &key {
            Some((field, implied)) => {
                let mut all = implied.clone();
                all.push(HostMatch::Is {
                    field: *field,
                    values: parse_values(*field, &element[0]),
                    negated: false,
                });
                all
            }
            None => vec![HostMatch::Unknown],
        };
        let verdict = element[1].as_object().and_then(|it| it.iter().next());
        let action = verdict.and_then(|(name, body)| action(name, body));
        all.push(HostFirewallRule {
            matches: [before, &matched].concat(),
            action: action.unwrap_or(HostAction::Unknown),
        });
    }
}

/// Parses an nftables `match` statement. Returns the condition that the statement tests, and any
/// conditions that the test implies, such as the packet's protocol.
fn parse_match(body: &Json) -> Vec<HostMatch> {
    let negated = body["op"] == "!=";
    let simple = matches!(body["op"].as_str(), Some("==" | "!=" | "in"));
    let Some((field, mut all)) = parse_field(&body["left"]).filter(|_| simple) else {
        return vec![HostMatch::Unknown];
    };
    let right = &body["right"];
    if right.as_str().is_some_and(|name| name.starts_with('@')) {
        all.push(HostMatch::Unknown);
        return all;
    }
    all.push(HostMatch::Is {
        field,
        values: parse_values(field, right),
        negated,
    });
    all
}

/// Returns the packet field that the nftables expression `left` reads, and the conditions that a
/// packet must meet to have that field.
fn parse_field(left: &Json) -> Option<(MatchField, Vec<HostMatch>)> {
    let number = |field, number| HostMatch::Is {
        field,
        values: vec![MatchValue::Numbers(number, number)],
        negated: false,
    };
    if let Some(key) = left["meta"]["key"].as_str() {
        let field = match key {
            "iif" | "iifname" => MatchField::Iif,
            "oif" | "oifname" => MatchField::Oif,
            "l4proto" => MatchField::Protocol,
            "nfproto" | "protocol" => MatchField::Family,
            _ => return None,
        };
        return Some((field, Vec::new()));
    }
    if left["ct"]["key"] == "state" {
        return Some((MatchField::State, Vec::new()));
    }
    let fib = &left["fib"];
    if fib["result"] == "type" && fib["flags"].as_array().is_some_and(|it| *it == ["daddr"]) {
        return Some((MatchField::DestinationType, Vec::new()));
    }
    let payload = &left["payload"];
    let (protocol, field) = (payload["protocol"].as_str()?, payload["field"].as_str()?);
    let family = match protocol {
        "ip" => Some(number(MatchField::Family, 4)),
        "ip6" => Some(number(MatchField::Family, 6)),
        _ => None,
    };
    match (family, field) {
        (Some(family), "saddr") => return Some((MatchField::Source, vec![family])),
        (Some(family), "daddr") => return Some((MatchField::Destination, vec![family])),
        (Some(family), "protocol" | "nexthdr") => {
            return Some((MatchField::Protocol, vec![family]));
        }
        (Some(_), _) => return None,
        (None, _) => {}
    }
    let implied = match protocol {
        "th" => Vec::new(),
        name => vec![number(MatchField::Protocol, protocol_number(name)?)],
    };
    match field {
        "sport" => Some((MatchField::SourcePort, implied)),
        "dport" => Some((MatchField::DestinationPort, implied)),
        _ => None,
    }
}

/// Parses the right-hand side of an nftables comparison. An unrecognised value is returned as a
/// `Word`. A later comparison of a `Word` with a number or an address counts as a possible match.
fn parse_values(field: MatchField, right: &Json) -> Vec<MatchValue> {
    if let Some(all) = right["set"].as_array().or(right.as_array()) {
        return all
            .iter()
            .flat_map(|one| parse_values(field, one))
            .collect();
    }
    if let Some(range) = right["range"].as_array() {
        let ends = [range.first(), range.get(1)];
        if let [Some(low), Some(high)] = ends.map(|it| it.and_then(Json::as_u64)) {
            return vec![MatchValue::Numbers(low, high)];
        }
        let ends = ends.map(|it| it.and_then(Json::as_str)?.parse::<IpAddr>().ok());
        if let [Some(low), Some(high)] = ends {
            return vec![MatchValue::Addresses(low, high)];
        }
        return vec![MatchValue::Word(String::new())];
    }
    if let Some(address) = right["prefix"]["addr"].as_str() {
        let length = right["prefix"]["len"].as_u64();
        let length = length.and_then(|length| u8::try_from(length).ok());
        let net = address.parse().ok().zip(length);
        let net = net.and_then(|(address, length)| IpNet::new(address, length).ok());
        return vec![net.map_or(MatchValue::Word(String::new()), MatchValue::Net)];
    }
    if let Some(number) = right.as_u64() {
        return vec![MatchValue::Numbers(number, number)];
    }
    let word = right.as_str().unwrap_or_default();
    let value = match field {
        MatchField::Source | MatchField::Destination => word
            .parse::<IpAddr>()
            .ok()
            .map(|it| MatchValue::Net(it.into())),
        MatchField::Protocol => protocol_number(word).map(|it| MatchValue::Numbers(it, it)),
        MatchField::Family => match word {
            "ipv4" | "ip" => Some(MatchValue::Numbers(4, 4)),
            "ipv6" | "ip6" => Some(MatchValue::Numbers(6, 6)),
            _ => None,
        },
        _ => None,
    };
    vec![value.unwrap_or_else(|| MatchValue::Word(word.to_owned()))]
}
