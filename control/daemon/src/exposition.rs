//! Metric families and their encoding in the Prometheus and OpenMetrics text formats.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeMetric, NoLabelSet, prometheus_text, text,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

/// A text exposition format for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExpositionFormat {
    /// OpenMetrics 1.0.
    OpenMetrics,
    /// The Prometheus text format 0.0.4, which every scraper supports.
    Prometheus,
}

impl ExpositionFormat {
    /// Selects the format from an HTTP `Accept` header.
    pub(crate) fn from_accept(accept: Option<&str>) -> Self {
        let mut accepted = accept.unwrap_or_default().split(',');
        if accepted.any(|it| it.trim_start().starts_with("application/openmetrics-text")) {
            Self::OpenMetrics
        } else {
            Self::Prometheus
        }
    }

    /// Returns the format's `Content-Type`.
    pub(crate) const fn content_type(self) -> &'static str {
        match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::Prometheus => prometheus_text::CONTENT_TYPE,
        }
    }
}

/// The labels whose values never name a tenant's object. A series with any other label is served only
/// to authorised scrapers, so a new label is private until it is listed here.
#[rustfmt::skip]
const PUBLIC_LABELS: &[&str] = &[
    "answered", "by", "direction", "fate", "kind", "network", "node", "outcome", "peer", "port",
    "prefix", "rcode", "reason", "served", "source", "state", "subject", "table", "tier", "version",
    "worker",
];

/// Label names and values, sorted by name.
type MetricLabels = Vec<(&'static str, String)>;

fn owned<const N: usize>(labels: [(&'static str, &str); N]) -> MetricLabels {
    let labels = labels.into_iter();
    labels
        .map(|(name, value)| (name, value.to_owned()))
        .collect()
}

/// The value of a metric for one set of labels.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum MetricValue {
    Integer(u64),
    Float(f64),
    Histogram { sum: f64, buckets: Vec<(f64, u64)> },
}

impl From<u64> for MetricValue {
    fn from(n: u64) -> Self {
        Self::Integer(n)
    }
}

impl From<usize> for MetricValue {
    fn from(n: usize) -> Self {
        Self::Integer(n as u64)
    }
}

impl From<bool> for MetricValue {
    fn from(is: bool) -> Self {
        Self::Integer(is.into())
    }
}

impl From<f64> for MetricValue {
    fn from(n: f64) -> Self {
        Self::Float(n)
    }
}

/// A metric, with one value for each set of labels.
#[derive(Debug)]
pub(crate) struct MetricFamily {
    /// The metric's name, without a counter's `_total` suffix.
    name: &'static str,
    help: &'static str,
    kind: MetricType,
    values: BTreeMap<MetricLabels, MetricValue>,
}

impl MetricFamily {
    /// Sets the value for these labels.
    pub(crate) fn set<const N: usize>(
        &mut self,
        labels: [(&'static str, &str); N],
        value: impl Into<MetricValue>,
    ) {
        self.values.insert(owned(labels), value.into());
    }

    /// Sets the histogram for these labels. Each bucket is an upper bound and a count that is not
    /// cumulative. The last bound must be infinite.
    pub(crate) fn set_histogram<const N: usize>(
        &mut self,
        labels: [(&'static str, &str); N],
        sum: f64,
        buckets: Vec<(f64, u64)>,
    ) {
        let value = MetricValue::Histogram { sum, buckets };
        self.values.insert(owned(labels), value);
    }

    fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut encoder = encoder.encode_descriptor(self.name, self.help, None, self.kind)?;
        for (labels, value) in &self.values {
            let mut encoder = encoder.encode_family(labels)?;
            match (self.kind, value) {
                (_, MetricValue::Histogram { sum, buckets }) => {
                    let count = buckets.iter().map(|(_, count)| count).sum();
                    encoder.encode_histogram::<NoLabelSet>(*sum, count, buckets, None)
                }
                (MetricType::Counter, &MetricValue::Integer(n)) => {
                    ConstCounter::new(n).encode(encoder)
                }
                (MetricType::Counter, &MetricValue::Float(n)) => {
                    ConstCounter::new(n).encode(encoder)
                }
                // The library's integer gauges are limited to `i64`.
                (_, &MetricValue::Integer(n)) => {
                    ConstGauge::new(i64::try_from(n).unwrap_or(i64::MAX)).encode(encoder)
                }
                (_, &MetricValue::Float(n)) => ConstGauge::new(n).encode(encoder),
            }?;
        }
        Ok(())
    }
}

/// All metric families of one scrape.
#[derive(Debug, Default)]
pub(crate) struct Metrics(Vec<MetricFamily>);

impl Metrics {
    /// Adds a counter family. The encoder appends `_total` to its name.
    pub(crate) fn counter(&mut self, name: &'static str, help: &'static str) -> &mut MetricFamily {
        self.family(name, help, MetricType::Counter)
    }

    /// Adds a gauge family.
    pub(crate) fn gauge(&mut self, name: &'static str, help: &'static str) -> &mut MetricFamily {
        self.family(name, help, MetricType::Gauge)
    }

    /// Adds a histogram family.
    pub(crate) fn histogram(
        &mut self,
        name: &'static str,
        help: &'static str,
    ) -> &mut MetricFamily {
        self.family(name, help, MetricType::Histogram)
    }

    fn family(
        &mut self,
        name: &'static str,
        help: &'static str,
        kind: MetricType,
    ) -> &mut MetricFamily {
        self.0.push(MetricFamily {
            name,
            help,
            kind,
            values: BTreeMap::new(),
        });
        self.0.last_mut().expect("it was added")
    }

    /// Returns the series that name no tenant's object.
    pub(crate) fn anonymous(&self) -> Self {
        let is_public = |labels: &MetricLabels| {
            let mut labels = labels.iter();
            labels.all(|(name, value)| value.is_empty() || PUBLIC_LABELS.contains(name))
        };
        let families = self.0.iter().map(|family| {
            let public = family.values.iter().filter(|(labels, _)| is_public(labels));
            let values = public.map(|(labels, value)| (labels.clone(), value.clone()));
            MetricFamily {
                values: values.collect(),
                ..*family
            }
        });
        Self(families.collect())
    }

    /// Encodes the metrics in a text format.
    pub(crate) fn text(this: &Arc<Self>, format: ExpositionFormat) -> String {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(Arc::clone(this)));
        let mut out = String::new();
        let written = match format {
            ExpositionFormat::OpenMetrics => text::encode(&mut out, &registry),
            ExpositionFormat::Prometheus => prometheus_text::encode(&mut out, &registry),
        };
        written.expect("a String takes all");
        out
    }
}

impl Collector for Metrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut families = self.0.iter().filter(|it| !it.values.is_empty());
        families.try_for_each(|it| it.encode(&mut encoder))
    }
}

/// The number of scrapes for which a counter's last value is remembered after the counter's source,
/// such as a pod, has disappeared. The value is kept because the same pod might return and continue
/// counting from that value.
const RETAINED_SCRAPES: u64 = 250;

/// Builds monotonic sums from counters that can reset, or whose sources, such as pods, can appear
/// and disappear. Each sum is kept for as long as scrapes keep updating it.
#[derive(Debug, Default)]
pub(crate) struct MonotonicCounters {
    round: u64,
    sums: HashMap<(&'static str, MetricLabels), MonotonicSum>,
}

#[derive(Debug, Default)]
struct MonotonicSum {
    total: u64,
    round: u64,
    /// Maps each source that contributes to the sum, such as a pod, to two numbers. The first is
    /// the source's last count, and the second is the sequence number of the scrape that read the
    /// count.
    sources: HashMap<String, (u64, u64)>,
}

impl MonotonicCounters {
    /// Starts a new scrape, and forgets the sources and sums that have expired.
    pub(crate) fn begin_scrape(&mut self) {
        self.round += 1;
        let oldest = self.round.saturating_sub(RETAINED_SCRAPES);
        self.sums.retain(|_, sum| {
            sum.sources.retain(|_, (_, round)| *round >= oldest);
            sum.round >= oldest
        });
    }

    /// Updates a monotonic sum with the latest `count` of one `source`, by adding the increase
    /// since that source was last read. Then stores the sum, which covers all sources, in the
    /// metric `family` under `labels`.
    pub(crate) fn add<const N: usize>(
        &mut self,
        family: &mut MetricFamily,
        labels: [(&'static str, &str); N],
        (source, count): (&str, u64),
    ) {
        let labels = owned(labels);
        let sum = self.sums.entry((family.name, labels.clone()));
        let sum = sum.or_default();
        sum.round = self.round;
        let now = (count, self.round);
        let before = if let Some(last) = sum.sources.get_mut(source) {
            std::mem::replace(last, now).0
        } else {
            sum.sources.insert(source.to_owned(), now);
            0
        };
        // A lower count means that the source was reset.
        sum.total += count.checked_sub(before).unwrap_or(count);
        family.values.insert(labels, sum.total.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_escaped_and_counters_end_with_total() {
        let mut metrics = Metrics::default();
        metrics
            .counter("viaduct_test", "A test.")
            .set([("pod", "a\"b\\c\nd")], 3u64);
        metrics.gauge("viaduct_none", "Nothing to say.");
        let text = Metrics::text(&Arc::new(metrics), ExpositionFormat::Prometheus);
        let lines = [
            "# HELP viaduct_test_total A test.",
            "# TYPE viaduct_test_total counter",
            "viaduct_test_total{pod=\"a\\\"b\\\\c\\nd\"} 3",
        ];
        assert_eq!(text, lines.join("\n") + "\n");
    }

    #[test]
    fn accept_header_selects_the_format() {
        let prometheus =
            "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,*/*;q=0.1";
        assert_eq!(
            ExpositionFormat::from_accept(Some(prometheus)),
            ExpositionFormat::OpenMetrics
        );
        for other in [None, Some("*/*"), Some("text/html")] {
            assert_eq!(
                ExpositionFormat::from_accept(other),
                ExpositionFormat::Prometheus
            );
        }
        let mut metrics = Metrics::default();
        metrics.gauge("viaduct_test", "A test.").set([], 0.5);
        let text = Metrics::text(&Arc::new(metrics), ExpositionFormat::OpenMetrics);
        assert!(text.ends_with("viaduct_test 0.5\n# EOF\n"), "{text}");
    }

    /// Runs one scrape with the given count for each source, and returns the sum.
    fn sum(counters: &mut MonotonicCounters, sources: &[(&str, u64)]) -> MetricValue {
        let mut metrics = Metrics::default();
        let family = metrics.counter("viaduct_test", "A test.");
        counters.begin_scrape();
        for source in sources {
            counters.add(family, [("pod", "a")], *source);
        }
        family.values[&owned([("pod", "a")])].clone()
    }

    #[test]
    fn sums_never_decrease() {
        let mut counters = MonotonicCounters::default();
        assert_eq!(
            sum(&mut counters, &[("x", 5), ("y", 1)]),
            MetricValue::Integer(6)
        );
        assert_eq!(
            sum(&mut counters, &[("x", 7), ("y", 1)]),
            MetricValue::Integer(8)
        );
        // One source has vanished, and the other was reset.
        assert_eq!(sum(&mut counters, &[("x", 2)]), MetricValue::Integer(10));
        assert_eq!(
            sum(&mut counters, &[("x", 2), ("z", 1)]),
            MetricValue::Integer(11)
        );
        for _ in 0..2 * RETAINED_SCRAPES {
            counters.begin_scrape();
        }
        assert!(counters.sums.is_empty(), "what nobody has is forgotten");
    }
}
