//! Runs the walkthrough of docs/af-xdp.md.

use std::fs;
use std::process::Command;

use serde_json::Value;

use super::markdown::blocks_of;
use super::shell;
use crate::common::{MAX_QUEUE_WAIT, Testbed, plugin, prefix_of, run_ok};

const WALKTHROUGH: &str = "## Three nodes on one machine";

/// Returns the shell code between a heading of the page and the next heading.
fn script(heading: &str) -> String {
    let (mut script, mut is_inside) = (String::new(), false);
    for block in blocks_of("docs/af-xdp.md") {
        if block.language.is_none() {
            let last = block.text.lines().rfind(|it| it.starts_with('#'));
            is_inside = last.map_or(is_inside, |it| it == heading);
        } else if is_inside && block.language.as_deref() == Some("sh") {
            script.push_str(&block.text);
        }
    }
    assert!(!script.is_empty(), "no commands under {heading:?}");
    script
}

/// Counts the simple commands as written: each one in a list, a pipeline or a loop's body.
fn count_commands(script: &str) -> usize {
    let script = script.replace("\\\n", " ");
    let mut lines = script.lines();
    let mut count = 0;
    while let Some(line) = lines.next() {
        if let Some((_, delimiter)) = line.split_once("<<") {
            assert!(lines.any(|it| it == delimiter), "no end of: {line}");
        }
        // The target of a redirection is not a command.
        let commands = shell::commands(&line.replace(['<', '>'], " "));
        let programs = commands
            .iter()
            .filter_map(|words| words.iter().find(|it| *it != "do"));
        count += programs
            .filter(|it| !matches!(it.as_str(), "for" | "done"))
            .count();
    }
    count
}

#[test]
fn the_walkthrough_has_at_most_15_commands() {
    let sample = "a | b >file && c $(d)\nfor n in 1 2; do e; f \\\n x <<END\ntext\nEND\ndone";
    assert_eq!(count_commands(sample), 6);
    let count = count_commands(&script(WALKTHROUGH));
    assert!(count <= 15, "{count} commands");
}

/// The page's names are fixed, so its commands run in private mount, network and PID namespaces.
#[test]
fn pinned_workers_forward_in_the_walkthrough() {
    let bed = Testbed::new();
    let (walkthrough, clean_up) = (script(WALKTHROUGH), script("### Clean up"));
    let script = format!(
        r#"PATH=$(dirname "$0"):$PATH
        mount -t tmpfs tmpfs /run
        mount -t bpf bpf /sys/fs/bpf
        mkdir /run/netns
        trap 'tail /run/lab/*.log' ERR
        resources() {{ find /run /sys/fs/bpf; ip -brief link; jobs -r; }}
        resources >before
        {walkthrough}
        for n in 1 2 3; do
            viaduct status -o json --directory /run/lab --node node$n >status$n
            viaduct routes -o json --directory /run/lab --node node$n >routes$n
            thread=$(grep -lsw worker-0 /proc/$(ip netns pids node$n)/task/*/status || true)
            sed -n 's/^Cpus_allowed_list:\s*//p' "$thread" >affinity$n
        done
        {clean_up}
        resources >after"#
    );
    let output = run_ok(
        Command::new("timeout")
            .args("-s KILL 120 unshare --net --pid --mount-proc --kill-child".split(' '))
            .args(["bash", "-euo", "pipefail", "-c", &script])
            .arg(plugin())
            .current_dir(bed.directory.path())
            .env(MAX_QUEUE_WAIT, "0")
            .env("VIADUCT_TEST_RUN", prefix_of(std::process::id())),
    );
    let read = |name: &str| fs::read_to_string(bed.directory.path().join(name)).expect("a file");
    let json = |name: &str| serde_json::from_str::<Value>(&read(name)).expect("JSON");

    let result = output.lines().find_map(|it| it.strip_prefix("received "));
    let received = result.and_then(|it| it.split_whitespace().next()?.parse::<u64>().ok());
    let received = received.unwrap_or_default();
    assert!(received >= 1000, "{output}");
    for (n, flooded) in [(1, true), (2, true), (3, false)] {
        let routes = json(&format!("routes{n}"));
        let routes = routes["routes"].as_array().expect("routes");
        let sources: Vec<_> = routes.iter().map(|it| it["source"].as_str()).collect();
        assert_eq!(sources, [Some("gossip"); 2], "node{n}");

        let worker = &json(&format!("status{n}"))["workers"][0];
        let affinity = read(&format!("affinity{n}"));
        assert_eq!(affinity.trim(), worker["cpu"].to_string(), "node{n}");
        // Packets bypass a worker while it is stalled.
        let forwarded = worker["tx_packets"].as_u64().expect("a counter");
        assert_eq!(
            forwarded * 10 >= received * 9,
            flooded,
            "node{n}: {worker}\n{output}"
        );
    }
    assert_eq!(read("after"), read("before"), "the clean-up is incomplete");
}
