//! Tests of the script `benches/pktgen/kernel.py`: the commands that it sends to the kernel's
//! pktgen, and its parsing of the results.
//!
//! A directory of plain files replaces `/proc/net/pktgen`, so all commands are appended to those
//! files.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use crate::common::{Namespace, Testbed};

/// Arguments for every run of the script `benches/pktgen/kernel.py`. A run does not last the full
/// `--duration`, because the fake pktgen control file is a plain file, and writing `start` to it
/// returns at once.
const BASE_ARGS: &str =
    "--interface v0 --gateway 02:00:00:00:00:01 --destination 192.0.2.9 --duration 30";
const IDLE: &str = "Running: \nStopped: \nResult: NA\n";

/// A sample of pktgen's result for one device, as in the kernel's
/// Documentation/networking/pktgen.rst.
const DEVICE_RESULT: &str = "\
Params: count 0  min_pkt_size: 64  max_pkt_size: 64
     Flags: NO_TIMESTAMP
Current:
     pkts-sofar: 100000  errors: 0
     started: 623913381008us  stopped: 623913396439us idle: 25us
Result: OK: 15430(c15405+d25) usec, 100000 (64byte,0frags)
  6480881pps 3318Mb/sec (3318211060bps) errors: 0
";

/// A namespace with the interface `v0`, and a fake pktgen directory.
struct FakePktgen {
    _bed: Testbed,
    inside: Namespace,
    root: TempDir,
}

impl FakePktgen {
    fn new(cpus: &[u8]) -> Self {
        let mut bed = Testbed::new();
        let inside = bed.namespace("a");
        inside.run("ip link add v0 type veth peer name v1");
        inside.run("ip address add 192.0.2.1/24 dev v0");
        inside.run("ip link set v0 up");
        inside.run("ip link set v1 up");
        let root = TempDir::new().expect("a directory");
        fs::write(root.path().join("pgctrl"), "").expect("a file");
        let fake = Self {
            _bed: bed,
            inside,
            root,
        };
        for cpu in cpus {
            fake.put(&format!("kpktgend_{cpu}"), IDLE);
            fake.put(&format!("v0@{cpu}"), DEVICE_RESULT);
        }
        fake
    }

    fn put(&self, name: &str, text: &str) {
        fs::write(self.root.path().join(name), text).expect("a file");
    }

    /// Returns the lines appended to the file `name` after its `initial` content.
    fn commands(&self, name: &str, initial: &str) -> Vec<String> {
        let text = fs::read_to_string(self.root.path().join(name)).expect("a file");
        let rest = text.strip_prefix(initial).expect("appended");
        rest.lines().map(str::to_owned).collect()
    }

    /// Runs the script `benches/pktgen/kernel.py` in the test's namespace. Returns whether the
    /// script succeeded, and its stdout and stderr.
    fn run(&self, args: &str) -> (bool, String) {
        run_script(
            self.root.path(),
            &format!("{args} --netns {}", self.inside.name),
        )
    }

    fn report(&self, args: &str) -> Value {
        let (ok, text) = self.run(&format!("{args} --json"));
        assert!(ok, "{text}");
        serde_json::from_str(&text).expect("JSON")
    }
}

fn run_script(root: &Path, args: &str) -> (bool, String) {
    let output = Command::new("benches/pktgen/kernel.py")
        .args(args.split_whitespace())
        .env("PKTGEN_ROOT", root)
        .output()
        .expect("python3 runs");
    let text = [output.stdout, output.stderr].concat();
    (
        output.status.success(),
        String::from_utf8_lossy(&text).into_owned(),
    )
}

#[test]
fn one_flow_as_fast_as_possible() {
    let fake = FakePktgen::new(&[0]);
    let report = fake.report(BASE_ARGS);
    assert_eq!(
        fake.commands("kpktgend_0", IDLE),
        ["add_device v0@0", "rem_device_all"]
    );
    assert_eq!(
        fake.commands("v0@0", DEVICE_RESULT),
        [
            "count 0",
            "clone_skb 0",
            "queue_map_min 0",
            "queue_map_max 0",
            "pkt_size 64",
            "dst_mac 02:00:00:00:00:01",
            "src_min 192.0.2.1",
            "src_max 192.0.2.1",
            "dst_min 192.0.2.9",
            "dst_max 192.0.2.9",
            "udp_src_min 1024",
            "udp_src_max 1025",
            "udp_dst_min 9",
            "udp_dst_max 9",
            "flag NO_TIMESTAMP",
            "delay 0",
        ]
    );
    assert_eq!(fake.commands("pgctrl", ""), ["start", "stop"]);
    assert_eq!(report["sent"], 100_000);
    assert_eq!(report["sent_bytes"], 6_400_000);
    assert_eq!(report["seconds"], 0.01543);
    let rate = report["sent_per_s"].as_f64().expect("a rate");
    assert!((6_480_881.0 - rate).abs() < 1.0, "{rate}");
    for unknown in [
        "target_per_s",
        "received",
        "lost",
        "reordered",
        "latency_us",
    ] {
        assert_eq!(report[unknown], Value::Null, "{unknown}");
    }
}

/// Checks that the pktgen script divides the flows, the packet rate and the queues between two
/// CPUs. Each CPU must use its own source ports.
#[test]
fn many_flows_from_two_cpus() {
    let fake = FakePktgen::new(&[0, 1]);
    let mixed = DEVICE_RESULT.replace(
        "     started",
        "     imix_size_counts: 64,70 594,40 1514,10 \n     started",
    );
    let mixed = mixed.replace("usec, 100000 (64byte", "usec, 120 (594byte");
    fake.put("v0@1", &mixed);
    let words = "--cpus 0,1 --flows 1000 --destinations 10 --rate 50000 --size imix --receive v0";
    let (netns, more) = (&fake.inside.name, "--source 192.0.2.7");
    let report = fake.report(&format!(
        "{BASE_ARGS} {words} {more} --receive-netns {netns}"
    ));
    for (name, initial, ports) in [
        ("v0@0", DEVICE_RESULT, (1024, 1524)),
        ("v0@1", mixed.as_str(), (1524, 2024)),
    ] {
        let commands = fake.commands(name, initial);
        for command in [
            "imix_weights 64,7 594,4 1514,1",
            "src_min 192.0.2.7",
            "dst_max 192.0.2.18",
            &format!("udp_src_min {}", ports.0),
            &format!("udp_src_max {}", ports.1),
            &format!("queue_map_min {}", &name[3..]),
            "ratep 25000",
        ] {
            assert!(
                commands.iter().any(|t| t == command),
                "{command}: {commands:?}"
            );
        }
        assert!(
            !commands.iter().any(|t| t.starts_with("delay")),
            "{commands:?}"
        );
    }
    assert_eq!(report["sent"], 100_120);
    assert_eq!(
        report["sent_bytes"],
        6_400_000 + 64 * 70 + 594 * 40 + 1514 * 10
    );
    assert_eq!(report["target_per_s"], 50_000);
    // The fake sends nothing, so only the veth's own few packets can arrive.
    let (received, lost) = (report["received"].as_u64(), report["lost"].as_u64());
    let (received, lost) = (received.expect("counted"), lost.expect("counted"));
    assert!(received < 100, "{report}");
    assert_eq!(lost, 100_120 - received);
}

#[test]
fn flags_choose_the_order_of_flows() {
    for (words, wanted) in [
        (
            "--flows 1000000 --destinations 1000 --random",
            vec![
                "udp_src_max 2024",
                "dst_max 192.0.5.240",
                "flag UDPSRC_RND",
                "flag IPDST_RND",
            ],
        ),
        (
            "--flows 20 --destinations 20 --train 8",
            vec![
                "udp_src_max 1025",
                "dst_max 192.0.2.28",
                "flag FLOW_SEQ",
                "flows 20",
                "flowlen 8",
            ],
        ),
    ] {
        let fake = FakePktgen::new(&[0]);
        let (ok, text) = fake.run(&format!("{BASE_ARGS} {words}"));
        assert!(ok && text.contains("100000 packets, 6480881/s"), "{text}");
        let commands = fake.commands("v0@0", DEVICE_RESULT);
        for command in wanted {
            assert!(
                commands.iter().any(|t| t == command),
                "{command}: {commands:?}"
            );
        }
    }
}

#[test]
fn invalid_options_are_rejected_with_advice() {
    let fake = FakePktgen::new(&[0]);
    for (words, wanted) in [
        ("--flows 7 --destinations 2", "take a multiple of 2"),
        ("--flows 70000", "more than the 64512 source ports"),
        ("--cpus 3", "no thread on processor 3, but kpktgend_0"),
        ("--size 4000", "does not fit v0, whose MTU is 1500"),
        ("--receive v9", "no interface v9"),
        ("--interface v9", "no interface v9"),
        (
            "--receive v0 --receive-netns nowhere-at-all",
            "no network namespace nowhere-at-all",
        ),
    ] {
        let (ok, text) = fake.run(&format!("{BASE_ARGS} {words}"));
        assert!(
            !ok && text.contains(wanted) && !text.contains("Traceback"),
            "{words}: {text}"
        );
        assert!(
            fake.commands("pgctrl", "").is_empty(),
            "{words}: nothing is sent"
        );
    }
    // A thread that already has a device is rejected, because a start would send on that device
    // too.
    fake.put("kpktgend_0", "Running: \nStopped: eth7@0 \nResult: OK\n");
    let (ok, text) = fake.run(BASE_ARGS);
    assert!(
        !ok && text.contains("kpktgend_0 already has eth7@0"),
        "{text}"
    );
    fake.put("kpktgend_0", IDLE);
    // A failed run removes the device that it added.
    fake.put("v0@0", "Result: Idle\n");
    let (ok, text) = fake.run(BASE_ARGS);
    assert!(
        !ok && text.contains("pktgen did not send") && text.contains("Idle"),
        "{text}"
    );
    assert_eq!(
        fake.commands("kpktgend_0", IDLE),
        ["add_device v0@0", "rem_device_all"]
    );
}

#[test]
fn missing_pktgen_module_is_reported() {
    let (ok, text) = run_script(Path::new("/nowhere"), &BASE_ARGS.replace("v0", "lo"));
    assert!(!ok && text.contains("this kernel has no pktgen"), "{text}");
    assert!(
        text.contains("modprobe pktgen") && text.contains("CONFIG_NET_PKTGEN"),
        "{text}"
    );
}
