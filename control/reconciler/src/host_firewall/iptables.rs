//! Parses the supported subset of `iptables-save` and `ip6tables-save` output
//! (iptables-extensions(8)).

use std::collections::BTreeMap;

use viaduct_nftables::host_forward::COMMENT;

use super::model::{
    HostAction, HostChain, HostFirewallRule, HostMatch, HostTable, MatchField, MatchValue,
    NetfilterHook, protocol_number,
};

/// Parses all tables of one address family.
pub(super) fn parse_tables(text: &str, v4: bool) -> Vec<HostTable> {
    let mut tables = Vec::new();
    for line in text.lines() {
        if let Some(name) = line.strip_prefix('*') {
            let family = if v4 { "ip" } else { "ip6" };
            tables.push(HostTable {
                name: format!("{family} {name} (iptables-legacy)"),
                families: [v4, !v4],
                chains: BTreeMap::new(),
            });
        }
        let Some(table) = tables.last_mut() else {
            continue;
        };
        if let Some(chain) = line.strip_prefix(':') {
            let mut words = chain.split_whitespace();
            let (Some(name), policy) = (words.next(), words.next()) else {
                continue;
            };
            let chain = HostChain {
                hook: hook(name).map(|hook| (hook, policy == Some("DROP"))),
                is_nat: table.name.split(' ').nth(1) == Some("nat"),
                ..HostChain::default()
            };
            table.chains.insert(name.to_owned(), chain);
        } else if let Some(rest) = line.strip_prefix("-A ") {
            let words = split_words(rest);
            let mut words = words.iter().map(String::as_str);
            let chain = words.next().unwrap_or_default();
            if let Some(chain) = table.chains.get_mut(chain) {
                chain.rules.push(if rest.contains(COMMENT) {
                    HostFirewallRule::accept_marked()
                } else {
                    parse_rule(words)
                });
            }
        }
    }
    tables
}

fn hook(chain: &str) -> Option<NetfilterHook> {
    Some(match chain {
        "PREROUTING" => NetfilterHook::Prerouting,
        "INPUT" => NetfilterHook::Input,
        "FORWARD" => NetfilterHook::Forward,
        "OUTPUT" => NetfilterHook::Output,
        "POSTROUTING" => NetfilterHook::Postrouting,
        _ => return None,
    })
}

/// Splits a line at spaces, honouring double quotes and backslash escapes.
fn split_words(text: &str) -> Vec<String> {
    let mut all = Vec::new();
    let (mut word, mut quoted, mut escaped) = (String::new(), false, false);
    for c in text.chars() {
        match c {
            _ if escaped => {
                word.push(c);
                escaped = false;
            }
            '\\' => escaped = true,
            '"' => quoted = !quoted,
            ' ' if !quoted => all.push(std::mem::take(&mut word)),
            _ => word.push(c),
        }
    }
    all.push(word);
    all.retain(|word| !word.is_empty());
    all
}

fn parse_rule<'a>(words: impl Iterator<Item = &'a str>) -> HostFirewallRule {
    let mut rule = HostFirewallRule {
        matches: Vec::new(),
        action: HostAction::Continue,
    };
    let mut negated = false;
    let mut words = words.peekable();
    while let Some(option) = words.next() {
        let is_kube_proxy_mark = words.peek() == Some(&"0x4000/0x4000");
        let mut argument = || words.next().unwrap_or_default();
        let (field, values) = match option {
            "!" => {
                negated = true;
                continue;
            }
            "-j" | "-g" => {
                rule.action = parse_target(argument(), option == "-g");
                // The remaining options belong to the target.
                break;
            }
            // Skip the argument. A module's own options follow as separate words.
            "-m" | "--comment" => {
                argument();
                continue;
            }
            // kube-proxy's accept rule matches only connections that kube-proxy has DNATed.
            "--mark" if is_kube_proxy_mark => {
                argument();
                (MatchField::State, vec![MatchValue::Word("dnat".into())])
            }
            "-s" => (MatchField::Source, nets(argument())),
            "-d" => (MatchField::Destination, nets(argument())),
            "-i" => (MatchField::Iif, vec![interface(argument())]),
            "-o" => (MatchField::Oif, vec![interface(argument())]),
            "-p" => (MatchField::Protocol, vec![protocol(argument())]),
            "--dport" | "--dports" => (MatchField::DestinationPort, ports(argument())),
            "--sport" | "--sports" => (MatchField::SourcePort, ports(argument())),
            "--state" | "--ctstate" => {
                let state = |it: &str| MatchValue::Word(it.to_lowercase());
                (
                    MatchField::State,
                    argument().split(',').map(state).collect(),
                )
            }
            _ => {
                while words
                    .peek()
                    .is_some_and(|next| !next.starts_with('-') && *next != "!")
                {
                    words.next();
                }
                rule.matches.push(HostMatch::Unknown);
                negated = false;
                continue;
            }
        };
        rule.matches.push(HostMatch::Is {
            field,
            values,
            negated,
        });
        negated = false;
    }
    rule
}

fn parse_target(target: &str, goto: bool) -> HostAction {
    match target {
        "ACCEPT" => HostAction::Accept,
        "DROP" | "REJECT" => HostAction::Drop,
        "RETURN" => HostAction::Return,
        "NFQUEUE" | "QUEUE" => HostAction::Unknown,
        // A name that matches no chain acts as a non-terminating target, such as MARK, LOG or a
        // NAT.
        chain if goto => HostAction::Goto(chain.to_owned()),
        chain => HostAction::Jump(chain.to_owned()),
    }
}

fn nets(text: &str) -> Vec<MatchValue> {
    let one = |text: &str| {
        let net = text.parse().ok();
        let net = net.or_else(|| text.parse::<std::net::IpAddr>().ok().map(Into::into));
        net.map_or_else(|| MatchValue::Word(text.to_owned()), MatchValue::Net)
    };
    text.split(',').map(one).collect()
}

fn interface(text: &str) -> MatchValue {
    MatchValue::Word(
        text.strip_suffix('+')
            .map_or_else(|| text.to_owned(), |it| format!("{it}*")),
    )
}

fn protocol(text: &str) -> MatchValue {
    let number = protocol_number(text);
    number.map_or_else(
        || MatchValue::Word(text.to_owned()),
        |it| MatchValue::Numbers(it, it),
    )
}

fn ports(text: &str) -> Vec<MatchValue> {
    let one = |text: &str| {
        let (low, high) = text.split_once(':').unwrap_or((text, text));
        let ends = low.parse().ok().zip(high.parse().ok());
        ends.map_or_else(
            || MatchValue::Word(text.to_owned()),
            |(low, high)| MatchValue::Numbers(low, high),
        )
    };
    text.split(',').map(one).collect()
}
