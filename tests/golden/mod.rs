//! Golden files for the names that running agents expose: JSON fields, metrics and pinned maps.
//!
//! The golden tests that need no kernel are unit tests: `control/daemon/src/orchestrator/golden.rs`
//! (nftables), `cli/src/commands/golden.rs` (flags) and `config/src/golden.rs` (keys). `./dev
//! golden` renews all files in `tests/golden/expected/`.

mod commands;
pub(crate) mod file;
mod metrics;
mod shape;
mod topology;

use std::collections::BTreeSet;
use std::fs;

use self::topology::Topology;

/// Returns the names of the agents' pinned BPF maps. Pinned links are left out, because they vary
/// with the kernel.
fn pinned_maps(topology: &Topology) -> String {
    let directories = topology
        .agents
        .iter()
        .map(|it| topology.bed.pins().join(&it.name));
    let pins = directories.flat_map(|it| fs::read_dir(it).expect("the agent's pins"));
    let names = pins.map(|pin| pin.expect("a pin").file_name().display().to_string() + "\n");
    let maps: BTreeSet<_> = names.filter(|name| !name.contains("link-")).collect();
    maps.into_iter().collect()
}

#[test]
fn json_fields_metrics_and_pinned_maps() {
    let mut topology = Topology::new();
    file::assert_golden(&[
        ("metrics.txt", metrics::describe(&mut topology)),
        ("pinned-maps.txt", pinned_maps(&topology)),
        // Its last commands change the topology.
        ("json.txt", commands::describe(&mut topology)),
    ]);
}

#[test]
fn every_json_flag_is_covered() {
    let cli = fs::read_to_string(file::path("expected/cli.txt")).expect("the golden CLI");
    let mut with_flag = BTreeSet::new();
    let mut command = "";
    for line in cli.lines() {
        match line.strip_prefix("  ") {
            None => command = line,
            // The plugin's commands are also those of `viaduct kubectl`.
            Some(flag) if flag.ends_with("<FORMAT> values=json") => {
                with_flag.extend(command.strip_prefix("viaduct "));
            }
            Some(_) => {}
        }
    }
    let covered = commands::CASES.iter().map(commands::Case::subcommand);
    let exempt = commands::EXEMPT.iter().map(|(command, _reason)| *command);
    let listed: BTreeSet<_> = covered.chain(exempt).collect();
    let different: Vec<_> = with_flag.symmetric_difference(&listed).collect();
    assert!(
        different.is_empty(),
        "tests/golden/commands.rs and the CLI disagree on {different:?}"
    );
}
