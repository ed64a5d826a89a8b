//! Checks that the fast path and the workers emit the same frames for packets that use GSO,
//! checksum or VLAN offload. The packets cross real devices.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use crate::common::{
    AgentSetup, LONG_HEARTBEAT, Namespace, Node, PYTHON, Pod, TestAgent, TestAttachMode, Testbed,
    capture, run_ok, script, vtep_mac, wait_for,
};

/// The number of packets that each run sends.
const COUNT: usize = 5_000;
const ETHERNET: usize = 14;
const IPV4: usize = 20;
/// The offset of the inner IP header in a VXLAN frame over IPv4.
const OUTER: usize = ETHERNET + IPV4 + 8 + 8 + ETHERNET;

/// Two nodes for offload tests. The first node runs an agent, and tries the eBPF attach modes one
/// after another. The second node has no agent, and only sends and receives packets.
struct OffloadRig {
    bed: Testbed,
    node: Node,
    other: Node,
    web: Pod,
}

impl OffloadRig {
    fn new() -> Self {
        let mut bed = Testbed::new();
        let (node, other) = (bed.node(1, 1), bed.node(9, 1));
        let web = bed.pod(&node, "web", 2);
        // The peer drops VXLAN packets, which are only captured.
        other.namespace.run("nft add table ip deaf");
        other
            .namespace
            .run("nft add chain ip deaf input { type filter hook input priority 0; }");
        other
            .namespace
            .run("nft add rule ip deaf input udp dport 8472 drop");
        // Make the kernel segment and checksum outgoing packets in software.
        node.namespace
            .run("ethtool -K eth0 tso off gso off tx off tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off");
        Self {
            bed,
            node,
            other,
            web,
        }
    }

    /// Runs `work` with an agent in the attach mode `attach_mode`. Returns the result of `work` and the
    /// number of packets that the fast path forwarded.
    fn with_agent<T>(
        &mut self,
        attach_mode: TestAttachMode,
        work: impl Fn(&Self, &TestAgent) -> T,
    ) -> (T, u64) {
        let setup = AgentSetup {
            attach_mode: Some(attach_mode),
            workers: LONG_HEARTBEAT,
            // Generic XDP cannot read a veth's offloaded VLAN tags.
            underlay: match attach_mode {
                TestAttachMode::AfXdp => "xdp = 'native'",
                _ => "",
            },
            ..AgentSetup::default()
        };
        let peers = [(9, vtep_mac(9))];
        let peers = peers.each_ref().map(|(n, mac)| (*n, mac.as_str()));
        let mut agent = self
            .bed
            .agent_with(&self.node, &[&self.web], &peers, &setup);
        agent.await_first_route();
        let over_quota = || -> u64 {
            let interfaces = agent.interfaces().interfaces;
            interfaces.iter().map(|it| it.fast_path.over_quota).sum()
        };
        let mut outcome = None;
        // The upcall quota fills while the worker stalls.
        wait_for("a run within the upcall quota", || {
            let (drops, forwarded) = (over_quota(), agent.status().fast_path_packets);
            let done = work(self, &agent);
            outcome = Some((done, agent.status().fast_path_packets - forwarded));
            over_quota() == drops
        });
        agent.assert_balanced();
        TestAgent::stop(&mut agent);
        agent.cleanup();
        outcome.expect("a run")
    }
}

/// Waits until the worker completes a loop iteration in which it receives nothing from `port`.
fn await_drained(agent: &TestAgent, port: &str) {
    let iterations = || agent.status().workers[0].iterations;
    wait_for("the worker's backlog to drain", || {
        let received = agent.traffic(port).rx_packets;
        let before = iterations();
        wait_for("a whole iteration of the worker", || {
            iterations() > before + 1
        });
        agent.traffic(port).rx_packets == received
    });
}

/// Runs `offload.py` in a namespace and returns the number of packets that the kernel accepted.
fn send(from: &Namespace, args: &[&str]) -> usize {
    let mut python = from.command(PYTHON);
    let output = run_ok(python.arg(script("offload.py")).args(args));
    output.trim().parse().expect("a count")
}

/// Returns the frames in a pcap file.
fn frames(file: &Path) -> Vec<Vec<u8>> {
    let all = fs::read(file).expect("the capture");
    let mut rest = all.get(24..).unwrap_or_default();
    let mut frames = Vec::new();
    while let Some((header, behind)) = rest.split_at_checked(16) {
        let length = u32::from_le_bytes(header[8..12].try_into().expect("four")) as usize;
        let (frame, behind) = behind.split_at(length);
        frames.push(frame.to_vec());
        rest = behind;
    }
    frames
}

fn bytes_of(mac: &str) -> Vec<u8> {
    let bytes = mac.split(':').map(|byte| u8::from_str_radix(byte, 16));
    bytes.collect::<Result<_, _>>().expect("a MAC")
}

fn contains_bytes(frame: &[u8], word: &[u8]) -> bool {
    frame.windows(word.len()).any(|part| part == word)
}

fn frame_counts(frames: Vec<Vec<u8>>) -> BTreeMap<Vec<u8>, i32> {
    let mut counts = BTreeMap::new();
    for frame in frames {
        *counts.entry(frame).or_default() += 1;
    }
    counts
}

/// Asserts that the fast path and the workers emitted the same frames, in any order.
fn assert_same(fast_path: Vec<Vec<u8>>, workers: Vec<Vec<u8>>) {
    assert!(
        fast_path
            .iter()
            .all(|frame| !contains_bytes(frame, b"tagged")),
        "a VLAN's packet"
    );
    let (fast_path, workers) = (frame_counts(fast_path), frame_counts(workers));
    let only = |a: &BTreeMap<Vec<u8>, i32>, b: &BTreeMap<Vec<u8>, i32>| {
        let only = a.iter().filter(|(frame, n)| b.get(*frame) != Some(n));
        let only: Vec<String> = only
            .map(|(frame, n)| format!("{n} x {frame:02x?}"))
            .collect();
        format!(
            "{}, as {}",
            only.len(),
            only.first().cloned().unwrap_or_default()
        )
    };
    assert!(
        fast_path == workers,
        "of {} and {}; only by the fast path: {}; only by workers: {}",
        fast_path.len(),
        workers.len(),
        only(&fast_path, &workers),
        only(&workers, &fast_path)
    );
}

/// Compares the frames that the fast path and the workers send to the underlay for a pod's packets.
/// The outer IP ID is ignored: it increments when the kernel segments a packet, and has no meaning
/// with DF set (RFC 6864, section 4.1).
#[test]
fn egress_offloads_match_between_fast_path_and_workers() {
    let mut site = OffloadRig::new();
    let sent = |site: &OffloadRig, agent: &TestAgent| {
        let (web, node) = (&site.web, &site.node.namespace);
        let gateway = node.mac(&web.interface);
        let own = web.namespace.mac("eth0");
        let count = COUNT.to_string();
        let (v4, v6) = (web.v4(), web.v6());
        let words = [
            "from-pod",
            "eth0",
            "20",
            &count,
            &own,
            &gateway,
            &v4,
            &v6,
            "10.244.9.7",
            "fd00:10:244:9::7",
        ];
        let capture_point = (&site.node.switch, site.node.switch_port.as_str());
        let file = capture(&site.bed, capture_point, (node, "eth0"), || {
            let taken = send(&web.namespace, &words);
            assert!(taken > COUNT * 9 / 10, "{taken}");
            await_drained(agent, &web.interface);
        });
        let underlay = bytes_of(&node.mac("eth0"));
        let mut frames = frames(&file);
        frames.retain(|frame| {
            let tunnel = frame.get(6..12) == Some(&underlay) && frame.len() > OUTER;
            tunnel && frame[36..38] == 8472_u16.to_be_bytes()
        });
        for frame in &mut frames {
            frame[ETHERNET + 4..ETHERNET + 6].fill(0);
            frame[ETHERNET + 10..ETHERNET + 12].fill(0);
        }
        frames
    };
    let (fast_path, fast_path_packets) = site.with_agent(TestAttachMode::FastPath, sent);
    let (workers, none) = site.with_agent(TestAttachMode::Tc, sent);
    assert!(
        fast_path_packets > COUNT as u64,
        "{fast_path_packets} by the fast path: segments count"
    );
    assert_eq!(none, 0);
    assert!(fast_path.len() > COUNT, "{}", fast_path.len());
    assert_same(fast_path, workers);
}

/// Sends packets from another node to a pod, and checks that the fast path and the workers deliver
/// the same frames. Partial checksums are ignored, because the fast path leaves them to the pod's
/// kernel.
#[test]
fn ingress_offloads_match_between_fast_path_and_workers() {
    let mut site = OffloadRig::new();
    let sent = |site: &OffloadRig, agent: &TestAgent| {
        let (web, node) = (&site.web, &site.node.namespace);
        let other = &site.other.namespace;
        let count = COUNT.to_string();
        let (own, to) = (other.mac("eth0"), node.mac("eth0"));
        let (v4, v6, vtep_mac) = (web.v4(), web.v6(), vtep_mac(1));
        let words = [
            "tunnelled",
            "eth0",
            "21",
            &count,
            &own,
            &to,
            "10.244.9.7",
            "fd00:10:244:9::7",
            &v4,
            &v6,
            "192.0.2.9",
            "192.0.2.1",
            &vtep_mac,
        ];
        let file = capture(
            &site.bed,
            (&web.namespace, "eth0"),
            (node, &web.interface),
            || {
                let taken = send(other, &words);
                assert!(taken > COUNT * 9 / 10, "{taken}");
                await_drained(agent, "underlay");
            },
        );
        let mut frames = frames(&file);
        // Exclude the pod's replies.
        let pod = bytes_of(&web.namespace.mac("eth0"));
        frames.retain(|frame| {
            let ours = [b"partial".as_slice(), b"whole", b"tagged"];
            frame.starts_with(&pod) && ours.iter().any(|word| contains_bytes(frame, word))
        });
        for frame in &mut frames {
            if contains_bytes(frame, b"partial") {
                let at = checksum_offset(frame);
                frame[at..at + 2].fill(0);
            }
        }
        frames
    };
    let (fast_path, fast_path_packets) = site.with_agent(TestAttachMode::FastPath, sent);
    let (workers, none) = site.with_agent(TestAttachMode::Tc, sent);
    let (in_xdp, _) = site.with_agent(TestAttachMode::AfXdp, sent);
    assert!(in_xdp.iter().all(|frame| !contains_bytes(frame, b"tagged")));
    assert!(
        fast_path_packets > COUNT as u64 / 3,
        "{fast_path_packets} by the fast path"
    );
    assert_eq!(none, 0);
    assert!(fast_path.len() > COUNT / 2, "{}", fast_path.len());
    assert_same(fast_path, workers);
}

/// Returns the offset of the TCP or UDP checksum in a frame.
fn checksum_offset(frame: &[u8]) -> usize {
    let (header, protocol) = if frame[12] == 8 {
        (usize::from(frame[ETHERNET] & 15) * 4, frame[ETHERNET + 9])
    } else {
        (40, frame[ETHERNET + 6])
    };
    ETHERNET + header + if protocol == 6 { 16 } else { 6 }
}
