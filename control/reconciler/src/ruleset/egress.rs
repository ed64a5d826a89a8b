//! The nftables rules for [egress IPs](crate::egress).
//!
//! A mark selects a packet's exit before routing. After SNAT, a guard checks that the packet has
//! taken that exit, and drops it otherwise. The guard selects unmarked packets a second time,
//! because IPVS skips the first chain, and so can a packet that races with a transaction.
//!
//! Without the table, the interlock (`router/bpf/policy/interlock.h`) stops the pods' packets, and
//! the underlay's egress program drops those in flight, whose mark the guard has not cleared.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::time::Duration;

use viaduct_ir::DnsProxyPlan;
use viaduct_nftables::Field::{
    CtDirection, CtMark, CtSaddr, CtState, CtStatus, Daddr, DaddrType, DestinationMac, Iifname,
    IpFamily, Mark, Oifname, PacketType, Saddr,
};
use viaduct_nftables::{
    Chain, Direction, Element, Expr, Family, Hook, Key, Rule, RuleDrop, Set, Table, Value, Verdict,
    priority,
};

use super::dns_proxy::{is_relayed, is_relayed_for};
use super::node_sets::node_set;
use super::of_family;
use crate::egress::{
    DEVICES, EgressPlan, Exit, Exits, KIND_MASK, MARK_MASK, RETURN_MARK, SNAT_MARK, STALE_BIT,
    STALE_SET, TUNNEL_MARK,
};
use crate::options::{InterfaceOptions, NetworkOptions};

/// The conntrack mark bit of a connection that has an egress IP, here or on its gateway. No packet
/// mark has this bit or [`STALE_BIT`], because other software may copy packet marks to connections.
const SELECTED_BIT: u32 = 1 << 23;
/// The bit of such a connection that came through the tunnel.
const TUNNELLED_BIT: u32 = 1 << 25;

const EXEMPT: &str = "egress_exempt";
const ARRIVED: &str = "egress_arrived";
const REQUEST: &str = "egress_request";
const CHECK: &str = "egress_check";
const RELAYED: &str = "egress_relayed";
const STALE: &str = "egress_mismatch";
const CANARY: &str = "egress_canary";

/// The stems of the sets that exist for each family.
const PODS: &str = "egress_pods";
const API_SERVERS: &str = "egress_api_servers";
const TAGS: &str = "egress_tags";
const ADDRESSES: &str = "egress_addresses";
const SOURCES: &str = "egress_sources";
const HELD: &str = "egress_held";

fn name(stem: &str, family: Family) -> String {
    format!("{stem}{}", family.suffix())
}

/// Returns the pattern of the devices' names.
pub(super) fn tunnel() -> Value {
    Value::interface_prefix(DEVICES[0])
}

fn has_bit(bit: u32) -> Rule {
    Rule::new().is(CtMark.masked(bit), bit)
}

/// Adds the chains and sets. The base chains do not depend on `plan`, or a change would replace the
/// whole table.
pub(super) fn fill(
    table: &mut Table,
    plan: &EgressPlan,
    network: &NetworkOptions,
    pods: &[InterfaceOptions],
    proxy: Option<&DnsProxyPlan>,
) {
    add_sets(table, plan);
    let jumps = add_pods(table, plan);
    table.add_chain(RELAYED, relayed(proxy, &jumps));
    table.add_chain(EXEMPT, exempt(network));
    table.add_chain(REQUEST, request(network));
    table.add_chain(CHECK, check());
    table.add_chain(STALE, stale());

    let is_reply = Rule::new().is(CtDirection, Value::REPLY);
    let arrived = [
        Rule::new().is(PacketType, Value::MULTICAST).goto(REQUEST),
        has_bit(SELECTED_BIT).then(&is_reply).accept(),
        Rule::new().drop(RuleDrop::InvalidState),
    ];
    table.add_chain(ARRIVED, Chain::new(arrived));

    let returning = has_bit(SELECTED_BIT | TUNNELLED_BIT).then(&is_reply);
    let received = [
        Rule::new().is(Iifname, tunnel()).goto(ARRIVED),
        returning.set(Mark, RETURN_MARK).accept(),
    ];
    let select = Family::ALL.map(|it| Rule::new().verdict_map(Saddr(it), name(PODS, it)));
    let rules = received
        .into_iter()
        .chain(select)
        .chain(granted(pods, &jumps));
    let after_dnat = priority::DSTNAT + 5;
    table.add_chain(
        "egress_in",
        Chain::filter(Hook::Prerouting, after_dnat, rules),
    );

    // An egress IP offers none of the host's ports.
    let unsolicited = Family::ALL.map(|family| {
        (Rule::new().in_set(Daddr(family), name(HELD, family)))
            .has_flag(CtState, Value::NEW)
            .drop(RuleDrop::UnusedPort)
    });
    table.add_chain(
        "egress_local",
        Chain::filter(Hook::Input, priority::FILTER - 1, unsolicited),
    );
    table.add_chain("egress_snat", snat());
    table.add_chain("egress_out", guard());
}

fn add_sets(table: &mut Table, plan: &EgressPlan) {
    for family in Family::ALL {
        let (source, destination) = (Saddr(family), Daddr(family));
        table.add_set(name(PODS, family), Set::verdict_map([source]));
        table.add_set(name(API_SERVERS, family), Set::new([destination]));
        table.add_set(name(HELD, family), Set::new([destination]));
        table.add_set(name(TAGS, family), Set::map([DestinationMac], [Mark]));
        table.add_set(name(ADDRESSES, family), Set::map([Mark], [source]));
        table.add_set(name(SOURCES, family), Set::new([Mark, source]));
    }
    table.add_set(CANARY, Set::canary());
    table.add_set(STALE_SET, Set::new([Mark]).dynamic(16));
    for (stem, addresses) in [(API_SERVERS, &plan.api_servers), (HELD, &plan.held)] {
        for &address in addresses {
            table.insert(&name(stem, Family::of(address)), Element::new(address));
        }
    }
    for (&slot, (tag, addresses)) in &plan.served {
        let mark = Key::new(Exit::Snat(slot).mark());
        for &address in addresses {
            let family = Family::of(address);
            table.insert(&name(TAGS, family), Key::new(*tag).maps_to(mark));
            table.insert(&name(ADDRESSES, family), mark.maps_to(Key::new(address)));
            table.insert(&name(SOURCES, family), mark.and(address).element());
        }
    }
}

/// Sends each selected pod IP to a chain that marks its packets. Pods with equal exits share one.
/// Returns the jump to each IP's chain.
fn add_pods(table: &mut Table, plan: &EgressPlan) -> BTreeMap<IpAddr, Verdict> {
    let mut by_allocation = BTreeMap::new();
    let mut chains = BTreeMap::new();
    for (&address, exits) in &plan.pods {
        let family = Family::of(address);
        let chain: &String = (by_allocation.entry((exits.as_ptr(), family)))
            .or_insert_with(|| add_exits(table, exits, family));
        let jump = Verdict::Jump(chain.as_str().into());
        table.insert(&name(PODS, family), Key::new(address).with_verdict(&jump));
        chains.insert(address, jump);
    }
    chains
}

/// Returns the chain for the DNS proxy's queries. They have the node's address, so it drops those
/// that a policy selects for their pod.
fn relayed(proxy: Option<&DnsProxyPlan>, chains: &BTreeMap<IpAddr, Verdict>) -> Chain {
    let clients = proxy.into_iter().flat_map(|it| &it.clients);
    let select = clients.flat_map(|client| {
        let jumps = client.addresses.iter().filter_map(|it| chains.get(it));
        jumps.map(move |it| is_relayed_for(client.mark).verdict(it.clone()))
    });
    let selected = Rule::new().is(Mark.masked(MARK_MASK), TUNNEL_MARK);
    Chain::new(select.chain([selected.drop(RuleDrop::WrongEgressIp)]))
}

/// Returns the rules for the pods' granted sources.
fn granted(pods: &[InterfaceOptions], chains: &BTreeMap<IpAddr, Verdict>) -> Vec<Rule> {
    let granted = pods.iter().filter(|it| !it.granted_sources.is_empty());
    let rules = granted.flat_map(|pod| {
        let from_pod = Rule::new().is(Iifname, Value::interface(&pod.interface));
        let jumps = pod.addresses.iter().filter_map(|it| chains.get(it));
        jumps.map(move |it| from_pod.clone().verdict(it.clone()))
    });
    rules.collect()
}

/// Adds a chain and its map, and returns their name. It derives from the content, so the map never
/// changes under a packet.
fn add_exits(table: &mut Table, exits: &Exits, family: Family) -> String {
    let mut hasher = DefaultHasher::new();
    (exits, family).hash(&mut hasher);
    let name = format!("egress_{:016x}", hasher.finish());
    let ranges = exits.iter().map(|&(first, last, exit)| {
        Key::new(Value::range(first, last)).maps_to(Key::new(exit.mark()))
    });
    let map = Set::map([Daddr(family)], [Mark]).with_intervals();
    table.add_set(&*name, map.with_elements(ranges.collect()));
    let mark = Rule::new().set(Mark, Expr::map(Daddr(family), &*name));
    let too_early = (Rule::new().before_canary(CANARY)).drop(RuleDrop::RulesLoading);
    let rules = [Rule::new().jump(EXEMPT), too_early, mark];
    table.add_chain(&*name, Chain::new(rules));
    name
}

/// Returns the chain for the traffic that no policy selects, such as replies to external clients.
fn exempt(network: &NetworkOptions) -> Chain {
    let by_family = Family::ALL.into_iter().flat_map(|family| {
        let to = Daddr(family);
        [
            Rule::new().is_any_of(to, of_family(&network.cluster_prefixes, family)),
            Rule::new().in_set(to, node_set(family)),
            Rule::new().in_set(to, name(API_SERVERS, family)),
        ]
    });
    let rules = [Rule::new().is(CtDirection, Value::REPLY)]
        .into_iter()
        .chain(by_family)
        .chain([Rule::new().is(DaddrType, Value::LOCAL)]);
    Chain::new(rules.map(Rule::accept))
}

/// Returns the chain for the packets that other nodes send to this gateway.
fn request(network: &NetworkOptions) -> Chain {
    let inwards = Family::ALL
        .map(|it| Rule::new().is_any_of(Daddr(it), of_family(&network.cluster_prefixes, it)))
        .into_iter()
        .chain([Rule::new().is(DaddrType, Value::LOCAL)]);
    let release = Family::ALL.map(|family| {
        (Rule::new().is(IpFamily, family))
            .set(Mark, Expr::map(DestinationMac, name(TAGS, family)))
            .set(PacketType, Value::HOST)
            .accept()
    });
    let drop = |rule: Rule| rule.drop(RuleDrop::NoEgressGateway);
    Chain::new(inwards.map(drop).chain(release).chain([drop(Rule::new())]))
}

/// Returns the NAT chain. A tunnelled connection is SNATed to its own source, which keeps every
/// later chain from masquerading it.
fn snat() -> Chain {
    let start = [
        Rule::new()
            .is_not(Mark.masked(MARK_MASK), TUNNEL_MARK)
            .accept(),
        Rule::new().set(CtMark, CtMark.with_bits(SELECTED_BIT)),
        (Rule::new().is(Iifname, tunnel())).set(CtMark, CtMark.with_bits(TUNNELLED_BIT)),
    ];
    let rules = Family::ALL.into_iter().flat_map(|family| {
        let address = Expr::map(Mark, name(ADDRESSES, family));
        [address, Saddr(family).into()]
            .map(|to| Rule::new().is(IpFamily, family).snat_to(family, to))
    });
    let rules = start.into_iter().chain(rules);
    Chain::nat(Hook::Postrouting, priority::SRCNAT - 6, rules)
}

fn guard() -> Chain {
    let select = Family::ALL.map(|family| {
        Rule::new().verdict_map(CtSaddr(Direction::Original, family), name(PODS, family))
    });
    let marked = (Rule::new().is(Mark.masked(MARK_MASK), TUNNEL_MARK)).goto(CHECK);
    let first = [
        marked.clone(),
        Rule::new().is(CtDirection, Value::REPLY).accept(),
        is_relayed().goto(RELAYED),
    ];
    let rules = first.into_iter().chain(select).chain([
        marked,
        // No policy selects this connection any more. A gateway's own ICMP errors are RELATED.
        (has_bit(SELECTED_BIT).has_flag(CtState, Value::NEW | Value::ESTABLISHED)).goto(STALE),
    ]);
    Chain::filter(Hook::Postrouting, priority::SRCNAT + 5, rules)
}

/// Returns the chain for marked packets. It clears the mark, which would route the outer packet too.
fn check() -> Chain {
    let pass = |rule: Rule| rule.set(Mark, 0_u32).accept();
    let for_tunnel = Rule::new().is(Mark.masked(KIND_MASK), TUNNEL_MARK);
    let tunnelled = (for_tunnel.clone().is(Oifname, tunnel()))
        .is_not(CtStatus.masked(Value::SNAT), Value::SNAT)
        .then(&has_bit(SELECTED_BIT));
    let snated = Family::ALL.map(|family| {
        (Rule::new().is(Mark.masked(KIND_MASK), SNAT_MARK))
            .in_set([Mark, Saddr(family)], name(SOURCES, family))
    });
    let allowed = [Rule::new().is(Mark, RETURN_MARK), tunnelled];
    Chain::new(
        allowed.into_iter().chain(snated).map(pass).chain([
            (for_tunnel.is_not(Oifname, tunnel())).drop(RuleDrop::NoEgressGateway),
            (Rule::new().has_flag(CtState, Value::INVALID | Value::UNTRACKED))
                .drop(RuleDrop::InvalidState),
            Rule::new().goto(STALE),
        ]),
    )
}

/// Returns the chain for a connection that has kept an earlier NAT. Its packets refresh its conntrack
/// entry for ever, so the agent deletes the entry.
fn stale() -> Chain {
    let flag = (Rule::new().has_flag(CtStatus, Value::CONFIRMED))
        .set(CtMark, CtMark.with_bits(STALE_BIT))
        .update_set(STALE_SET, Mark.masked(0_u32), None, Duration::from_secs(2));
    Chain::new([flag, Rule::new().drop(RuleDrop::WrongEgressIp)])
}
