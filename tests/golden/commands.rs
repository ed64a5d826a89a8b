//! Runs every command that has `-o json`, and records the fields of its replies.
//!
//! A case repeats until each field has had a value and each array an element. So the result does
//! not depend on timing, and a new field that stays null fails until the topology fills it.

use std::fmt::Write;
use std::fs::{self, File};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Deserializer, Value};

use super::file;
use super::shape::Shape;
use super::topology::{TIMEOUT, Topology};

/// Commands that accept `-o json` but have no test case, each paired with the reason for the
/// exemption.
pub(super) const EXEMPT: [(&str, &str); 3] = [
    ("history", "is hidden; the tests of `kubectl map` read it"),
    (
        "bugreport",
        "writes an archive; `bugreport::` checks the reply",
    ),
    (
        "install-cni",
        "writes to the host; `cni::` checks the reply",
    ),
];

/// A test case that covers one kind of JSON reply from a CLI command.
pub(super) struct Case {
    /// The title of the case: the subcommand, followed by ` --FLAG` or ` (WORD)` if the subcommand
    /// has several kinds of reply.
    title: &'static str,
    /// The command-line arguments for each run of the command. They can contain the placeholders
    /// that [`expand`] replaces.
    runs: &'static [&'static str],
    /// JSON fields that the test must wait for, because replies omit them until a certain event has
    /// happened.
    expected: &'static [&'static str],
    /// JSON fields whose type is not recorded in the golden file. A field is listed here if it is
    /// null or empty in this test case on some machines, or if another test case covers it.
    untyped: &'static [&'static str],
}

const fn case(title: &'static str, runs: &'static [&'static str]) -> Case {
    Case {
        title,
        runs,
        expected: &[],
        untyped: &[],
    }
}

const EXPLAIN: &[&str] = &[
    "{1} --from veth-one --to 10.244.2.2",
    "{1} --from veth-one --to 10.244.2.2 --size 1500",
    "{1} --from veth-one --to 10.244.3.2",
    "{1} --from veth-one --to 10.244.4.2",
    "{1} --from veth-one --to 10.244.77.1",
    "{1} --from shop/veth-web --to shop/front",
    "{1} --from shop/veth-web --to shop/veth-db",
    "{2} --from shop/veth-far --to shop/veth-db",
];

const WHY: &[&str] = &[
    "{1} shop/veth-web shop/veth-db 8080",
    "{1} shop/veth-web shop/veth-db 22",
    "{1} shop/veth-db shop/veth-web 8080",
    "{1} 192.0.2.2 shop/veth-db 8080",
    "{1} shop/veth-db 192.0.2.2 8080",
];

const PKTGEN_LINK: &str = "--interface left --receive right --gateway 02:00:00:00:00:01 \
    --source 198.51.100.1 --destination 198.51.100.2 --rate 200 --duration 0.05";

/// All test cases. The cases with read-only commands come first.
pub(super) const CASES: &[Case] = &[
    case("check", &["--config {config-1}"]),
    case("check --kubernetes", &["--config {config-3}"]),
    case("interfaces", &["{1}"]),
    case("pod list", &["{1}"]),
    case("routes", &["{1}", "{1} 10.244.0.0/16"]),
    case("services", &["{1}"]),
    case("peers", &["{1}", "{2}", "{3}"])
        .expecting(&[".rejected[].fix"])
        .untyped(&[
            ".configured[].error",
            ".peers[].encryption.handshake_age_s",
            ".yielded_to",
        ]),
    case("drops", &["{1}"]).expecting(&[".drops[].rule"]),
    case("flows", &["{1}", "{1} --pod nobody"]).untyped(&[".flows[].from.services[]"]),
    case("trace", &["{1} --count 12", "{1} --count 4 --drops-only"]).untyped(&[".from.services[]"]),
    case("capture", &["{1} --count 1 -w capture.pcapng"]),
    case("top", &["{1} --count 1"]).expecting(&[".nodes[].from"]),
    case("status", &["{1}", "{2}"])
        .expecting(&[".bgp[].last_error", ".problems[].field"])
        .untyped(&[
            ".bgp[].announced[]",
            ".bgp[].bfd.error",
            ".policies_not_enforced",
            ".kernel_fallback.notes[]",
            ".kernel_fallback.problems[]",
            ".underlay.problem",
            ".workers[].panic",
        ]),
    case("doctor", &["{1}", "{2}", "{3}"]).untyped(&[".paths[].lost", ".notes[]"]),
    case("doctor --config", &["{config-1}"]).untyped(&[
        ".paths[].fix",
        ".paths[].round_trip_us",
        ".notes[]",
        ".problems[].fix",
        ".ready",
        ".source_pod",
        ".skip_reason",
    ]),
    // The `policy` field is a reply of `policy why`.
    case("explain", EXPLAIN).untyped(&[".policy"]),
    case(
        "explain --url",
        &["http://shop.example/ {1}", "http://other.example/ {1}"],
    )
    .untyped(&[".outcomes[].route.denied_by"]),
    case("ingress routes", &["{1}"]).untyped(&[".routes[].denied_by"]),
    case("policy why", WHY),
    case("policy check", &["{1} {change}"]),
    case("policy check --against-traffic", &["{1} {change}"])
        .untyped(&[".allowed[].from.port", ".denied[].from.port"]),
    case("kubectl status", &[""]),
    case("kubectl peers", &[""]),
    case("kubectl drops", &[""]).untyped(&[".drops[].rule"]),
    case("kubectl flows", &["-n shop", "--pod nobody"]).untyped(&[".flows[].from", ".flows[].to"]),
    case("kubectl doctor", &[""]).untyped(&[
        ".failed_paths[].bytes",
        ".failed_paths[].clock_ahead_ms",
        ".failed_paths[].fast_path",
        ".failed_paths[].lost",
        ".failed_paths[].round_trip_us",
        ".failed_paths[].workers",
    ]),
    // These two embed replies of `explain` and `policy why`.
    case("kubectl explain", &["--from 10.244.1.2 --to 10.244.2.2"])
        .untyped(&[".arrives.explained", ".sent"]),
    case("kubectl policy why", &["10.244.1.2 shop/veth-db 81"]).untyped(&[".ends", ".from", ".to"]),
    case("kubectl connectivity", &["--node {name-1}"])
        .untyped(&[".not_started[]", ".unresponsive[]"]),
    case("pktgen (run)", &["run {link}"]),
    case("pktgen (search)", &["search {link}"]),
    case("encryption rotate", &["{2}"]),
    case("key list", &["{1}"]),
    case("key add", &["{1} new.key"]),
    case("key use", &["{1} {used-key}"]),
    case("key remove", &["{1} {unused-key}"]),
    case(
        "pod add",
        &["{1} --interface veth-late --address 10.244.1.98"],
    ),
    case("pod del", &["{1} veth-late"]).untyped(&[".problem"]),
    case(
        "route add",
        &["{1} 10.244.9.0/24 --vtep 192.0.2.9 --peer late"],
    )
    .untyped(&[".problem"]),
    case("route del", &["{1} 10.244.9.0/24"]).untyped(&[".problem"]),
    case("join", &["{3}"]),
    case("leave", &["{3}"]),
    case("forget", &["{1} {name-3}"]),
];

impl Case {
    const fn expecting(self, expected: &'static [&'static str]) -> Self {
        Self { expected, ..self }
    }

    const fn untyped(self, untyped: &'static [&'static str]) -> Self {
        Self { untyped, ..self }
    }

    pub(super) fn subcommand(&self) -> &'static str {
        let end = self.title.find(" --").or_else(|| self.title.find(" ("));
        &self.title[..end.unwrap_or(self.title.len())]
    }

    /// Runs the command once and returns its replies. If the command waits for packets, this also
    /// sends traffic.
    fn run(&self, topology: &mut Topology, arguments: &str) -> (Vec<Value>, String) {
        let directory = topology.bed.directory.path().to_owned();
        let create = |name| File::create(directory.join(name)).expect("a file");
        let read = |name| fs::read_to_string(directory.join(name)).expect("a file");
        let mut command = topology.viaduct();
        command.args(self.title.split(' ').filter(|it| !it.starts_with('(')));
        command.args(
            arguments
                .split_whitespace()
                .flat_map(|it| expand(topology, it)),
        );
        command
            .args(["-o", "json"])
            .stdout(create("stdout"))
            .stderr(create("stderr"));
        let mut child = command.spawn().expect("viaduct runs");
        let deadline = Instant::now() + TIMEOUT;
        while child.try_wait().expect("a child").is_none() {
            if Instant::now() > deadline {
                child.kill().expect("a child");
            } else if arguments.contains("--count") {
                topology.send_traffic();
            }
            sleep(Duration::from_millis(10));
        }
        let output = read("stdout");
        let replies = Deserializer::from_str(&output).into_iter();
        (
            replies.map(|it| it.expect("JSON")).collect(),
            read("stderr"),
        )
    }

    fn shape(&self, topology: &mut Topology) -> Shape<'static> {
        let mut shape = Shape::new(self.expected, self.untyped);
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let mut errors = String::new();
            for arguments in self.runs {
                let (replies, stderr) = self.run(topology, arguments);
                if replies.is_empty() {
                    writeln!(errors, "no reply to {arguments}: {stderr}").expect("a String");
                }
                // Only an overloaded `trace` prints a count of lost packets instead of a packet.
                for reply in replies
                    .iter()
                    .filter(|it| self.title != "trace" || it["lost"].is_null())
                {
                    shape.add(reply);
                }
            }
            let unknown = shape.unknown();
            if errors.is_empty() && unknown.is_empty() {
                return shape;
            }
            assert!(
                Instant::now() < deadline,
                "{}: {errors}fields without a value: {unknown:?}. \
                 Make the topology fill them, or list them as untyped.",
                self.title
            );
            topology.send_traffic();
        }
    }
}

/// Expands `word` into command-line arguments if it is a placeholder. For example, `{N}` becomes
/// the arguments that select node N's agent. Other words are returned unchanged.
fn expand(topology: &Topology, word: &str) -> Vec<String> {
    let agent = |n: &str| &topology.agents[n.parse::<usize>().expect("a node") - 1];
    let Some(name) = word.strip_prefix('{').and_then(|it| it.strip_suffix('}')) else {
        return vec![word.to_owned()];
    };
    match name.split_once('-') {
        Some(("config", n)) => vec![agent(n).file.display().to_string()],
        Some(("name", n)) => vec![agent(n).name.clone()],
        Some((state, "key")) => {
            let reply = agent("1").query("key list");
            let mut keys = reply["keys"].as_array().expect("keys").iter();
            let key = keys
                .find(|it| it["used"] == (state == "used"))
                .expect("a key");
            vec![key["id"].as_str().expect("an id").to_owned()]
        }
        _ if name == "link" => PKTGEN_LINK.split(' ').map(String::from).collect(),
        _ if name == "change" => vec![file::path("input/change.yaml").display().to_string()],
        _ => vec![
            format!("--node={}", agent(name).name),
            "--directory=.".to_owned(),
        ],
    }
}

/// Returns the text of the golden file.
pub(super) fn describe(topology: &mut Topology) -> String {
    let mut text = String::new();
    topology.send_traffic();
    for case in CASES {
        writeln!(text, "viaduct {}", case.title).expect("a String");
        case.shape(topology).write(&mut text);
    }
    text
}
