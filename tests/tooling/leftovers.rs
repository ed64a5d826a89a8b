//! Checks that a test run leaves nothing behind, however it ends.

use std::fs;
use std::io::Read;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::common::{Process, Testbed, prefix_of, run_ok, vtep_mac, wait_for};

/// The child process of the tests below. It runs an agent and a pod until its stdin closes.
#[test]
#[ignore = "run by the other tests of this file"]
#[expect(clippy::zombie_processes, reason = "nobody waits for a program of it")]
fn a_test_run() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let pod = bed.pod(&node, "web", 2);
    let agent = bed.agent(&node, &[&pod], &[(2, &vtep_mac(2))], "count = 1");
    let _listener = pod.namespace.spawn("socat -u TCP4-LISTEN:22 STDOUT");
    // The testbed's watchdog must kill this process.
    let mut sleep = pod.namespace.command("sleep");
    sleep
        .arg("1000")
        .stdout(Stdio::null())
        .spawn()
        .expect("sleep runs");
    wait_for("a ready agent", || agent.status().ready);
    println!("\nup");
    let _ = std::io::stdin().read_to_end(&mut Vec::new());
}

/// Starts `a_test_run` in its own process and waits until its agent is ready.
fn spawn_test_run(input: Stdio) -> Process {
    Testbed::need();
    let this = std::env::current_exe().expect("this test's program");
    let mut command = Command::new(this);
    command
        .args([
            "--exact",
            "tooling::leftovers::a_test_run",
            "--ignored",
            "--nocapture",
        ])
        .stdin(input);
    let mut run = Process::start(command);
    let lines = std::iter::from_fn(|| Some(run.line()));
    assert!(lines.take(20).any(|line| line == "up"), "it did not start");
    run
}

/// Returns the paths in `directory` whose names start with `prefix`.
fn paths_with_prefix(directory: &str, prefix: &str) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter_map(|e| e.file_name().into_string().ok())
        .filter(|name| name.starts_with(prefix))
        .map(|name| format!("{directory}/{name}"))
        .collect()
}

/// Returns the command lines that contain `word`. Zombies have no command line, so they never
/// match.
fn processes(word: &str) -> Vec<String> {
    let entries = fs::read_dir("/proc").expect("/proc").flatten();
    entries
        .filter_map(|e| fs::read(e.path().join("cmdline")).ok())
        .map(|line| String::from_utf8_lossy(&line).replace('\0', " "))
        .filter(|line| line.contains(word))
        .collect()
}

/// Returns the processes that a test run started in its namespaces, and their children.
fn spawned_processes(prefix: &str) -> Vec<String> {
    let mark = format!("VIADUCT_TEST_RUN={prefix}");
    let entries = fs::read_dir("/proc").expect("/proc").flatten();
    entries
        .filter(|e| {
            let environment = fs::read(e.path().join("environ")).unwrap_or_default();
            environment.split(|b| *b == 0).any(|v| v == mark.as_bytes())
        })
        .map(|e| e.path().display().to_string())
        .collect()
}

/// Returns all network namespaces, bpffs pins, files and processes that belong to a test run,
/// including the run's watchdog process.
fn traces(prefix: &str) -> Vec<String> {
    let temporary = std::env::temp_dir();
    let directories = [
        "/run/netns",
        "/sys/fs/bpf",
        temporary.to_str().expect("a path"),
    ];
    let mut all: Vec<_> = directories
        .iter()
        .flat_map(|f| paths_with_prefix(f, prefix))
        .collect();
    all.extend(processes(prefix));
    all.extend(spawned_processes(prefix));
    all
}

fn wait_until_gone(what: &str, traces: impl Fn() -> Vec<String>) {
    let until = Instant::now() + Duration::from_secs(60);
    while !traces().is_empty() {
        assert!(Instant::now() < until, "{what} left {:#?}", traces());
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn killed_run_is_cleaned_up_without_affecting_others() {
    let mut bed = Testbed::new();
    let own = bed.namespace("own");
    let mut run = spawn_test_run(Stdio::piped());
    let prefix = prefix_of(run.id());
    let inside = || {
        let mut pids: Vec<String> = Vec::new();
        for file in paths_with_prefix("/run/netns", &prefix) {
            let name = file.trim_start_matches("/run/netns/");
            let inside = run_ok(Command::new("ip").args(["netns", "pids", name]));
            pids.extend(inside.lines().map(str::to_owned));
        }
        pids
    };
    // The agent may have a short-lived child process.
    wait_for("an agent and two programs inside", || inside().len() == 3);
    let pids = inside();
    // Three namespaces (switch, node, pod), the directory, the pins, the agent and the watchdog.
    assert!(traces(&prefix).len() >= 7, "{:#?}", traces(&prefix));
    run.signal("-KILL");
    run.wait_exit("the killed test run");
    wait_until_gone("a killed test run", || {
        let running = |pid: &&String| {
            let line = fs::read(format!("/proc/{pid}/cmdline"));
            line.is_ok_and(|line| !line.is_empty())
        };
        let mut left = traces(&prefix);
        left.extend(pids.iter().filter(running).cloned());
        left
    });
    own.run("ip link show lo");
    assert!(bed.directory.path().exists());
}

#[test]
fn finished_run_leaves_nothing_behind() {
    let mut run = spawn_test_run(Stdio::null());
    let prefix = prefix_of(run.id());
    let (output, status) = run.finish();
    assert!(status.success(), "{output}");
    wait_until_gone("a finished test run", || traces(&prefix));
}

#[test]
fn dropping_a_process_kills_its_children() {
    let mut bed = Testbed::new();
    let host = bed.namespace("host");
    host.run("ip link set lo up");
    let server = host.spawn("socat TCP4-LISTEN:22,fork EXEC:cat");
    wait_for("a listener", || host.run("ss -Htln").contains(":22"));
    let _client = host.spawn("socat -u TCP4:127.0.0.1:22 STDOUT");
    let inside = || run_ok(Command::new("ip").args(["netns", "pids", &host.name]));
    // The listener, its child for the connection, `cat` and the client.
    wait_for("a connection", || inside().lines().count() == 4);
    drop(server);
    wait_until_gone("a server", || {
        inside().lines().skip(1).map(str::to_owned).collect()
    });
}
