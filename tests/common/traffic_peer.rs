//! A scriptable TCP and UDP peer that serves any client and holds connections to other pods.

use serde_json::Value;

use super::traffic::{PYTHON, script};
use super::{Namespace, Process};

/// A running process of the traffic script `talk.py`. The commands that the process accepts are
/// documented in that script.
pub struct TrafficPeer(Process);

impl Namespace {
    /// Starts a peer that serves TCP and UDP on these ports.
    pub fn traffic_peer(&self, ports: &[u16]) -> TrafficPeer {
        let mut command = self.command(PYTHON);
        command.arg(script("talk.py"));
        command.args(ports.iter().map(ToString::to_string));
        let mut process = Process::start_with_input(command);
        assert_eq!(process.line(), "ready");
        TrafficPeer(process)
    }
}

impl TrafficPeer {
    /// Sends a command without waiting. [`read_reply`](Self::read_reply) waits for its result.
    pub fn send(&mut self, command: &str) {
        self.0.write(&format!("{command}\n"));
    }

    pub fn read_reply(&mut self) -> Value {
        serde_json::from_str(&self.0.line()).expect("JSON")
    }

    pub fn request(&mut self, command: &str) -> Value {
        self.send(command);
        self.read_reply()
    }
}
