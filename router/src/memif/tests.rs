//! Seeded fuzzing of the handshake and the rings, on real memfds.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use rustix::event::{EventfdFlags, eventfd};

use super::budget::Budget;
use super::client::sealed_memory;
use super::handshake::Handshake;
use super::interrupt::Interrupter;
use super::message::Message;
use super::region::Region;
use super::ring::{COOKIE, MAX_CHAIN, Ring};

/// The region's size. Its file goes on with `BEYOND` bytes, in the same page.
const SIZE: u32 = 2000;
const BEYOND: u8 = 0xee;

fn memory() -> File {
    let file = sealed_memory(4096).unwrap();
    file.write_all_at(&COOKIE.to_ne_bytes(), 0).unwrap();
    file.write_all_at(&[BEYOND; 2000], SIZE.into()).unwrap();
    file
}

fn contents(file: &File) -> Vec<u8> {
    let mut bytes = vec![0; 4000];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

fn number() -> impl Strategy<Value = u32> {
    prop_oneof![8 => 0..SIZE / 2, 2 => 0..SIZE + 2, 1 => u32::MAX - SIZE.., 1 => any::<u32>()]
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(91),
        failure_persistence: None,
        ..ProptestConfig::with_cases(2000)
    })]

    #[test]
    fn a_ring_stays_within_its_region(
        descriptors in vec((any::<bool>(), prop::bool::weighted(0.05), number(), number()), 16),
        head in prop_oneof![0..18u16, any::<u16>()],
        room in 0..3000usize,
    ) {
        let file = memory();
        for (at, &(next, region, len, offset)) in (128..).step_by(16).zip(&descriptors) {
            let fields = [next, region].map(|it| u16::from(it).to_ne_bytes()).concat();
            let fields = [fields, [len, offset].map(u32::to_ne_bytes).concat()].concat();
            file.write_all_at(&fields, at).unwrap();
        }
        let regions: Arc<[Region]> = Arc::new([Region::map(file.as_fd(), SIZE.into()).unwrap()]);
        let [mut reader, mut writer] = [(); 2].map(|()| Ring::new(&regions, 0, 0, 4).unwrap());
        reader.header().head.store(head, Relaxed);
        prop_assert_eq!([reader.acquire(), writer.acquire()], [head <= 16; 2]);
        let bytes = contents(&file);
        for chain in descriptors[..reader.available().into()].split_inclusive(|it| !it.0) {
            let parts = chain.iter().map(|&(_, region, len, offset)| {
                let rest = bytes[..SIZE as usize].get(offset as usize..)?;
                rest.get(..len as usize).filter(|_| !region)
            });
            let parts = parts.collect::<Option<Vec<_>>>().filter(|_| !chain[chain.len() - 1].0);
            let (expected, mut copy) = (parts.map(|it| it.concat()), vec![0; room]);
            prop_assert_eq!(reader.read(&mut copy), expected.as_ref().map(Vec::len));
            prop_assert!(expected.iter().flatten().zip(&copy).all(|(a, b)| a == b));
        }
        prop_assert_eq!(reader.available(), 0);
        let written = (0..20).filter(|_| writer.write(&vec![0; room]).is_ok()).count();
        prop_assert!(written <= head.into());
        prop_assert!(contents(&file)[SIZE as usize..].iter().all(|it| *it == BEYOND));
    }

    #[test]
    fn a_mutated_handshake_is_refused_or_sound(
        edits in vec((0..5usize, 0..16usize, prop_oneof![0..9u8, any::<u8>()]), 0..3),
        swaps in vec((0..5usize, 0..5usize), 0..2),
        without_file in 0..20usize,
    ) {
        let ring = |from_client| {
            Message::AddRing { from_client, index: 0, region: 0, offset: 0, log2_size: 4 }
        };
        let init = Message::Init { version: Message::VERSION, mode: 0, name: "a\x1b".into() };
        let region = Message::AddRegion { index: 0, size: SIZE.into() };
        let valid = [init, region, ring(true), ring(false), Message::Connect].map(|it| it.encode());
        let mut script = valid;
        for (message, at, byte) in edits {
            script[message][at] = byte;
        }
        for (a, b) in swaps {
            script.swap(a, b);
        }
        let budget = Budget::new(1 << 20);
        let mut handshake = Handshake::new(&budget, Path::new("pod"));
        let mut results = script.iter().enumerate().map(|(number, bytes)| {
            let file = (number != without_file).then(|| memory().into());
            handshake.handle(Message::decode(bytes)?, file).ok()
        });
        if results.find(|it| *it != Some(false)) == Some(Some(true)) {
            prop_assert_eq!(handshake.client.as_deref(), Some("a?"));
            prop_assert!(handshake.region_bytes <= 4096);
            for rings in [&handshake.from_client, &handshake.to_client] {
                prop_assert!(128 + 16 * u64::from(rings[0].0.size()) <= handshake.region_bytes);
            }
        } else {
            prop_assert!(script != valid || (1..4).contains(&without_file));
        }
        drop(handshake);
        prop_assert_eq!(budget.used(), 0);
    }
}

/// Offers a region for `pod`, and returns the handshake if the budget has room.
fn offer<'a>(budget: &'a Budget, pod: &'a str, file: &File, size: u64) -> Option<Handshake<'a>> {
    let mut handshake = Handshake::new(budget, Path::new(pod));
    handshake.client = Some(String::new());
    let file = file.try_clone().unwrap().into();
    let region = Message::AddRegion { index: 0, size };
    handshake.handle(region, Some(file)).ok()?;
    Some(handshake)
}

#[test]
fn large_clients_leave_room_and_pay_for_their_leases() {
    let budget = Budget::new(256 << 20);
    let connect =
        |pod, mib: u64| offer(&budget, pod, &sealed_memory(mib << 20).unwrap(), mib << 20);
    let large = ["a", "b", "c", "d"].into_iter();
    let mut clients: Vec<_> = large.filter_map(|pod| connect(pod, 64)).collect();
    clients.push(connect("e", 16).expect("room for a small client"));
    for client in &mut clients {
        let before = budget.used();
        assert!(client.reserve_leases(16) >= 256);
        assert!((before + (1 << 20)..256 << 20).contains(&budget.used()));
    }
    drop(clients);
    assert_eq!(budget.used(), 0);
    assert_eq!(connect("a", 16).unwrap().reserve_leases(2), 32_768);
}

#[test]
fn a_memfd_counts_once_and_until_it_is_destroyed() {
    let budget = Budget::new(16 << 20);
    // The agent cannot have touched the holes of a file.
    for (size, filled, fitting) in [(1 << 20, 1 << 20, 4), (1 << 20, 1, 32)] {
        let mut kept: Vec<_> = (0..40).map(|_| sealed_memory(size).unwrap()).collect();
        for file in &kept {
            file.write_all_at(&vec![1; filled], 0).unwrap();
        }
        let accepts = |pod, file: &File| offer(&budget, pod, file, size).is_some();
        assert_eq!(kept.iter().filter(|it| accepts("a", it)).count(), fitting);
        assert!(accepts("a", &kept[0]), "the same file again");
        assert!(accepts("b", &kept[39]), "another pod");
        kept.remove(0);
        assert!(accepts("a", &kept[35]), "in place of a closed file");
        assert!(!accepts("a", &kept[36]));
        drop(kept);
        assert_eq!(budget.used(), 0);
    }
}

#[test]
fn regions_and_rings_have_the_documented_limits() {
    let size: u64 = 1 << 20;
    let budget = Budget::new(256 << 20);
    let mut handshake = Handshake::new(&budget, Path::new("pod"));
    handshake.client = Some(String::new());
    let mut accepts = |message: Message| {
        let file = sealed_memory(size).unwrap().into();
        handshake.handle(message, Some(file)).is_ok()
    };
    for index in 0..=8 {
        assert_eq!(accepts(Message::AddRegion { index, size }), index < 8);
    }
    for from_client in [true, false] {
        let ring = |index, log2_size| Message::AddRing {
            from_client,
            index,
            region: 7,
            offset: 0,
            log2_size,
        };
        assert!(!accepts(ring(0, 15)));
        for index in 0..=16 {
            assert_eq!(accepts(ring(index, 14)), index < 16);
        }
    }
}

#[test]
fn a_chain_over_the_limit_is_dropped_whole() {
    for (buffers, expected) in [(MAX_CHAIN, Some(0)), (MAX_CHAIN + 2, None)] {
        let file = memory();
        for at in (128..).step_by(16).take(buffers - 1) {
            file.write_all_at(&1u16.to_ne_bytes(), at).unwrap();
        }
        let regions: Arc<[Region]> = Arc::new([Region::map(file.as_fd(), SIZE.into()).unwrap()]);
        let mut ring = Ring::new(&regions, 0, 0, 6).unwrap();
        ring.limit = buffers.try_into().unwrap();
        assert_eq!((ring.read(&mut []), ring.available()), (expected, 0));
    }
}

#[test]
fn an_interrupt_never_blocks() {
    let interrupter = Interrupter::new().unwrap();
    let blocking = eventfd(0, EventfdFlags::empty()).unwrap();
    let (mut file, mut count) = (File::from(blocking.try_clone().unwrap()), [0; 8]);
    assert!((0..5000).all(|_| interrupter.signal(&blocking)));
    file.read_exact(&mut count).unwrap();
    assert_eq!(u64::from_ne_bytes(count), 5000);
    file.write_all(&(u64::MAX - 1).to_ne_bytes()).unwrap();
    assert!(interrupter.signal(&blocking));
    assert!(!interrupter.signal(&memory().into()));
}
