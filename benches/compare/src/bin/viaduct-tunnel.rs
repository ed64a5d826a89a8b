//! `viaduct-tunnel SEGMENTS FRAMES` passes TCP in VXLAN through two encryption workers on loopback,
//! one frame at a time, for `./dev bench counts`. Socket pairs stand in for the TAP devices.

use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Parser;
use etherparse::PacketBuilder;
use viaduct_encap::checksum::{fold, sum};
use viaduct_wireguard::{Engine, EngineOptions, PeerConfig, PrivateKey, TapQueue};

const VXLAN_PORT: u16 = 8472;
const SEGMENT_LEN: u16 = 1300;
/// Offsets in the Ethernet frame.
const OUTER_UDP: u16 = 34;
const INNER_IP: u16 = 64;
const TCP: u16 = 84;

#[derive(Parser)]
struct Options {
    /// The TCP segments in each frame
    #[arg(value_parser = clap::value_parser!(u16).range(1..=45))]
    segments: u16,
    frames: u32,
}

/// Starts the worker of one node, and returns it with the kernel's end of its TAP device.
fn start(node: u8, peer: u8) -> Result<(Engine, UnixDatagram)> {
    let (tap, kernel) = UnixDatagram::pair()?;
    tap.set_nonblocking(true)?;
    kernel.set_read_timeout(Some(Duration::from_secs(30)))?;
    let port = |node| 7960 + u16::from(node);
    let mut engine = Engine::start(EngineOptions {
        private_key: PrivateKey::from_bytes([node; 32]),
        port: port(node),
        taps: vec![TapQueue {
            file: OwnedFd::from(tap).into(),
            tunnel_gso: true,
            start_round: Box::new(|_| ()),
        }],
        vxlan_ports: vec![VXLAN_PORT],
        interval: Duration::from_millis(250),
        heartbeat: Box::new(|_| false),
        pressure: |_| Ok((false, 0)),
    })?;
    engine.set_peers(&[PeerConfig {
        public_key: PrivateKey::from_bytes([peer; 32]).public_key(),
        endpoint: (Ipv4Addr::LOCALHOST, port(peer)).into(),
        addresses: vec![[192, 0, 2, peer].into()],
        prefixes: Vec::new(),
    }]);
    Ok((engine, kernel))
}

/// Builds a GSO frame from node 1 to node 2, behind a `struct virtio_net_hdr_v1_hash_tunnel`.
fn gso_frame(segments: u16) -> Result<Vec<u8>> {
    let ip = |from, to| PacketBuilder::ethernet2([2; 6], [4; 6]).ipv4(from, to, 64);
    let (pods, payload_len) = ([[10, 0, 1, 2], [10, 0, 2, 2]], segments * SEGMENT_LEN);
    let mut vxlan = vec![8, 0, 0, 0, 0, 0, 1, 0];
    let tcp = ip(pods[0], pods[1]).tcp(40_000, 80, 0, 500).ack(1).psh();
    tcp.write(&mut vxlan, &vec![0; payload_len.into()])?;
    // The first field asks for a checksum, and for TCP segmentation in a tunnel, both over IPv4.
    let virtio = [
        0x2101,
        0,
        SEGMENT_LEN,
        TCP,
        16,
        0,
        0,
        0,
        0,
        0,
        OUTER_UDP,
        INNER_IP,
    ];
    let mut frame = virtio.map(u16::to_le_bytes).concat();
    let checksum = frame.len() + usize::from(TCP) + 16;
    let udp = ip([192, 0, 2, 1], [192, 0, 2, 2]).udp(50_000, VXLAN_PORT);
    udp.write(&mut frame, &vxlan)?;
    let pseudo_header = fold(sum(pods.as_flattened()) + 6 + 20 + u64::from(payload_len));
    frame[checksum..][..2].copy_from_slice(&pseudo_header.to_be_bytes());
    Ok(frame)
}

fn main() -> Result<()> {
    let options = Options::parse();
    let ((_sender, input), (_receiver, output)) = (start(1, 2)?, start(2, 1)?);
    let (frame, mut buffer) = (gso_frame(options.segments)?, vec![0; 1 << 16]);
    // This frame waits for the handshake.
    input.send(&gso_frame(1)?)?;
    output.recv(&mut buffer)?;
    for _ in 0..options.frames {
        input.send(&frame)?;
        ensure!(
            output.recv(&mut buffer)? == frame.len(),
            "the segments were not coalesced"
        );
    }
    Ok(())
}
