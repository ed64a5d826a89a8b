//! The benchmark cases, and the loop that runs one of them under callgrind.

use std::hint::black_box;

use crate::lane::{self, Case, Flows, Lane};
use crate::ring::{self, Ring};

/// The name pattern that tells callgrind in which function to count instructions.
pub(crate) const COUNTED: &str = "*counts::cases::counted*";
/// Number of batches counted.
const BATCHES: u32 = 64;
/// Number of uncounted warm-up batches.
const WARM_UP_BATCHES: u32 = 4;
/// Number of packets counted.
pub(crate) const PACKETS: u32 = BATCHES * BATCH;
const BATCH: u32 = 64;
const _: () = assert!(lane::BATCH == BATCH as usize && ring::BATCH == BATCH as usize);

const ROUTES: [u32; 2] = [10, 10_000];
const SIZES: [usize; 2] = [64, 1450];

/// A benchmark case and its parameters.
#[derive(Clone, Copy)]
enum CountCase {
    Pipeline(Case, usize, u32, Flows),
    HandOff(usize),
}

impl CountCase {
    /// Returns the name of the benchmark case, in the naming scheme of the criterion benchmarks.
    fn name(self) -> String {
        match self {
            Self::Pipeline(case, size, routes, flows) => {
                format!("{case:?} {size} B, {routes} routes, {flows:?}").to_lowercase()
            }
            Self::HandOff(size) => format!("hand-off {size} B").to_lowercase(),
        }
    }
}

/// The state needed to process one batch of a case.
enum Workload {
    Lane(Box<Lane>),
    Ring(Ring),
}

impl Workload {
    fn new(count_case: CountCase) -> Self {
        match count_case {
            CountCase::Pipeline(case, size, routes, flows) => {
                let most = (WARM_UP_BATCHES + BATCHES) * BATCH;
                Self::Lane(Box::new(Lane::with(case, size, routes, flows, most)))
            }
            CountCase::HandOff(size) => Self::Ring(Ring::new(size)),
        }
    }

    /// Resets the packets between batches. Callgrind does not count the instructions of this step.
    fn prepare(&mut self) {
        if let Self::Lane(lane) = self {
            lane.restore();
        }
    }

    fn work(&mut self) {
        match self {
            Self::Lane(lane) => lane.forward(),
            Self::Ring(ring) => ring.pass(),
        }
    }
}

/// Processes one batch of packets. Callgrind counts the instructions of this function, because its
/// name matches the pattern [`COUNTED`].
#[inline(never)]
fn counted(workload: &mut Workload) {
    workload.work();
    // Prevents a tail call, which would leave this function before the work is done.
    black_box(workload);
}

fn all() -> Vec<CountCase> {
    let mut all = Vec::new();
    for case in [Case::Encapsulate, Case::Decapsulate] {
        for size in SIZES {
            for routes in ROUTES {
                for flows in [Flows::Hot, Flows::Random] {
                    all.push(CountCase::Pipeline(case, size, routes, flows));
                }
            }
        }
    }
    for case in Case::SINGLE_FLOW {
        for size in SIZES {
            all.push(CountCase::Pipeline(case, size, 10, Flows::Hot));
        }
    }
    all.extend(SIZES.map(CountCase::HandOff));
    all
}

/// Returns the names of all cases.
pub(crate) fn names() -> Vec<String> {
    all().into_iter().map(CountCase::name).collect()
}

/// Runs the benchmark case `name`, so that callgrind can count its instructions. Returns `false` if
/// there is no such case.
pub(crate) fn run(name: &str) -> bool {
    let Some(count_case) = all().into_iter().find(|w| w.name() == name) else {
        return false;
    };
    let mut workload = Workload::new(count_case);
    for _ in 0..WARM_UP_BATCHES {
        workload.prepare();
        workload.work();
    }
    for _ in 0..BATCHES {
        workload.prepare();
        counted(&mut workload);
    }
    true
}
