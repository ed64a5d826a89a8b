//! Runs the current agent on the files that were recorded from a node of an earlier release.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::config::convert;
use super::fixtures::{RECORDED_ROOT, Release};
use super::history;
use super::json::{losses, parse};
use crate::common::{Namespace, Process, Testbed, run_ok, wait_for};

const VIADUCT: &str = env!("CARGO_BIN_EXE_viaduct");
/// The value of the kernel's `boot_id` on the machine that recorded the test fixtures. The agent
/// discards saved containers and sysctls if they were saved under a different boot ID.
const BOOT_ID: &str = "00000000-0000-4000-8000-000000000001\n";
/// The fields of the agent's JSON reports that come from stored state. Each entry names a list in a
/// report, and the stored fields in that list's rows. The remaining fields hold counters, ages,
/// liveness and messages.
const STORED: &[(&str, &str)] = &[
    (
        "interfaces",
        "name interface network addresses mac pod labels",
    ),
    ("routes", "network prefix source node vtep vtep_mac"),
    ("peers", "node address prefixes incarnation change used"),
    ("rejected", "node source entry"),
    ("configured", "peer"),
    ("keys", "id used"),
];

pub(super) struct CompatAgent {
    process: Option<Process>,
    /// The installed `.history`, which the first start must resume.
    history: Option<Value>,
    pub(super) name: &'static str,
    pub(super) host: Namespace,
    pub(super) bed: Testbed,
}

impl CompatAgent {
    /// Creates a node with the configuration, keys, history and cluster cache that were recorded
    /// from `release`.
    pub(super) fn prepare(release: &Release, name: &'static str) -> Self {
        let mut bed = Testbed::new();
        let host = bed
            .node(name.as_bytes()["node-".len()] - b'a' + 1, 1)
            .namespace;
        let root = bed.directory.path().display().to_string();
        fs::create_dir(bed.directory.path().join(name)).expect("a directory");
        let file = format!("{name}/{name}.history");
        let agent = Self {
            history: release
                .has(&file)
                .then(|| history::written_now(release.json(&file))),
            process: None,
            name,
            host,
            bed,
        };
        let fixture = |file: &str| format!("{name}/{file}");
        let config = convert(&release.text(&fixture("viaduct.toml")));
        agent.write("viaduct.toml", config.replace(RECORDED_ROOT, &root));
        agent.write("boot_id", BOOT_ID);
        if let Some(history) = &agent.history {
            agent.install("history", history.to_string());
        }
        let (certificate, cache) = (format!("{name}.cert"), format!("{name}.cluster"));
        for file in ["cluster.key", "kubeconfig", &certificate, &cache] {
            if release.has(&fixture(file)) {
                agent.write(file, release.text(&fixture(file)));
            }
        }
        if release.has(&fixture(&format!("{name}.manifests"))) {
            fs::create_dir(agent.file("manifests")).expect("a directory");
            for file in release.files(&fixture(&format!("{name}.manifests/"))) {
                agent.write(&file[name.len() + 1..], release.text(&file));
            }
        }
        for file in ["authority.key", &format!("{name}.key")] {
            if release.has(&fixture(&format!("{file}.hex"))) {
                agent.write(file, release.binary(&fixture(file)));
            }
        }
        agent
    }

    pub(super) fn directory(&self) -> PathBuf {
        self.bed.directory.path().join(self.name)
    }

    /// Returns the path of this node's file with the given extension, `<node>.<extension>`.
    pub(super) fn file(&self, extension: &str) -> PathBuf {
        self.directory().join(format!("{}.{extension}", self.name))
    }

    /// Writes `content` to this node's file with the given extension, `<node>.<extension>`.
    pub(super) fn install(&self, extension: &str, content: impl AsRef<[u8]>) {
        self.write(&format!("{}.{extension}", self.name), content);
    }

    fn write(&self, file: &str, content: impl AsRef<[u8]>) {
        let path = self.directory().join(file);
        fs::write(&path, content).expect("a file");
        fs::set_permissions(path, Permissions::from_mode(0o600)).expect("its mode");
    }

    /// Builds a `viaduct run` or `viaduct cleanup` command. The command runs in a mount namespace
    /// in which the kernel's boot ID appears to be the one from when the fixtures were recorded.
    fn in_recorded_boot(&self, subcommand: &str) -> Command {
        let script = r#"mount --bind boot_id /proc/sys/kernel/random/boot_id && exec "$@""#;
        let mut command = self.host.command("unshare");
        command
            .current_dir(self.directory())
            .args(["--mount", "sh", "-c", script, "sh", VIADUCT, subcommand])
            .args(["--config", "viaduct.toml", "--bpffs"])
            .arg(self.bed.pins());
        command
    }

    pub(super) fn start(&mut self) {
        let mut process = Process::start(self.in_recorded_boot("run"));
        wait_for("the control socket", || {
            assert!(!process.has_exited(), "the agent did not start");
            UnixStream::connect(self.file("sock")).is_ok()
        });
        self.process = Some(process);
        if let Some(stored) = self.history.take() {
            history::assert_resumed(&self.file("sock"), &stored);
        }
    }

    /// Stops the agent and runs `viaduct cleanup`.
    pub(super) fn remove(&mut self) {
        let mut process = self.process.take().expect("a running agent");
        process.signal("-TERM");
        assert!(process.finish().1.success());
        run_ok(&mut self.in_recorded_boot("cleanup"));
    }

    /// Runs a CLI command with `-o json` and returns its output. The exit code is ignored, because a
    /// command that ran correctly can still exit with a nonzero code to report a negative result.
    pub(super) fn query(&self, words: &str) -> Value {
        let output = Command::new(VIADUCT)
            .args(words.split(' '))
            .args(["-o", "json", "--directory"])
            .arg(self.directory())
            .output()
            .expect("viaduct runs");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(!output.stdout.is_empty(), "{words}: {errors}");
        parse(&String::from_utf8_lossy(&output.stdout))
    }

    /// Waits until the reply to the CLI command `words` contains every value in `recorded`.
    pub(super) fn assert_reports(&self, words: &str, recorded: &Value) {
        let deadline = Instant::now() + Duration::from_secs(60);
        let recorded = stored_part(recorded.clone());
        loop {
            let reply = stored_part(self.query(words));
            let losses = losses(
                words,
                &recorded,
                &reply,
                &["problems", "missing_rule", "outdated"],
            );
            if losses.is_empty() {
                return;
            }
            assert!(Instant::now() < deadline, "{}", losses.join("\n"));
            sleep(Duration::from_millis(500));
        }
    }
}

/// Keeps only the [`STORED`] fields in each list of a JSON report, and sorts the lists.
fn stored_part(mut report: Value) -> Value {
    for (list, fields) in STORED {
        if let Some(rows) = report.get_mut(list).and_then(Value::as_array_mut) {
            for row in rows.iter_mut() {
                // A node's own version changes with each start.
                if row["state"] == "this node" {
                    (row["incarnation"], row["change"]) = (Value::Null, Value::Null);
                }
                *row = fields.split(' ').map(|it| (it, row[it].take())).collect();
            }
            rows.sort_by_cached_key(Value::to_string);
        }
    }
    report
}

pub(super) fn open(namespace: &Namespace) -> File {
    File::open(format!("/run/netns/{}", namespace.name)).expect("a network namespace")
}
