//! Fuzzes the engine with correctly encrypted garbage. It must not panic, send an oversized reply
//! or accept an unsigned record. A record is a node's signed advertisement of its prefixes or pods.
#![allow(unreachable_pub, reason = "a part of the test beside it")]

use std::time::Duration;

use proptest::prelude::*;
use ring::signature::Ed25519KeyPair;
use viaduct_gossip::{
    AbsenceVote, Announcement, DatagramCipher, Engine, EngineOptions, GossipMessage, KeyRing,
    MAX_DATAGRAM, Member, NameHash, RecordVersion, SignedRecord, StoreError, SwimTimings,
    TableKind, TrustPolicy,
};

use crate::net::address;

fn member(node: usize) -> Member {
    Member {
        name: format!("node-{node}"),
        address: address(node),
        incarnation: 1,
        instance: u64::try_from(node).expect("few"),
        renewal: 0,
    }
}

fn engine() -> Engine {
    engine_with(TrustPolicy::Tofu)
}

/// Returns an engine that knows no other nodes.
pub fn engine_with(trust: TrustPolicy) -> Engine {
    let options = EngineOptions {
        cluster: "noise".to_owned(),
        member: member(0),
        detection: SwimTimings::default(),
        trust,
        certificate: None,
        verified: None,
        keys: KeyRing::new("noise", &[[1; 32]]),
        seed: [2; 32],
    };
    let key = Ed25519KeyPair::from_seed_unchecked(&[3; 32]).expect("32 bytes");
    let mut engine = Engine::new(options, key, Duration::ZERO);
    let content = Announcement {
        gossip: address(0),
        vteps: vec![address(0).ip()],
        networks: Vec::new(),
    };
    engine.announce(content, Duration::ZERO).expect("short");
    engine
}

/// Encrypts `messages`, delivers them to a gossip engine, and runs the engine for a minute. Checks
/// that the engine sends no oversized datagram and stores no node record other than its own.
fn deliver_and_check(messages: &[Vec<u8>]) {
    let mut engine = engine();
    let mut seal = DatagramCipher::new(KeyRing::new("noise", &[[1; 32]]), [9; 16]);
    for message in messages {
        engine.handle_datagram(address(1), &mut seal.encrypt(message), Duration::ZERO);
    }
    for second in 0..60 {
        engine.handle_timers(Duration::from_secs(second));
        for (_, datagram) in engine.take_datagrams() {
            assert!(datagram.len() <= MAX_DATAGRAM, "{} bytes", datagram.len());
        }
    }
    assert_eq!(
        engine.store().table(TableKind::Nodes).len(),
        1,
        "only its own"
    );
}

fn message() -> impl Strategy<Value = GossipMessage> {
    let signed = (
        prop::collection::vec(any::<u8>(), 0..200),
        any::<[u8; 32]>(),
        prop::collection::vec(any::<u8>(), 0..70),
    );
    let signed = signed.prop_map(|(bytes, key, signature)| SignedRecord {
        bytes,
        key,
        signature,
    });
    prop_oneof![
        (0usize..4).prop_map(|n| GossipMessage::Hello(member(n))),
        (0usize..4).prop_map(|n| GossipMessage::Welcome(member(n))),
        prop::collection::vec(any::<u8>(), 0..300).prop_map(GossipMessage::Swim),
        prop::collection::vec(signed, 0..3).prop_map(GossipMessage::Records),
        (any::<u8>(), prop::collection::vec(any::<u32>(), 0..140))
            .prop_map(|(first, hashes)| GossipMessage::Digest { first, hashes }),
        (
            any::<(u64, u8, u8)>(),
            prop::collection::vec(any::<u8>(), 0..300)
        )
            .prop_map(|((record, number, of), bytes)| GossipMessage::Piece {
                record,
                number,
                of,
                bytes
            }),
        prop::collection::vec(any::<u64>().prop_map(NameHash), 0..90)
            .prop_map(GossipMessage::RequestPieces),
        "[a-z-]{0,70}".prop_map(|node| GossipMessage::NotTaken {
            node,
            why: StoreError::Lives
        }),
        prop::collection::vec(any::<u64>().prop_map(NameHash), 0..120)
            .prop_map(GossipMessage::Request),
        "[a-z0-9-]{0,70}".prop_map(GossipMessage::WasAway),
        Just(GossipMessage::Missed(AbsenceVote::Forgotten)),
        any::<(u64, u64)>().prop_map(|(first, last)| GossipMessage::Ranges(vec![
            viaduct_gossip::SummaryRange {
                first: NameHash(first),
                last: NameHash(last),
                records: vec![viaduct_gossip::RecordSummary {
                    name: NameHash(last),
                    version: RecordVersion {
                        incarnation: first,
                        change: last,
                    },
                    content: first,
                }],
            }
        ])),
    ]
}

proptest! {
    #[test]
    fn random_bytes_are_harmless(messages in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..1150), 0..4)) {
        deliver_and_check(&messages);
    }

    #[test]
    fn arbitrary_and_corrupt_messages_are_harmless(
        messages in prop::collection::vec(message(), 1..5),
        damage in prop::collection::vec((0usize..300, any::<u8>()), 0..4),
    ) {
        let mut messages: Vec<_> = messages.iter().map(GossipMessage::to_bytes).collect();
        messages.retain(|bytes| bytes.len() < 1150);
        for (at, byte) in damage {
            for message in &mut messages {
                if let Some(place) = message.get_mut(at) { *place = byte; }
            }
        }
        deliver_and_check(&messages);
    }
}
