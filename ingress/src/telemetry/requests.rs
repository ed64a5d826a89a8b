//! The metrics of requests. Each worker thread counts in memory of its own, and a scrape sums the
//! workers. Requests are labelled by Ingress or route, and unmatched requests get an empty label.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ahash::HashMap;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Registry, Unit};
use viaduct_process::access::Access;

use super::lock;

/// The upper bounds of the buckets of the duration histogram, in seconds.
#[rustfmt::skip]
const BOUNDS: [f64; 13] = [
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0, 30.0, f64::INFINITY,
];

/// The completed requests of one Ingress or route.
#[derive(Debug, Default)]
struct Series {
    by_status: BTreeMap<u16, u64>,
    buckets: [u64; BOUNDS.len()],
    seconds: f64,
}

impl Series {
    fn observe(&mut self, status: u16, seconds: f64) {
        *self.by_status.entry(status).or_default() += 1;
        self.buckets[BOUNDS.partition_point(|it| *it < seconds)] += 1;
        self.seconds += seconds;
    }

    fn merge(&mut self, other: &Self) {
        for (status, count) in &other.by_status {
            *self.by_status.entry(*status).or_default() += count;
        }
        for (sum, count) in self.buckets.iter_mut().zip(other.buckets) {
            *sum += count;
        }
        self.seconds += other.seconds;
    }
}

#[derive(Debug, Default)]
struct Counts {
    completed: HashMap<Arc<str>, Series>,
}

/// One worker's counts, on cache lines of their own. No other worker takes the lock.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct WorkerMetrics {
    /// The number of requests in flight. Only the worker writes it.
    open: AtomicI64,
    counts: Mutex<Counts>,
}

impl WorkerMetrics {
    fn add_open(&self, change: i64) {
        let open = self.open.load(Ordering::Relaxed);
        self.open.store(open + change, Ordering::Relaxed);
    }

    pub(crate) fn begin_request(&self) {
        self.add_open(1);
    }

    pub(crate) fn end_request(&self, ingress: &str, status: u16, duration: Duration) {
        let mut counts = lock(&self.counts);
        self.add_open(-1);
        let series = match counts.completed.get_mut(ingress) {
            Some(known) => known,
            None => counts.completed.entry(ingress.into()).or_default(),
        };
        series.observe(status, duration.as_secs_f64());
    }
}

/// The counts of all workers.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestMetrics(Arc<Mutex<Vec<Arc<WorkerMetrics>>>>);

impl RequestMetrics {
    pub(crate) fn add_worker(&self) -> Arc<WorkerMetrics> {
        let worker = Arc::default();
        lock(&self.0).push(Arc::clone(&worker));
        worker
    }

    pub(super) fn register(&self, registry: &mut Registry, access: Access) {
        registry.register(
            "viaduct_ingress_open_requests",
            "Requests in flight",
            Summed(self.clone(), Kind::Open),
        );
        // The other series name Ingresses and routes.
        if access == Access::Anonymous {
            return;
        }
        registry.register(
            "viaduct_ingress_requests",
            "Completed requests, by Ingress and status; 0: the client disconnected first",
            Summed(self.clone(), Kind::Completed),
        );
        registry.register_with_unit(
            "viaduct_ingress_request_duration",
            "Time from the request header to the end of the response",
            Unit::Seconds,
            Summed(self.clone(), Kind::Duration),
        );
    }

    /// Removes the time series of an Ingress or route.
    pub(crate) fn forget(&self, ingress: &str) {
        self.for_each(|it| drop(it.completed.remove(ingress)));
    }

    fn for_each(&self, mut visit: impl FnMut(&mut Counts)) {
        for worker in lock(&self.0).iter() {
            visit(&mut lock(&worker.counts));
        }
    }

    fn open(&self) -> i64 {
        let workers = lock(&self.0);
        workers
            .iter()
            .map(|it| it.open.load(Ordering::Relaxed))
            .sum()
    }

    fn completed(&self) -> HashMap<Arc<str>, Series> {
        let mut sums = HashMap::<Arc<str>, Series>::default();
        self.for_each(|counts| {
            for (ingress, series) in &counts.completed {
                sums.entry(Arc::clone(ingress)).or_default().merge(series);
            }
        });
        sums
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Kind {
    Completed,
    Duration,
    Open,
}

/// A metric that sums the workers' counts when it is scraped.
#[derive(Debug)]
struct Summed(RequestMetrics, Kind);

impl EncodeMetric for Summed {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        match self.1 {
            Kind::Completed => {
                for (ingress, series) in self.0.completed() {
                    for (status, count) in series.by_status {
                        let status = status.to_string();
                        let labels = [("ingress", &*ingress), ("code", &*status)];
                        let mut family = encoder.encode_family(&labels)?;
                        family.encode_counter::<NoLabelSet, _, u64>(&count, None)?;
                    }
                }
            }
            Kind::Duration => {
                for (ingress, series) in self.0.completed() {
                    let buckets: Vec<_> = BOUNDS.into_iter().zip(series.buckets).collect();
                    let (labels, count) = ([("ingress", &*ingress)], series.buckets.iter().sum());
                    let mut family = encoder.encode_family(&labels)?;
                    family.encode_histogram::<NoLabelSet>(series.seconds, count, &buckets, None)?;
                }
            }
            Kind::Open => {
                encoder.encode_gauge(&self.0.open())?;
            }
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        match self.1 {
            Kind::Completed => MetricType::Counter,
            Kind::Duration => MetricType::Histogram,
            Kind::Open => MetricType::Gauge,
        }
    }

    fn is_empty(&self) -> bool {
        let mut is_empty = self.1 != Kind::Open;
        self.0.for_each(|it| is_empty &= it.completed.is_empty());
        is_empty
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;

    use super::*;

    #[test]
    fn a_scrape_sums_the_workers() {
        let (metrics, mut registry) = (RequestMetrics::default(), Registry::default());
        metrics.register(&mut registry, Access::Full);
        for milliseconds in [500, 60_000] {
            let worker = metrics.add_worker();
            worker.begin_request();
            for ingress in ["a", "deleted"] {
                worker.begin_request();
                worker.end_request(ingress, 200, Duration::from_millis(milliseconds));
            }
        }
        metrics.forget("deleted");
        let mut text = String::new();
        encode(&mut text, &registry).expect("metrics");
        for line in [
            "open_requests 2",
            r#"requests_total{ingress="a",code="200"} 2"#,
            r#"seconds_sum{ingress="a"} 60.5"#,
            r#"seconds_count{ingress="a"} 2"#,
            r#"{le="0.25",ingress="a"} 0"#,
            r#"{le="0.5",ingress="a"} 1"#,
            r#"{le="+Inf",ingress="a"} 2"#,
        ] {
            assert!(text.lines().any(|it| it.ends_with(line)), "{line}: {text}");
        }
        assert!(!text.contains("deleted"), "{text}");
    }
}
