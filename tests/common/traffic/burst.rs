//! Checks the order of a burst of whole and fragmented datagrams.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use crate::common::{TestAgent, wait_for};

/// Half of the time for which a flow waits for a worker (`FOLLOWER_TIMEOUT_NS`).
const MAX_SEND_TIME: Duration = Duration::from_millis(100);

/// Sends small datagrams between `large` ones while the worker of `agent` is stalled, and asserts
/// that they arrive in order. `from` is connected, and `to` has a read timeout.
#[track_caller]
pub fn assert_ordered_burst(
    what: &str,
    agent: &TestAgent,
    from: &UdpSocket,
    to: &UdpSocket,
    large: usize,
) {
    let sizes = [10, large, 11, 12, large + 1, large + 2, 13];
    let mut received = [0; 7];
    wait_for("a burst whose sender is not preempted", || {
        let stalled = agent.stall_thread("worker-0");
        let start = Instant::now();
        for size in sizes {
            from.send(&vec![0; size]).unwrap();
        }
        let is_burst = start.elapsed() < MAX_SEND_TIME;
        drop(stalled);
        received = sizes.map(|_| to.recv(&mut [0; 4000]).expect(what));
        is_burst
    });
    assert_eq!(received, sizes, "{what}");
}
