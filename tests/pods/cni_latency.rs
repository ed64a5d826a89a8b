//! Measures ADD latency against Debian's `bridge` plugin with `host-local`. `./dev bench cni` runs
//! it.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::common::{AgentSetup, Container, PLUGINS, Runtime, Testbed, plugin, rounds, vtep_mac};

/// Returns a percentile of sorted durations, in milliseconds.
fn percentile(sorted: &[Duration], percent: usize) -> f64 {
    let rank = (sorted.len() * percent).div_ceil(100);
    sorted[rank.clamp(1, sorted.len()) - 1].as_secs_f64() * 1000.0
}

fn print_row(name: &str, mut all: Vec<Duration>) {
    all.sort();
    println!(
        "| {name} | {:.1} | {:.1} | {:.1} |",
        percentile(&all, 50),
        percentile(&all, 99),
        percentile(&all, 100)
    );
}

fn add(runtime: &Runtime, plugin: &Path, container: &Container) -> Duration {
    let started = Instant::now();
    Runtime::finish(runtime.start(plugin, "ADD", container)).ok();
    started.elapsed()
}

#[test]
#[ignore = "a bench"]
fn add_latency() {
    // The default pod limit of a node, and a burst of starts as after a reboot.
    let (pods, at_once) = rounds((2, 2), (110, 50));
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let setup = AgentSetup {
        workers: "count = 1\nmax_pods = 110\n[containers]\ncool_down_s = 0",
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&node, &[], &[(2, &vtep_mac(2))], &setup);
    let containers: Vec<_> = (0..pods)
        .map(|n| Container::new(&bed.namespace(&format!("c{n}"))))
        .collect();
    let ours = Runtime::new(&agent);
    let bridge = |name: &str, subnets: &[&str]| {
        let ranges: Vec<_> = subnets.iter().map(|it| json!([{ "subnet": it }])).collect();
        let state = bed.directory.path().join(name);
        ours.with(json!({
            "cniVersion": "1.0.0", "name": name, "type": "bridge", "bridge": name, "isGateway": true,
            "ipam": { "type": "host-local", "dataDir": state, "ranges": ranges },
        }))
    };
    let bridge4 = bridge("bridge4", &["10.88.0.0/16"]);
    let bridge46 = bridge("bridge46", &["10.89.0.0/16", "fd00:89::/64"]);
    let theirs = Path::new(PLUGINS).join("bridge");
    println!("| ADD, ms | p50 | p99 | longest |\n|---|---|---|---|");
    let starts = containers.iter().map(|it| {
        let started = Instant::now();
        Runtime::finish(ours.start(plugin(), "VERSION", it)).ok();
        started.elapsed()
    });
    print_row("start of the plugin alone (VERSION)", starts.collect());
    for round in 1..=rounds(1, 3) {
        for (name, runtime, path) in [
            ("viaduct-cni", &ours, plugin()),
            ("bridge", &bridge46, &theirs),
            ("bridge, IPv4 alone", &bridge4, &theirs),
        ] {
            let each = containers.iter().map(|it| add(runtime, path, it)).collect();
            print_row(
                &format!("{name}: {pods} one after another, round {round}"),
                each,
            );
            let remove = |it: &Container| Runtime::finish(runtime.start(path, "DEL", it)).ok();
            containers.iter().map(remove).for_each(drop);
            let together = thread::scope(|scope| {
                let calls: Vec<_> = (containers.iter().take(at_once))
                    .map(|it| scope.spawn(move || add(runtime, path, it)))
                    .collect();
                calls
                    .into_iter()
                    .map(|call| call.join().expect("it ends"))
                    .collect()
            });
            print_row(
                &format!("{name}: {at_once} at once, round {round}"),
                together,
            );
            containers.iter().take(at_once).map(remove).for_each(drop);
        }
    }
}
