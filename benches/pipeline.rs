//! Measures the time per packet of the workers' pipeline, in memory. Sizes refer to the inner IP
//! packet.
//!
//! Headers are restored between batches, outside the timed section. The payload never changes.
#![allow(missing_docs, reason = "criterion's macros")]

mod lane;

use std::time::Duration;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use lane::{BATCH, Case, Flows, Lane};

/// A debug build only checks that the benchmark works.
const MAX_ROUTES: u32 = if cfg!(debug_assertions) {
    20_000
} else {
    1_000_000
};
const ROUTES: [u32; 3] = [10, 10_000, MAX_ROUTES];
const SIZES: [usize; 2] = [64, 1450];

fn bench(c: &mut Criterion, case: Case, size: usize, routes: u32, flows: Flows) {
    let name = format!("{case:?} {size} B, {routes} routes, {flows:?}").to_lowercase();
    let mut lane = None;
    let mut group = c.benchmark_group("pipeline");
    group.throughput(Throughput::Elements(1));
    group.bench_function(name, |b| {
        // Built lazily, because a million routes take a second to insert.
        let lane = lane.get_or_insert_with(|| Lane::new(case, size, routes, flows));
        b.iter_custom(|packets| {
            let batches = packets.div_ceil(BATCH as u64);
            let time = lane.time(batches).as_secs_f64();
            #[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
            let each = time / (batches * BATCH as u64) as f64;
            #[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
            let all = each * packets as f64;
            Duration::from_secs_f64(all)
        });
    });
    group.finish();
}

fn pipeline(c: &mut Criterion) {
    for case in [Case::Encapsulate, Case::Decapsulate] {
        for size in SIZES {
            for routes in ROUTES {
                for flows in [Flows::Hot, Flows::Random] {
                    bench(c, case, size, routes, flows);
                }
            }
        }
    }
    for size in SIZES {
        for case in Case::SINGLE_FLOW {
            bench(c, case, size, 10, Flows::Hot);
        }
    }
}

criterion_group! {
    name = benches;
    config = Criterion::default().warm_up_time(Duration::from_secs(1)).measurement_time(Duration::from_secs(2));
    targets = pipeline
}
criterion_main!(benches);
