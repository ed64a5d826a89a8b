//! Tests that the FIB handles a million prefixes, and that the cost of an update does not depend on
//! the size of the FIB.

mod common;

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use common::{put_network, put_next_hop};
use ipnet::{IpNet, Ipv4Net};
use viaduct_fib::{FibPublisher, FibUpdate, NetworkId, TunnelId};

const PREFIXES: u32 = 1_000_000;
const NETWORK: NetworkId = NetworkId(0);

/// Returns the n-th /28, counting from 16.0.0.0.
fn prefix(n: u32) -> IpNet {
    let address = Ipv4Addr::from((16 << 24) + (n << 4));
    Ipv4Net::new(address, 28).expect("a length").into()
}

fn put(n: u32, tunnel: u32) -> FibUpdate {
    FibUpdate::PutRemote {
        network: NETWORK,
        prefix: prefix(n),
        tunnel: TunnelId(tunnel),
    }
}

#[test]
fn a_million_prefixes() {
    let (mut publisher, factory) = FibPublisher::new();
    let reader = factory.reader();
    for update in [put_network(0, 1), put_next_hop(0, 0), put_next_hop(1, 1)] {
        publisher.apply(update).unwrap();
    }
    for n in 0..PREFIXES {
        publisher.apply(put(n, 0)).unwrap();
    }
    // The publisher does all the work here, and readers are not blocked.
    assert_eq!(publisher.publish(), Ok(1));
    assert!(publisher.quiesced(1));
    assert_eq!(reader.load().counts().remotes, 1_000_000);

    let mut fastest = Duration::MAX;
    for n in 0..100 {
        let start = Instant::now();
        publisher.apply(put(n * 9_999, 1)).unwrap();
        publisher.publish().unwrap();
        fastest = fastest.min(start.elapsed());
    }
    // Copying or walking the table would take milliseconds.
    assert!(fastest < Duration::from_micros(500), "{fastest:?}");
    for n in 0..PREFIXES {
        let found = reader.load().remote(NETWORK, prefix(n).broadcast());
        let moved = n.is_multiple_of(9_999) && n < 999_900;
        assert_eq!(found, Some(TunnelId(moved.into())), "{}", prefix(n));
    }
}
