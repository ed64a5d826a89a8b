//! Tests of cold starts: bursts from an idle pod, whose worker has seen none of its traffic yet.

use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::common::{self, Pod, SMALL, TestAgent, Testbed, Transport, socket_address, vtep_mac};

/// Asserts that no AF_XDP socket lacked a frame or ring space, and that no worker dropped a packet.
fn assert_nothing_lost(agent: &TestAgent, what: &str) {
    for interface in agent.interfaces().interfaces {
        let sockets = interface.sockets.expect("socket statistics");
        assert_eq!(sockets.rx_dropped, 0, "{what}: {interface:?}");
        assert_eq!(sockets.rx_ring_full, 0, "{what}: {interface:?}");
        assert_eq!(sockets.fill_ring_empty, 0, "{what}: {interface:?}");
        assert_eq!(interface.drops, 0, "{what}: {interface:?}");
    }
}

/// Two nodes with idle pods. Each pod is used only once, so that every test starts with a pod that
/// has had no traffic.
struct ColdPods {
    // Field order is drop order: the agents log to the testbed's directory.
    agents: [TestAgent; 2],
    here: Vec<Pod>,
    there: Vec<Pod>,
    _bed: Testbed,
}

impl ColdPods {
    fn new(pods: u8, workers: &str) -> Self {
        let mut bed = Testbed::new();
        let (a, b) = (bed.node(1, 1), bed.node(2, 1));
        let here: Vec<_> = (0..pods)
            .map(|n| bed.pod(&a, &format!("p{n}"), 2 + n))
            .collect();
        let there: Vec<_> = (0..pods)
            .map(|n| bed.pod(&b, &format!("p{n}"), 2 + n))
            .collect();
        let (near, remote): (Vec<_>, Vec<_>) = (here.iter().collect(), there.iter().collect());
        let ra = bed.agent(&a, &near, &[(2, &vtep_mac(2))], workers);
        let rb = bed.agent(&b, &remote, &[(1, &vtep_mac(1))], workers);
        for (from, to) in here.iter().zip(&there) {
            // Resolve ARP and the next hop. One packet in each direction is not a burst.
            common::wait_for("the route to the other node", || {
                from.namespace.ping(&to.v4(), 1, 56) == 1
            });
        }
        Self {
            agents: [ra, rb],
            here,
            there,
            _bed: bed,
        }
    }

    fn assert_nothing_lost(&self, what: &str) {
        for agent in &self.agents {
            assert_nothing_lost(agent, what);
        }
    }
}

#[test]
fn a_fresh_connection_loses_no_segment() {
    let cold = ColdPods::new(9, "count = 1\nmax_pods = 110");
    let sizes = [10_000, 100_000, 1_000_000].into_iter().cycle();
    for ((from, to), size) in cold.here.iter().zip(&cold.there).zip(sizes) {
        from.tcp(to, &to.v4(), size);
        cold.assert_nothing_lost(&format!("{size} bytes from {}", from.interface));
    }
    // Transfer within one node, between pods that have only received and acknowledged so far.
    for (n, size) in [(0, 1_000_000), (2, 100_000), (4, 10_000)] {
        let (from, to) = (&cold.there[n], &cold.there[n + 1]);
        from.tcp(to, &to.v6(), size);
        cold.assert_nothing_lost(&format!("{size} bytes within a node"));
    }
}

/// Checks that no packet is lost when idle pods exchange a burst of 500 datagrams. The test sends
/// one burst to a pod on another node, one from such a pod, and one between two local pods.
#[test]
fn udp_burst_between_idle_pods_loses_nothing() {
    let cold = ColdPods::new(3, "count = 1\nmax_pods = 110");
    let (here, there) = (&cold.here, &cold.there);
    for (from, to) in [
        (&here[0], &there[0]),
        (&there[1], &here[1]),
        (&here[2], &here[0]),
    ] {
        from.udp_burst(&to.v4(), 500);
        cold.assert_nothing_lost(&format!("{} to {}", from.interface, to.interface));
    }
}

/// Returns the sum of a pod's SNMP counters.
fn snmp(pod: &Pod, names: &str) -> u64 {
    let output = pod.namespace.run(&format!("nstat -asz {names}"));
    let counts = output.lines().filter_map(|it| it.split_whitespace().nth(1));
    counts.filter_map(|it| it.parse::<u64>().ok()).sum()
}

/// Runs a TCP transfer. Returns its duration in milliseconds, the number of retransmitted segments,
/// and how many of those retransmissions were spurious.
fn transfer(from: &Pod, to: &Pod, bytes: usize) -> (f64, u64, u64) {
    let _server = to.namespace.serve("cold", &[5001]);
    let address = socket_address(&to.v4(), 5001);
    let flow = from.namespace.flow(Transport::Tcp, address, 0);
    let mut flow = flow.expect("a route");
    common::wait_for("the handshake", || flow.socket.peer_addr().is_ok());
    let began = Instant::now();
    (flow.exchange([bytes, SMALL], Duration::from_secs(30))).expect("a reply");
    let milliseconds = began.elapsed().as_secs_f64() * 1000.0;
    // Duplicates of the last segments can arrive after the reply.
    sleep(Duration::from_millis(500));
    let spurious = snmp(to, "TcpExtTCPDSACKOldSent TcpExtTCPDSACKOfoSent");
    (milliseconds, snmp(from, "TcpRetransSegs"), spurious)
}

/// Measures TCP transfers between pods that have had no traffic yet, and prints the results as one
/// table row.
fn measure(cold: &ColdPods, what: &str, pods: std::ops::Range<usize>, bytes: usize) {
    let pairs = cold.here.iter().zip(&cold.there);
    let pairs = pairs.skip(pods.start).take(pods.len());
    let all: Vec<_> = pairs.map(|(from, to)| transfer(from, to, bytes)).collect();
    let mut times: Vec<_> = all.iter().map(|(took, _, _)| *took).collect();
    times.sort_by(f64::total_cmp);
    let again: u64 = all.iter().map(|(_, again, _)| again).sum();
    let lost: u64 = (all.iter())
        .map(|(_, again, twice)| again.saturating_sub(*twice))
        .sum();
    println!(
        "{what:8} {bytes:>9} B {:>4} transfers  median {:>6.2} ms  p90 {:>6.2} ms  longest {:>6.2} ms  \
         segments sent again {again:>3}, lost {lost:>3}",
        times.len(),
        times[times.len() / 2],
        times[times.len() * 9 / 10],
        times[times.len() - 1],
    );
}

#[test]
#[ignore = "a measurement of three minutes: ./dev bench cold"]
fn cold_transfers() {
    println!("Each transfer is the first between its two pods, on two nodes.");
    for pods in common::rounds(vec![2], vec![1, 16, 110]) {
        println!("{pods} pods a node:");
        for bytes in [10_000, 100_000, 1_000_000] {
            // With one pod per node, rebuild the topology several times to get more samples.
            for _ in 0..if pods == 1 { 4 } else { 1 } {
                let mut cold = ColdPods::new(pods, "count = 1\nmax_pods = 110");
                let half = usize::from(pods).div_ceil(2);
                measure(&cold, "workers", 0..half, bytes);
                if pods > 1 {
                    cold.assert_nothing_lost("by workers");
                    cold.agents.iter_mut().for_each(TestAgent::stop);
                    measure(&cold, "kernel", half..usize::from(pods), bytes);
                }
            }
        }
    }
}
