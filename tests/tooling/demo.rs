//! Checks that the demo passes its own checks, that its output fits on two screens, and that
//! `--stop` leaves nothing behind.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::{Testbed, bpftool, ingress, plugin, prefix_of, run_ok, wait_for};

const VIADUCT: &str = env!("CARGO_BIN_EXE_viaduct");

/// Strings that the demo's output must contain, at least one for each step of the demo.
const KEY_LINES: [&str; 15] = [
    "via 192.0.2.2 (demo-b), source: gossip",
    "120 of 120 pings answered",
    "packets/s delivered",
    "node b workers: received",
    "node c workers: received",
    "through shared memory (memif)",
    "web.demo.svc.cluster.local -> 10.96.0.10",
    "http://192.0.2.1:30080",
    "LoadBalancer  http://192.0.2.",
    "https://shop.example",
    "b-client connects, c-client is denied",
    "packets to node c's fast path",
    "traffic survived kill -9",
    "WireGuard packets and no VXLAN",
    "Summary: all checks passed",
];

/// Runs the demo and returns its output. The demo's resources get the testbed's name prefix, so
/// that the watchdog removes them if the test is killed.
fn demo(bed: &Testbed, flag: &str) -> String {
    run_ok(
        Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/demo.sh"))
            .arg(flag)
            .env("VIADUCT_BIN", VIADUCT)
            .env("VIADUCT_CNI_BIN", plugin())
            .env("VIADUCT_DEMO_PREFIX", format!("{}-", bed.id))
            .env("VIADUCT_DEMO_PARENT", bed.directory.path())
            .env("VIADUCT_TEST_RUN", prefix_of(std::process::id())),
    )
}

/// Lists the entries of a directory whose names start with `prefix`.
fn entries(directory: impl AsRef<Path>, prefix: &str) -> Vec<PathBuf> {
    let all = fs::read_dir(directory).expect("a directory").flatten();
    all.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix))
        .map(|entry| entry.path())
        .collect()
}

/// Returns the command lines of the processes that inherited the demo's environment.
fn processes(bed: &Testbed) -> Vec<String> {
    let marker = format!("VIADUCT_DEMO_PREFIX={}-\0", bed.id);
    let read = |file| String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).into_owned();
    entries("/proc", "")
        .iter()
        .filter(|process| read(process.join("environ")).contains(&marker))
        .map(|process| read(process.join("cmdline")).replace('\0', " "))
        .collect()
}

/// Returns the IDs of the machine's cgroup BPF links that have a pin below `pins`.
fn cgroup_links(pins: &Path) -> Vec<String> {
    let files = run_ok(Command::new("find").arg(pins).args(["-name", "*connect*"]));
    files
        .lines()
        .filter_map(|pin| bpftool(&["link", "show", "pinned", pin]))
        .filter(|link| link["type"] == "cgroup")
        .map(|link| link["id"].to_string())
        .collect()
}

#[test]
fn keep_then_stop_leaves_nothing() {
    // `viaduct ingress run` executes this binary, so it must be built.
    assert!(ingress().exists());
    let bed = Testbed::new();
    let name = format!("{}-demo", bed.id);
    let pins = Path::new("/sys/fs/bpf").join(&name);

    // Line widths are measured with the default paths.
    let output = demo(&bed, "--keep")
        .replace(VIADUCT, "target/debug/viaduct")
        .replace(&*bed.directory.path().to_string_lossy(), "/run")
        .replace(&name, "viaduct-demo");
    // Two screens of 24 lines, and the three lines that only `--keep` prints.
    assert!(output.lines().count() <= 51, "too long:\n{output}");
    for line in output.lines() {
        assert!(line.chars().count() <= 100, "too wide: {line}");
    }
    for expected in KEY_LINES {
        assert!(output.contains(expected), "no {expected:?} in:\n{output}");
    }

    let file = bed.directory.path().join("demo.svg");
    let map = fs::read_to_string(&file).expect("a map");
    fs::remove_file(file).expect("removed");
    assert!(map.contains("c-client") && map.contains("a-web"), "{map}");

    // Three agents, three web servers and the ingress; a switch, three nodes and six pods.
    assert!(processes(&bed).len() >= 7, "{:#?}", processes(&bed));
    assert_eq!(entries("/run/netns", &name).len(), 10);
    let links = cgroup_links(&pins);
    assert!(!links.is_empty(), "no cgroup link in {}", pins.display());

    demo(&bed, "--stop");
    assert_eq!(processes(&bed), [""; 0]);
    let left = [
        entries("/run/netns", &name),
        entries("/sys/fs/bpf", &name),
        entries(bed.directory.path(), ""),
    ];
    assert!(left.concat().is_empty(), "{left:?}");
    // The kernel frees an unpinned link asynchronously.
    wait_for("the cgroup programs to detach", || {
        links
            .iter()
            .all(|id| bpftool(&["link", "show", "id", id]).is_none())
    });
}
