//! Sends spoofed packets, and records which of them arrive.

use std::sync::{Arc, Mutex};
use std::thread;

use super::scripts::{PYTHON, script};
use super::{Namespace, Process, run_ok, wait_for};

/// A `forge.py` process that records the payloads of received packets. The process runs until this
/// value is dropped.
pub struct PayloadListener {
    process: u32,
    payloads: Arc<Mutex<Vec<String>>>,
}

impl Namespace {
    /// Runs `forge.py` with these arguments, and returns its stdout.
    pub fn forge(&self, args: &str) -> String {
        let mut command = self.command(PYTHON);
        run_ok(
            command
                .arg(script("forge.py"))
                .args(args.split_whitespace()),
        )
    }

    /// Records the payloads of UDP datagrams to port 7777 of these addresses.
    pub fn listen_udp(&self, addresses: &[&str]) -> PayloadListener {
        self.listen(&format!("hear {}", addresses.join(" ")))
    }

    /// Starts a listener that inspects ICMPv6 packets of any type. The listener records each
    /// payload word that starts with "leak".
    pub fn listen_icmpv6(&self) -> PayloadListener {
        self.listen("hear6")
    }

    /// Starts a listener that inspects every frame on `eth0`, including fragments. The listener
    /// records each payload word that starts with "leak" or "good".
    pub fn sniff_frames(&self) -> PayloadListener {
        self.listen("sniff eth0")
    }

    fn listen(&self, what: &str) -> PayloadListener {
        let script = script("forge.py");
        let words = format!("{PYTHON} {script} {what}");
        let mut process = self.spawn(&words);
        assert_eq!(process.line(), "ready", "{words}");
        let received = Arc::new(Mutex::new(Vec::new()));
        let ears = PayloadListener {
            process: process.id(),
            payloads: Arc::clone(&received),
        };
        // The thread exits with the process, and reaps it.
        thread::spawn(move || listen(process, &received));
        ears
    }
}

fn listen(mut process: Process, received: &Mutex<Vec<String>>) {
    loop {
        let line = process.line();
        if line.is_empty() {
            return;
        }
        received.lock().expect("no panic").push(line);
    }
}

impl PayloadListener {
    /// Returns the payloads received since the last call.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.payloads.lock().expect("no panic"))
    }

    /// Waits until every payload in `words` has arrived. Returns the received payloads that are not
    /// in `words`.
    pub fn await_payloads(&self, words: &[String]) -> Vec<String> {
        let has = || {
            let received = self.payloads.lock().expect("no panic");
            words.iter().all(|word| received.contains(word))
        };
        wait_for(&format!("{words:?} to be received"), has);
        let mut all = self.take();
        all.retain(|received| !words.contains(received));
        all
    }
}

impl Drop for PayloadListener {
    fn drop(&mut self) {
        let pid = self.process.to_string();
        let _ = std::process::Command::new("kill")
            .args(["-KILL", &pid])
            .output();
    }
}
