//! Measures the packet rate, no-drop rate (NDR), CPU time and latency of one system under test.

use std::fmt;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use viaduct_pktgen::{
    LatencyStats, Pktgen, PktgenReport, SearchLimits, ThroughputResult, TrialResult, search,
};

use crate::check::{validate_forwarding, validate_policy};
use crate::cpu;
use crate::plan::TestPoint;
use crate::systems::{self, BenchSystem, SystemKind, SystemSetup, XdpReflector};
use crate::testbed::{BenchTestbed, CLUSTER_IP};
use crate::traffic::{TrafficSink, generator};

/// How long traffic is sent before a measurement starts. This traffic warms the caches, and wakes
/// the system under test after it has been suspended.
const WARM_UP: Duration = Duration::from_millis(150);
/// The number of warm-ups within which Viaduct's workers must take over.
const MAX_WARM_UPS: u32 = 20;
/// The tolerance of the check that traffic did not bypass the system under test, in packets per
/// 1,000 delivered. The system's own counters are allowed to be this much too low, because some
/// packets are still in flight.
const TOLERANCE_PER_MILLE: u64 = 10;
/// Maximum fraction of packets that can be lost without failing a CPU time or latency measurement.
const MAX_LOSS: f64 = 0.01;
/// Minimum fraction of the target rate that the packet generator must reach when it sleeps between
/// packets. Results are computed from the rate that was actually reached.
const MIN_RATE_FRACTION: f64 = 0.5;
/// The fraction of the packet generator's maximum rate at or above which a measurement counts as
/// limited by the generator.
const GENERATOR_LIMIT_FRACTION: f64 = 0.95;

/// The error returned when packets bypassed the system under test. This error makes the whole
/// benchmark run fail.
#[derive(Debug)]
pub(crate) struct BypassError(pub(crate) String);

impl fmt::Display for BypassError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for BypassError {}

/// Offered and delivered rates, in packets per second.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PacketRate {
    pub(crate) sent: f64,
    pub(crate) received: f64,
}

/// CPU usage at a given packet rate.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CpuCost {
    /// Average number of busy CPUs.
    pub(crate) busy_cpus: f64,
    /// Packets delivered per second during the measurement.
    pub(crate) rate: f64,
}

impl CpuCost {
    /// Returns the CPU time per packet in nanoseconds.
    pub(crate) fn per_packet(self) -> f64 {
        self.busy_cpus / self.rate * 1e9
    }
}

/// Returns whether the packet generator is the bottleneck of a measurement. That is the case if the
/// packet rate `delivered` is close to `generator`, the generator's own maximum rate.
pub(crate) fn is_generator_limited(delivered: f64, generator: f64) -> bool {
    delivered >= generator * GENERATOR_LIMIT_FRACTION
}

/// The path that generated packets take.
enum TrafficPath {
    System(Box<dyn BenchSystem>),
    /// No system under test is in the path. Packets are counted at the veth peer of the generator's
    /// interface.
    GeneratorOnly,
}

/// A benchmark testbed, and the forwarding system that runs in it. The system is suspended between
/// measurements. A testbed that measures only the packet generator has no system.
pub(crate) struct SystemUnderTest {
    // Fields are in drop order.
    pktgen: Option<(TrafficSink, bool, Pktgen)>,
    reflector: Option<XdpReflector>,
    path: TrafficPath,
    bed: BenchTestbed,
    point: TestPoint,
    cpu: usize,
    checked: bool,
}

impl SystemUnderTest {
    /// Starts a system under test, checks that it forwards packets correctly, and then suspends it.
    pub(crate) fn start(
        kind: SystemKind,
        point: &TestPoint,
        setup: &SystemSetup,
    ) -> anyhow::Result<Self> {
        let bed = BenchTestbed::new(point.shape)?;
        let system = systems::start(kind, &bed, setup)?;
        let mut point = *point;
        match kind {
            SystemKind::ViaductPolicy => validate_policy(&bed, &point, setup.generator_cpu)?,
            // The packets must still leave for the remote pod, which proves the DNAT.
            SystemKind::ViaductService => point.peer = CLUSTER_IP,
            _ => {}
        }
        validate_forwarding(&bed, &point, setup.generator_cpu)?;
        system.pause(true)?;
        Ok(Self::new(TrafficPath::System(system), bed, &point, setup))
    }

    /// Creates a testbed without a system under test, to measure the packet generator alone.
    pub(crate) fn generator_only(point: &TestPoint, setup: &SystemSetup) -> anyhow::Result<Self> {
        let bed = BenchTestbed::new(point.shape)?;
        Ok(Self::new(TrafficPath::GeneratorOnly, bed, point, setup))
    }

    fn new(path: TrafficPath, bed: BenchTestbed, point: &TestPoint, setup: &SystemSetup) -> Self {
        Self {
            pktgen: None,
            reflector: None,
            path,
            bed,
            point: *point,
            cpu: setup.generator_cpu,
            checked: false,
        }
    }

    /// Measures the packet rate with the generator at full speed.
    pub(crate) fn rate(&mut self, duration: Duration) -> anyhow::Result<PacketRate> {
        self.while_resumed(|subject| {
            subject.await_workers()?;
            let before = subject.forwarded_count()?;
            let warm = subject.send(None, WARM_UP)?;
            let outcome = subject.send(None, duration)?;
            let (sent, received) = (outcome.counts.sent, outcome.counts.received);
            ensure!(received > 0, "none of {sent} packets came through");
            subject.check_not_bypassed(before, warm.counts.received + received)?;
            Ok(PacketRate {
                sent: outcome.counts.sent_rate(),
                received: outcome.counts.received_rate(),
            })
        })
    }

    /// Searches for the no-drop rate (NDR), which is the highest packet rate without loss, up to
    /// `max_rate`. The search tries several rates, and `trial` is the duration of a full-length
    /// trial at one rate.
    pub(crate) fn ndr(
        &mut self,
        max_rate: f64,
        trial: Duration,
    ) -> anyhow::Result<ThroughputResult> {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a rate"
        )]
        let most = max_rate as u64;
        let limits = SearchLimits {
            loss: 0.0,
            min_rate: (most / 30).max(1),
            max_rate: most,
            precision: 0.02,
            trial,
        };
        self.while_resumed(|subject| {
            subject.await_workers()?;
            subject.send(Some(limits.min_rate), WARM_UP)?;
            search(&limits, |rate, time| {
                let outcome = subject.send(Some(rate), time)?;
                Ok(TrialResult {
                    sent_rate: outcome.counts.sent_rate(),
                    loss: outcome.loss(),
                    fell_short: outcome.fell_short(),
                })
            })
        })
    }

    /// Measures the whole machine's CPU usage while `rate` packets per second are sent. The result
    /// includes the CPU usage of the packet generator.
    pub(crate) fn cost(&mut self, rate: u64, duration: Duration) -> anyhow::Result<CpuCost> {
        self.while_resumed(|subject| {
            subject.await_workers()?;
            // Make the generator sleep between packets instead of spinning.
            subject.prepare(TrafficSink::Counted, true)?;
            let whole = duration + cpu::MARGIN * 2;
            let (processors, outcome) =
                cpu::measure_usage(duration, || subject.run(Some(rate), whole))?;
            ensure!(
                outcome.loss() <= MAX_LOSS,
                "at {rate} packets/s it lost {:.1} %",
                outcome.loss() * 100.0
            );
            #[expect(clippy::cast_precision_loss, reason = "a rate")]
            let reached = outcome.counts.sent_rate() / rate as f64;
            ensure!(
                reached > MIN_RATE_FRACTION,
                "the generator reached {reached:.2} of {rate} packets/s"
            );
            Ok(CpuCost {
                busy_cpus: processors,
                rate: outcome.counts.received_rate(),
            })
        })
    }

    /// Measures the round-trip time between a pod and the XDP program that reflects packets at the
    /// far end of the underlay.
    pub(crate) fn round_trip(
        &mut self,
        rate: u64,
        duration: Duration,
    ) -> anyhow::Result<LatencyStats> {
        self.while_resumed(|subject| {
            subject.prepare(TrafficSink::Reflected, false)?;
            subject.run(Some(rate), WARM_UP)?;
            let before = if subject.requires_workers() {
                subject.forwarded_count()?
            } else {
                None
            };
            let outcome = subject.run(Some(rate), duration)?;
            subject.check_not_bypassed(before, outcome.counts.received)?;
            ensure!(
                outcome.loss() <= MAX_LOSS,
                "at {rate} packets/s {:.1} % did not come back",
                outcome.loss() * 100.0
            );
            outcome.latency.context("nothing came back")
        })
    }

    fn requires_workers(&self) -> bool {
        matches!(&self.path, TrafficPath::System(system) if system.requires_workers())
    }

    /// Sends traffic until Viaduct's workers forward it, if they must. They get only the flows in
    /// the flow table, whose entries expire while the system is suspended.
    fn await_workers(&mut self) -> anyhow::Result<()> {
        let mut result = Ok(());
        if self.requires_workers() {
            for _ in 0..MAX_WARM_UPS {
                let before = self.forwarded_count()?;
                let received = self.send(None, WARM_UP)?.counts.received;
                result = self.check_not_bypassed(before, received);
                if result.is_ok() {
                    break;
                }
                // If the kernel opens a one-way flow, its NAT is never offloaded.
                self.bed.host.run("conntrack -F")?;
            }
        }
        result
    }

    fn while_resumed<R>(
        &mut self,
        work: impl FnOnce(&mut Self) -> anyhow::Result<R>,
    ) -> anyhow::Result<R> {
        self.pause(false)?;
        let result = work(self);
        self.pause(true)?;
        result
    }

    fn pause(&self, pause: bool) -> anyhow::Result<()> {
        match &self.path {
            TrafficPath::System(system) => system.pause(pause),
            TrafficPath::GeneratorOnly => Ok(()),
        }
    }

    fn send(&mut self, rate: Option<u64>, duration: Duration) -> anyhow::Result<PktgenReport> {
        self.prepare(TrafficSink::Counted, false)?;
        self.run(rate, duration)
    }

    /// Creates a packet generator whose packets are counted at `sink`. If `sleepy` is set, the
    /// generator sleeps between packets. The current generator is reused if it already has these
    /// settings.
    fn prepare(&mut self, sink: TrafficSink, sleepy: bool) -> anyhow::Result<()> {
        let (at, how) = match &self.pktgen {
            Some((at, how, _)) => (Some(*at), *how),
            None => (None, sleepy),
        };
        if at == Some(sink) && how == sleepy {
            return Ok(());
        }
        self.pktgen = None;
        self.reflector = None;
        if sink == TrafficSink::Reflected {
            self.reflector = Some(XdpReflector::start(&self.bed)?);
        }
        let end = match self.path {
            TrafficPath::GeneratorOnly => TrafficSink::NodeIngress,
            TrafficPath::System(_) => sink,
        };
        let pktgen = generator(&self.bed, &self.point, end, self.cpu, sleepy)?;
        self.pktgen = Some((end, sleepy, pktgen));
        Ok(())
    }

    fn run(&mut self, rate: Option<u64>, duration: Duration) -> anyhow::Result<PktgenReport> {
        let Some((_, _, pktgen)) = &mut self.pktgen else {
            bail!("no generator")
        };
        let outcome = pktgen.run(rate, duration, |_| {})?;
        if outcome.interrupted {
            bail!("interrupted");
        }
        Ok(outcome)
    }

    /// Returns the number of packets that the system under test has forwarded. Returns `None` if
    /// the system has no counter. Also returns `None` if the counter is slow to read and an earlier
    /// measurement has already verified it against the number of delivered packets.
    fn forwarded_count(&mut self) -> anyhow::Result<Option<u64>> {
        match &mut self.path {
            TrafficPath::System(system) if !(self.checked && system.counts_slowly()) => {
                system.take_bypassed_packets()?;
                system.forwarded_packets(self.point.case)
            }
            _ => Ok(None),
        }
    }

    /// Verifies that the system under test forwarded the `received` packets, by comparing its
    /// packet counter with the earlier reading `before`. Fails with [`BypassError`] if too many
    /// packets bypassed the system.
    fn check_not_bypassed(&mut self, before: Option<u64>, received: u64) -> anyhow::Result<()> {
        let (Some(before), TrafficPath::System(system)) = (before, &mut self.path) else {
            return Ok(());
        };
        let after = system.forwarded_packets(self.point.case)?.unwrap_or(0);
        let forwarded = after.saturating_sub(before);
        let bypassed = system.take_bypassed_packets()?;
        let tolerated = received * TOLERANCE_PER_MILLE / 1000 + 64;
        if forwarded + tolerated < received || bypassed > tolerated {
            bail!(BypassError(format!(
                "{} of {received} packets bypassed the measured datapath, which counted {forwarded}",
                received.saturating_sub(forwarded).max(bypassed)
            )));
        }
        self.checked = true;
        Ok(())
    }
}
