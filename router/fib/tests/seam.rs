//! Tests of concurrent publishing and reading: visibility, atomicity and blocking.

mod common;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use common::{ip, next_hop, put_interface, put_local, put_network, put_next_hop, put_remote};
use common::{remove_local, remove_remote};
use viaduct_fib::{
    FibPublisher, FibReader, FibReaderFactory, FibUpdate, InterfaceId, NetworkId, TunnelId,
};

fn is_send<T: Send>() {}
fn is_sync<T: Sync>() {}

#[test]
fn handles_can_be_sent() {
    is_send::<FibPublisher>();
    is_send::<FibReader>();
    is_send::<FibReaderFactory>();
    is_sync::<FibPublisher>();
    is_sync::<FibReaderFactory>();
}

#[test]
fn publish_without_updates_keeps_the_epoch() {
    let (mut publisher, _factory) = FibPublisher::new();
    assert_eq!(publisher.publish(), Ok(0));
    publisher.apply(put_network(0, 1)).unwrap();
    assert_eq!(publisher.publish(), Ok(1));
    assert_eq!(publisher.publish(), Ok(1));
    assert_eq!(publisher.fib().epoch(), 1);
}

#[test]
fn staged_updates_are_invisible_until_published() {
    let (mut publisher, factory) = FibPublisher::new();
    let reader = factory.reader();
    publisher.apply(put_network(0, 1)).unwrap();
    assert_eq!(reader.load().counts().networks, 0);
    assert_eq!(publisher.publish(), Ok(1));
    publisher.apply(put_network(1, 2)).unwrap();
    assert!(publisher.quiesced(1));
    assert_eq!(reader.load().counts().networks, 1);
    assert!(!publisher.quiesced(2));
    assert_eq!(publisher.publish(), Ok(2));
    assert_eq!(reader.load().counts().networks, 2);
}

#[test]
fn both_copies_are_equal_after_each_publication() {
    let (mut publisher, factory) = FibPublisher::new();
    let reader = factory.reader();
    let updates = [
        put_network(0, 1),
        put_interface(1, 0),
        put_local(0, "10.0.0.1", 1),
        put_next_hop(3, 1),
        put_remote(0, "10.1.0.0/24", 3),
        remove_remote(0, "10.1.0.0/24"),
        remove_local(0, "10.0.0.1"),
        FibUpdate::RemoveInterface { id: InterfaceId(1) },
    ];
    for (epoch, update) in (1..).zip(updates) {
        publisher.apply(update).unwrap();
        assert_eq!(publisher.publish(), Ok(epoch));
        assert_eq!(*reader.load(), *publisher.fib());
        // This swaps the copies.
        assert!(publisher.quiesced(epoch));
        assert_eq!(*reader.load(), *publisher.fib());
    }
}

#[test]
fn stuck_reader_delays_but_does_not_hang() {
    let (mut publisher, factory) = FibPublisher::new();
    let (stuck, other) = (factory.reader(), factory.reader());
    publisher.apply(put_network(0, 1)).unwrap();
    let held = stuck.load();
    // The copy that the reader does not hold can still be published...
    assert_eq!(publisher.publish(), Ok(1));
    assert!(!publisher.quiesced(1));
    // ... the one that it holds cannot.
    publisher.apply(put_network(1, 2)).unwrap();
    let start = Instant::now();
    let error = publisher.publish().unwrap_err();
    assert!(start.elapsed() < Duration::from_secs(10));
    assert_eq!((error.epoch, error.published), (2, 1));
    assert_eq!(
        error.to_string(),
        "cannot publish forwarding table 2: a worker has used a table older than 1 for more than \
         100 ms; the changes are kept, publish again, and restart the agent if this persists"
    );
    assert_eq!(other.load().counts().networks, 1);
    assert_eq!(held.counts().networks, 0);
    // More updates can be staged. They become visible together once the reader releases its
    // snapshot.
    publisher.apply(put_network(2, 3)).unwrap();
    assert!(!publisher.quiesced(1));
    drop(held);
    assert_eq!(publisher.publish(), Ok(2));
    assert_eq!(other.load().counts().networks, 3);
    assert_eq!(stuck.load().epoch(), 2);
    assert!(publisher.quiesced(2));
}

#[test]
fn quiesced_completes_a_failed_publication_only() {
    let (mut publisher, factory) = FibPublisher::new();
    let reader = factory.reader();
    publisher.apply(put_network(0, 1)).unwrap();
    let held = reader.load();
    publisher.publish().unwrap();
    publisher.apply(put_network(1, 2)).unwrap();
    publisher.publish().unwrap_err();
    publisher.apply(put_network(2, 3)).unwrap();
    drop(held);
    assert!(publisher.quiesced(1));
    assert_eq!(reader.load().counts().networks, 2);
    assert_eq!(publisher.publish(), Ok(3));
    assert_eq!(reader.load().counts().networks, 3);
}

#[test]
fn readers_keep_the_last_table_when_the_publisher_is_gone() {
    let (mut publisher, factory) = FibPublisher::new();
    let reader = factory.reader();
    publisher.apply(put_network(0, 1)).unwrap();
    publisher.publish().unwrap();
    let held = reader.load();
    publisher.apply(put_network(1, 2)).unwrap();
    drop(publisher);
    assert_eq!(held.counts().networks, 1);
    drop(held);
    assert_eq!(reader.load().epoch(), 1);
    let late = factory.reader();
    drop((factory, reader));
    assert_eq!(late.load().counts().networks, 1);
}

/// Checks that every snapshot of the FIB contains either all or none of the updates that were
/// published together, and that the FIB's epoch never decreases. The test moves a pod back and
/// forth, and publishes several updates for each move.
#[test]
fn readers_see_only_whole_publications() {
    const READERS: usize = 2;
    let (mut publisher, factory) = FibPublisher::new();
    for update in [
        put_network(0, 1),
        put_interface(1, 0),
        put_next_hop(0, 0),
        put_next_hop(1, 1),
        put_remote(0, "10.1.0.0/16", 0),
        put_remote(0, "fd00::/64", 0),
    ] {
        publisher.apply(update).unwrap();
    }
    publisher.publish().unwrap();
    let stop = AtomicBool::new(false);
    let (seen, last) = mpsc::channel();
    let epoch = thread::scope(|scope| {
        for _ in 0..READERS {
            let (reader, seen, stop) = (factory.reader(), seen.clone(), &stop);
            scope.spawn(move || seen.send(watch(&reader, stop)));
        }
        let start = Instant::now();
        let mut epoch = 1;
        // A preempted reader delays a publication, so half a second may not be enough.
        while start.elapsed() < Duration::from_millis(500)
            || (epoch <= 10 && start.elapsed() < Duration::from_secs(60))
        {
            flip(&mut publisher, epoch);
            epoch = retry(|| publisher.publish().ok());
        }
        retry(|| publisher.quiesced(epoch).then_some(()));
        stop.store(true, Ordering::Release);
        epoch
    });
    drop(seen);
    assert!(epoch > 10, "only {epoch} publications");
    assert_eq!(last.iter().collect::<Vec<_>>(), [epoch; READERS]);
}

/// Retries `attempt` until it succeeds. Retries are needed because a reader thread can be preempted
/// for a long time on a busy machine.
fn retry<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(result) = attempt() {
            return result;
        }
        assert!(start.elapsed() < Duration::from_secs(20), "a reader hangs");
        thread::yield_now();
    }
}

/// Stages the updates for FIB version `epoch + 1`. Odd versions route all prefixes to tunnel 0.
/// Even versions route them to tunnel 1, and make 10.1.0.1 a local address.
fn flip(publisher: &mut FibPublisher, epoch: u64) {
    let is_local = !epoch.is_multiple_of(2);
    let tunnel = u32::from(is_local);
    let local = if is_local {
        put_local(0, "10.1.0.1", 1)
    } else {
        remove_local(0, "10.1.0.1")
    };
    for update in [
        put_remote(0, "10.1.0.0/16", tunnel),
        local,
        put_remote(0, "fd00::/64", tunnel),
    ] {
        publisher.apply(update).unwrap();
    }
}

fn watch(reader: &FibReader, stop: &AtomicBool) -> u64 {
    let mut epoch = 0;
    loop {
        let stopping = stop.load(Ordering::Acquire);
        let fib = reader.load();
        assert!(fib.epoch() >= epoch, "from {epoch} back to {}", fib.epoch());
        epoch = fib.epoch();
        let is_local = epoch.is_multiple_of(2);
        let tunnel = Some(TunnelId(u32::from(is_local)));
        assert_eq!(fib.remote(NetworkId(0), ip("10.1.2.3")), tunnel);
        let local = fib.local(NetworkId(0), ip("10.1.0.1"));
        assert_eq!(local, is_local.then_some(InterfaceId(1)));
        assert_eq!(fib.remote(NetworkId(0), ip("fd00::1")), tunnel);
        assert_eq!(fib.next_hop(TunnelId(1)), Some(&next_hop(1)));
        if stopping {
            return epoch;
        }
    }
}
