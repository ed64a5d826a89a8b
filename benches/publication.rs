//! Measures the cost of a route change in FIBs of a thousand and a million prefixes, while threads
//! read the FIB as workers do. Reports the delay until all readers see the change, the CPU time of
//! the thread that publishes the change, and the lookup time.
//!
//! The kernel's routing tables are not involved.
#![allow(
    clippy::cast_precision_loss,
    reason = "sizes and counts far below 2^52"
)]

#[path = "../router/fib/tests/common/mod.rs"]
mod common;

use std::hint::black_box;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use common::{put_network, put_next_hop};
use ipnet::{IpNet, Ipv4Net};
use nix::time::{ClockId, clock_gettime};
use viaduct_fib::{FibPublisher, FibReader, FibReaderFactory, FibUpdate, NetworkId, TunnelId};

/// A debug build only checks that the benchmark works.
const MAX_ROUTES: u32 = if cfg!(debug_assertions) {
    20_000
} else {
    1_000_000
};
const SIZES: [u32; 2] = [1_000, MAX_ROUTES];
const CHANGES: u32 = 1_000;
const BURST: u32 = MAX_ROUTES / 10;
const BATCH: usize = 64;
const NETWORK: NetworkId = NetworkId(0);

/// Returns the `n`th /28 prefix, counting from 16.0.0.0.
fn prefix(n: u32) -> IpNet {
    let address = Ipv4Addr::from((16 << 24) + (n << 4));
    Ipv4Net::new(address, 28).expect("a length").into()
}

/// Returns an address in the `n`th prefix.
fn address_in_prefix(n: u32) -> IpAddr {
    Ipv4Addr::from((16 << 24) + (n << 4) + 5).into()
}

fn put_route(n: u32, tunnel: u32) -> FibUpdate {
    FibUpdate::PutRemote {
        network: NETWORK,
        prefix: prefix(n),
        tunnel: TunnelId(tunnel),
    }
}

/// A simulated worker thread. It loads the current FIB for each batch, and records when it first
/// sees each FIB version (epoch).
struct ReaderThread {
    /// The time at which this thread first saw each FIB version (epoch), in nanoseconds since the
    /// start of the measurement.
    seen: Arc<Vec<AtomicU64>>,
    /// The longest time between the ends of two consecutive batches of FIB lookups, in nanoseconds.
    /// A batch is `BATCH` lookups, and simulates a worker's batch of packets.
    longest: Arc<AtomicU64>,
    thread: JoinHandle<()>,
}

fn spawn_reader(
    readers: &FibReaderFactory,
    start: Instant,
    stop: &Arc<AtomicBool>,
) -> ReaderThread {
    let epochs = CHANGES as usize + 8;
    let seen: Arc<Vec<_>> = Arc::new((0..epochs).map(|_| AtomicU64::new(0)).collect());
    let longest = Arc::new(AtomicU64::new(0));
    let (reader, stop) = (readers.reader(), Arc::clone(stop));
    let (seen_at, longest_gap) = (Arc::clone(&seen), Arc::clone(&longest));
    let run = move || {
        let (mut last, mut last_batch) = (u64::MAX, start.elapsed());
        while !stop.load(Ordering::Relaxed) {
            let table = reader.load();
            for n in 0..BATCH {
                black_box(table.remote(NETWORK, address_in_prefix(u32::try_from(n).expect("few"))));
            }
            let epoch = table.epoch();
            drop(table);
            let now = start.elapsed();
            if epoch != last {
                let index = usize::try_from(epoch).expect("few");
                seen_at[index].store(nanoseconds(now), Ordering::Release);
                last = epoch;
            }
            longest_gap.fetch_max(
                nanoseconds(now.saturating_sub(last_batch)),
                Ordering::Relaxed,
            );
            last_batch = now;
        }
    };
    let thread = thread::spawn(run);
    ReaderThread {
        seen,
        longest,
        thread,
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).expect("centuries")
}

/// Returns the CPU time of the calling thread.
fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID)
        .expect("Linux has it")
        .into()
}

fn micro(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}

/// Sorts `times` and formats the p50, p99 and maximum in microseconds.
fn format_percentiles(times: &mut [Duration]) -> String {
    times.sort_unstable();
    let at = |percent: usize| micro(times[(times.len() - 1) * percent / 100]);
    format!("{:9.1} {:9.1} {:9.1}", at(50), at(99), at(100))
}

fn build_fib(size: u32) -> (FibPublisher, FibReaderFactory) {
    let (mut publisher, readers) = FibPublisher::new();
    let first = [put_network(0, 1), put_next_hop(0, 0), put_next_hop(1, 1)];
    for update in first.into_iter().chain((0..size).map(|n| put_route(n, 0))) {
        publisher.apply(update).expect("sound");
    }
    publisher.publish().expect("nobody reads");
    (publisher, readers)
}

/// Measures the cost of publishing FIB changes one route at a time, which is how routes arrive from
/// other nodes.
fn bench_single_changes(size: u32, workers: usize) {
    let (mut publisher, readers) = build_fib(size);
    let (start, stop) = (Instant::now(), Arc::new(AtomicBool::new(false)));
    let workers: Vec<_> = (0..workers)
        .map(|_| spawn_reader(&readers, start, &stop))
        .collect();
    let (mut made, mut cost) = (Vec::new(), Vec::new());
    for n in 0..CHANGES {
        // Like the control thread, sleep between changes.
        thread::sleep(Duration::from_millis(1));
        let (began, spent) = (start.elapsed(), thread_cpu_time());
        publisher
            .apply(put_route(n * 7919 % size, n % 2))
            .expect("sound");
        let epoch = publisher.publish().expect("workers let go");
        cost.push(thread_cpu_time().saturating_sub(spent));
        made.push((epoch, began));
    }
    thread::sleep(Duration::from_millis(50));
    stop.store(true, Ordering::Relaxed);
    let mut visible = Vec::new();
    for (epoch, began) in made {
        let index = usize::try_from(epoch).expect("few");
        let seen = workers
            .iter()
            .map(|w| w.seen[index].load(Ordering::Acquire));
        // A descheduled worker may skip an epoch.
        let all: Option<Vec<_>> = seen.map(|at| (at > 0).then_some(at)).collect();
        if let Some(last) = all.and_then(|all| all.into_iter().max()) {
            visible.push(Duration::from_nanos(last).saturating_sub(began));
        }
    }
    let count = workers.len();
    for worker in workers {
        worker.thread.join().expect("no panic");
    }
    println!(
        "{size:9} {count:8} {}   {}   ({} of {CHANGES} seen by all before the next)",
        format_percentiles(&mut visible),
        format_percentiles(&mut cost),
        visible.len()
    );
}

/// Measures the cost of publishing one large batch of FIB changes, like the batch that follows the
/// restart of a large cluster.
fn bench_burst() {
    let (mut publisher, readers) = build_fib(MAX_ROUTES);
    let (start, stop) = (Instant::now(), Arc::new(AtomicBool::new(false)));
    let worker = spawn_reader(&readers, start, &stop);
    thread::sleep(Duration::from_millis(100));
    worker.longest.store(0, Ordering::Relaxed);
    let (began, spent) = (Instant::now(), thread_cpu_time());
    for n in 0..BURST {
        publisher.apply(put_route(n, 1)).expect("sound");
    }
    publisher.publish().expect("the worker lets go");
    let (took, cost) = (began.elapsed(), thread_cpu_time().saturating_sub(spent));
    // The second copy of the FIB is updated once the worker has released it.
    while !publisher.quiesced(publisher.fib().epoch()) {
        publisher.apply(put_route(0, 1)).expect("sound");
        publisher.publish().expect("the worker lets go");
    }
    stop.store(true, Ordering::Relaxed);
    worker.thread.join().expect("no panic");
    println!(
        "{BURST} changes at once: {:.0} ms, {:.2} us of processor each; the worker's longest batch meanwhile {:.0} us",
        took.as_secs_f64() * 1e3,
        micro(cost) / f64::from(BURST),
        worker.longest.load(Ordering::Relaxed) as f64 / 1e3
    );
}

/// Measures the time per FIB lookup in nanoseconds, both for a single flow and for random flows.
/// The measurements alternate between FIBs of different sizes.
fn bench_lookups() {
    let tables = SIZES.map(build_fib);
    let readers = tables.each_ref().map(|(_, readers)| readers.reader());
    let mut times: [[Vec<f64>; 2]; 2] = Default::default();
    for round in 0..2_000u32 {
        for (index, reader) in readers.iter().enumerate() {
            let random = |n: u32| (round * 1_000 + n).wrapping_mul(2_654_435_761) % SIZES[index];
            times[index][0].push(lookup(reader, |_| 7));
            times[index][1].push(lookup(reader, random));
        }
    }
    let medians = times.map(|kinds| {
        kinds.map(|mut times| {
            times.sort_by(f64::total_cmp);
            times[times.len() / 2]
        })
    });
    for (kind, name) in ["one flow", "random flows"].iter().enumerate() {
        let (small, large) = (medians[0][kind], medians[1][kind]);
        println!(
            "lookup, {name:12} {small:6.1} ns in {}, {large:6.1} ns in {}: {:.2} times",
            SIZES[0],
            SIZES[1],
            large / small
        );
    }
}

fn lookup(reader: &FibReader, which: impl Fn(u32) -> u32) -> f64 {
    const LOOKUPS: u32 = 1_000;
    let addresses: Vec<_> = (0..LOOKUPS).map(|n| address_in_prefix(which(n))).collect();
    let table = reader.load();
    let began = Instant::now();
    for address in &addresses {
        black_box(table.remote(NETWORK, black_box(*address)));
    }
    began.elapsed().as_secs_f64() * 1e9 / f64::from(LOOKUPS)
}

fn main() {
    println!(
        "microseconds: p50, p99, most; until all workers see it, and of the publisher's processor"
    );
    println!(" prefixes  workers   visible                           processor");
    for size in SIZES {
        for workers in [1, 2] {
            bench_single_changes(size, workers);
        }
    }
    bench_burst();
    bench_lookups();
}
