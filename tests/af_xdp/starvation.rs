//! Tests that the fast path takes over from a worker that falls behind
//! (`router/bpf/workers/backpressure.h`).

use std::fs;
use std::net::UdpSocket;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use nix::sched::{CpuSet, sched_setaffinity};
use nix::sys::socket::{setsockopt, sockopt::RcvBufForce};
use nix::unistd::Pid;

use super::rig::{PORT, await_workers, bind, connect_udp, setup, udp_round_trip, worker_thread};
use crate::common::{AgentSetup, MAX_QUEUE_WAIT, NodePair, Pod, TestAgent, needs, wait_for};

/// Undoes the rig's override, so that the agent uses its default of 50 ms.
const DEFAULT_WAIT: &[(&str, &str)] = &[(MAX_QUEUE_WAIT, "")];

/// Starts two nodes, of which only the first has an agent. The second one queues nothing.
fn start(environment: &[(&str, &str)]) -> NodePair {
    let mut pair = NodePair::new(&AgentSetup {
        environment,
        ..setup()
    });
    let [web, far] = &pair.pods;
    web.namespace.await_ping(&far.v4());
    pair.agents[1].stop();
    pair
}

/// A flow of numbered datagrams.
struct Numbered {
    from: UdpSocket,
    to: UdpSocket,
}

impl Numbered {
    fn new(from: &Pod, to: &Pod) -> Self {
        let (from, to) = (connect_udp(from, (&to.v4(), PORT)), bind(to, PORT));
        setsockopt(&to, RcvBufForce, &(16 << 20)).unwrap();
        Self { from, to }
    }

    /// Waits until the workers forward the flow. A datagram that is left over fails the test.
    fn await_workers(&self, pair: &NodePair) {
        await_workers("the flow", &pair.agents[..1], || {
            udp_round_trip(&self.from, &self.to);
        });
    }

    fn send(&self, numbers: Range<u64>) {
        for number in numbers {
            self.from.send(&number.to_be_bytes()).unwrap();
        }
    }

    fn receive(&self) -> u64 {
        let mut bytes = [0; 8];
        self.to.recv(&mut bytes).unwrap();
        u64::from_be_bytes(bytes)
    }

    /// Returns the datagrams that have arrived.
    fn drain(&self) -> Vec<u64> {
        self.to.set_nonblocking(true).unwrap();
        let arrived = || self.to.peek(&mut [0]).is_ok().then(|| self.receive());
        let numbers = std::iter::from_fn(arrived).collect();
        self.to.set_nonblocking(false).unwrap();
        numbers
    }
}

/// Returns the packets that the fast path has taken from the pod, or delivered to it.
fn by_fast_path(agent: &TestAgent) -> u64 {
    let counters = agent.interface("veth-web").fast_path.forwarded;
    counters.rx_packets + counters.tx_packets
}

fn assert_no_socket_drops(agent: &TestAgent) {
    for interface in agent.interfaces().interfaces {
        assert_eq!(interface.kernel_drops, Some(0), "{interface:?}");
    }
}

#[test]
fn a_hang_costs_only_the_queued_packets() {
    let pair = start(DEFAULT_WAIT);
    let ([web, far], agent) = (&pair.pods, &pair.agents[0]);
    for (from, to) in [(web, far), (far, web)] {
        let flow = Numbered::new(from, to);
        flow.await_workers(&pair);
        let (late, fast_path) = (agent.dropped("late"), by_fast_path(agent));
        let kernel = pair.kernel_packets();
        agent.signal("-STOP");
        for number in 0..10 {
            flow.send(number..number + 1);
            sleep(Duration::from_millis(10));
        }
        // These are sent 100 ms after the first, and long before the heartbeat times out.
        flow.send(10..30);
        let first = flow.receive();
        assert!((1..=10).contains(&first), "{first}");
        (first + 1..30).for_each(|it| assert_eq!(flow.receive(), it));

        let resumed = Instant::now();
        agent.signal("-CONT");
        wait_for("the drops", || agent.dropped("late") - late == first);
        assert_eq!(by_fast_path(agent) - fast_path, 30 - first);
        assert_eq!(pair.kernel_packets(), kernel);
        assert_eq!(flow.drain(), [0; 0]);
        flow.await_workers(&pair);
        assert!(resumed.elapsed() >= Duration::from_secs(2), "no hold-down");
    }
    wait_for("the problem", || {
        let status = agent.status();
        let mut problems = status.problems.iter();
        status.ready && problems.any(|it| it.text.starts_with("worker 0 has stalled"))
    });
    assert!(agent.status().workers[0].stalls >= 2);
    agent.assert_no_frame_leaks();
}

/// No second packet lets XDP notice the stall.
#[test]
fn a_lone_packet_does_not_outlast_the_heartbeat_timeout() {
    let mut pair = start(DEFAULT_WAIT);
    pair.agents[0].stop();
    pair.agents[0].edit_config("timeout_ms = 8000", "timeout_ms = 2000");
    pair.agents[0].start();
    let ([web, far], agent) = (&pair.pods, &pair.agents[0]);
    let flow = Numbered::new(web, far);
    wait_for("a packet that is queued for a live worker", || {
        flow.await_workers(&pair);
        let stalled = agent.stall_thread("worker-0");
        flow.send(0..1);
        wait_for("the heartbeat timeout", || !agent.status().ready);
        let is_queued = flow.drain().is_empty();
        drop(stalled);
        is_queued
    });
    wait_for("the drop", || agent.dropped("late") == 1);
    assert_eq!(flow.drain(), [0; 0]);
}

#[test]
fn a_full_queue_loses_nothing() {
    let pair = start(setup().environment);
    let ([web, far], agent) = (&pair.pods, &pair.agents[0]);
    let flow = Numbered::new(web, far);
    // Returns the order in which a burst arrives, and whether it was sent without a pause.
    let overflow = |excess: u64| {
        flow.await_workers(&pair);
        let count = agent.interface("veth-web").receive_frames + excess;
        let stalled = agent.stall_thread("worker-0");
        let start = Instant::now();
        flow.send(0..count);
        let is_burst = start.elapsed() < Duration::from_millis(150);
        drop(stalled);
        let numbers: Vec<_> = (0..count).map(|_| flow.receive()).collect();
        (numbers, is_burst)
    };
    // A small excess follows the queued packets, and then the flow moves.
    wait_for("a move during the hold-down", || {
        let (numbers, is_burst) = overflow(50);
        assert!(!is_burst || numbers.is_sorted(), "{numbers:?}");
        let before = by_fast_path(agent);
        flow.send(0..20);
        (0..20).for_each(|it| assert_eq!(flow.receive(), it));
        is_burst && by_fast_path(agent) - before == 20
    });
    let before = by_fast_path(agent);
    overflow(2000);
    assert!(by_fast_path(agent) - before > 1500);
    flow.await_workers(&pair);
    assert!(agent.status().workers[0].overflows >= 2);
    agent.assert_no_worker_drops();
    assert_no_socket_drops(agent);
}

/// A cgroup of the CPU controller, in version 1 or 2.
struct CpuCgroup {
    directory: PathBuf,
    /// The `cgroup.procs` file to which the members return.
    root: PathBuf,
}

impl CpuCgroup {
    fn new(agent: &TestAgent) -> Self {
        let controllers = fs::read_to_string("/sys/fs/cgroup/cgroup.subtree_control");
        let is_v2 = controllers.is_ok_and(|it| it.split_whitespace().any(|name| name == "cpu"));
        let root = Path::new("/sys/fs/cgroup").join(if is_v2 { "" } else { "cpu" });
        let has_limits = is_v2 || root.join("cpu.cfs_quota_us").exists();
        needs::that(has_limits, "the CPU controller of cgroups");
        let directory = root.join(&agent.name);
        fs::create_dir(&directory).unwrap();
        let root = root.join("cgroup.procs");
        let group = Self { directory, root };
        let members = group.directory.join("cgroup.procs");
        fs::write(members, agent.pid().to_string()).unwrap();
        group
    }

    /// Sets the microseconds of CPU time per 100 ms.
    fn limit(&self, quota: Option<u32>) {
        let v1 = self.directory.join("cpu.cfs_quota_us");
        let (file, none) = if v1.exists() {
            (v1, "-1")
        } else {
            (self.directory.join("cpu.max"), "max")
        };
        let quota = quota.map_or_else(|| none.to_owned(), |it| it.to_string());
        fs::write(file, quota).unwrap();
    }
}

impl Drop for CpuCgroup {
    fn drop(&mut self) {
        let members = fs::read_to_string(self.directory.join("cgroup.procs"));
        for pid in members.unwrap_or_default().lines() {
            let _ = fs::write(&self.root, pid);
        }
        let _ = fs::remove_dir(&self.directory);
    }
}

#[test]
fn a_throttled_worker_yields_its_flows_and_the_limit_is_named() {
    const PACKETS: u64 = 5000;
    let pair = start(DEFAULT_WAIT);
    let ([web, far], agent) = (&pair.pods, &pair.agents[0]);
    let (flow, group) = (Numbered::new(web, far), CpuCgroup::new(agent));
    wait_for("the fast path to take over", || {
        flow.await_workers(&pair);
        let (late, fast_path) = (agent.dropped("late"), by_fast_path(agent));
        group.limit(Some(1000));
        for batch in (0..PACKETS).step_by(5) {
            flow.send(batch..batch + 5);
            sleep(Duration::from_millis(1));
        }
        group.limit(None);
        let mut arrived = 0;
        wait_for("each packet to arrive or to be counted", || {
            arrived += flow.drain().len() as u64;
            arrived + agent.dropped("late") - late == PACKETS
        });
        by_fast_path(agent) - fast_path > PACKETS / 2
    });
    assert_no_socket_drops(agent);
    wait_for("status to name the limit", || {
        agent.problems_text().contains("a CPU limit throttled")
    });
    let (is_healthy, text) = agent.command("doctor");
    assert!(!is_healthy && text.contains("throttled"), "{text}");
}

#[test]
fn a_worker_that_waits_for_its_cpu_is_reported() {
    let pair = start(DEFAULT_WAIT);
    let ([web, far], agent) = (&pair.pods, &pair.agents[0]);
    let flow = Numbered::new(web, far);
    flow.await_workers(&pair);
    let mut cpus = CpuSet::new();
    cpus.set(agent.status().af_xdp.unwrap().cpus[0]).unwrap();
    let worker = worker_thread(agent);
    wait_for("status to name the wait", || {
        let is_done = AtomicBool::new(false);
        agent.namespace.run(&format!("chrt --idle -p 0 {worker}"));
        thread::scope(|scope| {
            scope.spawn(|| {
                sched_setaffinity(Pid::from_raw(0), &cpus).unwrap();
                let until = Instant::now() + Duration::from_secs(5);
                while !is_done.load(Ordering::Relaxed) && Instant::now() < until {
                    std::hint::spin_loop();
                }
            });
            for number in 0..500 {
                flow.send(number..number + 1);
                sleep(Duration::from_millis(1));
            }
            is_done.store(true, Ordering::Relaxed);
        });
        agent.namespace.run(&format!("chrt --other -p 0 {worker}"));
        agent.problems_text().contains(" s for a CPU")
    });
}
