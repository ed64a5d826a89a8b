//! Very short runs of `viaduct-compare` that test the report's structure, missing tools and
//! cleanup. Performance is not checked.

#[path = "../../../tests/common/needs.rs"]
mod needs;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tempfile::TempDir;

/// Returns the path of the `viaduct` binary that belongs to the current build. Builds the binary
/// first, unless `cargo test --workspace` has already built it.
fn viaduct() -> PathBuf {
    let directory = Path::new(env!("CARGO_BIN_EXE_viaduct-compare")).parent();
    let program = directory.expect("a folder").join("viaduct");
    if !program.exists() {
        let built = Command::new(env!("CARGO"))
            .args([
                "build",
                "--locked",
                "--package",
                "viaduct",
                "--bin",
                "viaduct",
            ])
            .status();
        assert!(
            built.expect("cargo runs").success(),
            "no viaduct to compare"
        );
    }
    program
}

fn compare(directory: &Path, args: &str) -> Command {
    compare_with(&viaduct(), directory, args)
}

fn compare_with(viaduct: &Path, directory: &Path, args: &str) -> Command {
    needs::root();
    needs::programs("ethtool ovsdb-tool ping sysctl");
    let mut command = Command::new(env!("CARGO_BIN_EXE_viaduct-compare"));
    command
        .args(args.split_whitespace())
        .arg("--viaduct")
        .arg(viaduct)
        .arg("--output")
        .arg(directory)
        .stdin(Stdio::null());
    command
}

fn report(directory: &Path, output: &Output) -> Value {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(
        output.status.success(),
        "{}{}",
        text(&output.stdout),
        text(&output.stderr)
    );
    let file = fs::read_to_string(directory.join("report.json")).expect("a report");
    serde_json::from_str(&file).expect("JSON")
}

/// Asserts that the result row `row` has all expected fields, and that it gives a reason for each
/// metric whose value is null.
fn check_row(row: &Value) {
    for name in ["case", "system", "source"] {
        assert!(row[name].is_string(), "{name}: {row}");
    }
    for name in ["flows", "routes", "pods", "repeats"] {
        assert!(row[name].is_u64(), "{name}: {row}");
    }
    let names = row.as_object().expect("a row");
    for name in ["size", "workers", "spread", "generator_limited"] {
        assert!(names.contains_key(name), "{name}: {row}");
    }
    for name in [
        "packets_per_s",
        "ndr_packets_per_s",
        "cpu_ns_per_packet",
        "rtt_us",
        "rtt_half_us",
    ] {
        assert!(names.contains_key(name), "{name}: {row}");
        if row[name].is_null() {
            assert!(row["reasons"][name].is_string(), "{name}: {row}");
        }
    }
    if let Some(least) = row["cpu_spread"]["least"].as_f64() {
        assert!(least >= 0.0, "{row}");
        assert!(row["generator_cpu_ns_per_packet"].is_f64(), "{row}");
    }
}

#[test]
fn the_af_xdp_systems_forward_valid_ipv6_packets() {
    let directory = TempDir::new().expect("a directory");
    let words = "--systems bare,ovs,viaduct-xsk --vary ipv6 --pods 1 --no-search \
                 --repeats 1 --seconds 0.05";
    let output = compare(directory.path(), words).output().expect("it runs");
    let report = report(directory.path(), &output);
    let rows = report["rows"].as_array().expect("rows");
    assert_eq!(rows.len(), 6);
    for row in rows {
        check_row(row);
        assert_eq!(row["family"], "ipv6");
        assert!(row["packets_per_s"].as_f64() > Some(0.0), "{row}");
    }
}

#[test]
fn all_systems_forward_valid_packets() {
    let directory = TempDir::new().expect("a folder");
    // Output packets are validated before measuring, so a wrong header would leave a system's rows
    // empty.
    let words =
        "--short --systems kernel,bare,xdp,tcx,viaduct --repeats 2 --rounds 1 --seconds 0.1";
    let output = compare(directory.path(), words).output().expect("it runs");
    let report = report(directory.path(), &output);
    let rows = report["rows"].as_array().expect("rows");
    let mut seen = BTreeSet::new();
    for row in rows {
        check_row(row);
        assert!(
            row["packets_per_s"].as_f64().is_some_and(|rate| rate > 0.0),
            "{row}"
        );
        seen.insert(["case", "source", "system"].map(|name| row[name].to_string()));
    }
    let sources = if viaduct_pktgen::supports_live_frames() {
        2
    } else {
        1
    };
    let all = 2 * sources * 5;
    assert_eq!(
        (rows.len(), seen.len()),
        (all, all),
        "2 ways, {sources} sources, 5 systems"
    );
    let encap = |row: &&Value| row["case"] == "encap" && row["source"] == "skb";
    for row in rows.iter().filter(encap) {
        assert!(
            row["rtt_us"]["p50"].as_f64().is_some_and(|us| us > 0.0),
            "{row}"
        );
    }
    assert_eq!(report["complete"], true);
    assert!(report["machine"]["kernel"].is_string());
    let ratios = report["ratios"].as_array().expect("ratios");
    assert_eq!(ratios.len(), 2 * sources);
    assert!(
        ratios.iter().all(|r| r["viaduct_to"]["kernel"].is_f64()),
        "{ratios:?}"
    );
    let page = fs::read_to_string(directory.path().join("report.html")).expect("a page");
    assert!(page.contains("<svg") && page.contains("Side by side"));
    let table = String::from_utf8_lossy(&output.stdout);
    assert!(
        table.contains("viaduct's rate relative to others'"),
        "{table}"
    );
}

/// Checks that the benchmark run fails if packets bypass the agent. A wrapper script simulates the
/// bypass by zeroing the agent's transmit counters.
#[test]
fn bypassed_packets_fail_the_run() {
    let [directory, programs] = [(); 2].map(|()| TempDir::new().expect("a folder"));
    let program = programs.path().join("viaduct");
    let real = viaduct();
    let script = format!(
        "#!/bin/sh\n[ \"$1\" = ports ] || exec {real} \"$@\"\n\
         {real} \"$@\" | sed -E 's/\"tx_(packets|bytes)\": ?[0-9]+/\"tx_\\1\":0/g'\n",
        real = real.display()
    );
    fs::write(&program, script).expect("a script");
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("a program");
    // A round that delivers no more than 64 packets is within the tolerance, and proves nothing.
    let words = "--short --systems viaduct --cases encap --sources skb --repeats 4 --seconds 0.1";
    let output = compare_with(&program, directory.path(), words)
        .output()
        .expect("it runs");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{words}: {text}");
    assert!(
        text.contains("did not take the path that is measured"),
        "{words}: {text}"
    );
}

/// A wrapper script turns AF_XDP mode off, so that the fast path forwards every packet.
#[test]
fn idle_workers_fail_the_run() {
    let directory = TempDir::new().expect("a directory");
    let program = directory.path().join("viaduct");
    let script = format!(
        "#!/bin/sh\n[ \"$1\" != run ] || sed -i 's/enabled = true/enabled = false/' \"$3\"\n\
         exec {} \"$@\"\n",
        viaduct().display()
    );
    fs::write(&program, script).expect("a script");
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("a program");
    let words =
        "--short --systems viaduct-xsk --cases encap --sources skb --metrics rate --repeats 1";
    let output = compare_with(&program, directory.path(), words)
        .output()
        .expect("it runs");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{text}");
    assert!(text.contains("bypassed the measured datapath"), "{text}");
}

/// Checks that the benchmark succeeds with several pods, flows and routes. The benchmark itself
/// validates the forwarded packets.
#[test]
fn measures_multiple_pods_flows_and_routes() {
    let directory = TempDir::new().expect("a folder");
    let words = "--vary routes,pods --routes 50 --flows 20 --pods 3 --systems kernel,bare,xdp,tcx,viaduct --sources skb \
                 --repeats 2 --rounds 1 --seconds 0.1 --no-search";
    let output = compare(directory.path(), words).output().expect("it runs");
    let report = report(directory.path(), &output);
    let rows = report["rows"].as_array().expect("rows");
    assert_eq!(rows.len(), 20, "2 ways, 2 points, 5 systems");
    for row in rows {
        check_row(row);
        assert!(row["packets_per_s"].is_f64(), "{row}");
    }
}

/// Fills `directory` with symlinks to all programs in `PATH`, except for the programs of Open
/// vSwitch.
fn without_open_vswitch(directory: &Path) {
    let path = std::env::var("PATH").expect("a PATH");
    let programs = std::env::split_paths(&path)
        .flat_map(fs::read_dir)
        .flatten();
    for program in programs.flatten() {
        if !program.file_name().to_string_lossy().starts_with("ovs") {
            // The first program with a given name wins, as in `PATH`.
            let _ = symlink(program.path(), directory.join(program.file_name()));
        }
    }
}

#[test]
fn missing_system_is_reported_and_others_are_measured() {
    let [directory, path] = [(); 2].map(|()| TempDir::new().expect("a folder"));
    without_open_vswitch(path.path());
    let words = "--short --systems ovs,xdp --cases encap --sources skb --repeats 4 --rounds 1 --seconds 0.1";
    let output = compare(directory.path(), words)
        .env("PATH", path.path())
        .output()
        .expect("it runs");
    let report = report(directory.path(), &output);
    let rows = report["rows"].as_array().expect("rows");
    assert_eq!(rows.len(), 2);
    for row in rows {
        check_row(row);
    }
    let reason = rows[0]["reasons"]["packets_per_s"]
        .as_str()
        .expect("a reason");
    assert!(
        reason.contains("cannot run ovs") && reason.contains("installed"),
        "{reason}"
    );
    assert!(rows[0]["packets_per_s"].is_null() && rows[1]["packets_per_s"].is_f64());
}

const NAMESPACES: &str = "/run/netns";
const PINS: &str = "/sys/fs/bpf";

/// Lists the entries in `directory` that were created by the benchmark process `child`.
fn leftovers(directory: &str, child: &Child) -> Vec<String> {
    let prefix = format!("vdc{}-", child.id());
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let names = entries.map(|e| e.file_name().to_string_lossy().into_owned());
    names.filter(|name| name.starts_with(&prefix)).collect()
}

fn wait_for(what: &str, mut ready: impl FnMut() -> bool) {
    let until = Instant::now() + Duration::from_secs(120);
    while !ready() {
        assert!(Instant::now() < until, "timed out: {what}");
        sleep(Duration::from_millis(50));
    }
}

#[test]
fn cleans_up_after_sigint_and_sigkill() {
    for signal in [Signal::SIGINT, Signal::SIGKILL] {
        let directory = TempDir::new().expect("a folder");
        let words = "--short --systems kernel,viaduct --seconds 1";
        let mut child = compare(directory.path(), words)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("it runs");
        wait_for("a router's pins", || !leftovers(PINS, &child).is_empty());
        let pid = Pid::from_raw(i32::try_from(child.id()).expect("a pid"));
        kill(pid, signal).expect("sent");
        wait_for("the end", || child.try_wait().expect("a child").is_some());
        assert!(!child.wait().expect("a child").success());
        wait_for(&format!("all to be gone after {signal}"), || {
            [NAMESPACES, PINS]
                .iter()
                .all(|folder| leftovers(folder, &child).is_empty())
        });
    }
}

#[test]
fn invalid_options_are_reported() {
    let directory = TempDir::new().expect("a folder");
    for (words, expected) in [
        ("--seconds 0", "0.05 to 60"),
        ("--repeats 0", "at least one repeat"),
        ("--systems nix", "possible values"),
        ("--variant =", "is no name"),
        ("--variant kernel=a=1", "two systems are called kernel"),
    ] {
        let output = compare(directory.path(), words).output().expect("it runs");
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && text.contains(expected),
            "{words}: {text}"
        );
    }
}
