//! Benchmarks the cost of one record change in clusters of different sizes. A record is a node's
//! signed advertisement of its prefixes or pods.

use std::time::{Duration, Instant};

use ring::signature::Ed25519KeyPair;
use viaduct_gossip::{
    DatagramCipher, Engine, GossipMessage, KeyRing, NameHash, NodeRecord, RecordContent,
    RecordVersion, SignedRecord, TrustPolicy,
};

use crate::net::address;
use crate::noise;

fn record(node: usize, change: u64) -> SignedRecord {
    let mut secret = [0; 32];
    secret[..8].copy_from_slice(&node.to_be_bytes());
    let key = Ed25519KeyPair::from_seed_unchecked(&secret).expect("32 bytes");
    let announcement = crate::net::content(node, address(node), 0);
    let record = NodeRecord {
        name: format!("node-{node}"),
        part: 0,
        version: RecordVersion {
            incarnation: 1,
            change,
        },
        instance: 1,
        started: 1,
        certificate: None,
        content: RecordContent::Here {
            gossip: announcement.gossip,
            vteps: announcement.vteps,
            parts: 1,
            networks: announcement.networks,
        },
    };
    SignedRecord::new(&record, "noise", &key).expect("short")
}

fn count_changed_nodes(engine: &mut Engine, now: Duration) -> usize {
    let changed = engine.take_changed(now);
    let known = changed.iter().filter_map(|name| engine.node(name, now));
    known.count()
}

/// Measures the CPU time from receiving a record to publishing the change, including the signature
/// check. Also measures the extra time that it would take to copy all records on each change.
#[test]
#[ignore = "figures, with --release: ./dev bench gossip"]
fn cost_of_a_change() {
    println!("| nodes | one change | its signature's check | copying all records |");
    println!("|---|---|---|---|");
    for count in [10, 1_000, 10_000]
        .into_iter()
        .filter(|it| *it == 10 || !cfg!(debug_assertions))
    {
        let mut engine = noise::engine_with(TrustPolicy::Tofu);
        let all: Vec<_> = (1..=count).map(|node| record(node, 1)).collect();
        assert_eq!(engine.restore(all.into(), Duration::ZERO), count);
        count_changed_nodes(&mut engine, Duration::ZERO);
        let mut seal = DatagramCipher::new(KeyRing::new("noise", &[[1; 32]]), [9; 16]);
        let changes: Vec<_> = (1..=200)
            .map(|n| record(1 + n % count, 2 + n as u64))
            .collect();
        let mut datagrams: Vec<_> = changes
            .iter()
            .map(|signed| seal.encrypt(&GossipMessage::Records(vec![signed.clone()]).to_bytes()))
            .collect();
        let start = Instant::now();
        for datagram in &mut datagrams {
            engine.handle_datagram(address(1), datagram, Duration::ZERO);
            assert_eq!(count_changed_nodes(&mut engine, Duration::ZERO), 1);
        }
        let change = start.elapsed() / 200;
        let start = Instant::now();
        assert!(changes.iter().all(|signed| signed.verify("noise").is_ok()));
        let check = start.elapsed() / 200;
        let start = Instant::now();
        let copies: Vec<NodeRecord> = engine.store().nodes().map(|(r, _)| (*r).clone()).collect();
        let copying = start.elapsed();
        assert!(copies.len() >= count && engine.store().get(NameHash::of("node-1")).is_some());
        println!("| {count} | {change:?} | {check:?} | {copying:?} |");
    }
}
