//! Network namespaces and the programs that run inside.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::panic::resume_unwind;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::thread;

use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, killpg};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::Pid;

use super::watchdog::{mark, prefix};
use super::{need_installed, run_ok, text, wait_for};

/// A network namespace.
#[derive(Clone)]
pub struct Namespace {
    /// A name in `/run/netns`, or an absolute path.
    pub name: String,
}

impl Namespace {
    fn path(&self) -> String {
        Path::new("/run/netns")
            .join(&self.name)
            .display()
            .to_string()
    }

    /// Builds a command that runs `program` in this namespace. The command uses nsenter, because
    /// `ip netns exec` would hide bpffs. Since nsenter execs the program, the child's PID is the
    /// program's PID.
    pub fn command(&self, program: &str) -> Command {
        need_installed(program);
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net={}", self.path()))
            .arg("--")
            .arg(program);
        mark(&mut command);
        command
    }

    /// Splits the command line `args` at whitespace, runs it in this namespace, and returns its
    /// stdout. Panics if the command fails.
    pub fn run(&self, args: &str) -> String {
        let mut args = args.split_whitespace();
        let mut command = Command::new(args.next().expect("a program"));
        mark(command.args(args));
        // A child inherits the namespace of the thread that starts it, which saves an nsenter.
        self.enter(|| run_ok(&mut command))
    }

    /// Lists the agent's nftables table without the conntrack quota's sets, which hold random
    /// samples of past connections.
    pub fn agent_table(&self) -> String {
        let table = self.run("nft list table inet viaduct");
        let is_sampled = |it: &str| it.contains("\tset quota_") || it.contains("\tmap quota_");
        let objects = table.split_inclusive("\n\t}\n");
        objects.filter(|it| !is_sampled(it)).collect()
    }

    /// Runs several `ip` commands in one process. Each is given without the leading `ip`.
    pub fn ip(&self, commands: &[&str]) {
        let mut batch = tempfile::NamedTempFile::with_prefix(prefix()).expect("a file");
        writeln!(batch, "{}", commands.join("\n")).expect("a file");
        let mut ip = Command::new("ip");
        mark(ip.arg("-batch").arg(batch.path()));
        self.enter(|| run_ok(&mut ip));
    }

    /// Calls `work` on a thread in this namespace. The sockets that it opens stay in the namespace.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let run = || {
            let path = self.path();
            let namespace = File::open(&path).unwrap_or_else(|e| panic!("{path}: {e}"));
            setns(namespace, CloneFlags::CLONE_NEWNET).expect("a network namespace");
            work()
        };
        thread::scope(|scope| scope.spawn(run).join()).unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Returns the output of `ip OPTIONS link show` for an interface. The output is empty if the
    /// interface is missing, for example while an agent replaces a device.
    pub fn interface(&self, options: &[&str], name: &str) -> String {
        let mut ip = self.command("ip");
        let output = ip
            .args(options)
            .args(["link", "show", "dev", name])
            .output();
        let output = output.expect("ip");
        let errors = String::from_utf8_lossy(&output.stderr);
        let gone = errors.contains("does not exist");
        assert!(output.status.success() || gone, "{ip:?}: {errors}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Spawns a command line in this namespace, with its stdout piped to the returned [`Process`].
    pub fn spawn(&self, args: &str) -> Process {
        let mut args = args.split_whitespace();
        let mut command = self.command(args.next().expect("a program"));
        command.args(args).stdin(Stdio::null());
        Process::start(command)
    }

    /// Sends `count` pings with `size` bytes of payload, and returns the number of replies.
    pub fn ping(&self, address: &str, count: u32, size: u32) -> u32 {
        self.ping_with(&[], address, count, size)
    }

    /// Waits until a ping is answered, which shows that both directions have converged. The route
    /// and the source address may still be missing, as after a link has come up.
    pub fn await_ping(&self, address: &str) {
        let what = format!("a reply from {address} in {}", self.name);
        wait_for(&what, || {
            let received = self.try_ping(&[], address, 1, 56);
            received.inspect_err(|it| println!("{it}")) == Ok(1)
        });
    }

    /// Like [`ping`](Self::ping), but passes the extra command-line `options` to ping.
    pub fn ping_with(&self, options: &[&str], address: &str, count: u32, size: u32) -> u32 {
        (self.try_ping(options, address, count, size)).unwrap_or_else(|it| panic!("{it}"))
    }

    /// Returns the number of replies, or ping's error if it could not start sending.
    fn try_ping(
        &self,
        options: &[&str],
        address: &str,
        count: u32,
        size: u32,
    ) -> Result<u32, String> {
        let output = self
            .command("ping")
            // Send all requests at once, with a long interval. After the first reply, ping ignores
            // `-W` and waits only one interval, or twice the longest RTT. On a busy machine a short
            // interval would count late replies as lost.
            .args(["-W", "3", "-i", "3"])
            .args(["-l", &count.to_string(), "-c", &count.to_string()])
            .args(["-s", &size.to_string()])
            .args(options)
            .arg(address)
            .output()
            .expect("ping runs");
        let out = text(&output.stdout);
        let received = out.split(", ").find_map(|p| p.strip_suffix(" received"));
        let received = received
            .and_then(|n| n.parse().ok())
            .ok_or_else(|| format!("ping {address}: {out}{}", text(&output.stderr)))?;
        if received < count {
            // If the test fails, this shows which replies were lost and how late the others were.
            println!("{out}");
        }
        Ok(received)
    }
}

/// A background process. Dropping it kills its whole process group.
pub struct Process {
    child: Child,
    out: BufReader<ChildStdout>,
    status: Option<ExitStatus>,
}

impl Process {
    pub fn start(mut command: Command) -> Self {
        let mut child = command
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()
            .unwrap_or_else(|e| panic!("{command:?}: {e}"));
        let out = BufReader::new(child.stdout.take().expect("piped"));
        Self {
            child,
            out,
            status: None,
        }
    }

    /// Starts a process with its stdin piped, for [`write`](Self::write).
    pub fn start_with_input(mut command: Command) -> Self {
        command.stdin(Stdio::piped());
        Self::start(command)
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn write(&mut self, text: &str) {
        let stdin = self.child.stdin.as_mut().expect("piped");
        stdin.write_all(text.as_bytes()).expect("it reads");
    }

    /// Returns the next line of stdout, or an empty string at EOF.
    pub fn line(&mut self) -> String {
        let mut line = String::new();
        self.out.read_line(&mut line).expect("what it prints");
        line.trim_end().to_owned()
    }

    /// Waits for the process to exit, and returns its remaining stdout and exit status.
    pub fn finish(&mut self) -> (String, ExitStatus) {
        let mut rest = String::new();
        self.out.read_to_string(&mut rest).expect("what it prints");
        let status = self.status(WaitPidFlag::empty());
        (rest, status.expect("it was waited for"))
    }

    /// Returns the exit status, or `None` if the process is still running. Before reaping an exited
    /// process, this kills its process group. The order matters because the PID can be reused once
    /// the process is reaped.
    fn status(&mut self, how: WaitPidFlag) -> Option<ExitStatus> {
        if self.status.is_none() {
            let group = Pid::from_raw(i32::try_from(self.id()).expect("a process id"));
            let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT | how;
            if waitid(Id::Pid(group), flags).expect("a child") == WaitStatus::StillAlive {
                return None;
            }
            let _ = killpg(group, Signal::SIGKILL);
            self.status = Some(self.child.wait().expect("a child"));
        }
        self.status
    }

    pub fn signal(&self, signal: &str) {
        run_ok(Command::new("kill").args([signal, &self.id().to_string()]));
    }

    /// Returns whether the process has exited.
    pub fn has_exited(&mut self) -> bool {
        self.status(WaitPidFlag::WNOHANG).is_some()
    }

    /// Waits for the process to exit, and panics on timeout. The panic message includes `what`,
    /// which names the awaited event.
    pub fn wait_exit(&mut self, what: &str) {
        wait_for(what, || self.has_exited());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.status.is_none() {
            let _ = self.child.kill();
            self.status(WaitPidFlag::empty());
        }
    }
}
