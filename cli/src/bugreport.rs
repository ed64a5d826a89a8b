//! `viaduct bugreport`: collects agent and host diagnostics in one archive, with secret keys
//! redacted.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use flate2::Compression;
use flate2::write::GzEncoder;
use viaduct_api::change::MetricsText;
use viaduct_api::flows::FlowQuery;
use viaduct_api::request::Request;
use viaduct_api::status::Status;

use crate::client::AgentClient;

/// Maximum bytes read from one file or command. The rest is truncated.
const MAX_ENTRY_BYTES: u64 = 8 << 20;
/// Timeout for a host command, in seconds, as an argument for `timeout(1)`.
const COMMAND_TIMEOUT: &str = "10";
/// Length of a secret key in hex digits.
const KEY_HEX_DIGITS: usize = 64;
/// Maximum number of other nodes that the `doctor` request probes.
const MAX_PROBED_NODES: usize = 20;

/// Host and procfs files to copy into the archive.
const FILES: [&str; 14] = [
    "/etc/os-release",
    "/etc/resolv.conf",
    "/proc/version",
    "/proc/cmdline",
    "/proc/meminfo",
    "/proc/loadavg",
    "/proc/net/dev",
    "/proc/net/snmp",
    "/proc/net/snmp6",
    "/proc/net/netstat",
    "/proc/net/sockstat",
    "/proc/net/softnet_stat",
    "/proc/net/stat/nf_conntrack",
    "/proc/net/stat/arp_cache",
];
/// The commands whose output goes into the bug report archive. Some of the programs might not be
/// installed on a host. `nft` runs with `--terse`, which omits the elements of nftables sets.
const COMMANDS: [&str; 10] = [
    "nft --terse list ruleset",
    "ip -details -statistics link",
    "ip address",
    "ip rule",
    "ip route show table all",
    "ip -6 route show table all",
    "ip neighbour",
    SYSCTL_COMMAND,
    "bpftool net",
    // Under a DaemonSet, the agent's log is in `kubectl logs` instead.
    "journalctl --unit viaduct --lines 20000 --output short-iso --no-pager",
];
/// The command that lists all network sysctls.
const SYSCTL_COMMAND: &str = "sysctl --all --pattern ^net\\.";
/// Name suffixes of sysctls that hold secrets: `tcp_fastopen_key`, `netdev_rss_key`,
/// `stable_secret`.
const SECRET_SUFFIXES: [&str; 2] = ["key", "secret"];

/// Writes the bug report archive and returns its path. The path is `file`, or
/// `viaduct-NODE-TIME.tar.gz` if `file` is `None`.
///
/// # Errors
/// Fails if the archive cannot be written. Errors in collecting data are recorded in the archive
/// instead.
pub(crate) fn write(agent: &AgentClient, file: Option<PathBuf>) -> anyhow::Result<PathBuf> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = now.unwrap_or(Duration::ZERO).as_secs();
    let status = agent.query::<Status>(&Request::Status).ok();
    let node = status.as_ref().map_or("unknown", |it| it.node.as_str());
    let config_file = status.as_ref().map(|it| Path::new(&it.configuration));
    let name = format!("viaduct-{node}-{now}");
    let path = file.unwrap_or_else(|| format!("{name}.tar.gz").into());
    let doing = || format!("cannot write {}", path.display());
    let mut parts = BugreportArchive {
        archive: tar::Builder::new(GzEncoder::new(
            File::create(&path).with_context(doing)?,
            Compression::default(),
        )),
        directory: name,
        now,
    };
    parts
        .write_entries(agent, config_file)
        .with_context(doing)?;
    // Finish the tar and gzip streams explicitly, because dropping them ignores write errors.
    let encoder = parts.archive.into_inner().with_context(doing)?;
    encoder.finish().with_context(doing)?;
    Ok(path)
}

struct BugreportArchive<W: Write> {
    archive: tar::Builder<W>,
    directory: String,
    now: u64,
}

impl<W: Write> BugreportArchive<W> {
    fn write_entries(&mut self, agent: &AgentClient, config_file: Option<&Path>) -> io::Result<()> {
        for (name, request) in [
            ("status", Request::Status),
            ("ports", Request::Interfaces),
            ("routes", Request::Routes(None)),
            ("drops", Request::Drops),
            ("peers", Request::Peers),
            ("services", Request::Services(None)),
            ("flows", Request::Flows(FlowQuery::default())),
            ("doctor", Request::Doctor(MAX_PROBED_NODES)),
        ] {
            let text = match agent.exchange(&request) {
                Ok(reply) => format!("{reply:#}\n"),
                Err(error) => format!("{error:#}\n"),
            };
            self.add(&format!("router/{name}.json"), &text)?;
        }
        let metrics = match agent.query::<MetricsText>(&Request::Metrics) {
            Ok(reply) => reply.metrics,
            Err(error) => format!("{error:#}\n"),
        };
        self.add("router/metrics.txt", &metrics)?;
        if let Some(file) = config_file {
            self.add("router/configuration.toml", &read_file(file))?;
        }
        for file in FILES {
            self.add(&format!("host{file}"), &read_file(Path::new(file)))?;
        }
        for command in COMMANDS {
            let name = command.replace([' ', '/'], "_");
            let mut text = command_output(command);
            if command == SYSCTL_COMMAND {
                text = redact_sysctls(&text);
            }
            self.add(&format!("host/commands/{name}"), &text)?;
        }
        Ok(())
    }

    fn add(&mut self, name: &str, text: &str) -> io::Result<()> {
        let text = redact_keys(text);
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(self.now);
        let path = format!("{}/{name}", self.directory);
        self.archive.append_data(&mut header, path, text.as_bytes())
    }
}

/// Returns the first [`MAX_ENTRY_BYTES`] bytes of a file, or the error message if it cannot be
/// read.
fn read_file(path: &Path) -> String {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(MAX_ENTRY_BYTES).read_to_end(&mut bytes)) {
        Ok(_) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) => format!("{}: {error}\n", path.display()),
    }
}

/// Runs a command and returns up to [`MAX_ENTRY_BYTES`] of its output, followed by any error.
fn command_output(command_line: &str) -> String {
    let mut command = Command::new("timeout");
    let child = command
        .arg(COMMAND_TIMEOUT)
        .args(command_line.split(' '))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn();
    let mut child = match child {
        Ok(child) => child,
        Err(error) => return format!("{command_line}: {error}\n"),
    };
    let mut bytes = Vec::new();
    if let Some(out) = child.stdout.take() {
        // Partial output is still useful. Closing the pipe ends the command.
        let _ = out.take(MAX_ENTRY_BYTES).read_to_end(&mut bytes);
    }
    let ended = child.wait();
    let mut text = String::from_utf8_lossy(&bytes).into_owned();
    match ended {
        Ok(status) if status.success() => {}
        Ok(status) => drop(writeln!(text, "({command_line}: {status})")),
        Err(error) => drop(writeln!(text, "({command_line}: {error})")),
    }
    text
}

/// Redacts the values of secret sysctls in the output of `sysctl`.
fn redact_sysctls(sysctls: &str) -> String {
    let lines = sysctls.lines().map(|line| match line.split_once('=') {
        Some((name, _))
            if SECRET_SUFFIXES
                .iter()
                .any(|it| name.trim_end().ends_with(it)) =>
        {
            format!("{name}= (removed)\n")
        }
        _ => format!("{line}\n"),
    });
    lines.collect()
}

/// Redacts every sequence of hex digits that is long enough to be a cryptographic key.
fn redact_keys(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(start) = rest.find(|c: char| c.is_ascii_hexdigit()) {
        let (before, run) = rest.split_at(start);
        out += before;
        let end = run.find(|c: char| !c.is_ascii_hexdigit());
        let (digits, after) = run.split_at(end.unwrap_or(run.len()));
        out += if digits.len() >= KEY_HEX_DIGITS {
            "(removed)"
        } else {
            digits
        };
        rest = after;
    }
    out + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_sysctls_are_redacted() {
        let settings = "net.core.netdev_rss_key = 5a:01\nnet.ipv4.tcp_fastopen_key = 1-2\n\
            net.ipv4.tcp_keepalive_time = 7200\nnet.ipv6.conf.eth0.stable_secret = fd00::1\n";
        assert_eq!(
            redact_sysctls(settings),
            "net.core.netdev_rss_key = (removed)\nnet.ipv4.tcp_fastopen_key = (removed)\n\
             net.ipv4.tcp_keepalive_time = 7200\nnet.ipv6.conf.eth0.stable_secret = (removed)\n"
        );
    }

    #[test]
    fn keys_are_removed_and_nothing_else() {
        let key = "1f".repeat(32);
        let text = format!(
            "key = \"{key}\"\nmac 02:00:00:00:01:01, \u{e4} {key}0, {}.",
            &key[1..]
        );
        let expected = format!(
            "key = \"(removed)\"\nmac 02:00:00:00:01:01, \u{e4} (removed), {}.",
            &key[1..]
        );
        assert_eq!(redact_keys(&text), expected);
        assert_eq!(redact_keys(&key), "(removed)");
        assert_eq!(redact_keys(""), "");
    }
}
