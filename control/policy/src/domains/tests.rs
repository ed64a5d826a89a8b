use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use viaduct_ir::DomainSet;
use viaduct_model::ObjectName;

use super::*;

/// A store whose pod N has the address 10.0.0.N, and is in the namespace N / 10.
struct Store(LearnedAddresses);

fn pod(n: u8) -> ObjectName {
    ObjectName {
        namespace: (n / 10).to_string().into(),
        name: n.to_string().into(),
    }
}

impl Store {
    fn new(pods: &[u8]) -> Self {
        let mut store = Self(LearnedAddresses::new(Limits {
            per_pod: 4,
            per_namespace: 6,
        }));
        for &n in pods {
            store.set_rule(n, n, 1, "*.a");
        }
        store
    }

    fn set_rule(&mut self, n: u8, host: u8, number: u32, pattern: &str) {
        let lists = [(number, Arc::new(DomainSet::new([pattern])))].into();
        let addresses = [IpAddr::from([10, 0, 0, host])];
        (self.0).set_pod(&pod(n), (&addresses, lists), HashMap::new(), 0);
    }

    /// Learns the address 192.0.2.`peer`, which expires at the time `peer`.
    fn learn(&mut self, n: u8, name: &str, peers: impl IntoIterator<Item = u8>) {
        for peer in peers {
            let address = ([192, 0, 2, peer].into(), peer.into());
            self.0.learn((&pod(n), &name.into()), [address], 0);
        }
    }

    /// Returns the peers of a list that admit new connections, and those that admit open ones.
    fn peers(&self, list: u32, n: u8) -> [Vec<u8>; 2] {
        let (table, _) = self.0.sets();
        ["domains_valid", "domains_known"].map(|set| {
            let has = |peer: &u8| table.has(set, &format!("{list} . 10.0.0.{n} . 192.0.2.{peer}"));
            (0..100).filter(has).collect()
        })
    }
}

#[test]
fn each_address_expires_alone_and_stays_while_connected() {
    let mut store = Store::new(&[1, 2]);
    store.learn(1, "x.a", [5, 6, 9]);
    store.learn(1, "y.a", [9]);
    store.0.expire(6);
    assert_eq!(store.peers(1, 1), [vec![9], vec![5, 6, 9]]);
    assert_eq!(store.peers(1, 2), [[0; 0]; 2], "another pod");
    let connection = ([10, 0, 0, 1].into(), [192, 0, 2, 5].into());
    store.0.sweep(&[connection].into());
    assert_eq!(store.peers(1, 1), [vec![9], vec![5, 9]]);
    store.learn(1, "x.a", 17..20);
    assert_eq!(store.peers(1, 1)[1], [5, 17, 18, 19], "evicted last");
    store.0.expire(20);
    store.0.sweep(&BTreeSet::new());
    assert_eq!(store.0.sets().0, Store::new(&[]).0.sets().0);
}

#[test]
fn limits_evict_only_within_the_namespace() {
    let mut store = Store::new(&[1, 2, 11]);
    store.learn(11, "x.a", 1..5);
    store.learn(11, "unmatched.b", 50..60);
    store.learn(1, "unmatched.b", 50..60);
    store.learn(1, "x.a", 1..5);
    assert_eq!(store.0.evictions(), 0);
    store.learn(1, "x.a", 5..10);
    assert!(store.0.recent_evictions().eq([(&pod(1), Limit::Pod)]));
    store.learn(2, "x.a", 1..4);
    assert!(store.0.recent_evictions().eq([(&pod(1), Limit::Namespace)]));
    let valid = [1, 2, 11].map(|n| store.peers(1, n)[0].clone());
    assert_eq!(valid, [vec![7, 8, 9], vec![1, 2, 3], vec![1, 2, 3, 4]]);
}

#[test]
fn a_changed_rule_gets_the_cached_addresses_and_the_old_one_keeps_learning() {
    let mut store = Store::new(&[1]);
    store.learn(1, "x.a", [90]);
    store.learn(1, "x.b", [91]);
    store.set_rule(1, 1, 2, "x.*");
    store.learn(1, "x.a", [92]);
    assert_eq!(store.peers(1, 1)[0], [90, 92]);
    store.0.expire(60);
    store.learn(1, "x.a", [93]);
    assert_eq!(store.peers(1, 1), [[0; 0]; 2]);
    assert_eq!(store.peers(2, 1)[0], [90, 91, 92, 93]);
}

#[test]
fn a_reused_pod_ip_inherits_nothing() {
    let mut store = Store::new(&[1]);
    store.learn(1, "x.a", [90]);
    store.set_rule(2, 1, 1, "*.a");
    assert_eq!(store.peers(1, 1), [[0; 0]; 2]);
}

#[test]
fn new_addresses_replace_old_ones_that_have_longer_ttls() {
    let mut store = Store::new(&[1, 2]);
    store.learn(2, "unmatched.b", 50..53);
    store.learn(1, "x.a", 90..94);
    assert_eq!(store.0.evictions(), 0);
    store.learn(1, "x.a", [90, 5, 6]);
    assert_eq!(store.peers(1, 1)[0], [5, 6, 90, 93]);
}
