//! Measures all systems under test with one combination of parameters. The systems take turns in
//! each round of measurements.

use std::time::Duration;

use anyhow::{Context, bail};

use crate::cpu;
use crate::family::Family;
use crate::measure::{BypassError, CpuCost, SystemUnderTest, is_generator_limited};
use crate::plan::{PacketSource, TestPoint, TunnelDirection};
use crate::report::{PacketRateRow, median};
use crate::systems::{SystemKind, SystemSetup};

/// Packets per second for measuring latency on an idle system.
const IDLE_RATE: u64 = 2_000;
/// Number of times that a packet crosses the node in a round trip.
const PASSES: f64 = 2.0;
/// The fraction of the slowest system's packet rate at which the CPU time of all systems under test
/// is compared. It applies only if the no-drop rate (NDR) of the kernel's VXLAN device is unknown.
/// Otherwise the comparison runs at that NDR.
const FALLBACK_RATE_FRACTION: f64 = 0.6;

/// A group of measurements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Metric {
    /// The maximum rate and the NDR
    Rate,
    /// The CPU time per packet, which needs the rate
    Cpu,
    /// The round-trip time
    Latency,
}

impl Metric {
    pub(crate) const ALL: [Self; 3] = [Self::Rate, Self::Cpu, Self::Latency];
}

/// The number and duration of the measurements for one combination of benchmark parameters.
#[derive(Clone, Debug)]
pub(crate) struct SamplingPlan {
    pub(crate) metrics: Vec<Metric>,
    /// Number of measurements of the maximum rate.
    pub(crate) repeats: u32,
    /// Number of times that the no-drop rate (NDR), the CPU time and the latency are each measured.
    pub(crate) rounds: u32,
    /// Whether to search for the no-drop rate (NDR).
    pub(crate) search: bool,
    /// Duration of a maximum-rate measurement. The other measurements take twice as long.
    pub(crate) time: Duration,
}

/// The average number of busy background CPUs above which results are considered unreliable.
pub(crate) const MAX_BACKGROUND_CPUS: f64 = 0.1;

/// Measures the background load as the average number of busy CPUs, and warns if the load is high.
/// All systems under test must be suspended.
pub(crate) fn measure_background_load() -> anyhow::Result<f64> {
    let time = Duration::from_millis(300);
    let (busy, ()) = cpu::measure_usage(time, || Ok(()))?;
    if busy > MAX_BACKGROUND_CPUS {
        eprintln!("  something else uses {busy:.1} processors: these figures are worth little");
    }
    Ok(busy)
}

/// The result row of a system under test, and the running system itself. The second element is
/// `None` if the system failed to start.
type Entrant = (PacketRateRow, Option<SystemUnderTest>);

pub(crate) struct PointSession<'a> {
    point: &'a TestPoint,
    sampling: &'a SamplingPlan,
    entrants: Vec<Entrant>,
    generator: SystemUnderTest,
}

impl<'a> PointSession<'a> {
    /// Starts all systems in `kinds`. If a system fails to start, the reason is recorded in that
    /// system's result row.
    pub(crate) fn start(
        kinds: &[SystemKind],
        point: &'a TestPoint,
        sampling: &'a SamplingPlan,
        setup: &SystemSetup,
    ) -> anyhow::Result<Self> {
        let generator = SystemUnderTest::generator_only(point, setup)?;
        let mut entrants = Vec::new();
        for &kind in kinds {
            if viaduct_pktgen::is_interrupted() {
                bail!("interrupted");
            }
            let mut row = PacketRateRow::new(kind, point);
            let subject = SystemUnderTest::start(kind, point, setup).map_err(|e| {
                let reason = format!("not measured: {e:#}");
                eprintln!("  {}: {reason}", kind.name());
                row.fail_all_metrics(&reason);
            });
            entrants.push((row, subject.ok()));
        }
        Ok(Self {
            point,
            sampling,
            entrants,
            generator,
        })
    }

    /// Runs all measurements and returns one row per system.
    pub(crate) fn run(mut self) -> anyhow::Result<Vec<PacketRateRow>> {
        self.record_background_load()?;
        for metric in &self.sampling.metrics {
            match metric {
                Metric::Rate => self.measure_rates().and_then(|()| self.measure_ndr()),
                Metric::Cpu => self.measure_cpu_cost(),
                Metric::Latency => self.measure_latency(),
            }?;
        }
        Ok(self.entrants.into_iter().map(|(row, _)| row).collect())
    }

    /// Calls `measure` on every running system, for `count` rounds. If a measurement fails, the
    /// failure is recorded under `metric` and the other measurements continue.
    fn rounds(
        &mut self,
        count: u32,
        metric: &'static str,
        mut measure: impl FnMut(&mut PacketRateRow, &mut SystemUnderTest) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut order: Vec<_> = self.entrants.iter_mut().collect();
        for _ in 0..count {
            // Alternating the order cancels a steady drift.
            order.reverse();
            for (row, subject) in &mut order {
                let Some(subject) = subject else { continue };
                let measured = measure(row, subject);
                if viaduct_pktgen::is_interrupted() {
                    bail!("interrupted");
                }
                if let Err(e) = measured {
                    if e.is::<BypassError>() {
                        eprintln!("  {}: {e}", row.kind.name());
                        row.bypassed = true;
                    }
                    row.record_failure(metric, &format!("{e:#}"));
                }
            }
        }
        Ok(())
    }

    /// Records the background CPU load in every row.
    fn record_background_load(&mut self) -> anyhow::Result<()> {
        let busy = measure_background_load()?;
        for (row, _) in &mut self.entrants {
            row.busy_before = Some(busy);
        }
        Ok(())
    }

    fn measure_rates(&mut self) -> anyhow::Result<()> {
        let time = self.sampling.time;
        self.rounds(self.sampling.repeats, "packets_per_s", |row, subject| {
            let rate = subject.rate(time)?;
            row.rates.push(rate.received);
            row.sent.push(rate.sent);
            Ok(())
        })?;
        let alone = self.generator.rate(time);
        if viaduct_pktgen::is_interrupted() {
            bail!("interrupted");
        }
        let Ok(limit) = alone.map(|rate| rate.received) else {
            return Ok(());
        };
        for (row, _) in &mut self.entrants {
            row.generator_rate = Some(limit);
            row.generator_limited = row.rate().map(|rate| is_generator_limited(rate, limit));
        }
        Ok(())
    }

    fn measure_ndr(&mut self) -> anyhow::Result<()> {
        if !self.sampling.search {
            self.skip("ndr_packets_per_s", "not searched in a short run");
            return Ok(());
        }
        let trial = self.sampling.time * 2;
        self.rounds(self.sampling.rounds, "ndr_packets_per_s", |row, subject| {
            let most = row.rate().context("its highest rate is not known")? * 1.2;
            let found = subject.ndr(most, trial)?;
            row.ndrs
                .push(found.rate.context("packets are lost at any rate")?);
            row.ndr_generator_limited |= found.generator_limited;
            Ok(())
        })
    }

    /// Returns the packet rate at which the systems' CPU time is compared. This is the no-drop rate
    /// (NDR) of the kernel's VXLAN device if known, and otherwise a fraction of the slowest
    /// system's rate.
    fn common_rate(&self) -> Option<f64> {
        let kernel = self
            .entrants
            .iter()
            .find(|(row, _)| row.kind == SystemKind::Kernel);
        if let Some(ndr) = kernel.and_then(|(row, _)| median(&row.ndrs)) {
            return Some(ndr);
        }
        let rates = self.entrants.iter().filter_map(|(row, _)| row.rate());
        rates
            .reduce(f64::min)
            .map(|least| least * FALLBACK_RATE_FRACTION)
    }

    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a rate"
    )]
    fn measure_cpu_cost(&mut self) -> anyhow::Result<()> {
        const METRIC: &str = "cpu_ns_per_packet";
        if self.point.source == PacketSource::Frames {
            self.skip(
                METRIC,
                "a generator of frames is always busy, so that its own time cannot be told from others'; see source skb",
            );
            return Ok(());
        }
        let Some(rate) = self
            .common_rate()
            .map(|rate| rate as u64)
            .filter(|r| *r > 0)
        else {
            self.skip(METRIC, "no rate that all systems carry is known");
            return Ok(());
        };
        let busy = self.entrants.iter().find_map(|(row, _)| row.busy_before);
        if let Some(busy) = busy.filter(|busy| *busy > MAX_BACKGROUND_CPUS) {
            let reason =
                format!("something else uses {busy:.1} processors, which would be counted");
            self.skip(METRIC, &reason);
            return Ok(());
        }
        let time = self.sampling.time * 2;
        // The generator's CPU time is reported separately and never subtracted. Its noise can
        // exceed a fast system's whole cost.
        let mut own = Vec::new();
        for _ in 0..self.sampling.rounds {
            let cost = self.generator.cost(rate, time);
            match cost {
                Ok(cost) => own.push(cost.per_packet()),
                Err(e) => {
                    self.skip(METRIC, &format!("the generator alone: {e:#}"));
                    return Ok(());
                }
            }
        }
        let own = median(&own).context("no round")?;
        self.rounds(self.sampling.rounds, METRIC, |row, subject| {
            let cost: CpuCost = subject.cost(rate, time)?;
            row.costs.push(cost.per_packet());
            row.cost_rates.push(cost.rate);
            row.generator_cost = Some(own);
            Ok(())
        })
    }

    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a rate"
    )]
    fn measure_latency(&mut self) -> anyhow::Result<()> {
        let skip_reason = match (self.point.case, self.point.source) {
            _ if self.point.shape.family == Family::V6 => Some("the reflector handles only IPv4"),
            (TunnelDirection::Decap, _) => Some("a round trip goes both ways: see encap"),
            (_, PacketSource::Frames) => Some("round trips begin at a pod: see source skb"),
            (TunnelDirection::Encap, PacketSource::Skb) => None,
        };
        if let Some(reason) = skip_reason {
            self.skip("rtt_us", reason);
            self.skip("rtt_half_us", reason);
            return Ok(());
        }
        let time = self.sampling.time * 2;
        self.rounds(self.sampling.rounds, "rtt_us", |row, subject| {
            row.idle_rtts.push(subject.round_trip(IDLE_RATE, time)?);
            Ok(())
        })?;
        if !self.sampling.search {
            self.skip(
                "rtt_half_us",
                "needs NDR, which is not searched in a short run",
            );
            return Ok(());
        }
        self.rounds(self.sampling.rounds, "rtt_half_us", |row, subject| {
            let ndr = median(&row.ndrs).context("its NDR is not known")?;
            row.half_load_rtts
                .push(subject.round_trip((ndr / PASSES / 2.0) as u64, time)?);
            Ok(())
        })
    }

    fn skip(&mut self, metric: &'static str, reason: &str) {
        for (row, subject) in &mut self.entrants {
            if subject.is_some() {
                row.record_failure(metric, reason);
            }
        }
    }
}
