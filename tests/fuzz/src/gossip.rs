//! Feeds encrypted datagrams and decrypted messages to a gossip engine, and checks its invariants.

use std::net::SocketAddr;
use std::time::Duration;

use ring::signature::Ed25519KeyPair;
use viaduct_gossip::{
    Announcement, DatagramCipher, Engine, EngineOptions, GossipEvent, GossipMessage, KeyRing,
    MAX_DATAGRAM, MAX_PARTS, Member, NameHash, NodeRecord, OfferOutcome, PodGroup, PodIdentity,
    RecordContent, RecordStore, SignedRecord, SwimTimings, TableKind, TrustPolicy, public_key,
};

const CLUSTER: &str = "fuzz";
const KEY: [u8; 32] = [1; 32];
const NAME: &str = "node-0";
/// The maximum size of a gossip message, in bytes. A message of this size still fits in one
/// datagram after encryption.
const MAX_MESSAGE: usize = 1350;
/// The maximum number of messages taken from one input.
const MAX_MESSAGES: usize = 8;
/// The seed of the local node's signing key. Peers use seeds from `PEER_SEED` upwards, so no peer
/// has the local node's key.
const OWN_SEED: u8 = 3;
const PEER_SEED: u8 = 4;

fn address(node: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, node + 1], 7950))
}

fn signing_key(seed: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).expect("32 bytes")
}

fn ring() -> KeyRing {
    KeyRing::new(CLUSTER, &[KEY])
}

fn announcement() -> Announcement {
    Announcement {
        gossip: address(0),
        vteps: vec![address(0).ip()],
        networks: Vec::new(),
    }
}

fn pods() -> PodGroup {
    PodGroup {
        identity: PodIdentity {
            namespace: "shop".to_owned(),
            ..PodIdentity::default()
        },
        addresses: vec![[10, 244, 1, 2].into()],
    }
}

/// Returns a gossip engine that has announced its own node and knows no peers.
fn engine() -> Engine {
    let options = EngineOptions {
        cluster: CLUSTER.to_owned(),
        member: Member {
            name: NAME.to_owned(),
            address: address(0),
            incarnation: 1,
            instance: 1,
            renewal: 0,
        },
        detection: SwimTimings::default(),
        trust: TrustPolicy::Tofu,
        certificate: None,
        verified: None,
        keys: ring(),
        seed: [2; 32],
    };
    let mut engine = Engine::new(options, signing_key(OWN_SEED), Duration::ZERO);
    let told = engine.set_pods(Some(&[pods()]), Duration::ZERO);
    assert_eq!(told, Ok(0));
    engine
        .announce(announcement(), Duration::ZERO)
        .expect("short");
    engine.take_datagrams();
    engine.take_events();
    engine
}

/// Passes one datagram to a gossip engine. The datagram is either the raw fuzzer input, or a valid
/// datagram with mutations that the input specifies. Asserts that the engine accepts only an
/// unmodified valid datagram. Any other datagram must cause one rejection event and no reply.
pub fn check_sealed(data: &[u8]) {
    let Some((mode, rest)) = data.split_first() else {
        return;
    };
    let hello = GossipMessage::Hello(Member {
        name: "node-1".to_owned(),
        address: address(1),
        incarnation: 1,
        instance: 2,
        renewal: 0,
    });
    let valid = DatagramCipher::new(ring(), [9; 16]).encrypt(&hello.to_bytes());
    let mut datagram = if mode & 1 == 0 {
        rest.to_vec()
    } else {
        let mut changed = valid.clone();
        for change in rest.chunks_exact(3) {
            let offset = usize::from(u16::from_be_bytes([change[0], change[1]]));
            let offset = offset % (changed.len() + 1);
            match changed.get_mut(offset) {
                Some(byte) => *byte ^= change[2],
                None => changed.push(change[2]),
            }
        }
        changed
    };
    let is_valid = datagram == valid;
    let mut engine = engine();
    engine.handle_datagram(address(1), &mut datagram, Duration::ZERO);
    let refusals = engine.take_events();
    let answers = engine.take_datagrams();
    if is_valid {
        assert!(refusals.is_empty(), "{refusals:?}");
        assert_eq!(answers.len(), 1, "a welcome");
    } else {
        assert!(
            matches!(refusals[..], [GossipEvent::DatagramDropped { .. }]),
            "{refusals:?}"
        );
        assert!(answers.is_empty(), "an answer to what was not understood");
    }
}

/// Splits the fuzzer input into gossip messages. In the input, each message is preceded by a kind
/// byte and a length. Node records are signed here, so that they pass verification like the records
/// of a real cluster member.
fn messages(mut data: &[u8]) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    while let [kind, high, low, rest @ ..] = data
        && all.len() < MAX_MESSAGES
    {
        let len = usize::from(u16::from_be_bytes([*high, *low])).min(rest.len());
        let (bytes, later) = rest.split_at(len);
        data = later;
        if kind % 2 == 0 {
            all.push(bytes.to_vec());
        } else if let Ok(record) = postcard::from_bytes::<NodeRecord>(bytes) {
            let signed =
                SignedRecord::new(&record, CLUSTER, &signing_key(PEER_SEED + kind / 2 % 4));
            all.extend(signed.map(|signed| GossipMessage::Records(vec![signed]).to_bytes()));
        }
    }
    all
}

/// Passes messages from an authenticated cluster member to a gossip engine. Some of the messages
/// contain signed node records. Asserts that no reply is oversized, and that the local node keeps
/// its own record. Also asserts that loading the same records into a new record store reproduces
/// the engine's store.
pub fn check_opened(data: &[u8]) {
    let mut engine = engine();
    let mut seal = DatagramCipher::new(ring(), [9; 16]);
    for message in messages(data) {
        if message.len() <= MAX_MESSAGE {
            let mut datagram = seal.encrypt(&message);
            engine.handle_datagram(address(1), &mut datagram, Duration::ZERO);
        }
    }
    for second in 0..10 {
        engine.handle_timers(Duration::from_secs(second));
        for (_, datagram) in engine.take_datagrams() {
            assert!(datagram.len() <= MAX_DATAGRAM, "{} bytes", datagram.len());
        }
    }
    let store = engine.store();
    let own = store.get(NameHash::of(NAME)).expect("its own");
    // With trust on first use, another key may take the name after a record has forgotten the first
    // key.
    if own.signed.key == public_key(&signing_key(OWN_SEED)) {
        assert!(matches!(own.record.content, RecordContent::Here { .. }));
    }
    // Offer each node's part 0 first: it determines which other parts are valid.
    let mut other = RecordStore::new(CLUSTER, TrustPolicy::Tofu);
    for heads in [true, false] {
        for held in store.iter().filter(|h| (h.record.part == 0) == heads) {
            let offered = other.offer(&held.signed, |_| false, 0, Duration::ZERO);
            assert!(
                matches!(offered, OfferOutcome::Accepted { .. }),
                "{offered:?}"
            );
        }
    }
    for held in store.table(TableKind::Pods).iter() {
        let offered = other.offer(&held.signed, |_| false, 0, Duration::ZERO);
        assert!(
            matches!(offered, OfferOutcome::Accepted { .. }),
            "{offered:?}"
        );
    }
    for kind in [TableKind::Nodes, TableKind::Pods] {
        assert_eq!(other.table(kind).digest(), store.table(kind).digest());
    }
    assert_eq!(other.nodes().count(), store.nodes().count());
    for (node, _) in store.nodes() {
        assert_eq!(other.pods(&node.name), store.pods(&node.name));
    }
}

/// Returns plausible gossip messages from a cluster member, as seed inputs for [`check_opened`].
#[must_use]
pub fn examples() -> Vec<Vec<u8>> {
    let mut engine = engine();
    let own = engine.store().get(NameHash::of(NAME)).expect("its own");
    let mut record = viaduct_gossip::NodeRecord::clone(&own.record);
    let mut all = Vec::new();
    let mut add = |kind: u8, bytes: &[u8]| {
        let len = u16::try_from(bytes.len()).expect("short").to_be_bytes();
        all.push([&[kind], &len[..], bytes].concat());
    };
    for name in ["node-1", NAME] {
        for content in [
            record.content.clone(),
            RecordContent::Gone,
            RecordContent::Forgotten,
            RecordContent::More {
                networks: Vec::new(),
            },
            RecordContent::Pods {
                groups: vec![pods()],
            },
        ] {
            name.clone_into(&mut record.name);
            record.part = match content {
                RecordContent::More { .. } => 1,
                RecordContent::Pods { .. } => MAX_PARTS,
                _ => 0,
            };
            record.content = content;
            add(1, &postcard::to_stdvec(&record).expect("encoded"));
        }
        record.content = engine
            .store()
            .get(NameHash::of(NAME))
            .map_or(RecordContent::Gone, |own| own.record.content.clone());
    }
    let member = engine.member().clone();
    let hashes = engine.store().table(TableKind::Nodes).short_digest();
    let ranges = engine
        .store()
        .table(TableKind::Nodes)
        .differing_ranges(0, &[1; 128]);
    for message in [
        GossipMessage::Hello(member.clone()),
        GossipMessage::Welcome(Member {
            address: address(1),
            name: "node-1".to_owned(),
            ..member
        }),
        GossipMessage::Request(vec![NameHash::of(NAME)]),
        GossipMessage::PodDigest {
            first: 64,
            hashes: hashes.clone(),
        },
        GossipMessage::Digest { first: 0, hashes },
        GossipMessage::PodRanges(ranges.iter().take(20).cloned().collect()),
        GossipMessage::Ranges(ranges.into_iter().take(20).collect()),
        GossipMessage::Swim(vec![0; 40]),
    ] {
        add(0, &message.to_bytes());
    }
    engine.take_datagrams();
    all
}
