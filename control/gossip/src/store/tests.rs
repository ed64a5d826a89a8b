//! Tests of which records the store accepts and keeps. A record is a node's signed advertisement of
//! its prefixes or pods.

use std::collections::BTreeMap;

use super::*;
use crate::pods::PodGroup;
use crate::pods::tests::group;
use crate::record::tests::{key, record};
use crate::record_v1::tests::signed_v1;
use proptest::prelude::*;

fn signed(name: &str, incarnation: u64, change: u64, instance: u64) -> SignedRecord {
    let mut record = record(name, incarnation, change);
    record.instance = instance;
    let seed = u8::try_from(name.len()).expect("short");
    SignedRecord::new(&record, "test", &key(seed)).expect("short")
}

const NOW: Duration = Duration::ZERO;
/// The Unix time used in these tests. It is close enough to the incarnation numbers of the test
/// records that the store accepts those numbers as plausible.
const CLOCK: u64 = 1_000;

fn dead(_: &NodeRecord) -> bool {
    false
}

#[test]
fn newest_version_is_kept() {
    let mut store = RecordStore::new("test", TrustPolicy::Tofu);
    let (old, new) = (signed("a", 1, 9, 1), signed("a", 2, 1, 1));
    assert!(matches!(
        store.offer(&old, dead, CLOCK, NOW),
        OfferOutcome::Accepted { .. }
    ));
    assert_eq!(store.offer(&old, dead, CLOCK, NOW), OfferOutcome::Ignored);
    assert!(matches!(
        store.offer(&new, dead, CLOCK, NOW),
        OfferOutcome::Accepted { .. }
    ));
    assert_eq!(store.offer(&old, dead, CLOCK, NOW), OfferOutcome::Ignored);
    assert_eq!(store.table(TableKind::Nodes).len(), 1);
    let forged = SignedRecord::new(&record("a", 9, 9), "test", &key(99)).expect("short");
    let refused = OfferOutcome::Rejected(TrustError::NotTheFirst.into());
    assert_eq!(store.offer(&forged, dead, CLOCK, NOW), refused);
}

#[test]
fn a_version_1_record_is_restored_but_not_shared() {
    let old = signed_v1("b");
    let mut store = RecordStore::new("test", TrustPolicy::Tofu);
    let from_peer = store.offer(&old, dead, CLOCK, NOW);
    assert!(matches!(from_peer, OfferOutcome::Rejected(_)));
    let mut damaged = old.clone();
    damaged.signature[0] ^= 1;
    let refused = OfferOutcome::Rejected(RecordError::BadSignature.into());
    assert_eq!(store.restore(&damaged, CLOCK, NOW), refused);

    let taken = |offer| matches!(offer, OfferOutcome::Accepted { .. });
    assert!(taken(store.restore(&old, CLOCK, NOW)));
    let (table, empty) = (store.table(TableKind::Nodes), RecordTable::default());
    assert_eq!((table.len(), table.digest()), (1, empty.digest()));
    for range in empty.differing_ranges(0, &[1; BUCKETS]) {
        assert!(table.compare(&range).1.is_empty());
    }

    // The record binds the name to its key until the upgraded node replaces it.
    let other_key = SignedRecord::new(&record("b", 2, 1), "test", &key(9)).expect("short");
    assert!(!taken(store.offer(&other_key, dead, CLOCK, NOW)));
    let (new, mut peer) = (
        signed("b", 2, 1, 1),
        RecordStore::new("test", TrustPolicy::Tofu),
    );
    assert!(taken(store.offer(&new, dead, CLOCK, NOW)));
    assert!(taken(peer.offer(&new, dead, CLOCK, NOW)));
    assert_eq!(store.records.digest(), peer.records.digest());
}

/// Returns the signed first datagram-sized part of a record that has `parts` parts.
fn head_with_parts(incarnation: u64, change: u64, parts: u16, seed: u8) -> SignedRecord {
    let mut head = record("a", incarnation, change);
    if let RecordContent::Here { parts: said, .. } = &mut head.content {
        *said = parts;
    }
    SignedRecord::new(&head, "test", &key(seed)).expect("short")
}

fn part(number: u16, change: u64, seed: u8) -> SignedRecord {
    let mut part = record("a", 1, change);
    part.part = number;
    let networks = part.networks().to_vec();
    part.content = RecordContent::More { networks };
    SignedRecord::new(&part, "test", &key(seed)).expect("short")
}

#[test]
fn parts_come_and_go_with_their_head() {
    let mut store = RecordStore::new("test", TrustPolicy::Tofu);
    let mut take = |signed: &SignedRecord| match store.offer(signed, dead, CLOCK, NOW) {
        OfferOutcome::Accepted { .. } => Some(
            store
                .nodes()
                .map(|(r, _)| r.networks()[0].prefixes.len())
                .sum(),
        ),
        OfferOutcome::Ignored => None,
        OfferOutcome::Rejected(why) => panic!("{why}"),
    };
    let none: Option<usize> = None;
    assert_eq!(take(&part(1, 1, 1)), none, "before its head");
    assert_eq!(take(&head_with_parts(1, 1, 3, 1)), Some(1));
    assert_eq!(take(&part(2, 1, 1)), Some(2));
    assert_eq!(take(&part(1, 1, 1)), Some(3));
    assert_eq!(take(&part(1, 1, 1)), none);
    assert_eq!(take(&part(1, 9, 2)), none, "another's");
    assert_eq!(take(&part(3, 1, 1)), none, "more than there are");
    assert_eq!(take(&part(1, 2, 1)), Some(3));
    assert_eq!(take(&head_with_parts(1, 2, 2, 1)), Some(2));
    assert_eq!(
        take(&head_with_parts(2, 1, 2, 1)),
        Some(2),
        "an older part until it comes anew"
    );
    let mut gone = record("a", 3, 1);
    gone.content = RecordContent::Gone;
    let gone = SignedRecord::new(&gone, "test", &key(1)).expect("short");
    assert!(matches!(
        store.offer(&gone, dead, CLOCK, NOW),
        OfferOutcome::Accepted { .. }
    ));
    assert_eq!(store.table(TableKind::Nodes).len(), 1);
    // The digest equals that of a store that never saw any part.
    let mut other = RecordStore::new("test", TrustPolicy::Tofu);
    other.offer(&gone, dead, CLOCK, NOW);
    assert_eq!(
        store.table(TableKind::Nodes).digest(),
        other.table(TableKind::Nodes).digest()
    );
}

/// Returns a signed datagram-sized part that lists the pods in `groups`. `number` is the part's
/// index among the parts that list pods. `change` is the change counter in the part's version.
fn pods(number: u16, change: u64, groups: &[PodGroup]) -> SignedRecord {
    let mut part = record("a", 1, change);
    part.part = MAX_PARTS + number;
    part.content = RecordContent::Pods {
        groups: groups.to_vec(),
    };
    SignedRecord::new(&part, "test", &key(1)).expect("short")
}

#[test]
fn newest_pod_part_wins_for_an_ip() {
    let head = |change, parts| {
        let mut head = record("a", 1, change);
        head.declare_pod_parts(parts);
        SignedRecord::new(&head, "test", &key(1)).expect("short")
    };
    let (web, db) = (
        [group("web", &["10.244.1.2"])],
        [group("db", &["10.244.1.2", "10.244.1.3"])],
    );
    // The IP has moved to another part, and the update of its old part has not arrived.
    for [old, new] in [[0, 1], [1, 0]] {
        let mut store = RecordStore::new("test", TrustPolicy::Tofu);
        let mut take = |signed: &SignedRecord| {
            let offered = store.offer(signed, dead, CLOCK, NOW);
            let known = store.pods("a").into_iter();
            let known = known.map(|(address, it)| format!("{address} {}", it.labels["app"]));
            (offered, known.collect::<Vec<_>>().join(", "))
        };
        assert_eq!(
            take(&pods(old, 2, &[])).0,
            OfferOutcome::Ignored,
            "before its head"
        );
        take(&head(1, 2));
        assert_eq!(take(&pods(old, 2, &web)).1, "10.244.1.2 web");
        let both = "10.244.1.2 db, 10.244.1.3 db";
        assert_eq!(take(&pods(new, 3, &db)).1, both);
        assert_eq!(take(&pods(2, 4, &web)).0, OfferOutcome::Ignored);
        let left = if old == 0 { "10.244.1.2 web" } else { both };
        assert_eq!(take(&head(5, 1)).1, left, "the second part has gone");
        let mut gone = record("a", 3, 1);
        gone.content = RecordContent::Gone;
        let gone = SignedRecord::new(&gone, "test", &key(1)).expect("short");
        assert_eq!(take(&gone).1, "");
        assert!(store.table(TableKind::Pods).is_empty());
    }
}

#[test]
fn key_change_removes_the_old_parts() {
    let mut store = RecordStore::new("test", TrustPolicy::Tofu);
    for signed in [head_with_parts(1, 1, 2, 1), part(1, 1, 1)] {
        assert!(matches!(
            store.offer(&signed, dead, CLOCK, NOW),
            OfferOutcome::Accepted { .. }
        ));
    }
    // A configured key or a CA allows a node's key to change.
    store.trust = TrustPolicy::Configured([("a".to_owned(), crate::public_key(&key(2)))].into());
    assert!(matches!(
        store.offer(&head_with_parts(2, 1, 2, 2), dead, CLOCK, NOW),
        OfferOutcome::Accepted { .. }
    ));
    assert_eq!(store.table(TableKind::Nodes).len(), 1);
}

#[test]
fn tombstones_expire() {
    let mut store = RecordStore::new("test", TrustPolicy::Tofu);
    let mut gone = record("a", 1, 2);
    gone.content = RecordContent::Gone;
    let gone = SignedRecord::new(&gone, "test", &key(1)).expect("short");
    assert!(matches!(
        store.offer(&gone, dead, CLOCK, NOW),
        OfferOutcome::Accepted { .. }
    ));
    assert!(matches!(
        store.offer(&signed("b", 1, 1, 1), dead, CLOCK, NOW),
        OfferOutcome::Accepted { .. }
    ));
    assert_eq!(
        store.offer(&signed("a", 1, 1, 1), dead, CLOCK, NOW),
        OfferOutcome::Ignored
    );
    store.expire(TOMBSTONE_TTL.mul_f64(0.99));
    assert_eq!(store.table(TableKind::Nodes).len(), 2);
    store.expire(TOMBSTONE_TTL);
    assert_eq!(store.table(TableKind::Nodes).len(), 1);
    let mut other = RecordStore::new("test", TrustPolicy::Tofu);
    other.offer(&signed("b", 1, 1, 1), dead, CLOCK, NOW);
    assert_eq!(
        store.table(TableKind::Nodes).digest(),
        other.table(TableKind::Nodes).digest()
    );
}

#[test]
fn forgotten_name_can_be_reused_with_another_key() {
    let mut store = RecordStore::new("test", TrustPolicy::Tofu);
    let old = signed("a", 5, 1, 1);
    store.offer(&old, dead, CLOCK, NOW);
    let mut forgotten = record("a", 5, u64::MAX);
    forgotten.content = RecordContent::Forgotten;
    let forgotten = SignedRecord::new(&forgotten, "test", &key(50)).expect("short");
    let refused = OfferOutcome::Rejected(StoreError::Lives);
    assert_eq!(store.offer(&forgotten, |_| true, CLOCK, NOW), refused);
    assert!(matches!(
        store.offer(&forgotten, dead, CLOCK, NOW),
        OfferOutcome::Accepted { .. }
    ));
    assert_eq!(store.offer(&old, dead, CLOCK, NOW), OfferOutcome::Ignored);
    let new = SignedRecord::new(&record("a", 6, 1), "test", &key(60)).expect("short");
    assert!(matches!(
        store.offer(&new, dead, CLOCK, NOW),
        OfferOutcome::Accepted { .. }
    ));
    let again = SignedRecord::new(&record("a", 7, 1), "test", &key(1)).expect("short");
    let refused = OfferOutcome::Rejected(TrustError::NotTheFirst.into());
    assert_eq!(
        store.offer(&again, dead, CLOCK, NOW),
        refused,
        "the new key counts"
    );
}

#[test]
fn implausible_incarnations_are_rejected() {
    let mut store = RecordStore::new("test", TrustPolicy::Tofu);
    store.offer(&signed("a", 5, 1, 1), dead, CLOCK, NOW);
    let tombstone = |name: &str, incarnation| {
        let mut forgotten = record(name, incarnation, u64::MAX);
        (forgotten.content, forgotten.started) = (RecordContent::Forgotten, 0);
        SignedRecord::new(&forgotten, "test", &key(50)).expect("short")
    };
    let refused = OfferOutcome::Rejected(StoreError::Implausible);
    for incarnation in [u64::MAX, u64::MAX - 1, CLOCK + MAX_JUMP + 1] {
        assert_eq!(
            store.offer(&tombstone("a", incarnation), dead, CLOCK, NOW),
            refused
        );
    }
    for incarnation in [u64::MAX, MAX_SECONDS + 1] {
        assert_eq!(
            store.offer(&tombstone("new", incarnation), dead, CLOCK, NOW),
            refused
        );
    }
    // A clock at 1970 rejects no new node, and the bound follows the stored incarnation.
    let far = signed("bb", MAX_SECONDS, 1, 1);
    assert!(matches!(
        store.offer(&far, dead, 0, NOW),
        OfferOutcome::Accepted { .. }
    ));
    let next = signed("bb", MAX_SECONDS + 2 * MAX_JUMP, 1, 1);
    assert!(matches!(
        store.offer(&next, dead, 0, NOW),
        OfferOutcome::Accepted { .. }
    ));
    let plausible = tombstone("a", CLOCK + MAX_JUMP);
    assert!(matches!(
        store.offer(&plausible, dead, CLOCK, NOW),
        OfferOutcome::Accepted { .. }
    ));
}

/// Synchronizes two stores in both directions through a digest exchange.
fn repair(a: &mut RecordStore, b: &mut RecordStore) {
    for range in &b
        .table(TableKind::Nodes)
        .differing_ranges(0, &a.table(TableKind::Nodes).short_digest())
    {
        let (wanted, lacked) = a.table(TableKind::Nodes).compare(range);
        let lacked: Vec<_> = lacked.into_iter().cloned().collect();
        let wanted: Vec<_> = wanted
            .into_iter()
            .map(|name| b.get(name).expect("it said so").signed.clone())
            .collect();
        for signed in wanted {
            assert!(matches!(
                a.offer(&signed, dead, CLOCK, NOW),
                OfferOutcome::Accepted { .. }
            ));
        }
        for signed in lacked {
            assert!(matches!(
                b.offer(&signed, dead, CLOCK, NOW),
                OfferOutcome::Accepted { .. }
            ));
        }
    }
}

proptest! {
    /// Checks that a store keeps the highest-ranked record of each node, even if records arrive in
    /// any order or more than once. It also checks that exchanging digests finds all differences
    /// between two stores.
    #[test]
    fn stores_converge(
        offers in prop::collection::vec(("[a-d]{1,3}", 1u64..4, 1u64..4, 1u64..3), 1..60),
        seed: u64,
    ) {
        let all: Vec<_> = offers.iter().map(|(n, i, c, x)| signed(n, *i, *c, *x)).collect();
        let (mut a, mut b) = (RecordStore::new("test", TrustPolicy::Tofu), RecordStore::new("test", TrustPolicy::Tofu));
        let mut model = BTreeMap::new();
        for (place, record) in all.iter().enumerate() {
            if let OfferOutcome::Rejected(why) = a.offer(record, dead, CLOCK, NOW) { panic!("{why}") }
            if (seed >> (place % 64)) & 1 == 1 { b.offer(record, dead, CLOCK, NOW); }
            let opened = record.decode().expect("sound");
            let entry = (opened.version, content_hash(record));
            let highest = model.entry(opened.name).or_insert(entry);
            *highest = entry.max(*highest);
        }
        repair(&mut a, &mut b);
        prop_assert_eq!(a.table(TableKind::Nodes).digest(), b.table(TableKind::Nodes).digest());
        for store in [&a, &b] {
            let held: BTreeMap<_, _> = store
                .iter()
                .map(|held| (held.record.name.clone(), (held.record.version, held.content_hash)))
                .collect();
            prop_assert_eq!(&held, &model);
        }
        let mut c = RecordStore::new("test", TrustPolicy::Tofu);
        for record in all.iter().rev() { c.offer(record, dead, CLOCK, NOW); }
        prop_assert_eq!(a.table(TableKind::Nodes).digest(), c.table(TableKind::Nodes).digest());
    }
}
