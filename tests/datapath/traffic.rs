//! Tests UDP, fragments and SCTP between pods on two nodes, over both IP families and all queues.

use crate::common::{
    AgentSetup, LONG_HEARTBEAT, NodePair, TestAgent, TestAttachMode, captured, wait_for,
};

/// Starts two nodes with `queues` queues on every interface.
fn start_pair(queues: u8, workers: &str) -> NodePair {
    let setup = AgentSetup {
        workers,
        ..AgentSetup::default()
    };
    NodePair::with_queues(&setup, queues, queues, |_| {})
}

/// Returns the payload sizes to test: every size from 1 to 64, a sample of larger sizes, and the
/// nine consecutive sizes that end at `largest`.
fn sizes(largest: usize) -> Vec<usize> {
    let steps = (65..largest - 8).step_by(29);
    (1..=64).chain(steps).chain(largest - 8..=largest).collect()
}

#[test]
fn udp_and_sctp_arrive_intact() {
    let pair = start_pair(1, LONG_HEARTBEAT);
    // This check runs first, because it reads counters that must start at zero.
    udp_of_every_size_arrives_byte_for_byte_in_both_directions(&pair);
    sctp_leaves_with_a_good_crc32c_and_a_complete_one_is_not_touched(&pair);
}

fn udp_of_every_size_arrives_byte_for_byte_in_both_directions(pair: &NodePair) {
    let [web, far] = &pair.pods;
    let mut datagrams = 0;
    // The largest payloads that fit the overlay MTU of 1450 with IP and UDP headers.
    for (there, back, largest) in [(far.v4(), web.v4(), 1422), (far.v6(), web.v6(), 1402)] {
        let sizes = sizes(largest);
        for (from, to, address) in [(web, far, &there), (far, web, &back)] {
            let echo = from.udp(to, address, &sizes);
            assert_eq!(echo.answered, sizes.len() as u64, "{echo:?}");
            assert!(echo.lost <= 2, "{echo:?}");
            datagrams += 2 * echo.answered;
        }
    }
    for agent in &pair.agents {
        let fast_path = agent.status().fast_path_packets;
        let forwarded = worker_rx_packets(agent)[0] + fast_path;
        assert!(forwarded >= datagrams, "{forwarded} of {datagrams}");
        agent.assert_no_worker_drops();
    }
}

/// Checks that a pod's fragments are forwarded unchanged. The pod's kernel fragments datagrams that
/// exceed the pod's MTU, and only the first fragment contains the UDP ports.
#[test]
fn pod_fragments_pass_unchanged() {
    let pair = start_pair(2, "count = 2");
    let [web, far] = &pair.pods;
    for address in [far.v4(), far.v6()] {
        for size in [1500, 3000, 9000] {
            let replies = web.namespace.ping(&address, 5, size);
            assert_eq!(replies, 5, "{address} with {size} bytes");
        }
    }
    for agent in &pair.agents {
        agent.assert_no_worker_drops();
    }
}

fn worker_rx_packets(agent: &TestAgent) -> Vec<u64> {
    let workers = agent.status().workers;
    workers.iter().map(|worker| worker.rx_packets).collect()
}

/// Checks that many flows spread over every worker and every queue of the underlay. Traffic
/// flows in one direction, so each node's workers receive from only one device: the pod interface
/// on the sending node, and the underlay on the receiving node.
#[test]
fn many_flows_use_every_worker_and_underlay_queue() {
    // Enough flows that no queue falls below an eighth by chance.
    const FLOWS: u32 = 192;
    const PACKETS_PER_FLOW: u32 = 16;
    const TOTAL_PACKETS: u64 = (FLOWS * PACKETS_PER_FLOW) as u64;
    let workers = format!("count = 2\n{LONG_HEARTBEAT}");
    let setup = AgentSetup {
        workers: &workers,
        // Generic XDP would get all packets on the first queue.
        underlay: "xdp = 'native'",
        attach_mode: Some(TestAttachMode::AfXdp),
        ..AgentSetup::default()
    };
    let pair = NodePair::with_queues(&setup, 2, 2, |_| {});
    for (from, address) in [(0, pair.pods[1].v4()), (1, pair.pods[0].v6())] {
        let to = 1 - from;
        let queues = || {
            let mut seen = [0, 1]
                .map(|it| pair.nodes[to].redirected("eth0", it))
                .to_vec();
            seen.extend(worker_rx_packets(&pair.agents[from]));
            seen.extend(worker_rx_packets(&pair.agents[to]));
            seen
        };
        let before = queues();
        let flows = pair.pods[from].udp_flows(&pair.pods[to], &address, FLOWS, PACKETS_PER_FLOW);
        assert_eq!((u64::from(FLOWS), 0), (flows.flows, flows.bad), "{flows:?}");
        assert!(flows.received >= TOTAL_PACKETS * 98 / 100, "{flows:?}");
        let forwarded: Vec<u64> = queues().iter().zip(&before).map(|(a, b)| a - b).collect();
        println!("{forwarded:?}");
        // Queues of the receiver's underlay, then workers.
        for (at, n) in forwarded.iter().enumerate() {
            assert!(*n >= TOTAL_PACKETS / 8, "number {at} of {forwarded:?}");
        }
    }
}

/// Checks that SCTP packets leave with a correct CRC32c, and that a CRC32c which is already filled
/// in is not changed. A veth offers CRC32c offload, so a pod's SCTP packets have a zero checksum
/// field. The test crafts its packets, because the kernel might lack SCTP support.
fn sctp_leaves_with_a_good_crc32c_and_a_complete_one_is_not_touched(pair: &NodePair) {
    let [web, far] = &pair.pods;
    let file = pair.bed.directory.path().join("sctp.pcap");
    let mut capture = far.capture(&file, 6, "sctp");
    let finished = || pair.agents[0].status().workers[0].checksums_finished;
    let before = finished();
    let mut sent = Vec::new();
    let families = [(web.v4(), far.v4()), (web.v6(), far.v6())];
    for (tag, (source, destination)) in (1..).zip(&families) {
        // A wrong CRC shows that tshark validates it, and that the datapath does not repair it.
        for (crc, good) in [("zero", 1), ("right", 1), ("wrong", 0)] {
            let arrives = web.sctp(source, destination, tag, crc);
            sent.push(format!("0x{tag:08x}\t0x{arrives}\t{good}"));
        }
    }
    capture.wait_exit("six SCTP packets");
    // The worker publishes this counter after it has sent the packets.
    wait_for("the checksum count", || finished() >= before + 2);
    assert_eq!(finished(), before + 2, "the zero ones");
    let fields = [
        "sctp.init_initiate_tag",
        "sctp.checksum",
        "sctp.checksum.status",
    ];
    let seen = captured(&file, "sctp", &["sctp.checksum:CRC-32C"], &fields);
    assert_eq!(seen, sent, "tag, CRC32c, whether it is good");
}
