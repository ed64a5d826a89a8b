//! A packet generator and receiver for veth pairs and NICs.
//!
//! It sends either XDP live frames, which reach a veth's peer as frames from a NIC would, or
//! through AF_XDP, which produces skbs as a pod would. An XDP or tc program on the receiving
//! interface counts the packets, measures their latency and drops them. Either end can also be a
//! memif client.
//!
//! Start at [`Pktgen`], which runs a [`PktgenConfig`] and returns a [`PktgenReport`]. [`search()`]
//! finds the highest rate within a loss limit.
#![deny(unsafe_code)]

#[macro_use]
#[path = "../../bpf/layout.rs"]
mod layout;

mod af_xdp;
mod memif;
mod namespace;
mod programs;
mod report;
mod search;
mod sender;
mod sys;
mod traffic;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use viaduct_router::memif::Client;

use af_xdp::XskSender;
pub use memif::MemifConfig;
use memif::{MemifReceiver, MemifSender, SharedArrivals};
pub use namespace::PktgenNetns;
use programs::{Latencies, PktgenPrograms};
pub use programs::{MAX_INTERFACES, supports_live_frames};
pub use report::{LatencyStats, PktgenReport, TrafficCounts};
pub use search::{SearchLimits, ThroughputResult, TrialResult, search};
use sender::{PacketSource, SendCounters};
use traffic::SendInterface;
pub use traffic::{FrameSizes, MAX_FLOWS, MIN_FRAME_LEN, PktgenTunnel, TrafficSpec};

/// Interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time to wait for a run's first packet to be sent.
const START_TIMEOUT: Duration = Duration::from_secs(3);
/// If no packet arrives for this long after a run, the packets that are still outstanding count as
/// lost.
const DRAIN_IDLE_TIME: Duration = Duration::from_millis(200);
/// Maximum time to wait for outstanding packets after a run.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The mechanism that sends the packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendEngine {
    /// Packets are sent with `BPF_PROG_TEST_RUN` in XDP live-frame mode, which requires Linux 5.18.
    Frames,
    /// An AF_XDP socket on the first queue of each interface.
    AfXdp,
    /// A memif client, which sends with the addresses of the only interface.
    Memif,
}

/// The hook at which received packets are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiveHook {
    /// The XDP hook, before an skb exists. Misses packets delivered by `bpf_redirect_peer`.
    Xdp,
    /// The tc hook, which sees every packet. It requires tcx (Linux 6.6). Without tcx, the XDP hook
    /// is used instead.
    Tc,
    /// A memif client in the first receiver's namespace, which the sending thread polls.
    Memif,
}

/// The configuration of a generator: its traffic, and its sending and receiving interfaces.
#[derive(Clone, Debug)]
pub struct PktgenConfig {
    /// The interfaces to send on. Flows are assigned to them round-robin.
    pub interfaces: Vec<String>,
    /// The network namespace of the sending interfaces.
    pub namespace: PktgenNetns,
    /// The interfaces on which packets are counted, each with its network namespace.
    pub receivers: Vec<(String, PktgenNetns)>,
    /// The hook at which the eBPF programs that count received packets are attached.
    pub hook: ReceiveHook,
    /// The mechanism that sends the packets.
    pub engine: SendEngine,
    /// The packets to send.
    pub traffic: TrafficSpec,
    /// The CPU to pin the sending thread to.
    pub cpu: Option<usize>,
    /// Whether the sender sleeps between packets instead of busy-waiting. One sleep lasts no longer
    /// than one batch of packets takes at the requested rate. The live-frame engine never sleeps.
    pub sleepy: bool,
    /// The connections of [`SendEngine::Memif`] and [`ReceiveHook::Memif`].
    pub memif: MemifConfig,
}

/// A packet generator that is ready to send, and to count packets on the receiving interfaces.
pub struct Pktgen {
    plan: PktgenConfig,
    /// `None` if only memif is in use.
    programs: Option<PktgenPrograms>,
    rings: Rings,
    sent: SendCounters,
    arrived: SharedArrivals,
}

/// The AF_XDP and memif rings that the sending thread serves.
#[derive(Default)]
struct Rings {
    sockets: Option<XskSender>,
    sender: Option<MemifSender>,
    receiver: Option<MemifReceiver>,
    /// The sender uses the first connection, and the receiver the last.
    clients: Vec<Client>,
}

impl Rings {
    fn open(plan: &PktgenConfig, run: u32, origins: &[SendInterface]) -> anyhow::Result<Self> {
        let (traffic, queues) = (&plan.traffic, plan.memif.queues);
        let source = || PacketSource::new(run, traffic, origins);
        let (mut rings, mut servers) = (Self::default(), Vec::new());
        match plan.engine {
            SendEngine::Frames => {}
            SendEngine::AfXdp => {
                rings.sockets = Some(plan.namespace.with(|| XskSender::bind(source(), origins))?);
            }
            SendEngine::Memif => {
                ensure!(origins.len() == 1, "--engine memif takes one interface");
                rings.sender = Some(MemifSender::new(source().with_queues(queues), traffic));
                servers.push((&plan.namespace, &plan.memif.send_socket));
            }
        }
        if let (ReceiveHook::Memif, Some((_, namespace))) = (plan.hook, plan.receivers.first()) {
            ensure!(
                plan.engine != SendEngine::Frames,
                "--receive-hook memif needs --engine af-xdp or memif"
            );
            rings.receiver = Some(MemifReceiver::new(run, traffic, queues));
            servers.push((namespace, &plan.memif.receive_socket));
        }
        servers.dedup();
        for (namespace, socket) in servers {
            rings
                .clients
                .push(memif::connect(namespace, socket, queues)?);
        }
        Ok(rings)
    }

    fn send(&mut self, due: usize, time: u64) -> (usize, usize) {
        match (&mut self.sockets, &mut self.sender) {
            (Some(sockets), _) => sockets.send_batch(due),
            (_, Some(sender)) => sender.send_batch(&mut self.clients[0], due, time),
            _ => (0, 0),
        }
    }

    fn receive(&mut self, sample: bool, arrived: &SharedArrivals) {
        if let (Some(receiver), Some(client)) = (&mut self.receiver, self.clients.last_mut()) {
            receiver.poll(client, sample, arrived);
        }
    }

    fn finish(&mut self) -> anyhow::Result<()> {
        if let Some(sockets) = &mut self.sockets {
            sockets.finish();
        }
        if let Some(sender) = &mut self.sender {
            sender.finish();
        }
        ensure!(
            self.clients.iter().all(Client::is_connected),
            "the memif server disconnected during the run"
        );
        Ok(())
    }
}

impl Pktgen {
    /// Creates a packet generator by loading the eBPF programs, attaching the programs that count
    /// received packets, and binding the sockets. Dropping the generator releases all of these
    /// resources.
    ///
    /// # Errors
    /// Fails if an interface or namespace is missing or busy, or if the traffic is invalid or
    /// exceeds an MTU.
    pub fn new(plan: PktgenConfig) -> anyhow::Result<Self> {
        let count = plan.interfaces.len();
        ensure!(
            (1..=MAX_INTERFACES).contains(&count),
            "{count} interfaces to send on: must be 1 to {MAX_INTERFACES}"
        );
        sys::catch_signals().context("signals")?;
        let run = std::process::id() ^ u32::try_from(sender::now() >> 20 & 0xffff_ffff)?;
        let origins = plan.namespace.with(|| {
            let origins = plan.interfaces.iter();
            origins
                .map(|name| namespace::interface(name))
                .collect::<anyhow::Result<Vec<_>>>()
        })?;
        plan.traffic.check(&origins)?;
        let counts_in_ebpf = plan.hook != ReceiveHook::Memif && !plan.receivers.is_empty();
        let mut programs = (counts_in_ebpf || plan.engine != SendEngine::Memif)
            .then(|| PktgenPrograms::load(run, &plan.traffic, &origins))
            .transpose()?;
        if let Some(programs) = &mut programs {
            for (name, namespace) in &plan.receivers {
                programs.attach(name, namespace, plan.hook)?;
            }
            if plan.engine == SendEngine::Frames {
                plan.namespace.with(|| programs.set_interfaces(&origins))?;
            }
        }
        Ok(Self {
            rings: Rings::open(&plan, run, &origins)?,
            plan,
            programs,
            sent: SendCounters::default(),
            arrived: SharedArrivals::default(),
        })
    }

    /// Sends for `duration` at `rate` packets per second, or at full speed if `rate` is `None`.
    /// The duration starts with the first packet. Then waits for the packets in flight. SIGINT or
    /// SIGTERM ends the run early.
    ///
    /// # Errors
    /// Fails if the kernel cannot send, if a memif server disconnects, or if the rate is zero.
    pub fn run(
        &mut self,
        rate: Option<u64>,
        duration: Duration,
        mut progress: impl FnMut(&TrafficCounts),
    ) -> anyhow::Result<PktgenReport> {
        let interval = match rate {
            None => 0,
            Some(rate) => (256_000_000_000u64
                .checked_div(rate)
                .context("the rate must be above 0")?)
            .max(1),
        };
        if let Some(programs) = &mut self.programs {
            programs.set_interval(interval)?;
        }
        let before = self.snapshot()?;
        let latencies = self.latencies()?;
        let stop = AtomicBool::new(false);
        let (namespace, cpu) = (self.plan.namespace.clone(), self.plan.cpu);
        let (programs, sent) = (self.programs.as_ref(), &self.sent);
        let (rings, arrived) = (&mut self.rings, &self.arrived);
        let (engine, sleepy) = (self.plan.engine, self.plan.sleepy);
        let counts = || snapshot(&self.plan, programs, sent, arrived);
        let ready = std::sync::OnceLock::new();
        std::thread::scope(|scope| {
            let sender = scope.spawn(|| -> anyhow::Result<()> {
                namespace.enter()?;
                if let Some(cpu) = cpu {
                    pin(cpu)?;
                }
                let _ = ready.set(sys::InterruptHandle::current());
                if let (SendEngine::Frames, Some(programs)) = (engine, programs) {
                    return programs.generate();
                }
                sender::pace(interval, sleepy, &stop, sent, |due, time| {
                    rings.receive(rate.is_none(), arrived);
                    rings.send(due, time)
                });
                rings.finish()
            });
            let running = || !sender.is_finished() && !sys::is_interrupted();
            // On a busy machine, a short run could be over before the sender first gets the CPU.
            let spawned = Instant::now();
            let sent_nothing = || counts().is_ok_and(|now| now.sent == before.sent);
            while running() && spawned.elapsed() < START_TIMEOUT && sent_nothing() {
                std::thread::sleep(Duration::from_millis(1));
            }
            let begin = Instant::now();
            let (mut reported_at, mut last) = (begin, before);
            while begin.elapsed() < duration && running() {
                let left = duration.saturating_sub(begin.elapsed());
                std::thread::sleep(left.min(Duration::from_millis(20)));
                if reported_at.elapsed() >= PROGRESS_INTERVAL {
                    let now = counts()?;
                    progress(&now.since(&last, reported_at.elapsed()));
                    (reported_at, last) = (Instant::now(), now);
                }
            }
            stop.store(true, Ordering::Relaxed);
            while !sender.is_finished() {
                if let Some(thread) = ready.get() {
                    thread.interrupt();
                }
                std::thread::sleep(Duration::from_millis(1));
            }
            sender
                .join()
                .map_err(|_| anyhow!("the sender has panicked"))?
        })?;
        let after = self.drain(before.lost())?;
        let counted = after.since(&before, self.send_duration()?);
        let later = self.latencies()?;
        let latencies = later.iter().zip(&latencies).map(|(a, b)| a - b);
        Ok(PktgenReport::new(
            rate,
            counted,
            !self.plan.receivers.is_empty(),
            &latencies.collect::<Vec<_>>(),
            sys::is_interrupted(),
        ))
    }

    /// Returns the time between the first and last packets of the latest run.
    fn send_duration(&self) -> anyhow::Result<Duration> {
        let [first, last] = match (self.plan.engine, &self.programs) {
            (SendEngine::Frames, Some(programs)) => {
                let generator = programs.generator()?;
                [generator.first, generator.last]
            }
            _ => [&self.sent.first, &self.sent.last].map(|t| t.load(Ordering::Relaxed)),
        };
        Ok(Duration::from_nanos(last.saturating_sub(first)))
    }

    fn snapshot(&self) -> anyhow::Result<TrafficCounts> {
        snapshot(
            &self.plan,
            self.programs.as_ref(),
            &self.sent,
            &self.arrived,
        )
    }

    fn latencies(&self) -> anyhow::Result<Latencies> {
        match (&self.rings.receiver, &self.programs) {
            (Some(receiver), _) => Ok(receiver.latencies.clone()),
            (_, Some(programs)) => programs.latencies(),
            _ => Ok(Latencies::new()),
        }
    }

    /// Waits until packets stop arriving, and returns the final counters.
    fn drain(&mut self, lost_earlier: u64) -> anyhow::Result<TrafficCounts> {
        let begin = Instant::now();
        let mut last = (begin, self.snapshot()?);
        while last.0.elapsed() < DRAIN_IDLE_TIME
            && begin.elapsed() < DRAIN_TIMEOUT
            && last.1.lost() > lost_earlier
        {
            if self.rings.receiver.is_some() {
                self.rings.receive(false, &self.arrived);
                std::thread::yield_now();
            } else {
                std::thread::sleep(Duration::from_millis(10));
            }
            let now = self.snapshot()?;
            if now.received != last.1.received {
                last = (Instant::now(), now);
            }
        }
        self.snapshot()
    }
}

/// Installs signal handlers so that SIGINT and SIGTERM end the current traffic run instead of
/// terminating the process. [`Pktgen::new`] also installs these handlers.
///
/// # Errors
/// Fails if a signal handler cannot be installed.
pub fn catch_signals() -> std::io::Result<()> {
    sys::catch_signals()
}

/// Returns whether SIGINT or SIGTERM has arrived since [`catch_signals`].
pub fn is_interrupted() -> bool {
    sys::is_interrupted()
}

/// Pins the current thread to a CPU.
fn pin(cpu: usize) -> anyhow::Result<()> {
    let core = core_affinity::CoreId { id: cpu };
    // Validate the ID first, because `core_affinity` panics on large ones.
    let known = core_affinity::get_core_ids().is_some_and(|cores| cores.contains(&core));
    ensure!(
        known && core_affinity::set_for_current(core),
        "there is no CPU {cpu} to send from"
    );
    Ok(())
}

fn snapshot(
    plan: &PktgenConfig,
    programs: Option<&PktgenPrograms>,
    sent: &SendCounters,
    arrived: &SharedArrivals,
) -> anyhow::Result<TrafficCounts> {
    let arrivals = match programs {
        Some(programs) if plan.hook != ReceiveHook::Memif => programs.arrivals()?,
        _ => *arrived.lock(),
    };
    let (packets, bytes) = match (plan.engine, programs) {
        (SendEngine::Frames, Some(programs)) => {
            let generator = programs.generator()?;
            (generator.sent, generator.bytes)
        }
        _ => (
            sent.packets.load(Ordering::Relaxed),
            sent.bytes.load(Ordering::Relaxed),
        ),
    };
    Ok(TrafficCounts {
        sent: packets,
        sent_bytes: bytes,
        received: arrivals.packets,
        received_bytes: arrivals.bytes,
        reordered: arrivals.reordered,
        foreign: arrivals.foreign,
        seconds: 0.0,
    })
}
