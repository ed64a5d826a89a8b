//! Results of the packet-rate benchmark, formatted as JSON and as a text table.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde_json::{Map, Value, json};
use viaduct_pktgen::{FrameSizes, LatencyStats};

use crate::plan::TestPoint;
use crate::systems::SystemKind;

/// The JSON keys of the metrics that can be missing from a result row. The row gives a reason for
/// each missing metric.
pub(crate) const METRICS: [&str; 5] = [
    "packets_per_s",
    "ndr_packets_per_s",
    "cpu_ns_per_packet",
    "rtt_us",
    "rtt_half_us",
];

/// The results of one system under test for one combination of parameters. Each vector has one
/// entry per repetition of its measurement.
pub(crate) struct PacketRateRow {
    pub(crate) kind: SystemKind,
    pub(crate) point: TestPoint,
    /// The average number of busy CPUs before the benchmark, measured with all systems under test
    /// suspended.
    pub(crate) busy_before: Option<f64>,
    /// Packets delivered per second with the generator at full speed.
    pub(crate) rates: Vec<f64>,
    /// Packets offered per second during the measurements in `rates`.
    pub(crate) sent: Vec<f64>,
    /// The generator's maximum packet rate without any system in the path.
    pub(crate) generator_rate: Option<f64>,
    pub(crate) generator_limited: Option<bool>,
    pub(crate) ndrs: Vec<f64>,
    pub(crate) ndr_generator_limited: bool,
    /// CPU time per packet in nanoseconds, including the CPU time of the packet generator.
    pub(crate) costs: Vec<f64>,
    /// The delivered packet rates at which `costs` were measured.
    pub(crate) cost_rates: Vec<f64>,
    /// CPU time per packet in nanoseconds, without any system in the path.
    pub(crate) generator_cost: Option<f64>,
    pub(crate) idle_rtts: Vec<LatencyStats>,
    pub(crate) half_load_rtts: Vec<LatencyStats>,
    /// Maps a metric's name to the reason why the metric is missing or has too few measurements.
    pub(crate) reasons: BTreeMap<&'static str, String>,
    /// Whether packets bypassed the system under test.
    pub(crate) bypassed: bool,
}

impl PacketRateRow {
    pub(crate) fn new(kind: SystemKind, point: &TestPoint) -> Self {
        Self {
            kind,
            point: *point,
            busy_before: None,
            rates: Vec::new(),
            sent: Vec::new(),
            generator_rate: None,
            generator_limited: None,
            ndrs: Vec::new(),
            ndr_generator_limited: false,
            costs: Vec::new(),
            cost_rates: Vec::new(),
            generator_cost: None,
            idle_rtts: Vec::new(),
            half_load_rtts: Vec::new(),
            reasons: BTreeMap::new(),
            bypassed: false,
        }
    }

    /// Records why `metric` was not measured. If the metric already has a reason, that reason is
    /// kept.
    pub(crate) fn record_failure(&mut self, metric: &'static str, reason: &str) {
        self.reasons
            .entry(metric)
            .or_insert_with(|| reason.to_owned());
    }

    /// Records the same failure reason for all metrics.
    pub(crate) fn fail_all_metrics(&mut self, reason: &str) {
        for metric in METRICS {
            self.record_failure(metric, reason);
        }
    }

    pub(crate) fn rate(&self) -> Option<f64> {
        median(&self.rates)
    }

    pub(crate) fn ndr(&self) -> Option<f64> {
        median(&self.ndrs)
    }

    pub(crate) fn cost(&self) -> Option<f64> {
        median(&self.costs)
    }

    pub(crate) fn to_json(&self) -> Value {
        let size = match self.point.size {
            FrameSizes::Fixed(bytes) => bytes.into(),
            FrameSizes::Imix => Value::from("imix"),
        };
        let mut row = point(&self.point);
        let rtts: Vec<_> = self.idle_rtts.iter().map(|it| it.p50).collect();
        row.extend([
            ("system".to_owned(), self.kind.name().into()),
            ("size".to_owned(), size),
            ("workers".to_owned(), self.kind.workers().into()),
            ("packets_per_s".to_owned(), self.rate().into()),
            (
                "offered_packets_per_s".to_owned(),
                median(&self.sent).into(),
            ),
            ("repeats".to_owned(), self.rates.len().into()),
            ("spread".to_owned(), spread(&self.rates)),
            (
                "generator_packets_per_s".to_owned(),
                self.generator_rate.into(),
            ),
            (
                "generator_limited".to_owned(),
                self.generator_limited.into(),
            ),
            ("ndr_packets_per_s".to_owned(), self.ndr().into()),
            ("ndr_spread".to_owned(), spread(&self.ndrs)),
            (
                "ndr_generator_limited".to_owned(),
                self.ndr_generator_limited.into(),
            ),
            ("cpu_ns_per_packet".to_owned(), self.cost().into()),
            ("cpu_spread".to_owned(), spread(&self.costs)),
            (
                "cpu_at_packets_per_s".to_owned(),
                median(&self.cost_rates).into(),
            ),
            (
                "generator_cpu_ns_per_packet".to_owned(),
                self.generator_cost.into(),
            ),
            ("rtt_us".to_owned(), percentiles(&self.idle_rtts)),
            ("rtt_half_us".to_owned(), percentiles(&self.half_load_rtts)),
            ("processors_busy_before".to_owned(), self.busy_before.into()),
            (
                "samples".to_owned(),
                json!({"packets_per_s": self.rates, "rtt_us": rtts}),
            ),
            ("reasons".to_owned(), json!(self.reasons)),
        ]);
        row.into()
    }
}

fn point(point: &TestPoint) -> Map<String, Value> {
    let value = json!({
        "case": point.case.name(), "source": point.source.name(), "size": point.size.to_string(),
        "flows": point.flows, "routes": point.shape.routes, "pods": point.shape.pods,
        "family": point.shape.family.pick("ipv4", "ipv6"),
    });
    match value {
        Value::Object(map) => map,
        _ => Map::new(),
    }
}

/// Returns the median, or `None` if `values` is empty. For an even number of values, returns the
/// larger of the two middle values.
pub(crate) fn median(values: &[f64]) -> Option<f64> {
    let mut values = values.to_vec();
    values.sort_unstable_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

pub(crate) fn min_max(values: &[f64]) -> Option<(f64, f64)> {
    let least = values.iter().copied().reduce(f64::min)?;
    Some((least, values.iter().copied().reduce(f64::max)?))
}

pub(crate) fn spread(values: &[f64]) -> Value {
    min_max(values).map_or(
        Value::Null,
        |(least, most)| json!({"least": least, "most": most}),
    )
}

/// Returns the median of one latency percentile, such as p99, across all measurements in `rtts`.
/// The function `percentile` reads that percentile from a measurement.
pub(crate) fn median_rtt(
    rtts: &[LatencyStats],
    percentile: fn(&LatencyStats) -> f64,
) -> Option<f64> {
    median(&rtts.iter().map(percentile).collect::<Vec<_>>())
}

fn percentiles(rtts: &[LatencyStats]) -> Value {
    if rtts.is_empty() {
        return Value::Null;
    }
    json!({"p50": median_rtt(rtts, |t| t.p50), "p99": median_rtt(rtts, |t| t.p99), "p999": median_rtt(rtts, |t| t.p999)})
}

/// Builds the whole report as JSON.
pub(crate) fn to_json(rows: &[PacketRateRow], machine: &Value, complete: bool) -> Value {
    let ratios: Vec<_> = ratios(rows, SystemKind::Viaduct)
        .into_iter()
        .map(|(at, ratios)| {
            let mut value = point(&at);
            value.insert("viaduct_to".to_owned(), json!(ratios));
            Value::from(value)
        })
        .collect();
    json!({
        "machine": machine,
        "complete": complete,
        "rows": rows.iter().map(PacketRateRow::to_json).collect::<Vec<_>>(),
        "ratios": ratios,
        // `benches/datapath` reports the traffic between pods.
        "pods": [],
    })
}

/// Formats a text table with one line for each system under test and each combination of benchmark
/// parameters, and one line for the packet generator alone. The table is followed by Viaduct's
/// packet rates relative to those of the other systems.
pub(crate) fn table(rows: &[PacketRateRow]) -> String {
    let mut text = String::new();
    for group in rows.chunk_by(|a, b| a.point == b.point) {
        let Some(first) = group.first() else { continue };
        let _ = writeln!(
            text,
            "\n{}\n  {:<15} {:>9} {:>17} {:>9} {:>8} {:>24} {:>24}",
            first.point,
            "M packets/s",
            "median",
            "spread",
            "NDR",
            "CPU ns",
            "rtt us 50/99/99.9 %",
            "at half of NDR"
        );
        for row in group {
            let _ = writeln!(text, "  {}", line(row));
        }
        if let Some(generator) = generator_line(group) {
            let _ = writeln!(text, "  {generator}");
        }
    }
    for system in [SystemKind::Viaduct, SystemKind::ViaductXsk] {
        let ratios = ratios(rows, system);
        if !ratios.is_empty() {
            let _ = writeln!(text, "\n{}'s rate relative to others'", system.name());
        }
        for (point, ratios) in ratios {
            let all: Vec<_> = ratios
                .iter()
                .map(|(name, ratio)| format!("{name} {ratio:.2}"))
                .collect();
            let _ = writeln!(text, "  {:<58} {}", point.to_string(), all.join("  "));
        }
    }
    text
}

fn mega(rate: Option<f64>) -> String {
    rate.map_or("-".to_owned(), |r| format!("{:.3}", r * 1e-6))
}

/// Formats the packet generator's own rate and CPU time. All `rows` have the same parameters.
/// Returns `None` if no CPU time was measured.
fn generator_line(rows: &[PacketRateRow]) -> Option<String> {
    let cost = rows.iter().find_map(|row| row.generator_cost)?;
    let rate = mega(rows.iter().find_map(|row| row.generator_rate));
    Some(format!(
        "{:<15} {rate:>9} {:>17} {:>9} {cost:>8.0}  (alone; every row's CPU time includes it)",
        "generator", "-", "-"
    ))
}

fn line(row: &PacketRateRow) -> String {
    let spread = min_max(&row.rates).map_or("-".to_owned(), |(least, most)| {
        format!("{:.3} to {:.3}", least * 1e-6, most * 1e-6)
    });
    let trips = |trips: &[LatencyStats]| {
        let one = |which| median_rtt(trips, which).map_or("-".to_owned(), |us| format!("{us:.1}"));
        format!(
            "{} / {} / {}",
            one(|t| t.p50),
            one(|t| t.p99),
            one(|t| t.p999)
        )
    };
    let mut line = format!(
        "{:<15} {:>9} {:>17} {:>9} {:>8} {:>24} {:>24}",
        row.kind.name(),
        mega(row.rate()),
        spread,
        mega(row.ndr()),
        row.cost().map_or("-".to_owned(), |ns| format!("{ns:.0}")),
        trips(&row.idle_rtts),
        trips(&row.half_load_rtts),
    );
    if row.generator_limited == Some(true) {
        line += "  (all that the generator delivers)";
    }
    if let (None, Some(reason)) = (row.rate(), row.reasons.get("packets_per_s")) {
        let _ = write!(line, "  {reason}");
    }
    line
}

/// Compares the packet rate of `system` with the other systems under test. For each combination of
/// benchmark parameters, returns the rate of `system` divided by the rate of each other system.
fn ratios(
    rows: &[PacketRateRow],
    system: SystemKind,
) -> Vec<(TestPoint, BTreeMap<&'static str, f64>)> {
    let ours = rows.iter().filter(|row| row.kind == system);
    ours.filter_map(|row| {
        let rate = row.rate()?;
        let others = rows
            .iter()
            .filter(|other| other.point == row.point && other.kind != system);
        let ratios = others.filter_map(|other| Some((other.kind.name(), rate / other.rate()?)));
        Some((row.point, ratios.collect()))
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{PacketSource, TunnelDirection};

    #[test]
    fn missing_metric_has_a_reason() {
        let point = TestPoint::base(TunnelDirection::Encap, PacketSource::Skb);
        let mut row = PacketRateRow::new(SystemKind::Ovs, &point);
        row.fail_all_metrics("cannot run ovsdb-tool");
        let value = row.to_json();
        for what in METRICS {
            assert!(value[what].is_null(), "{what}");
            assert_eq!(value["reasons"][what], "cannot run ovsdb-tool");
        }
        assert!(table(&[row]).contains("cannot run ovsdb-tool"));
    }

    #[test]
    fn generator_has_its_own_line() {
        let point = TestPoint::base(TunnelDirection::Encap, PacketSource::Skb);
        let mut row = PacketRateRow::new(SystemKind::Kernel, &point);
        row.costs = vec![2400.0];
        row.generator_cost = Some(3010.0);
        let text = table(&[row]);
        let has_line = |name: &str, cost: &str| {
            text.lines()
                .any(|line| line.trim_start().starts_with(name) && line.contains(cost))
        };
        assert!(has_line("kernel", " 2400 "), "{text}");
        assert!(has_line("generator", " 3010 "), "{text}");
    }

    #[test]
    fn medians_spreads_and_ratios() {
        let point = TestPoint::base(TunnelDirection::Decap, PacketSource::Skb);
        let row = |kind, rates: &[f64]| {
            let mut row = PacketRateRow::new(kind, &point);
            row.rates = rates.to_vec();
            row
        };
        let rows = [
            row(SystemKind::Kernel, &[3e5, 5e5, 4e5]),
            row(SystemKind::Viaduct, &[6e5]),
        ];
        let report = to_json(&rows, &Value::Null, true);
        assert_eq!(report["rows"][0]["packets_per_s"], 4e5);
        assert_eq!(
            report["rows"][0]["spread"],
            json!({"least": 3e5, "most": 5e5})
        );
        assert_eq!(report["ratios"][0]["viaduct_to"], json!({"kernel": 1.5}));
        assert_eq!(median(&[]), None);
    }
}
