//! Compares segmentation and coalescing with packets that etherparse builds.

use etherparse::PacketBuilder;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

const PORT: u16 = 8472;
const FIRST_SEQUENCE: u32 = u32::MAX - 2000;

/// A TCP flow inside VXLAN.
#[derive(Clone, Copy, Debug)]
struct Flow {
    outer_v6: bool,
    inner_v6: bool,
    client_port: u16,
}

const FLOW: Flow = Flow {
    outer_v6: false,
    inner_v6: false,
    client_port: 40_000,
};

impl Flow {
    const fn udp(self) -> usize {
        if self.outer_v6 { 40 } else { 20 }
    }

    /// Builds the segment with the bytes of `data` from `start` to `end`. The last one has PSH.
    fn segment(self, data: &[u8], start: usize, end: usize, id: u16) -> Vec<u8> {
        let ethernet = PacketBuilder::ethernet2([2; 6], [4; 6]);
        let ip = if self.inner_v6 {
            ethernet.ipv6([0xfd; 16], [0xfc; 16], 64)
        } else {
            ethernet.ipv4([10, 0, 1, 2], [10, 0, 2, 2], 64)
        };
        let sequence = FIRST_SEQUENCE.wrapping_add(start.try_into().expect("small"));
        let tcp = ip.tcp(self.client_port, 80, sequence, 500).ack(7);
        let tcp = if end == data.len() { tcp.psh() } else { tcp };
        let mut inner = vec![8, 0, 0, 0, 0, 0, 1, 0];
        tcp.write(&mut inner, &data[start..end]).expect("written");
        finish_ip_header(&mut inner[22..], id).expect("an IP header");
        let outer = if self.outer_v6 {
            PacketBuilder::ipv6([0x20; 16], [0x21; 16], 64)
        } else {
            PacketBuilder::ipv4([192, 0, 2, 1], [192, 0, 2, 2], 64)
        };
        let mut packet = Vec::new();
        let udp = outer.udp(50_000, PORT);
        udp.write(&mut packet, &inner).expect("written");
        finish_ip_header(&mut packet, id).expect("an IP header");
        packet
    }

    fn segments(self, data: &[u8], size: usize) -> Vec<Vec<u8>> {
        let starts = (0..).zip((0..data.len()).step_by(size));
        let build = |(id, start)| self.segment(data, start, data.len().min(start + size), id);
        starts.map(build).collect()
    }
}

/// Returns the frames for `packets`, each with the number of packets in it.
fn coalesce(virtio_len: usize, packets: &[Vec<u8>]) -> Vec<(Vec<u8>, usize)> {
    let mut frames = Vec::new();
    let mut emit = |frame: &[u8], count| frames.push((frame.to_vec(), count));
    let mut coalescer = Coalescer::new(virtio_len, &[PORT]);
    for packet in packets {
        coalescer.push(packet, &mut emit);
    }
    coalescer.flush(&mut emit);
    frames
}

fn counts(packets: &[Vec<u8>]) -> Vec<usize> {
    let frames = coalesce(TUNNEL_HEADER_LEN, packets);
    frames.into_iter().map(|(_, count)| count).collect()
}

/// Segments a frame, and computes the outer UDP checksums.
fn split(frame: &mut [u8]) -> Vec<Vec<u8>> {
    frame[0] |= TUNNEL_CHECKSUM;
    let (header, frame) = frame.split_at_mut(TUNNEL_HEADER_LEN);
    let offload = Offload::parse(header).expect("a valid header");
    let mut packets = Vec::new();
    segment(&mut frame[14..], offload, |it| packets.push(it.to_vec())).expect("valid offsets");
    packets
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        rng_seed: RngSeed::Fixed(49),
        ..ProptestConfig::default()
    })]

    #[test]
    fn joined_segments_split_into_the_same_packets(
        (outer_v6, inner_v6) in any::<(bool, bool)>(),
        data in prop::collection::vec(any::<u8>(), 1..6000),
        size in 100..1400_usize,
    ) {
        let segments = Flow { outer_v6, inner_v6, ..FLOW }.segments(&data, size);
        let mut frames = coalesce(TUNNEL_HEADER_LEN, &segments);
        prop_assert_eq!(frames.len(), 1);
        prop_assert_eq!(frames[0].1, segments.len());
        prop_assert_eq!(split(&mut frames[0].0), segments);
    }

    #[test]
    fn damaged_frames_cause_no_panic_and_no_loss(
        changes in prop::collection::vec((0..160_usize, any::<u8>()), 1..6),
        length in 0..400_usize,
    ) {
        let mut segments = FLOW.segments(&[7; 900], 300);
        let (mut frame, _) = coalesce(TUNNEL_HEADER_LEN, &segments).remove(0);
        for (at, value) in changes {
            frame[at] = value;
            segments[1][at] = value;
        }
        let (header, frame) = frame.split_at_mut(TUNNEL_HEADER_LEN);
        if let Some(offload) = Offload::parse(header) {
            let _ = segment(&mut frame[14..14 + length], offload, |_| {});
        }
        segments[2].truncate(length);
        prop_assert_eq!(counts(&segments).iter().sum::<usize>(), 3);
    }
}

#[test]
fn only_consecutive_valid_segments_of_one_flow_are_joined() {
    let data = [7; 1000];
    let whole = FLOW.segments(&data, 200);
    let with = |index: usize, packet| {
        let mut packets = whole.clone();
        packets[index] = packet;
        counts(&packets)
    };
    let other = Flow {
        client_port: 40_001,
        ..FLOW
    };
    assert_eq!(with(2, other.segment(&data, 400, 600, 2)), [2, 1, 2]);
    assert_eq!(with(2, whole[1].clone()), [2, 1, 2], "a duplicate");
    assert_eq!(with(2, FLOW.segment(&data, 400, 500, 2)), [3, 2], "small");
    assert_eq!(
        with(2, FLOW.segment(&data, 400, 700, 2)),
        [2, 1, 2],
        "large"
    );
    assert_eq!(
        with(2, FLOW.segment(&data[..600], 400, 600, 2)),
        [3, 2],
        "PSH"
    );
    let changed = |at: usize| {
        let mut packet = whole[2].clone();
        packet[at] ^= 1;
        with(2, packet)
    };
    assert_eq!(changed(whole[2].len() - 1), [2, 1, 2], "a wrong checksum");
    assert_eq!(changed(FLOW.udp() + 14), [2, 1, 2], "another VNI");
}

#[test]
fn a_joined_packet_fits_its_length_field() {
    assert_eq!(counts(&FLOW.segments(&vec![7; 100_000], 1000)), [65, 35]);
}

#[test]
fn a_plain_virtio_header_gets_single_packets() {
    let segments = FLOW.segments(&[7; 400], 200);
    let frames = coalesce(PLAIN_HEADER_LEN, &segments);
    assert_eq!(frames.len(), 2);
    for ((frame, _), segment) in frames.iter().zip(&segments) {
        assert_eq!(frame, &[&[0; 24][..], &[8, 0], segment].concat());
    }
}
