//! Metrics of the pods' memif interfaces. Without `metrics.per_pod`, they are sums with empty labels.

use std::collections::BTreeMap;

use crate::exposition::{Metrics, MonotonicCounters};
use crate::ipcache::PodLookup;
use crate::report::{ReportView, memif};

pub(super) fn interfaces(
    all: &mut Metrics,
    view: &ReportView<'_>,
    counters: &mut MonotonicCounters,
) {
    let (pods, interfaces) = (PodLookup::new(view.state), memif::interfaces(view));
    let per_pod = view.config().metrics.as_ref().is_some_and(|it| it.per_pod);
    let labelled = interfaces.iter().map(|it| {
        let (namespace, pod) = match pods.by_interface(it.interface) {
            _ if !per_pod => ("", ""),
            Some(name) => (&*name.namespace, &*name.name),
            None => ("", &*it.interface.name),
        };
        (
            [("namespace", namespace), ("pod", pod)],
            &*it.interface.name,
            &it.status,
        )
    });
    let labelled: Vec<_> = labelled.collect();

    let mut sums = BTreeMap::<_, [u64; 2]>::new();
    for &(labels, _, it) in &labelled {
        let [clients, bytes] = sums.entry(labels).or_default();
        *clients += u64::from(it.client.is_some());
        *bytes += it.region_bytes;
    }
    let gauges = [
        ("viaduct_memif_connected", "Connected memif clients."),
        (
            "viaduct_memif_region_bytes",
            "Shared memory of memif clients, which memif.memory_mb limits.",
        ),
    ];
    for (nth, (name, help)) in gauges.into_iter().enumerate() {
        let family = all.gauge(name, help);
        for (labels, values) in &sums {
            family.set(*labels, values[nth]);
        }
    }

    let family = all.counter(
        "viaduct_memif_packets",
        "Packets received from and sent to memif clients.",
    );
    for &([namespace, pod], source, it) in &labelled {
        for (direction, count) in [("receive", it.rx_packets), ("transmit", it.tx_packets)] {
            counters.add(
                family,
                [("direction", direction), namespace, pod],
                (source, count),
            );
        }
    }
    let family = all.counter(
        "viaduct_memif_ordinary_packets",
        "The memif packets that also passed the pod's veth, which is slower.",
    );
    for &([namespace, pod], source, it) in &labelled {
        for (direction, count) in [("receive", it.rx_ordinary), ("transmit", it.tx_ordinary)] {
            counters.add(
                family,
                [("direction", direction), namespace, pod],
                (source, count),
            );
        }
    }
    let family = all.counter(
        "viaduct_memif_disconnects",
        "Ended or rejected memif connections, by reason.",
    );
    for &([namespace, pod], source, it) in &labelled {
        for (reason, count) in &it.disconnects {
            counters.add(
                family,
                [namespace, pod, ("reason", reason.as_str())],
                (source, *count),
            );
        }
    }
}
