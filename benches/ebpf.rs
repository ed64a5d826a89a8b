//! Measures the time that the tc programs take per fast-path packet, for different numbers of
//! routes and flows. The kernel runs and times the real programs with `BPF_PROG_TEST_RUN`. The time
//! excludes the kernel's processing after a program returns.

#[allow(dead_code, reason = "the eBPF programs need no pipeline")]
mod lane;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use lane::{Case, scattered, updates};
use viaduct_encap::{MacAddr, Vni};
use viaduct_fib::{FibUpdate, InterfaceId};
use viaduct_router::{BpfTestRunner, ClusterPrefix, ObservabilityLevel, TestProgram};

/// A debug build only checks that the benchmark works.
const MAX_ROUTES: u32 = if cfg!(debug_assertions) {
    20_000
} else {
    1_000_000
};
const ROUTES: [u32; 3] = [10, 10_000, MAX_ROUTES];
/// Nothing sweeps the flow table here, so the flows of both directions must fit into its shares.
const FLOWS: [u32; 3] = [1, 1_000, 16_384];
const FRAMES: usize = MAX_ROUTES as usize / 10;
const ROUNDS: usize = 15;
const DIRECTIONS: [(Case, TestProgram); 2] = [
    (Case::Encapsulate, TestProgram::Pod),
    (Case::Decapsulate, TestProgram::Underlay),
];
/// The ifindex of the underlay. The interface need not exist, because nothing is sent.
const UNDERLAY_IFINDEX: u32 = 1_000_000;
/// The ifindex of the loopback interface, on which test frames arrive.
const LOOPBACK_IFINDEX: u32 = 1;

fn load_programs(routes: u32, observability: ObservabilityLevel) -> BpfTestRunner {
    let mut trial = BpfTestRunner::load(false, observability)
        .expect("run it as root: the kernel has to take the programs");
    let fast_path = &mut trial.fast_path;
    fast_path
        .set_underlay(UNDERLAY_IFINDEX, MacAddr([2, 0, 0, 0, 0, 1]))
        .expect("written");
    fast_path
        .set_link(InterfaceId(1), LOOPBACK_IFINDEX)
        .expect("written");
    for update in updates(routes) {
        fast_path.apply(&update).expect("written");
    }
    let own = (IpAddr::from([192, 0, 2, 1]), 8472);
    trial.set_vteps([own].into_iter()).expect("written");
    let all = ClusterPrefix {
        vni: Vni::new(1).expect("24 bits"),
        address: IpAddr::from([0; 4]),
        length: 0,
        to_workers: true,
    };
    trial.set_cluster([all].into_iter()).expect("written");
    trial
}

/// Runs `program` `count` times, cycling through `frames`, and returns the median run time in
/// nanoseconds.
fn median_run_ns(
    trial: &mut BpfTestRunner,
    program: TestProgram,
    frames: &[Vec<u8>],
    count: usize,
) -> u128 {
    let mut all: Vec<Duration> = (0..count)
        .map(|n| {
            let frame = &frames[n % frames.len()];
            trial
                .time(program, frame)
                .expect("the fast path forwards it")
        })
        .collect();
    all.sort_unstable();
    all[all.len() / 2].as_nanos()
}

/// Prints a table of benchmark results. It has one row for each traffic direction, and one column
/// for each number of flows.
fn report(trial: &mut BpfTestRunner, routes: u32) {
    for (case, program) in DIRECTIONS {
        let times = FLOWS.map(|flows| {
            let frames: Vec<_> = (0..flows)
                .map(|n| case.packet(64, scattered(n, routes)))
                .collect();
            median_run_ns(trial, program, &frames, FRAMES)
        });
        let name = format!("{case:?}").to_lowercase();
        println!(
            "{name:12} {routes:>9} {:>9} {:>9} {:>9}",
            times[0], times[1], times[2]
        );
    }
}

fn main() {
    println!("ns a packet in the hook, median of {FRAMES}");
    println!(
        "{:12} {:>9} {:>9} {:>9} {:>9}",
        "", "routes", "1 flow", "1,000", "16,384"
    );
    for routes in ROUTES {
        report(
            &mut load_programs(routes, ObservabilityLevel::Packets),
            routes,
        );
    }
    bench_flow_accounting();
    bench_policy();
}

/// Returns the offset of the inner UDP header in a frame.
fn udp_offset(case: Case) -> usize {
    if case == Case::Encapsulate { 34 } else { 84 }
}

/// Builds one frame for each of `flows` flows, with distinct source ports.
fn flow_frames(case: Case, flows: u32) -> Vec<Vec<u8>> {
    let frame = |n: u32| {
        let mut frame = case.packet(64, scattered(n, ROUTES[0]));
        frame[udp_offset(case)..][..2].copy_from_slice(&n.to_be_bytes()[2..]);
        frame
    };
    (0..flows).map(frame).collect()
}

/// Returns the source and destination of a frame's inner packet.
fn inner_addresses(case: Case, frame: &[u8]) -> [SocketAddr; 2] {
    let udp = udp_offset(case);
    [0, 1].map(|end| {
        let address: &[u8; 4] = frame[udp - 8 + 4 * end..].first_chunk().expect("IPv4");
        let port = frame[udp + 2 * end..].first_chunk().expect("UDP");
        (*address, u16::from_be_bytes(*port)).into()
    })
}

/// Measures the cost of enforcing network policy on the eBPF fast path. Enforcement takes one flow
/// lookup per packet, regardless of the policy's rules.
fn bench_policy() {
    println!("\nns a packet in the hook, {ROUNDS} medians in turn");
    let [mut open, mut policed] =
        [(); 2].map(|()| load_programs(ROUTES[0], ObservabilityLevel::Packets));
    for mut update in updates(ROUTES[0]) {
        if let FibUpdate::PutInterface { interface, .. } = &mut update {
            interface.policy_enforced = true;
            policed.fast_path.apply(&update).expect("written");
        }
    }
    for flows in [FLOWS[0], FLOWS[1]] {
        for (case, program) in DIRECTIONS {
            let frames = flow_frames(case, flows);
            let refused = policed.time(program, &flow_frames(case, flows + 1)[frames.len()]);
            assert!(refused.is_err(), "it carries a flow that nobody allowed");
            let (mut without, mut with) = (Vec::new(), Vec::new());
            for _ in 0..ROUNDS {
                without.push(median_run_ns(&mut open, program, &frames, 10_000));
                for [from, to] in frames.iter().map(|frame| inner_addresses(case, frame)) {
                    policed.permit(from, to).expect("written");
                }
                with.push(median_run_ns(&mut policed, program, &frames, 10_000));
            }
            let [without, with] = [without, with].map(median_of);
            let name = format!("{case:?}").to_lowercase();
            println!("{name:12} {flows:>6} flows: {without} without a policy, {with} with one");
        }
    }
}

/// Measures the cost of flow accounting. Also measures the overhead of supporting `trace` and
/// `capture` while neither command is running.
fn bench_flow_accounting() {
    println!("\nns a packet in the hook, {ROUNDS} medians in turn");
    let looks = [
        ObservabilityLevel::Off,
        ObservabilityLevel::Flows,
        ObservabilityLevel::Packets,
    ];
    let mut trials = looks.map(|looks| load_programs(ROUTES[0], looks));
    for flows in [FLOWS[0], FLOWS[2]] {
        for (case, program) in DIRECTIONS {
            let frames = flow_frames(case, flows);
            let mut all = [const { Vec::new() }; 3];
            for _ in 0..ROUNDS {
                for (trial, times) in trials.iter_mut().zip(&mut all) {
                    times.push(median_run_ns(
                        trial,
                        program,
                        &frames,
                        frames.len().max(10_000),
                    ));
                }
            }
            let [none, counted, watchable] = all.map(median_of);
            let name = format!("{case:?}").to_lowercase();
            println!(
                "{name:12} {flows:>6} flows: {none} uncounted, {counted} counted, {watchable} with `trace` and `capture`, which are off"
            );
        }
    }
}

fn median_of(mut times: Vec<u128>) -> u128 {
    times.sort_unstable();
    times[times.len() / 2]
}
