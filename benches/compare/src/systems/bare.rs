//! A minimal forwarder that gives an upper bound on the performance of Viaduct's AF_XDP mode. One
//! thread polls AF_XDP sockets with Viaduct's ring sizes, batching and options, and only adds or
//! removes a fixed header.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use viaduct_router::Frame;
use viaduct_router::xsk::{
    FillDepth, FrameArena, FrameId, LoanBudget, MAX_DEPTH, QueueSnapshot, RingSizes, TX_RESERVE,
    UNDERLAY_FRAMES, Umem, UmemPacket, Xsk,
};

use super::programs::{BenchPrograms, UNDERLAY_SLOT, XDP, interface_slots, lookup_ifindex};
use super::{BenchSystem, FixedVxlanHeader, SystemSetup};
use crate::family::Family;
use crate::plan::TunnelDirection;
use crate::testbed::{self, BenchTestbed, GATEWAY_MAC, MAX_PODS, TestbedPod};

// These values match `router/src/router` and `router/src/worker`.
const FRAME_SIZE: u32 = 2048;
const UNDERLAY_RING: u32 = 2048;
const POD_RING: u32 = 512;
const POD_FRAMES: u32 = 640;
const BATCH: usize = 64;
const SPREAD_BATCH: usize = 512;
const PER_CALL: usize = 8;
const BIND_TIMEOUT: Duration = Duration::from_secs(1);

/// State shared between the forwarding thread and its owner.
#[derive(Default)]
struct ForwarderShared {
    stop: AtomicBool,
    paused: AtomicBool,
    /// The numbers of packets encapsulated and decapsulated.
    sent: [AtomicU64; 2],
}

/// The running `bare` system, a minimal AF_XDP forwarder.
pub(crate) struct BareXsk {
    shared: Arc<ForwarderShared>,
    thread: Option<JoinHandle<()>>,
    // Dropped after the thread has been joined, which detaches the programs.
    _programs: BenchPrograms,
}

impl BareXsk {
    pub(crate) fn start(bed: &BenchTestbed, setup: &SystemSetup) -> anyhow::Result<Self> {
        let frames = u32::try_from(UNDERLAY_FRAMES)? + MAX_PODS * POD_FRAMES;
        // The UMEM's socket resolves interfaces in the namespace where it was created, so use the
        // node's.
        let (area, free) = bed
            .node()
            .with(|| Ok(FrameArena::new(frames, FRAME_SIZE)?))
            .context("no packet memory")?;
        let mut programs = BenchPrograms::load(XDP, &["to_socket"])?;
        let mut links = Vec::new();
        for (slot, interface) in interface_slots(&bed.as_node()) {
            let underlay = slot == UNDERLAY_SLOT;
            let transmit = if underlay { UNDERLAY_RING } else { POD_RING };
            let (umem, name) = (area.umem(), &interface);
            let (socket, ifindex) = bed
                .node()
                .with(|| {
                    let socket = bind(&umem, name, transmit)?;
                    Ok((socket, lookup_ifindex(name)?))
                })
                .with_context(|| format!("cannot bind to {interface}"))?;
            programs.set_socket(slot, ifindex, &socket)?;
            programs.attach("to_socket", &interface, &bed.node())?;
            links.push(BareLink {
                socket,
                depth: FillDepth::new(if underlay { MAX_DEPTH } else { POD_FRAMES }, 1),
            });
        }
        let macs = bed.shape.pods().map(delivery_macs).collect();
        let family = bed.shape.family;
        let forwarder = BareForwarder {
            area,
            free,
            links,
            pods: macs,
            outer: FixedVxlanHeader::new(&testbed::NODE_VTEP, &testbed::remote_vtep(0), family)?,
            family,
            loans: LoanBudget::new(),
            began: Instant::now(),
        };
        let shared = Arc::new(ForwarderShared::default());
        let (seen, cpu) = (Arc::clone(&shared), setup.cpu);
        let thread = std::thread::Builder::new()
            .name("bare".to_owned())
            .spawn(move || {
                core_affinity::set_for_current(core_affinity::CoreId { id: cpu });
                forwarder.run(&seen);
            })
            .map_err(|e| anyhow!("no thread: {e}"))?;
        Ok(Self {
            shared,
            thread: Some(thread),
            _programs: programs,
        })
    }
}

impl BenchSystem for BareXsk {
    fn forwarded_packets(&mut self, case: TunnelDirection) -> anyhow::Result<Option<u64>> {
        let sent = &self.shared.sent[usize::from(case == TunnelDirection::Decap)];
        Ok(Some(sent.load(Ordering::Relaxed)))
    }

    fn pause(&self, pause: bool) -> anyhow::Result<()> {
        self.shared.paused.store(pause, Ordering::Relaxed);
        Ok(())
    }
}

impl Drop for BareXsk {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Binds an AF_XDP socket to queue 0. Retries on `EBUSY` as the agent does, because a closed socket
/// can hold the queue for a few milliseconds.
fn bind(umem: &Umem, interface: &str, transmit: u32) -> anyhow::Result<Xsk> {
    let sizes = RingSizes {
        fill_and_completion: MAX_DEPTH,
        receive: MAX_DEPTH,
        transmit,
    };
    let until = Instant::now() + BIND_TIMEOUT;
    loop {
        match Xsk::bind(umem, interface, 0, sizes) {
            Err(e) if e.kind() == ErrorKind::ResourceBusy && Instant::now() < until => {
                std::thread::sleep(Duration::from_millis(5));
            }
            result => return Ok(result?),
        }
    }
}

/// Returns the destination and source MACs of frames delivered to `pod`.
fn delivery_macs(pod: TestbedPod) -> [u8; 12] {
    let mut bytes = [0; 12];
    bytes[..6].copy_from_slice(&pod.mac().0);
    bytes[6..].copy_from_slice(&GATEWAY_MAC.0);
    bytes
}

struct BareLink {
    socket: Xsk,
    depth: FillDepth,
}

struct BareForwarder {
    area: FrameArena,
    free: Vec<FrameId>,
    /// The forwarder's links: one for each pod, followed by one for the underlay interface.
    links: Vec<BareLink>,
    pods: Vec<[u8; 12]>,
    outer: FixedVxlanHeader,
    family: Family,
    loans: LoanBudget,
    began: Instant,
}

impl BareForwarder {
    fn run(mut self, shared: &ForwarderShared) {
        while !shared.stop.load(Ordering::Relaxed) {
            if shared.paused.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_millis(1));
                continue;
            }
            let mut sent = [0; 2];
            let now = self.began.elapsed();
            for link in 0..self.links.len() {
                self.serve(link, now, &mut sent);
            }
            for (total, sent) in shared.sent.iter().zip(sent) {
                if sent > 0 {
                    total.fetch_add(sent, Ordering::Relaxed);
                }
            }
            for link in &mut self.links {
                if link.socket.has_unsent() {
                    link.socket.flush();
                }
            }
        }
    }

    fn serve(&mut self, at: usize, now: Duration, sent: &mut [u64; 2]) {
        let underlay = self.links.len() - 1;
        self.collect(at);
        let (mut received, mut destinations, mut drained) = (0, 0, false);
        let most = if at == underlay { SPREAD_BATCH } else { BATCH };
        while received < BATCH.max(destinations * PER_CALL).min(most) {
            let Some(mut packet) = self.links[at].socket.receive(&self.area) else {
                drained = true;
                break;
            };
            received += 1;
            let to = if at == underlay {
                self.pull(&mut packet)
            } else {
                let outer = &self.outer;
                let pushed = self
                    .area
                    .edit(&mut packet, |frame| push(frame, outer, self.family));
                pushed.flatten().map(|()| underlay)
            };
            let Some(to) = to else {
                self.free.push(packet.into_frame());
                continue;
            };
            let first = !self.links[to].socket.has_unpublished();
            if !self.links[to].socket.has_room(1) {
                self.collect(to);
                self.links[to].socket.flush();
            }
            match self.links[to].socket.transmit(packet) {
                Ok(()) => {
                    destinations += usize::from(first);
                    sent[usize::from(at == underlay)] += 1;
                }
                Err(packet) => self.free.push(packet.into_frame()),
            }
        }
        self.refill(at, received > 0, drained, now);
    }

    fn collect(&mut self, at: usize) {
        while let Some(frame) = self.links[at].socket.complete(&self.area) {
            self.free.push(frame);
        }
    }

    /// Decapsulates `packet` and rewrites its MACs. Returns the index of the destination pod, which
    /// is derived from the last byte of the inner destination IP.
    fn pull(&self, packet: &mut UmemPacket) -> Option<usize> {
        let pods = &self.pods;
        let pulled = self.area.edit(packet, |frame| {
            frame.pull(self.family.outer_len())?;
            let packet = frame.packet();
            let pod_index = usize::from(packet.get(13 + self.family.header_len())?.checked_sub(2)?);
            let addresses = pods.get(pod_index)?;
            packet.get_mut(..12)?.copy_from_slice(addresses);
            Some(pod_index)
        });
        pulled.flatten()
    }

    fn refill(&mut self, at: usize, received: bool, drained: bool, now: Duration) {
        let BareLink { socket, depth } = &mut self.links[at];
        if received {
            socket.receive_done();
        }
        let visit = QueueSnapshot {
            now: u64::try_from(now.as_nanos()).unwrap_or(u64::MAX),
            drained,
            filled: socket.filled(),
            receiving: socket.receiving(),
        };
        let missing = depth.frames_to_add(&visit, &mut self.loans);
        if missing == 0 {
            return;
        }
        for _ in 0..missing {
            if socket.receiving() >= depth.guaranteed() && self.free.len() <= TX_RESERVE {
                break;
            }
            let Some(frame) = self.free.pop() else {
                break;
            };
            socket.fill(&self.area, frame);
        }
        depth.record_refill(socket.filled(), socket.receiving(), &mut self.loans);
        socket.fill_done();
    }
}

fn push(frame: &mut Frame<'_>, outer: &FixedVxlanHeader, family: Family) -> Option<()> {
    frame.push(family.outer_len())?;
    outer.write(frame.packet());
    Some(())
}
