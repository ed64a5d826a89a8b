//! Starts, queries and stops an agent under test.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::scripts::{PYTHON, script};
use super::{Namespace, is_full_run, run_ok, wait_for};

/// How long to wait for an agent's reply. The CLI uses the same timeout.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// An agent process under test. Dropping this value asserts that the agent did not panic and that
/// its packet counters add up, and then kills the process.
pub struct TestAgent {
    pub name: String,
    pub namespace: Namespace,
    pub directory: PathBuf,
    pub file: PathBuf,
    /// The binary to run as the agent, instead of this build's.
    pub program: Option<String>,
    pub(super) arguments: Vec<String>,
    pub environment: Vec<(String, String)>,
    /// A shell script that sets up the agent's private mount namespace.
    pub(super) mounts: Option<String>,
    /// A lowered limit on the agent's open files (`RLIMIT_NOFILE`), if the test sets one.
    pub(super) file_limit: Option<u32>,
    /// A file to bind-mount over the agent's `/etc/hosts`.
    pub hosts: Option<PathBuf>,
    pub(super) child: Option<Child>,
    /// The agent's log file. The file is kept open because the testbed's directory might be removed
    /// before a failed test prints the log.
    pub(super) log: Option<fs::File>,
}

impl TestAgent {
    pub fn start(&mut self) {
        // The new log replaces that of the last run.
        self.assert_no_panic();
        let log =
            fs::File::create(self.directory.join(format!("{}.log", self.name))).expect("a log");
        self.log = Some(log.try_clone().expect("a descriptor"));
        let program = self.program.as_deref();
        let program = program.unwrap_or(env!("CARGO_BIN_EXE_viaduct"));
        let mut command = match &self.hosts {
            None => self.namespace.command(program),
            Some(file) => {
                let mut command = self.namespace.command("unshare");
                let mount = "mount --bind \"$0\" /etc/hosts && exec \"$@\"";
                command
                    .args(["--mount", "sh", "-c", mount])
                    .arg(file)
                    .arg(program);
                command
            }
        };
        if let Some(script) = &self.mounts {
            command = self.namespace.command("unshare");
            let script = format!("set -e\n{script}\nexec \"$@\"");
            command.args(["--mount", "sh", "-c", &script, "sh", program]);
        }
        if let Some(files) = self.file_limit {
            let mut limited = self.namespace.command("prlimit");
            limited
                .arg(format!("--nofile={files}:{files}"))
                .arg(program);
            command = limited;
        }
        if !is_full_run() {
            // Maps of the product's size are slow to create.
            command.env("VIADUCT_TEST_MAP_ENTRIES", "8192");
        }
        command
            .args(["run", "--config"])
            .arg(&self.file)
            .args(&self.arguments)
            .env(super::MAX_QUEUE_WAIT, "0")
            .envs(self.environment.iter().map(|(k, v)| (k, v)))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        self.child = Some(command.spawn().expect("the agent starts"));
        // The kernel verifies the eBPF programs meanwhile, which can take a minute in an emulator.
        let until = Instant::now() + Duration::from_secs(150);
        while self.try_query("status").is_none() {
            let ended = self
                .child
                .as_mut()
                .and_then(|c| c.try_wait().ok().flatten());
            assert!(
                ended.is_none() && Instant::now() < until,
                "the agent did not start: {}",
                self.log()
            );
            sleep(Duration::from_millis(20));
        }
    }

    pub fn log(&self) -> String {
        let path = |log: &fs::File| format!("/proc/self/fd/{}", log.as_raw_fd());
        let text = self.log.as_ref().map(|it| fs::read_to_string(path(it)));
        text.and_then(Result::ok).unwrap_or_default()
    }

    /// Fails the test if the agent logged a panic. This includes panics that the agent survived,
    /// such as a panic in a single task.
    fn assert_no_panic(&self) {
        let log = self.log();
        let provoked = log.matches("\\nprovoked by a test").count();
        assert!(log.matches("panicked at ").count() <= provoked, "{log}");
    }

    /// Sends a request to the control socket. Returns `None` if the agent does not reply.
    pub(super) fn try_query(&self, request: &str) -> Option<Value> {
        let socket = self.directory.join(format!("{}.sock", self.name));
        let mut stream = UnixStream::connect(socket).ok()?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT)).ok()?;
        writeln!(stream, "{request}").ok()?;
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line).ok()?;
        let reply: Value = serde_json::from_str(line.strip_suffix('\n')?).expect("JSON");
        let reply = reply.get("error").is_none().then_some(reply)?;
        // On its socket, release 0.3.0 has other field names than with `-o json`.
        let subcommand = match request {
            "ports" => "interfaces",
            "status" | "routes" | "drops" | "peers" | "services" => request,
            _ => return Some(reply),
        };
        if self.own_program().is_none() {
            return Some(reply);
        }
        let output = self.cli(&format!("{subcommand} -o json")).output().ok()?;
        serde_json::from_slice(&output.stdout).ok()
    }

    /// Returns the running agent's binary, in the suite that mixes releases.
    fn own_program(&self) -> Option<PathBuf> {
        std::env::var_os("VIADUCT_RELEASED")?;
        let path = PathBuf::from(format!("/proc/{}/exe", self.child.as_ref()?.id()));
        path.exists().then_some(path)
    }

    /// Builds a CLI command for this agent.
    fn cli(&self, args: &str) -> Command {
        let program = self.own_program();
        let mut command = Command::new(program.unwrap_or(env!("CARGO_BIN_EXE_viaduct").into()));
        command
            .args(args.split_whitespace())
            .args(["--node", &self.name, "--directory"])
            .arg(&self.directory);
        command
    }

    /// Returns the JSON reply to a control socket request. Panics on an error reply.
    pub fn query(&self, request: &str) -> Value {
        self.try_query(request)
            .unwrap_or_else(|| panic!("no reply to {request}: {}", self.log()))
    }

    /// Returns the agent's user and system CPU time, in clock ticks (proc(5), `stat`).
    pub fn cpu_ticks(&self) -> u64 {
        let pid = self.child.as_ref().expect("a running agent").id();
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("its stat");
        let fields = stat.rsplit(')').next().expect("fields").split_whitespace();
        fields
            .skip(11)
            .take(2)
            .map(|n| n.parse::<u64>().expect("ticks"))
            .sum()
    }

    /// Runs a CLI command, such as `pod add ...`, against this agent. Returns whether the command
    /// succeeded, and the command's stdout and stderr.
    pub fn command(&self, args: &str) -> (bool, String) {
        let output = self.cli(args).output().expect("viaduct runs");
        let printed = [output.stdout, output.stderr].concat();
        (
            output.status.success(),
            String::from_utf8_lossy(&printed).into_owned(),
        )
    }

    /// Runs a CLI command against this agent, and asserts that the command succeeds.
    #[track_caller]
    pub fn assert_command(&self, args: &str) {
        let (succeeded, output) = self.command(args);
        assert!(succeeded, "{args}: {output}");
    }

    /// Replaces `from` with `to` in the configuration file. The change takes effect at the agent's
    /// next start.
    pub fn edit_config(&self, from: &str, to: &str) {
        let text = fs::read_to_string(&self.file).expect("its configuration");
        fs::write(&self.file, text.replace(from, to)).expect("its configuration");
    }

    /// Rewrites the configuration file, sends SIGHUP and waits until the agent logs the reload.
    pub fn reload(&self, change: impl FnOnce(String) -> String) {
        let text = fs::read_to_string(&self.file).expect("its configuration");
        fs::write(&self.file, change(text)).expect("its configuration");
        let reloads = self.log().matches("reload").count();
        self.signal("-HUP");
        wait_for("a response to SIGHUP", || {
            self.log().matches("reload").count() > reloads
        });
    }

    pub fn signal(&self, signal: &str) {
        let pid = self
            .child
            .as_ref()
            .expect("a running agent")
            .id()
            .to_string();
        run_ok(Command::new("kill").args([signal, &pid]));
        // The other threads run on until one thread is scheduled and takes the signal.
        if signal == "-STOP" {
            wait_for("the agent's threads to stop", || self.is_stopped());
        }
    }

    /// Returns whether every thread of the agent is stopped or has exited (proc(5), `stat`).
    fn is_stopped(&self) -> bool {
        let threads = fs::read_dir(format!("/proc/{}/task", self.pid())).expect("a running agent");
        threads.flatten().all(|thread| {
            let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            stat.rsplit_once(") ")
                .is_none_or(|(_, fields)| fields.starts_with(['T', 't', 'Z', 'X']))
        })
    }

    /// Makes the agent run in a private mount namespace, which the shell script `script` sets up.
    /// Takes effect at the agent's next start.
    pub fn mount(&mut self, script: &str) {
        self.mounts = Some(script.to_owned());
    }

    /// Sets the agent's `RLIMIT_NOFILE`. Takes effect at the agent's next start.
    pub fn limit_files(&mut self, files: u32) {
        self.file_limit = Some(files);
    }

    /// Returns the path of the configuration file.
    pub fn file(&self) -> &std::path::Path {
        &self.file
    }

    /// Returns the number of open file descriptors.
    pub fn open_files(&self) -> u32 {
        let files = fs::read_dir(format!("/proc/{}/fd", self.pid())).expect("a running agent");
        u32::try_from(files.count()).expect("few")
    }

    /// Returns a field of `/proc/PID/status`, such as `VmRSS`, in kB.
    pub fn memory(&self, kind: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid()));
        let status = status.expect("a running agent");
        let mut lines = status.lines();
        let line = lines.find_map(|line| line.strip_prefix(kind)?.strip_prefix(':'));
        let number = line.and_then(|it| it.split_whitespace().next());
        number.and_then(|it| it.parse().ok()).expect("a number")
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("a running agent").id()
    }

    /// Suspends the named thread of the agent until the returned guard is dropped.
    pub fn stall_thread(&self, thread: &str) -> StalledThread {
        let mut command = Command::new(PYTHON);
        command
            .arg(script("stick.py"))
            .arg(self.pid().to_string())
            .arg(thread);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("python3 runs");
        let mut printed = String::new();
        let out = child.stdout.take().expect("piped");
        BufReader::new(out).read_line(&mut printed).expect("a line");
        assert_eq!(printed.trim(), "stuck");
        StalledThread(child)
    }

    /// Kills the agent with SIGKILL.
    pub fn kill(&mut self) {
        self.signal("-KILL");
        let _ = self.child.take().map(|mut c| c.wait());
    }

    /// Sends SIGTERM, and asserts that the agent exits successfully.
    pub fn stop(&mut self) {
        self.signal("-TERM");
        let mut child = self.child.take().expect("a running agent");
        wait_for("the agent to stop", || {
            child.try_wait().expect("a child").is_some()
        });
        let code = child.wait().expect("a child");
        assert!(code.success(), "{code}: {}", self.log());
    }

    /// Waits for the agent to exit, and returns its exit code.
    pub fn wait_exit(&mut self) -> Option<i32> {
        let mut child = self.child.take().expect("a running agent");
        wait_for("the agent to end", || {
            child.try_wait().expect("a child").is_some()
        });
        child.wait().expect("a child").code()
    }

    /// Runs `viaduct cleanup` with this agent's configuration, and returns its stdout.
    pub fn cleanup(&self) -> String {
        run_ok(
            self.namespace
                .command(env!("CARGO_BIN_EXE_viaduct"))
                .args(["cleanup", "--config"])
                .arg(&self.file),
        )
    }
}

/// A guard that keeps one agent thread suspended.
pub struct StalledThread(Child);

impl Drop for StalledThread {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        let _ = self.0.wait();
    }
}

impl Drop for TestAgent {
    fn drop(&mut self) {
        let runs = self.child.is_some();
        // Catch a failed check, so that the agent is still killed.
        let counted = if std::thread::panicking() {
            Ok(())
        } else {
            catch_unwind(AssertUnwindSafe(|| {
                self.assert_no_panic();
                if runs {
                    self.assert_balanced();
                }
            }))
        };
        let failed = counted.is_err() || std::thread::panicking();
        if failed && runs {
            // These replies usually show which packets were lost, and where.
            for request in ["status", "ports", "drops"] {
                let reply = self.try_query(request).map(|a| a.to_string());
                eprintln!(
                    "--- {request} of {}\n{}",
                    self.name,
                    reply.unwrap_or_default()
                );
            }
        }
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if failed {
            eprintln!("--- log of {}\n{}", self.name, self.log());
        }
        if let Err(failure) = counted {
            resume_unwind(failure);
        }
    }
}
