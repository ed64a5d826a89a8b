//! The nftables rules that extend the [conntrack quota](super) to the entries that
//! should yield, but do not.
//!
//! - **Closed connections** are assured, so they stay while the agent is down.
//! - **Unanswered flows.** A full table looks for one in only eight buckets. That search starts to
//!   fail once the table is *crowded*: three quarters of it are assured.
//!
//! [`ENTRIES`] samples all assured entries, and in a crowded table the unanswered ones too. A failed
//! insertion turns the quota on for a few seconds, unless the agent confirms that entries still yield
//! (`fallback/quota_samples/crowding_lease.rs`). That lease outlasts a crashed agent, so it covers
//! only a few closed connections.

use std::time::Duration;

use viaduct_nftables::Field::{CtId, CtMark, CtTupleHash, L4Proto, Mark};
use viaduct_nftables::{Chain, Expr, Family, Field, Hook, Rule, Set, Table, Value, priority};

use super::clients::Clients;
use super::{
    BLOCK_CLIENT, ConntrackTable, FULL, LONGEST, flag, is_sampled, named, sampling_intervals,
    seconds, slot_key, update_sample,
};

/// The chain for the packets of sampled, assured entries.
pub(super) const RECORD_ASSURED: &str = "quota_record_assured";
const RECORD_UNANSWERED: &str = "quota_record_unanswered";
const FOLLOW_TIMEOUT: &str = "quota_entries_timeout";
const SHORTEN: &str = "quota_entries_shorten";
const NO_ROOM: &str = "quota_no_room";
const RELEASE: &str = "quota_release";

const ENTRIES: &str = "quota_entries";
/// The set of the IDs of assured entries. A failed insertion sets [`CROWDED`].
const ASSURED: &str = "quota_assured";
/// The set of the IDs of the closed connections that found no room in [`ENTRIES`].
const CLOSED_OVERFLOW: &str = "quota_closed_overflow";
/// The set of the IDs of those that the lease covers.
const CLOSED_LEASED: &str = "quota_closed_leased";
/// The sets of IDs, from which the agent removes the entries that it deletes.
pub(crate) const ID_SETS: [&str; 4] = [ENTRIES, ASSURED, CLOSED_OVERFLOW, CLOSED_LEASED];
/// The set that has an element once the table is crowded. The agent removes it.
pub(crate) const CROWDED: &str = "quota_crowded";
/// The set that has an element while the agent confirms that a new flow finds room.
pub(crate) const LEASE: &str = "quota_lease";
/// The sets, one per family, of the slots that closed connections and unanswered flows occupy.
pub(crate) const RECENT_SLOTS: &str = "quota_recent_slots";
/// The sets, one per family, of the tuples of the sampled closed connections.
const CLOSED_TUPLES: &str = "quota_closed_tuples";
/// The map from those tuples' hashes to their IDs. `nft` 1.0.6 cannot load a rule that adds a whole
/// tuple to a map.
const CLOSED_IDS: &str = "quota_closed_ids";

/// The percentage of assured entries from which a table is crowded.
pub(crate) const CROWDED_PERCENT: u32 = 75;
/// The seconds to which a sample's timeout is rounded up.
const TIMEOUTS: [u64; 8] = [10, 15, 30, 60, 120, 300, 3600, LONGEST_ROUNDED];
const LONGEST_ROUNDED: u64 = 86_400;
/// The default timeouts of an unanswered connection, and of other unanswered flows.
const TCP_TIMEOUT: Duration = seconds(120);
const DATAGRAM_TIMEOUT: Duration = seconds(30);
/// The timeout of a replaced entry's sample. It must end before the port's next use.
const REPLACED: Duration = Duration::from_millis(20);

/// Adds the chains and sets, and returns the rules for the received packets of new flows.
pub(super) fn fill(table: &mut Table, clients: &[Clients], conntrack: ConntrackTable) -> Vec<Rule> {
    let [interval, slot_interval] = sampling_intervals(conntrack.size);
    let samples = conntrack.size / interval;
    let is_closed = || conntrack.is_closed();
    for (name, percent) in [
        (ENTRIES, 94),
        (CLOSED_LEASED, 2),
        (CLOSED_OVERFLOW, 2),
        (ASSURED, CROWDED_PERCENT),
        (CROWDED, 1),
        (LEASE, 1),
    ] {
        let size = (samples * percent / 100).max(16);
        table.add_set(name, Set::new([Mark]).dynamic(size));
    }
    table.add_set(
        CLOSED_IDS,
        Set::map([Field::INDEX], [Mark]).dynamic(samples),
    );

    let (mut assured, mut unanswered, mut new_flow) =
        (Vec::new(), vec![is_leased().return_to_caller()], Vec::new());
    for family in clients
        .iter()
        .filter(|it| !it.is_granted())
        .map(|it| it.family)
    {
        let [slots, tuples, release] =
            [RECENT_SLOTS, CLOSED_TUPLES, RELEASE].map(|it| named(it, family));
        let tuple = Field::original_tuple(family);
        let slot_type = [Field::Saddr(family), Field::INDEX];
        table.add_set(&*slots, Set::new(slot_type).dynamic(samples));
        table.add_set(&*tuples, Set::new(tuple).dynamic(samples));
        table.add_chain(&*release, release_replaced(family));
        new_flow.push(is_tcp().in_set(tuple, &*tuples).jump(release));
        assured.push(is_closed().then(&update_tuple(family, conntrack.closed_timeout)));
    }
    for it in clients {
        let slots = named(RECENT_SLOTS, it.family);
        let gets_slot = || is_sampled(slot_interval).then(&it.opened());
        let occupy =
            |timeout| Rule::new().update_set(&*slots, slot_key(it.opener()), None, timeout);
        let closed = is_closed().then(&gets_slot());
        assured.push(closed.then(&occupy(conntrack.closed_timeout)));
        unanswered.extend([
            is_tcp().then(&gets_slot()).then(&occupy(TCP_TIMEOUT)),
            (gets_slot().not_in_set(slot_key(it.opener()), &*slots))
                .then(&occupy(TCP_TIMEOUT))
                .then(&occupy(DATAGRAM_TIMEOUT)),
        ]);
    }
    add_record_assured(table, assured, conntrack);
    table.add_chain(RECORD_UNANSWERED, record_unanswered(unanswered));
    // A NAT chain sees only a flow's first packet.
    let sent = Chain::nat(Hook::Output, priority::MANGLE, new_flow.clone());
    table.add_chain("quota_new_out", sent);
    let is_crowded = Rule::new().in_set(flag(), CROWDED);
    new_flow.push(
        is_crowded
            .then(&is_sampled(interval))
            .jump(RECORD_UNANSWERED),
    );
    new_flow
}

/// Adds the chain [`RECORD_ASSURED`], which starts with `rules`.
fn add_record_assured(table: &mut Table, mut rules: Vec<Rule>, conntrack: ConntrackTable) {
    let update_both =
        |timeout| update_sample(ENTRIES, timeout).then(&update_sample(ASSURED, timeout));
    let is_short = Rule::new().expires_within(seconds(LONGEST_ROUNDED + 1));
    rules.extend([
        update_both(LONGEST).goto(FOLLOW_TIMEOUT),
        Rule::new().update_set(CROWDED, flag(), None, LONGEST),
        update_sample(ENTRIES, LONGEST).goto(FOLLOW_TIMEOUT),
        conntrack.is_closed().goto(NO_ROOM),
        is_leased().return_to_caller(),
        enable_quota(),
    ]);
    table.add_chain(RECORD_ASSURED, Chain::new(rules));

    let shorten = TIMEOUTS.into_iter().flat_map(|timeout| {
        let fits = || Rule::new().expires_within(seconds(timeout + 1));
        [
            fits().then(&update_both(seconds(timeout))),
            fits().return_to_caller(),
        ]
    });
    table.add_chain(SHORTEN, Chain::new(shorten));
    table.add_chain(FOLLOW_TIMEOUT, Chain::new([is_short.goto(SHORTEN)]));

    let add_closed = |set| update_sample(set, conntrack.closed_timeout);
    let no_room = [
        (is_leased().then(&add_closed(CLOSED_LEASED))).return_to_caller(),
        enable_quota(),
        // A pod can complete and close handshakes that it has held back, without opening a flow.
        add_closed(CLOSED_OVERFLOW).return_to_caller(),
        Rule::new().goto(BLOCK_CLIENT),
    ];
    table.add_chain(NO_ROOM, Chain::new(no_room));
}

/// Returns the chain for the sampled new flows of a crowded table. It starts with `rules`. An
/// unconfirmed entry has no expiry to follow.
fn record_unanswered(mut rules: Vec<Rule>) -> Chain {
    let add = |timeout| update_sample(ENTRIES, LONGEST).then(&update_sample(ENTRIES, timeout));
    rules.extend([
        // The quota may drop this flow.
        Rule::new().in_set(flag(), FULL).return_to_caller(),
        is_tcp().then(&add(TCP_TIMEOUT)).return_to_caller(),
        add(DATAGRAM_TIMEOUT).return_to_caller(),
        enable_quota(),
    ]);
    Chain::new(rules)
}

/// Returns the chain that releases a closed connection's sample when a new one replaces its entry.
/// The old ID passes through the conntrack mark, because `nft` accepts no map lookup as a set's key.
fn release_replaced(family: Family) -> Chain {
    let old_id = Expr::map(CtTupleHash(family), CLOSED_IDS);
    let release = |set: &str| Rule::new().update_set(set, CtMark, None, REPLACED);
    Chain::new([
        Rule::new().is_not(CtMark, 0_u32).return_to_caller(),
        is_tcp()
            .set(CtMark, old_id)
            .then(&release(ENTRIES))
            .then(&release(ASSURED)),
        Rule::new().set(CtMark, 0_u32),
        is_tcp().then(&update_tuple(family, REPLACED)),
    ])
}

fn update_tuple(family: Family, timeout: Duration) -> Rule {
    let (tuples, tuple) = (named(CLOSED_TUPLES, family), Field::original_tuple(family));
    Rule::new()
        .update_set(tuples, tuple, None, timeout)
        .update_set(CLOSED_IDS, CtTupleHash(family), Some(CtId), timeout)
}

/// Sets [`FULL`] for longer than the agent's polling interval.
fn enable_quota() -> Rule {
    Rule::new()
        .not_in_set(flag(), FULL)
        .update_set(FULL, flag(), None, LONGEST)
        .update_set(FULL, flag(), None, seconds(3))
}

fn is_leased() -> Rule {
    Rule::new().in_set(flag(), LEASE)
}

fn is_tcp() -> Rule {
    Rule::new().is(L4Proto, Value::TCP)
}
