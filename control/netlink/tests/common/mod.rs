//! Temporary network namespaces for tests. They are removed even if the test fails.

#[path = "../../../../tests/common/needs.rs"]
mod needs;

use std::fs::File;
use std::io::Write;
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};

static COUNTER: AtomicU32 = AtomicU32::new(0);

/// A network namespace that is deleted, with its contents, on drop.
pub(crate) struct Namespace {
    name: String,
}

impl Namespace {
    pub(crate) fn new(label: &str) -> Self {
        needs::root();
        let number = COUNTER.fetch_add(1, Ordering::Relaxed);
        let name = format!("vdc{}-{number}-{label}", std::process::id());
        let output = ip(&["netns", "add", &name]);
        assert!(
            output.status.success(),
            "cannot make a network namespace: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Self { name }
    }

    /// Connects two namespaces with a veth pair and brings both ends up.
    pub(crate) fn connect(&self, end: &str, other: &Self, other_end: &str) {
        self.ip(&format!(
            "link add {end} type veth peer name {other_end} netns {}",
            other.name
        ));
        self.ip(&format!("link set {end} up"));
        other.ip(&format!("link set {other_end} up"));
    }

    /// Runs an `ip` command in the namespace. Panics if it fails.
    pub(crate) fn ip(&self, command: &str) {
        let mut arguments = vec!["-n", &self.name];
        arguments.extend(command.split_whitespace());
        let output = ip(&arguments);
        assert!(
            output.status.success(),
            "ip {}: {}",
            arguments.join(" "),
            String::from_utf8_lossy(&output.stderr)
        );
    }

    /// Runs one `ip` command per line in the namespace. Panics if any fails.
    #[allow(dead_code, reason = "not every test file needs it")]
    pub(crate) fn ip_batch(&self, commands: &str) {
        let mut batch = Command::new("ip")
            .args(["-n", &self.name, "-batch", "-"])
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        // Take stdin, so that it can be closed before the wait.
        let mut input = batch.stdin.take().unwrap();
        input.write_all(commands.as_bytes()).unwrap();
        drop(input);
        assert!(batch.wait().unwrap().success());
    }

    /// Runs a future to completion on a new thread inside the namespace.
    pub(crate) fn run<T: Send, F: Future<Output = T>>(
        &self,
        future: impl FnOnce() -> F + Send,
    ) -> T {
        let inside = || {
            let namespace = File::open(format!("/run/netns/{}", self.name)).unwrap();
            setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
            let mut builder = tokio::runtime::Builder::new_current_thread();
            builder.enable_all().build().unwrap().block_on(future())
        };
        std::thread::scope(|scope| match scope.spawn(inside).join() {
            Ok(value) => value,
            Err(panic) => std::panic::resume_unwind(panic),
        })
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        let _ = ip(&["netns", "del", &self.name]);
    }
}

/// Polls until `poll` returns a value. Panics after a minute.
pub(crate) async fn eventually<T>(what: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = poll().await {
            return found;
        }
        assert!(start.elapsed() < Duration::from_secs(60), "in vain: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

fn ip(arguments: &[&str]) -> Output {
    Command::new("ip")
        .args(arguments)
        .output()
        .expect("the ip command is missing; install iproute2")
}
