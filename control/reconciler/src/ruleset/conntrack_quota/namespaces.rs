//! The nftables rules that give each namespace one share of the [conntrack quota](super), so that
//! its pods cannot fill the table together.
//!
//! A flow belongs to the namespace of the local pod that has opened it. Other flows to a local pod
//! have a separate share per namespace, so that a server's clients cannot stop its own flows. The
//! remaining DNATed flows, as through a NodePort to another node, have one share together. The
//! shares apply only once the table is [`OVERFULL`], so a pod that is denied at its own share does
//! not affect its neighbours.
//!
//! `nft` accepts no map lookup as a set's key, so the namespace's number passes through the packet's
//! priority. A packet that has one already does not count.

use std::hash::Hasher;

use fnv::FnvHasher;
use viaduct_nftables::Direction::{Original, Reply};
use viaduct_nftables::Field::{CtId, CtSaddr, CtStatus, Priority, Saddr};
use viaduct_nftables::{Chain, Expr, Family, Field, Key, Rule, Set, Table, Value};

use super::{
    BLOCK_NOW, CHAIN, ConntrackTable, Slots, empty_groups, flag, named, record_slot, report_denied,
};
use crate::options::InterfaceOptions;

/// The set that has an element from the overflow of the samples until the quota ends.
pub(super) const OVERFULL: &str = "quota_overfull";
/// The set of the occupied slots: a namespace's number and a slot.
pub(crate) const NAMESPACE_SLOTS: &str = "quota_namespace_slots";
/// The set of the entries that occupy those: a namespace's number and an ID.
pub(crate) const NAMESPACE_OWNERS: &str = "quota_namespace_owners";
/// The maps, one per family, from a local pod's IP to its namespace's number.
const NUMBERS: &str = "pod_namespace";

const RECORD: &str = "quota_record_namespace";
const RECORD_SLOT: &str = "quota_record_namespace_slot";
const ADMIT: &str = "quota_admit_namespace";
const BLOCK: &str = "quota_block_namespace";
const CHECK_SHARE: &str = "quota_check_namespace";

/// The priority of a packet that belongs to no namespace, or to one within its share.
const NONE: u32 = 0;
/// The bit that a namespace's number has for the flows that go to its pods.
const INBOUND: u32 = 1;

/// Returns the rule for the packets of entries that may occupy a slot.
pub(super) fn record() -> Rule {
    has_no_number().jump(RECORD)
}

/// Returns the rule that drops a new flow of a namespace that is above its share. It runs after
/// DNAT.
pub(super) fn admit() -> Rule {
    has_no_number().in_set(flag(), OVERFULL).jump(ADMIT)
}

/// Returns the rule that blocks a flow's client, if that is a pod of such a namespace.
pub(super) fn block() -> Rule {
    has_no_number().in_set(flag(), OVERFULL).jump(BLOCK)
}

/// Adds the sets and chains. A table that is full of pinned entries would have `samples` samples.
pub(super) fn fill(
    table: &mut Table,
    families: &[Family],
    pods: &[InterfaceOptions],
    conntrack: ConntrackTable,
    samples: u32,
) {
    for &family in families {
        table.add_set(named(NUMBERS, family), numbers(pods, family));
    }
    for name in [NAMESPACE_SLOTS, NAMESPACE_OWNERS] {
        table.add_set(name, Set::new([Priority, Field::INDEX]).dynamic(samples));
    }
    let load =
        |address, family| Rule::new().set(Priority, Expr::map(address, named(NUMBERS, family)));
    let of_client = || families.iter().map(|&it| load(CtSaddr(Original, it), it));
    let of_server = || {
        families
            .iter()
            .map(|&it| load(CtSaddr(Reply, it), it).set(Priority, Priority.with_bits(INBOUND)))
    };
    // The last match wins.
    let of_flow = || {
        let is_dnat = Rule::new().has_flag(CtStatus, Value::DNAT);
        let relayed = [is_dnat.set(Priority, INBOUND)];
        relayed.into_iter().chain(of_server()).chain(of_client())
    };
    let has_number = || Rule::new().is_not(Priority, NONE);
    let clear = || Rule::new().set(Priority, NONE);

    let slots = Slots {
        set: NAMESPACE_SLOTS,
        client: Priority.into(),
        owners: NAMESPACE_OWNERS,
        owner: [Priority, CtId].into(),
    };
    table.add_chain(RECORD_SLOT, record_slot(&slots, conntrack));
    let record = [has_number().jump(RECORD_SLOT), clear()];
    let record = of_flow().chain(record);
    table.add_chain(RECORD, Chain::new(record));

    let is_within_share = empty_groups(&Priority.into(), &[NAMESPACE_SLOTS]);
    let check = is_within_share.map(|it| it.then(&clear()).return_to_caller());
    table.add_chain(CHECK_SHARE, Chain::new(check));
    let check = || Rule::new().jump(CHECK_SHARE);
    let if_above_share = |chain| has_number().then(&clear()).goto(chain);
    // An external client is in no report, so the server stands for it.
    let report_server = families.iter().map(|&it| {
        let is_inbound = Rule::new().is(Priority.masked(INBOUND), INBOUND);
        is_inbound.then(&report_denied(it, CtSaddr(Reply, it).into()))
    });
    let admit = of_flow().chain([check()]).chain(report_server);
    table.add_chain(ADMIT, Chain::new(admit.chain([if_above_share(CHAIN)])));
    // A block affects all flows of a client, so a server's namespace cannot cause it.
    let block = of_client().chain([check(), if_above_share(BLOCK_NOW)]);
    table.add_chain(BLOCK, Chain::new(block));
}

fn has_no_number() -> Rule {
    Rule::new().is(Priority, NONE)
}

/// Returns the map of one family. A number is a hash, so the slots stay valid across restarts.
fn numbers(pods: &[InterfaceOptions], family: Family) -> Set {
    let mut elements = Vec::new();
    for pod in pods.iter().filter(|it| it.network == 0) {
        let Some(namespace) = pod.namespace() else {
            continue;
        };
        let mut hasher = FnvHasher::default();
        hasher.write(namespace.as_bytes());
        let [a, b, c, d, ..] = hasher.finish().to_le_bytes();
        let number = u32::from_le_bytes([a, b, c, d]).max(2) & !INBOUND;
        let addresses = pod.addresses.iter().filter(|it| Family::of(**it) == family);
        elements.extend(addresses.map(|it| Key::new(*it).maps_to(Key::new(number))));
    }
    Set::map([Saddr(family)], [Priority]).with_elements(elements.into_iter().collect())
}
