//! Runs the real Viaduct agent as a system under test.

use std::fmt::Write as _;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use serde_json::Value;

use super::variant::merge_toml;
use super::{BenchSystem, stop_process};
use crate::host::run;
use crate::node::BenchNode;
use crate::plan::TunnelDirection;
use crate::testbed::{self, UNDERLAY};
use crate::watchdog::BPFFS;

/// Timeout for all routes to resolve and all interfaces to come up.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct ViaductProcess {
    program: PathBuf,
    directory: PathBuf,
    node: String,
    child: Child,
    requires_workers: bool,
    /// The total number of packets that had bypassed the measured datapath at the last query.
    passed: u64,
}

impl ViaductProcess {
    /// Starts the agent and waits until it is ready. The TOML fragments in `extra` are merged into
    /// its configuration in order.
    pub(crate) fn start(
        node: &BenchNode,
        program: &Path,
        extra: &[&str],
        requires_workers: bool,
    ) -> anyhow::Result<Self> {
        ensure!(
            program.exists(),
            "{} is missing: cargo build --release --bin viaduct",
            program.display()
        );
        let directory = node.directory.clone();
        let file = directory.join(format!("{}.toml", node.name));
        fs::write(&file, configuration(node, extra)?).context("its configuration")?;
        let log_file = directory.join(format!("{}.log", node.name));
        let log = fs::File::create(&log_file).context("its log")?;
        let child = node
            .host
            .command(&program.to_string_lossy())
            .args(["run", "--config"])
            .arg(&file)
            // A flood that measures the workers must not move to the fast path.
            .env("VIADUCT_MAX_QUEUE_WAIT_MS", "0")
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .context("cannot run it")?;
        let mut viaduct = Self {
            program: program.to_owned(),
            directory,
            node: node.name.clone(),
            child,
            requires_workers,
            passed: 0,
        };
        viaduct.wait_until_ready(node, &log_file)?;
        viaduct.take_bypassed_packets()?;
        Ok(viaduct)
    }

    fn wait_until_ready(&mut self, node: &BenchNode, log: &Path) -> anyhow::Result<()> {
        let until = Instant::now() + READY_TIMEOUT;
        loop {
            let ended = self.child.try_wait()?.is_some();
            if ended || Instant::now() > until {
                let log = fs::read_to_string(log).unwrap_or_default();
                let tail: Vec<_> = log.lines().rev().take(5).collect();
                bail!("it is not ready: {}", tail.join(" | "));
            }
            let known = self
                .query("routes")
                .ok()
                .map(|routes| count_resolved(&routes["routes"]));
            let ports = self
                .query("interfaces")
                .ok()
                .map(|ports| count_up(&ports["interfaces"]));
            let wanted = (node.routes(), node.pods.len() + 1);
            if known == Some(wanted.0)
                && ports == Some(wanted.1)
                && self.query("status")?["ready"] == true
            {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn query(&self, subcommand: &str) -> anyhow::Result<Value> {
        let mut command = Command::new(&self.program);
        let command = command
            .args([
                subcommand,
                "-o",
                "json",
                "--node",
                &self.node,
                "--directory",
            ])
            .arg(&self.directory);
        Ok(serde_json::from_str(&run(command)?)?)
    }

    /// Returns the packets that the workers and the fast path have sent to the underlay for
    /// encapsulation, or to the pods for decapsulation.
    fn sent(&self, cases: &[TunnelDirection]) -> anyhow::Result<(u64, u64)> {
        let ports = self.query("interfaces")?;
        let (mut workers, mut fast_path) = (0, 0);
        for port in ports["interfaces"].as_array().context("no ports")? {
            let case = if port["name"] == "underlay" {
                TunnelDirection::Encap
            } else {
                TunnelDirection::Decap
            };
            if cases.contains(&case) {
                workers += port["tx_packets"].as_u64().unwrap_or(0);
                fast_path += port["fast_path"]["tx_packets"].as_u64().unwrap_or(0);
            }
        }
        Ok((workers, fast_path))
    }
}

fn count_resolved(routes: &Value) -> usize {
    let routes = routes.as_array().into_iter().flatten();
    routes.filter(|r| r["state"] == "resolved").count()
}

fn count_up(ports: &Value) -> usize {
    let ports = ports.as_array().into_iter().flatten();
    // A pod that a policy selects has the state "kernel".
    ports
        .filter(|p| p["state"] == "up" || p["state"] == "kernel")
        .count()
}

impl BenchSystem for ViaductProcess {
    fn forwarded_packets(&mut self, case: TunnelDirection) -> anyhow::Result<Option<u64>> {
        let (workers, fast_path) = self.sent(&[case])?;
        Ok(Some(if self.requires_workers {
            workers
        } else {
            workers + fast_path
        }))
    }

    fn requires_workers(&self) -> bool {
        self.requires_workers
    }

    fn take_bypassed_packets(&mut self) -> anyhow::Result<u64> {
        let status = self.query("status")?;
        let count = |name: &str| status["ebpf"][name].as_u64().unwrap_or(0);
        let mut passed = count("passed") + count("stale");
        if self.requires_workers {
            let (_, fast_path) = self.sent(&TunnelDirection::ALL)?;
            passed += fast_path;
        }
        let before = std::mem::replace(&mut self.passed, passed);
        Ok(passed - before)
    }

    fn pause(&self, pause: bool) -> anyhow::Result<()> {
        stop_process(self.child.id(), pause)
    }
}

impl Drop for ViaductProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn configuration(node: &BenchNode, extra: &[&str]) -> anyhow::Result<String> {
    let family = node.family;
    let mut text = format!(
        "[node]\nname = \"{name}\"\n[underlay]\ninterface = \"{UNDERLAY}\"\n\
         [workers]\ncount = 1\n\
         [runtime]\ndirectory = \"{folder}\"\nbpffs = \"{BPFFS}/{name}\"\n\
         [[networks]]\nname = \"default\"\nvni = {vni}\nport = {port}\nvtep_mac = \"{vtep}\"\n\
         pod_prefixes = [\"{prefix}\"]\ncluster_prefixes = [\"{cluster}\"]\n",
        name = node.name,
        folder = node.directory.display(),
        vni = testbed::VNI,
        port = testbed::VXLAN_PORT,
        vtep = node.vtep.mac,
        prefix = family.cidr(node.prefix, 24),
        cluster = family.cidr(Ipv4Addr::new(10, 0, 0, 0), 8),
    );
    for pod in &node.pods {
        write!(
            text,
            "[[pods]]\ninterface = \"{}\"\naddresses = [\"{}\"]\nmac = \"{}\"\n",
            pod.interface,
            family.address(pod.address),
            pod.mac
        )?;
    }
    for other in &node.remote_nodes {
        let prefixes = other.prefixes.iter();
        let prefixes: Vec<_> = prefixes
            .map(|p| format!("\"{}\"", family.cidr(*p, 24)))
            .collect();
        write!(
            text,
            "[[routes]]\nprefixes = [{}]\nvtep = \"{}\"\nvtep_mac = \"{}\"\n",
            prefixes.join(", "),
            family.address(other.vtep.address),
            other.vtep.mac
        )?;
    }
    merge_toml(&text, extra)
}
