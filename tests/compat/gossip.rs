//! Captured gossip datagrams.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::thread;
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use viaduct_gossip::{
    DatagramCipher, Ed25519KeyPair, Engine, EngineOptions, GossipEvent, GossipMessage, KeyRing,
    Member, SignedRecord, SwimTimings, TrustPolicy, parse_hex_key,
};

use super::agent::{CompatAgent, open};
use super::fixtures::{CLUSTER, Release, unhex};
use super::json::{array, string};
use crate::common::wait_for;

const PORT: u16 = 7950;
const DATAGRAMS: &str = "gossip/datagrams.txt";
const NODE_A: &str = "192.0.2.1";

struct Datagram {
    source: SocketAddr,
    to_node_a: bool,
    payload: Vec<u8>,
}

fn datagrams(release: &Release, file: &str) -> Vec<Datagram> {
    let datagram = |line: &str| {
        let mut words = line.split(' ');
        Some(Datagram {
            source: (words.next()?.parse::<IpAddr>().ok()?, PORT).into(),
            to_node_a: words.next()? == NODE_A,
            payload: unhex(words.next()?),
        })
    };
    let text = release.text(file);
    let all: Option<_> = text.lines().map(datagram).collect();
    all.expect("lines of source, destination and payload")
}

pub(super) fn decode(release: &Release) {
    let (keys, members, records) = round_trip(release, "node-a", DATAGRAMS);
    let authors = assert_records_reproduced(release, &records);
    let identities = release.json("identities.json");
    let nodes = identities["nodes"].as_object().expect("nodes").iter();
    let nodes = nodes.map(|(node, key)| (node.clone(), unhex(string(key))));
    assert_eq!(authors, nodes.collect());
    assert_swim_understood(release, keys, &members["node-a"]);
}

/// Decrypts the datagrams in `file` with the keys of `node`, and decodes them. Encoding each message
/// again must give the same bytes, because `release` has to read what the current code sends.
pub(super) fn round_trip(
    release: &Release,
    node: &str,
    file: &str,
) -> (KeyRing, BTreeMap<String, Member>, Vec<SignedRecord>) {
    let secrets = release.text(&format!("{node}/cluster.key"));
    let secrets: Vec<_> = secrets.lines().filter_map(parse_hex_key).collect();
    let keys = KeyRing::new(CLUSTER, &secrets);
    let mut seal = DatagramCipher::new(keys.clone(), [0; 16]);
    let mut members = BTreeMap::new();
    let mut records = Vec::new();
    for Datagram { mut payload, .. } in datagrams(release, file) {
        let (_, plaintext) = seal.decrypt(&mut payload).expect("the datagram decrypts");
        let message = GossipMessage::from_bytes(plaintext).expect("the message decodes");
        assert_eq!(message.to_bytes(), plaintext, "{message:?}");
        match message {
            GossipMessage::Hello(it) | GossipMessage::Welcome(it) => {
                drop(members.insert(it.name.clone(), it));
            }
            GossipMessage::Records(more) => records.extend(more),
            _ => {}
        }
    }
    (keys, members, records)
}

fn key(release: &Release, node: &str) -> Ed25519KeyPair {
    let document = release.binary(&format!("{node}/{node}.key"));
    Ed25519KeyPair::from_pkcs8(&document).expect("a key")
}

/// Verifies the signature of each gossip record. If the fixtures include the signing node's key,
/// the record is also signed again and compared with the original. Ed25519 is deterministic, so a
/// field lost in decoding would change the signature. Returns the public key of each author.
pub(super) fn assert_records_reproduced(
    release: &Release,
    records: &[SignedRecord],
) -> BTreeMap<String, Vec<u8>> {
    let mut authors = BTreeMap::new();
    for signed in records {
        signed.verify(CLUSTER).expect("a valid signature");
        let record = signed.decode().expect("the record decodes");
        let node = &record.name;
        if release.has(node) {
            let again = SignedRecord::new(&record, CLUSTER, &key(release, node));
            assert_eq!(again.as_ref(), Ok(signed), "{record:?}");
        }
        let known = authors.entry(record.name).or_insert(signed.key.to_vec());
        assert_eq!(known[..], signed.key[..]);
    }
    authors
}

/// Feeds the recorded datagrams to a gossip engine, and asserts that it learns the other members.
/// An engine is needed because [`GossipMessage`] does not decode SWIM messages. The engine uses
/// node-a's recorded identity, because each SWIM message names the incarnation of its recipient.
fn assert_swim_understood(release: &Release, keys: KeyRing, member: &Member) {
    let options = EngineOptions {
        cluster: CLUSTER.to_owned(),
        member: member.clone(),
        detection: SwimTimings::default(),
        trust: TrustPolicy::Tofu,
        certificate: None,
        keys,
        verified: None,
        seed: [0; 32],
    };
    let mut engine = Engine::new(options, key(release, "node-a"), Duration::ZERO);
    engine.set_clock(member.incarnation);
    for mut it in datagrams(release, DATAGRAMS)
        .into_iter()
        .filter(|it| it.to_node_a)
    {
        engine.handle_datagram(it.source, &mut it.payload, Duration::ZERO);
    }
    let mut members = BTreeSet::new();
    for event in engine.take_events() {
        match event {
            GossipEvent::Up(member) => drop(members.insert(member.name)),
            GossipEvent::DatagramDropped { .. } => panic!("{event:?}"),
            _ => {}
        }
    }
    assert_eq!(
        members,
        ["node-b", "node-c", "node-d"].map(String::from).into()
    );
}

/// Returns whether the receive queue of the agent's gossip socket is empty, according to the Recv-Q
/// column of `ss`.
fn is_drained(agent: &CompatAgent) -> bool {
    let sockets = agent.host.run(&format!("ss -Hlun sport = {PORT}"));
    sockets.lines().all(|line| {
        let mut words = line.split_whitespace();
        words.find_map(|it| it.parse::<u64>().ok()) == Some(0)
    })
}

/// Replays to node-a the datagrams that it received when the fixtures were recorded. The node has
/// no `.records` file, so it must learn its peers and their routes from the datagrams.
pub(super) fn replay(release: &Release) {
    let mut agent = CompatAgent::prepare(release, "node-a");
    let mut senders = BTreeMap::new();
    for n in 2..=4 {
        let namespace = open(&agent.bed.node(n, 1).namespace);
        let address = SocketAddr::from(([192, 0, 2, n], PORT));
        let bind = thread::spawn(move || {
            setns(namespace, CloneFlags::CLONE_NEWNET).expect("the namespace");
            UdpSocket::bind(address).expect("a socket")
        });
        senders.insert(address, bind.join().expect("a socket"));
    }
    agent.start();
    // The node advertises the address of a moved pod. The reply also shows that gossip runs.
    agent.query("pod add --interface veth-moved --network storage --address 10.245.2.7 --moved");
    let received = datagrams(release, DATAGRAMS)
        .into_iter()
        .filter(|it| it.to_node_a);
    for (n, it) in received.enumerate() {
        // The whole recording can overflow the socket buffer of a stalled agent.
        if n.is_multiple_of(32) {
            wait_for("the agent to read its socket", || is_drained(&agent));
        }
        let sent = senders[&it.source].send_to(&it.payload, (NODE_A, PORT));
        sent.expect("the datagram is sent");
        thread::sleep(Duration::from_millis(2));
    }

    let mut reports = release.json("node-a/reports.json");
    agent.assert_reports("peers", &reports["peers"]);
    let routes = array(&reports["routes"]["routes"]).iter();
    let learned = routes.filter(|it| it["source"] != "command");
    reports["routes"]["routes"] = learned.cloned().collect();
    agent.assert_reports("routes", &reports["routes"]);
}
