//! The nftables rules that keep one pod from filling the conntrack table.
//!
//! A full table evicts the entries that are not assured, and the agent those of closed TCP
//! connections (`fallback/closed_connections.rs`). All other entries are *pinned*. A new flow is
//! dropped only if the table is nearly full of pinned entries, and its pod is above its share.
//!
//! `ct count` cannot count those entries: newer kernels add no assured entry to its lists. The rules
//! sample them by `ct id` instead, which a pod cannot predict. A sample is a set element that
//! follows its entry's timeout, so it needs no agent and survives a rewrite of the table.
//!
//! - **The total.** The capacity of [`SAMPLES`] is the limit. A failed insertion sets [`FULL`]. Until
//!   then, a new flow costs one lookup in that empty set.
//! - **The share.** A rarer sample occupies one of its [client](clients)'s [`SLOTS`], which form
//!   groups. The client is above its share if no group is empty. That takes about 4 % of the table,
//!   so a pod's second address cannot fill the room that its first one has to leave.
//! - **Open flows.** Conntrack assures a flow before a rule can see its entry, so a pod could pin
//!   earlier UDP flows, or complete handshakes that it has held back. Once those fill [`OVERFLOW`],
//!   the pod's packets of that protocol are dropped before conntrack.
//!
//! The agent removes the samples of entries that are deleted (`fallback/quota_samples.rs`).
//! [`crowding`] covers the entries that are not pinned, and [`namespaces`] several pods together.

mod clients;
pub(crate) mod crowding;
pub(crate) mod namespaces;

use std::ops::Range;
use std::time::Duration;

use viaduct_nftables::Field::{Constant, CtId, CtStatus, IpFamily, L4Proto, Mark, Saddr};
use viaduct_nftables::{
    Chain, Expr, Family, Field, Hook, Rule, RuleDrop, Set, Table, Value, priority,
};

use self::clients::Clients;
use self::crowding::{RECENT_SLOTS, RECORD_ASSURED};
use self::namespaces::OVERFULL;
use super::node_sets::NodeSets;
use super::{interlock, notrack};
use crate::options::{InterfaceOptions, NetworkOptions};

/// The chain that drops and counts the packets above the quota.
const CHAIN: &str = "conntrack_quota";
const ADMIT: &str = "quota_admit";
const BLOCK: &str = "quota_block";
/// The chain that adds a flow's client to [`BLOCKED`], if it is above its share.
pub(super) const BLOCK_CLIENT: &str = "quota_block_client";
/// The chain that adds it in any case.
const BLOCK_NOW: &str = "quota_block_now";
const CHECK_SHARE: &str = "quota_check_share";
const PROBE: &str = "quota_probe";
const RECORD: &str = "quota_record";
const RECORD_SLOT: &str = "quota_record_slot";

/// The set of the IDs of the sampled entries.
pub(crate) const SAMPLES: &str = "quota_samples";
/// The set of the IDs of the sampled entries that found no room in [`SAMPLES`].
pub(crate) const OVERFLOW: &str = "quota_overflow";
/// The set of a few IDs of closed connections. It overestimates them, because a reused port replaces
/// its entry unseen.
pub(crate) const CLOSED: &str = "quota_closed";
/// The set of the IDs of the entries that occupy a slot.
pub(crate) const SLOT_OWNERS: &str = "quota_slot_owners";
/// The sets, one per family, of the occupied slots: a client and a [`slot`].
pub(crate) const SLOTS: &str = "quota_slots";
/// The sets, one per family, of the IPs that have lately lost a packet to the quota.
pub(crate) const DENIED: &str = "quota_denied";
/// The sets, one per family, of the IPs and protocols whose packets are dropped before conntrack.
pub(crate) const BLOCKED: &str = "quota_blocked";
/// The set that has an element while the table is nearly full of pinned entries.
pub(crate) const FULL: &str = "quota_full";
/// The set that has an element while new flows test whether [`SAMPLES`] has room again.
const PROBING: &str = "quota_probing";

/// The highest number of samples in a full table. The total's standard error is at most 1 %.
const MAX_SAMPLES: u32 = 16_384;
/// The number of samples for each one that gets a slot.
const SAMPLES_PER_SLOT: u32 = 32;
/// The number of a pod's groups of slots, and of the slots in each group.
const GROUPS: u8 = 8;
/// The room in [`SAMPLES`] that clears [`FULL`]. Each episode loses a sample, so it must be well
/// above 1.
const PROBES: u32 = 32;

/// Conntrack's usual timeouts, in seconds. A sample's timeout is rounded up to one of them, or to
/// [`LONGEST`].
const TIMEOUTS: [u64; 5] = [30, 120, 300, 3600, 86_400];
/// The default timeout of an established connection. Each sample starts with it, because the kernel
/// cannot restore an element that outlives its first timeout.
pub(super) const LONGEST: Duration = seconds(432_000);

/// The timeout of a closed connection's sample. Before Linux 6.5, an element that a rule deletes can
/// keep its room in the set.
const RELEASED: Duration = seconds(1);

/// The default timeout of a closed connection.
pub(crate) const DEFAULT_TIME_WAIT: Duration = seconds(120);

/// The host's conntrack settings on which the rules depend.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConntrackTable {
    size: u32,
    /// The longest timeout of a closed TCP connection.
    closed_timeout: Duration,
}

impl ConntrackTable {
    pub(crate) fn new(size: u32, closed_timeout: Duration) -> Self {
        Self {
            size,
            closed_timeout: closed_timeout.max(DEFAULT_TIME_WAIT),
        }
    }

    /// Matches a closing TCP connection by its timeout, because conntrack may ignore a FIN or an
    /// RST.
    fn is_closed(self) -> Rule {
        Rule::new()
            .is(L4Proto, Value::TCP)
            .expires_within(self.closed_timeout + seconds(1))
    }
}

pub(super) const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Returns the name of a family's set or chain.
pub(crate) fn named(name: &str, family: Family) -> String {
    format!("{name}{}", family.suffix())
}

/// Returns the number of entries per sample and per slot owner. An entry is chosen if its big-endian
/// ID is a multiple of the number.
pub(crate) fn sampling_intervals(table_size: u32) -> [u32; 2] {
    let interval = table_size.div_ceil(MAX_SAMPLES).next_power_of_two();
    [interval, interval * SAMPLES_PER_SLOT]
}

/// Returns the slot of the entry with this ID.
pub(crate) const fn slot(id: [u8; 4]) -> [u8; 4] {
    [id[0] % (GROUPS * GROUPS), 0, 0, 0]
}

/// The quota's rules for received packets, after conntrack.
pub(super) struct QuotaRules {
    /// Records a sample of the assured entries, and then ends its base chain.
    pub(super) sample: Rule,
    /// Count a new flow, and admit or drop it while the table is nearly full.
    pub(super) admit: Vec<Rule>,
}

/// Adds the quota for local and remote pods. Call this after [`notrack::fill`] and
/// [`interlock::fill`].
pub(super) fn fill(
    table: &mut Table,
    network: &NetworkOptions,
    nodes: &NodeSets,
    pods: &[InterfaceOptions],
    conntrack: ConntrackTable,
) -> QuotaRules {
    let [interval, slot_interval] = sampling_intervals(conntrack.size);
    let families: Vec<_> = network.own_addresses().map(Family::of).collect();
    add_sets(table, &families, conntrack.size / interval);
    let closed = conntrack.is_closed().then(&is_sampled(slot_interval));
    let mut rare = vec![closed.then(&update_sample(CLOSED, conntrack.closed_timeout))];
    rare.push(is_sampled(slot_interval).then(&namespaces::record()));
    namespaces::fill(table, &families, pods, conntrack, conntrack.size / interval);
    let clients = Clients::all(table, network, nodes, pods);
    let (mut deny, mut block, mut check) = (Vec::new(), Vec::new(), Vec::new());
    for it in &clients {
        rare.push((is_sampled(slot_interval).then(&it.opened())).jump(it.chain(RECORD_SLOT)));
        let slots = Slots {
            set: &named(SLOTS, it.family),
            client: it.opener(),
            owners: SLOT_OWNERS,
            owner: CtId.into(),
        };
        table.add_chain(it.chain(RECORD_SLOT), record_slot(&slots, conntrack));
        deny.push(it.sent().then(&report_denied(it.family, it.sender())));
        let blocked = (it.sent()).in_set(it.sender().concat(L4Proto), named(BLOCKED, it.family));
        block.push(blocked.goto(CHAIN));
        if it.is_granted() {
            table.add_chain(it.chain(CHECK_SHARE), Chain::new(check_share(it)));
            check.push(it.opened().goto(it.chain(CHECK_SHARE)));
        } else {
            check.extend(check_share(it));
        }
    }
    table.add_chain(BLOCK, Chain::new(block));
    let is_full = Rule::new().in_set(flag(), FULL);
    table.prepend_rule(notrack::RECEIVED, is_full.jump(BLOCK));
    deny.extend(Family::ALL.map(|it| Rule::new().is(IpFamily, it).drop(RuleDrop::ConntrackQuota)));
    table.add_chain(CHAIN, Chain::new(deny));
    table.add_chain(RECORD, record(rare, conntrack));
    add_block_client(table, &clients);
    for set in [SAMPLES, OVERFLOW] {
        let rules = follow_timeout(|timeout| update_sample(set, timeout));
        table.add_chain(timeout_chain(set), Chain::new(rules));
    }
    table.add_chain(CHECK_SHARE, Chain::new(check));
    table.add_chain(PROBE, probe());
    table.add_chain(ADMIT, admit(&families));

    let assured = Rule::new().has_flag(CtStatus, Value::ASSURED);
    let sample = assured.then(&is_sampled(interval)).goto(RECORD);
    let mut admit = crowding::fill(table, &clients, conntrack);
    // Only a flow's first packet has an unconfirmed entry.
    let is_first = Rule::new().is_not(CtStatus.masked(Value::CONFIRMED), Value::CONFIRMED);
    let admit_namespace = is_first.clone().then(&namespaces::admit());
    table.prepend_rule(interlock::AFTER_DNAT, admit_namespace);
    admit.push(is_first.in_set(flag(), FULL).goto(ADMIT));
    let sent = Chain::filter(Hook::Output, priority::MANGLE + 1, [sample.clone()]);
    table.add_chain("quota_out", sent);
    QuotaRules { sample, admit }
}

/// Adds the dynamic sets. A table that is full of pinned entries would have `samples` samples.
fn add_sets(table: &mut Table, families: &[Family], samples: u32) {
    let (limit, overflow) = (samples * 9 / 10, samples / 32);
    for (name, size) in [
        (SAMPLES, limit),
        (OVERFLOW, overflow),
        (SLOT_OWNERS, samples),
        (CLOSED, samples),
    ] {
        table.add_set(name, Set::new([Field::INDEX]).dynamic(size));
    }
    for name in [FULL, PROBING, OVERFULL] {
        // A removed element takes up room until the set's next garbage collection.
        table.add_set(name, Set::new([Mark]).dynamic(samples));
    }
    for &family in families {
        for (name, set) in [
            (SLOTS, Set::new([Saddr(family), Field::INDEX])),
            (DENIED, Set::new([Saddr(family)])),
            (BLOCKED, Set::new([Saddr(family), L4Proto])),
        ] {
            table.add_set(named(name, family), set.dynamic(samples));
        }
    }
}

/// Returns the chain for the packets of sampled entries. It starts with `rules`.
fn record(mut rules: Vec<Rule>, conntrack: ConntrackTable) -> Chain {
    let is_closed = || conntrack.is_closed();
    let release = |set: &str| (is_closed().in_set(CtId, set)).then(&update_sample(set, RELEASED));
    let add = |set: &str| update_sample(set, LONGEST).goto(timeout_chain(set));
    rules.extend([
        release(SAMPLES),
        release(OVERFLOW),
        Rule::new().jump(RECORD_ASSURED),
        is_closed().accept(),
        (Rule::new().in_set(CtId, OVERFLOW))
            .then(&update_sample(SAMPLES, LONGEST))
            .then(&update_sample(OVERFLOW, RELEASED)),
        add(SAMPLES),
        Rule::new()
            .update_set(FULL, flag(), None, LONGEST)
            .update_set(PROBING, flag(), None, LONGEST),
        add(OVERFLOW),
        Rule::new().update_set(OVERFULL, flag(), None, LONGEST),
        Rule::new().goto(BLOCK_CLIENT),
    ]);
    Chain::new(rules)
}

fn report_denied(family: Family, address: Expr) -> Rule {
    Rule::new().update_set(named(DENIED, family), address, None, seconds(30))
}

fn add_block_client(table: &mut Table, clients: &[Clients]) {
    let check = [
        namespaces::block(),
        Rule::new().jump(CHECK_SHARE),
        Rule::new().goto(BLOCK_NOW),
    ];
    table.add_chain(BLOCK_CLIENT, Chain::new(check));
    let block = clients.iter().map(|it| {
        let key = it.opener().concat(L4Proto);
        (it.opened()).update_set(named(BLOCKED, it.family), key, None, seconds(10))
    });
    table.add_chain(BLOCK_NOW, Chain::new(block));
}

/// Returns `client` and the [`slot`] of a packet's entry.
fn slot_key(client: Expr) -> Expr {
    client.concat(CtId.masked(slot([u8::MAX; 4])))
}

/// The sets and keys of one kind of client's slots.
struct Slots<'a> {
    set: &'a str,
    client: Expr,
    /// The set of the entries that occupy a slot.
    owners: &'a str,
    owner: Expr,
}

/// Returns the chain that gives a free slot to an entry. Only that entry can release the slot, or a
/// pod's short connections would hide its long ones.
fn record_slot(slots: &Slots<'_>, conntrack: ConntrackTable) -> Chain {
    let is_closed = || conntrack.is_closed();
    let (key, owner) = (|| slot_key(slots.client.clone()), || slots.owner.clone());
    let update = |timeout| {
        Rule::new()
            .update_set(slots.set, key(), None, timeout)
            .update_set(slots.owners, owner(), None, timeout)
    };
    let rules = [
        Rule::new()
            .in_set(key(), slots.set)
            .not_in_set(owner(), slots.owners)
            .return_to_caller(),
        (is_closed().in_set(owner(), slots.owners)).then(&update(RELEASED)),
        is_closed().return_to_caller(),
        update(LONGEST),
    ];
    Chain::new(rules.into_iter().chain(follow_timeout(update)))
}

/// Returns the rules that accept a packet unless its flow's client is above its share.
fn check_share(clients: &Clients) -> [Rule; GROUPS as usize] {
    let [slots, recent] = [SLOTS, RECENT_SLOTS].map(|it| named(it, clients.family));
    empty_groups(&clients.opener(), &[&slots, &recent]).map(Rule::accept)
}

/// Returns a rule for each group, which matches if `client` has none of its slots in `sets`.
fn empty_groups(client: &Expr, sets: &[&str]) -> [Rule; GROUPS as usize] {
    let mut numbers = (0..).map(|it| Constant(u32::from_ne_bytes(slot([it; 4]))));
    std::array::from_fn(|_| {
        let mut rule = Rule::new();
        for number in numbers.by_ref().take(GROUPS.into()) {
            for set in sets {
                rule = rule.not_in_set(client.clone().concat(number), *set);
            }
        }
        rule
    })
}

/// Returns the chain for new flows while [`FULL`] is set.
fn admit(families: &[Family]) -> Chain {
    let is_probing = Rule::new().in_set(flag(), PROBING);
    let mut rules = vec![
        is_probing.then(&has_room(0..PROBES / 2)).jump(PROBE),
        Rule::new().jump(CHECK_SHARE),
    ];
    rules.extend((families.iter()).map(|&it| Rule::new().is(IpFamily, it).goto(CHAIN)));
    Chain::new(rules)
}

/// Returns the chain with the second half of the probes, because a rule is limited to 4 KiB.
fn probe() -> Chain {
    // The flag stays until the kernel has collected the probes.
    Chain::new([has_room(PROBES / 2..PROBES)
        .delete_from_set(PROBING, flag(), None)
        .update_set(FULL, flag(), None, seconds(3))
        .delete_from_set(OVERFULL, flag(), None)])
}

/// Adds short-lived elements to [`SAMPLES`], and matches if all fit.
fn has_room(probes: Range<u32>) -> Rule {
    probes.fold(Rule::new(), |rule, probe| {
        rule.update_set(SAMPLES, Constant(probe), None, seconds(1))
    })
}

/// Returns the rules that apply `update` with the entry's timeout, if that is below [`LONGEST`].
fn follow_timeout(update: impl Fn(Duration) -> Rule) -> [Rule; TIMEOUTS.len()] {
    TIMEOUTS.map(|timeout| {
        let fits = Rule::new().expires_within(seconds(timeout + 1));
        fits.then(&update(seconds(timeout))).return_to_caller()
    })
}

/// Adds or refreshes a sample, and matches if there was room.
pub(super) fn update_sample(set: &str, timeout: Duration) -> Rule {
    Rule::new().update_set(set, CtId, None, timeout)
}

/// Returns the name of the chain that sets the timeout of a sample in `set`.
fn timeout_chain(set: &str) -> String {
    format!("{set}_timeout")
}

pub(super) fn is_sampled(interval: u32) -> Rule {
    Rule::new().is(CtId.masked((interval - 1).to_be_bytes()), [0_u8; 4])
}

/// Returns the only key of [`FULL`], [`PROBING`] and [`OVERFULL`].
pub(super) fn flag() -> Expr {
    Mark.masked(0_u32)
}
