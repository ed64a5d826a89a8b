//! Many flows that wait for their replies at the same time.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::{Flow, SMALL, Transport, is_timeout};
use crate::common::Namespace;

const POLL_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 10_000_000,
};

/// Returns each flow's [`responder`](Flow::responder). The flows wait concurrently.
pub fn responders(flows: &mut [Flow]) -> Vec<Option<String>> {
    thread::scope(|scope| {
        let probes = flows.iter_mut().map(|it| scope.spawn(|| it.responder()));
        let probes = probes.collect::<Vec<_>>().into_iter();
        probes.map(|it| it.join().expect("a probe")).collect()
    })
}

/// The progress of a flow's current request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Unsent,
    Sent,
    Answered,
    Failed,
}

/// Flows to servers, of which any may be denied. No UDP request is retransmitted.
pub struct Flows(Vec<Option<Flow>>);

impl Default for Flows {
    /// Raises the limit on open files, because the process holds both ends of each connection.
    fn default() -> Self {
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("a limit");
        setrlimit(Resource::RLIMIT_NOFILE, hard.min(65_536), hard).expect("a higher limit");
        Self(Vec::new())
    }
}

impl Flows {
    /// Adds a flow. One that is refused at once stays without replies.
    pub fn open(&mut self, from: &Namespace, transport: Transport, to: SocketAddr) {
        self.0.push(from.flow(transport, to, 0).ok());
    }

    /// Counts the flows that are [established](Flow::is_established).
    pub fn established(&self) -> usize {
        self.0
            .iter()
            .flatten()
            .filter(|it| it.is_established())
            .count()
    }

    /// Sends a small request on each flow, and returns which of them get a reply.
    ///
    /// An established flow has `timeout` for that. The others are given up after a `quiet` time
    /// without any progress.
    pub fn exchange(&mut self, quiet: Duration, timeout: Duration) -> Vec<bool> {
        let mut steps = vec![Step::Unsent; self.0.len()];
        let mut pending: Vec<_> = (self.0.iter_mut().zip(&mut steps))
            .filter_map(|(flow, step)| Some((flow.as_mut()?, step)))
            .collect();
        let (start, mut last_progress) = (Instant::now(), Instant::now());
        while !pending.is_empty() {
            if advance(&mut pending) {
                last_progress = Instant::now();
                pending.retain(|(_, step)| matches!(step, Step::Unsent | Step::Sent));
                continue;
            }
            let expects_reply = pending.iter().any(|(flow, _)| flow.is_established());
            if last_progress.elapsed() >= quiet && !(expects_reply && start.elapsed() < timeout) {
                break;
            }
        }
        steps.iter().map(|it| *it == Step::Answered).collect()
    }
}

/// Takes the next step of each flow whose socket is ready. Returns whether any was.
fn advance(pending: &mut [(&mut Flow, &mut Step)]) -> bool {
    let events = |step| match step {
        Step::Unsent => PollFlags::OUT,
        _ => PollFlags::IN,
    };
    let mut sockets: Vec<_> = (pending.iter())
        .map(|(flow, step)| PollFd::new(&flow.socket, events(**step)))
        .collect();
    let _ = poll(&mut sockets, Some(&POLL_INTERVAL));
    let ready: Vec<_> = sockets.iter().map(|it| !it.revents().is_empty()).collect();
    let timeout = Duration::from_millis(1);
    for ((flow, step), _) in pending.iter_mut().zip(&ready).filter(|it| *it.1) {
        let next = match **step {
            Step::Unsent => flow.send([SMALL; 2], timeout).map(|()| Step::Sent),
            _ => flow.receive(timeout).map(|_| Step::Answered),
        };
        match next {
            // Only the reply to an earlier request has arrived.
            Err(error) if is_timeout(&error) => {}
            next => **step = next.unwrap_or(Step::Failed),
        }
    }
    ready.contains(&true)
}
