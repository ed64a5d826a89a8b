//! Continuous TCP and UDP streams that run while a test disrupts the agents.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use super::traffic::{PYTHON, script};
use super::{Pod, wait_for};

/// A stream of traffic from one pod to another. The traffic continues until this value is dropped.
pub struct Stream {
    sender: Child,
    receiver: Child,
    last: Arc<Mutex<Vec<u64>>>,
    what: String,
}

impl Pod {
    /// Starts a TCP stream to `address` in the pod `to`. The receiver verifies every byte.
    pub fn tcp_stream(&self, to: &Pod, address: &str, port: u16) -> Stream {
        self.stream(
            to,
            address,
            &format!("tcp-receive {address} {port}"),
            &format!("tcp-send {address} {port}"),
        )
    }

    /// Like [`Self::tcp_stream`], but slow enough to leave an emulated CPU idle.
    pub fn slow_tcp_stream(&self, to: &Pod, address: &str, port: u16) -> Stream {
        let [receive, send] = ["receive", "trickle"].map(|it| format!("tcp-{it} {address} {port}"));
        self.stream(to, address, &receive, &send)
    }

    /// Starts a TCP stream to a Service's `frontend`, whose backend is `port` in the pod `to`.
    pub fn tcp_stream_via(&self, frontend: (&str, u16), to: &Pod, port: u16) -> Stream {
        self.stream(
            to,
            frontend.0,
            &format!("tcp-receive {} {port}", to.v4()),
            &format!("tcp-send {} {}", frontend.0, frontend.1),
        )
    }

    /// Starts a stream of `rate` numbered datagrams per second to `address` in the pod `to`.
    pub fn udp_stream(&self, to: &Pod, address: &str, port: u16, rate: u32) -> Stream {
        self.stream(
            to,
            address,
            &format!("udp-receive {address} {port}"),
            &format!("udp-send {address} {port} {rate}"),
        )
    }

    fn python(&self, words: &str) -> Command {
        let mut command = self.namespace.command(PYTHON);
        command
            .arg(script("stream.py"))
            .args(words.split_whitespace());
        command
    }

    fn stream(&self, to: &Pod, address: &str, receive: &str, send: &str) -> Stream {
        let mut receiver = to.python(receive);
        let mut receiver = receiver
            .stdout(Stdio::piped())
            .spawn()
            .expect("python3 runs");
        let mut lines = BufReader::new(receiver.stdout.take().expect("piped")).lines();
        let ready = lines.next().and_then(Result::ok);
        assert_eq!(ready.as_deref(), Some("ready"), "{receive}");
        let last = Arc::new(Mutex::new(Vec::new()));
        let sink = Arc::clone(&last);
        // The thread exits with the receiver.
        thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                let numbers = line.split_whitespace().map(|n| n.parse().unwrap_or(0));
                *sink.lock().expect("no panic") = numbers.collect();
            }
        });
        let sender = self
            .python(send)
            .stdin(Stdio::null())
            .spawn()
            .expect("python3 runs");
        let stream = Stream {
            sender,
            receiver,
            last,
            what: format!("the stream to {address}"),
        };
        stream.await_progress();
        stream
    }
}

impl Stream {
    /// Returns the receiver's counters. For TCP, the only counter is the number of bytes. For UDP,
    /// the counters are the number of datagrams, the highest sequence number and the number of
    /// reordered datagrams.
    pub fn arrived(&self) -> Vec<u64> {
        self.last.lock().expect("no panic").clone()
    }

    /// Waits until newly sent data arrives, and returns how long that took.
    pub fn await_progress(&self) -> Duration {
        let begin = Instant::now();
        let before = self.arrived().first().copied().unwrap_or(0);
        // The margins exceed what may already have been in flight.
        wait_for(&self.what, || {
            self.arrived()
                .first()
                .is_some_and(|now| *now > before + 100_000 || self.is_udp() && *now > before + 200)
        });
        begin.elapsed()
    }

    fn is_udp(&self) -> bool {
        self.arrived().len() == 3
    }

    /// Returns the number of datagrams that arrived out of order.
    pub fn reordered(&self) -> u64 {
        self.arrived().get(2).copied().unwrap_or(0)
    }

    /// Returns the number of datagrams missing below the highest sequence number received.
    pub fn lost(&self) -> u64 {
        match self.arrived()[..] {
            [received, highest, _] => highest.saturating_sub(received),
            _ => 0,
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        for child in [&mut self.sender, &mut self.receiver] {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
