//! Metrics of forwarded and dropped packets, by datapath.

use viaduct_api::drops::DropVerdict;
use viaduct_fib::InterfaceId;
use viaduct_ir::RuleDrop;
use viaduct_reconciler::{DropCounters, InterfaceState};
use viaduct_router::{DropReason, FastPathCounters, InterfaceTotals};

use super::ReportView;
use crate::exposition::{MetricFamily, Metrics, MonotonicCounters};
use crate::ipcache::PodLookup;
use crate::process::procfs::NetDevCounters;
use crate::report::conntrack::{self, CONNTRACK};
use crate::report::datapath_health;
use crate::report::drops::{
    PolicyDenials, SEVERAL, UPCALL_FULL, bpf_drops, shaping_drops, socket_drops,
};
use crate::report::memif;

/// The traffic counts for the receive and the transmit direction. Each entry holds the direction's
/// label, a packet count and a byte count.
type DirectionCounts = [(&'static str, u64, u64); 2];

fn worker_counts(totals: &InterfaceTotals) -> DirectionCounts {
    [
        ("receive", totals.rx_packets, totals.rx_bytes),
        ("transmit", totals.tx_packets, totals.tx_bytes),
    ]
}

const fn fast_path_counts(counters: &FastPathCounters) -> DirectionCounts {
    [
        ("receive", counters.rx_packets, counters.rx_bytes),
        ("transmit", counters.tx_packets, counters.tx_bytes),
    ]
}

/// The traffic counters of the userspace workers and of the eBPF fast path. Both datapaths have one
/// total for the underlay interface and one total for all pods together.
pub(super) struct TrafficSums {
    underlay: (InterfaceTotals, FastPathCounters),
    pods: (InterfaceTotals, FastPathCounters),
}

impl TrafficSums {
    pub(super) fn from_view(view: &ReportView<'_>) -> Self {
        let router = view.router.lock();
        let underlay = InterfaceId::UNDERLAY;
        Self {
            underlay: (
                router.interface_totals(underlay),
                router.fast_path_totals(underlay),
            ),
            pods: (router.pod_totals(), router.pod_fast_path_totals()),
        }
    }
}

pub(super) fn interfaces(
    all: &mut Metrics,
    view: &ReportView<'_>,
    sums: &TrafficSums,
    devices: &[(&str, NetDevCounters)],
    counters: &mut MonotonicCounters,
) {
    let TrafficSums { underlay, pods } = sums;
    let rows = [
        ("underlay", "hooks", fast_path_counts(&underlay.1)),
        ("underlay", "workers", worker_counts(&underlay.0)),
        ("pods", "hooks", fast_path_counts(&pods.1)),
        ("pods", "workers", worker_counts(&pods.0)),
    ];
    let router = view.router.lock();
    let outcomes = router.programs.outcomes();
    let left = router.left_to_kernel();
    let left_by_pods: [u64; 2] = router.left_to_kernel_by_pods().into();
    let health = router.workers.health();
    let states = view
        .agent
        .interfaces
        .iter()
        .map(|interface| match interface.state {
            InterfaceState::Up
                if datapath_health::interface_problem(
                    &router,
                    &health,
                    InterfaceId(interface.id),
                )
                .is_none() =>
            {
                "up"
            }
            InterfaceState::Kernel { .. } => "kernel",
            InterfaceState::Up | InterfaceState::Down { .. } => "down",
        });
    let states: Vec<_> = states.collect();
    drop(router);

    let family = all.gauge(
        "viaduct_ports",
        "Pod interfaces, by state; kernel means that policies select the pod.",
    );
    for state in ["up", "kernel", "down"] {
        let count = states.iter().filter(|it| **it == state).count();
        family.set([("state", state)], count);
    }
    let texts = [
        (
            "viaduct_packets",
            "Pod packets received and sent on the underlay and on all pod interfaces, by datapath.",
        ),
        (
            "viaduct_bytes",
            "Bytes of pod traffic received and sent on the underlay and on all pod interfaces, by \
             datapath.",
        ),
    ];
    for (nth, (name, help)) in texts.into_iter().enumerate() {
        let family = all.counter(name, help);
        for (interface, tier, both) in &rows {
            for (direction, packets, bytes) in both {
                let labels = [
                    ("direction", *direction),
                    ("port", interface),
                    ("tier", tier),
                ];
                family.set(labels, [*packets, *bytes][nth]);
            }
        }
        let labels = [
            ("direction", "receive"),
            ("port", "pods"),
            ("tier", "kernel"),
        ];
        family.set(labels, left_by_pods[nth]);
        // GRO packets that the fast path delivers also pass through the VXLAN devices. In that
        // case, use the eBPF count of what was left to the kernel.
        let received = devices.iter().filter(|_| left.is_none());
        let received = received.map(|(device, it)| ("receive", *device, it.received));
        let known = left.map(|(packets, bytes)| ("receive", "hooks", [packets, bytes]));
        let sent = devices
            .iter()
            .map(|(device, it)| ("transmit", *device, it.sent));
        for (direction, source, counts) in received.chain(known).chain(sent) {
            let labels = [
                ("direction", direction),
                ("port", "underlay"),
                ("tier", "kernel"),
            ];
            counters.add(family, labels, (source, counts[nth]));
        }
    }
    let family = all.counter(
        "viaduct_hook_packets",
        "Packets that eBPF programs sent to workers (redirected), left to the kernel as other \
         traffic (passed), or left to the kernel because no worker was running (stale).",
    );
    for (fate, count) in [
        ("redirected", outcomes.redirected),
        ("passed", outcomes.passed),
        ("stale", outcomes.stale),
    ] {
        family.set([("fate", fate)], count);
    }
}

/// Sets the metric for every drop reason, even if its count is zero, so that the first drop shows
/// as an increase.
fn by_reason(family: &mut MetricFamily, by: Option<&'static str>, counts: &[(DropReason, u64)]) {
    for reason in DropReason::ALL {
        let found = counts.iter().find(|(it, _)| it == reason);
        let (count, reason) = (found.map_or(0, |(_, count)| *count), reason.label());
        match by {
            Some(by) => family.set([("by", by), ("reason", reason)], count),
            None => family.set([("reason", reason)], count),
        }
    }
}

pub(super) fn drops(
    all: &mut Metrics,
    view: &ReportView<'_>,
    sums: &TrafficSums,
    rule_drops: &DropCounters,
    counters: &mut MonotonicCounters,
) {
    let mut totals = sums.underlay.0.clone();
    totals.accumulate(&sums.pods.0);
    let kept_out = sums.underlay.1.refused + sums.pods.1.refused;
    let router = view.router.lock();
    let outcomes = router.programs.outcomes();
    let interfaces = view.agent.interfaces.iter();
    let interfaces = interfaces.map(|interface| (InterfaceId(interface.id), &*interface.name));
    let sockets = [(InterfaceId::UNDERLAY, "")].into_iter().chain(interfaces);
    let sockets: Vec<_> = sockets
        .map(|(id, name)| (name, router.socket_totals(id)))
        .collect();
    drop(router);

    let family = all.counter(
        "viaduct_dropped_packets",
        "Dropped packets, by component and reason; viaduct drops explains the reasons.",
    );
    by_reason(family, Some("worker"), &totals.drops);
    family.set([("by", "hook"), ("reason", UPCALL_FULL.0)], kept_out);
    let of_dsr = crate::report::dsr::dsr_drops(view.dsr_drops);
    for (reason, count, _) in bpf_drops(outcomes).into_iter().chain(of_dsr) {
        family.set([("by", "hook"), ("reason", reason)], count);
    }
    family.set(
        [("by", "kernel"), ("reason", CONNTRACK.0)],
        conntrack::dropped(),
    );
    for reason in RuleDrop::ALL {
        let labels = [("by", "kernel"), ("reason", reason.label())];
        counters.add(family, labels, ("", 0));
        for (chain, &count) in rule_drops.by_reason.get(reason).into_iter().flatten() {
            counters.add(family, labels, (chain, count));
        }
    }
    for it in memif::interfaces(view) {
        let labels = [("by", "kernel"), ("reason", memif::TAP_FULL.0)];
        counters.add(family, labels, (&it.interface.name, it.status.tap_drops));
    }
    // The kernel's counters restart at zero with each new socket or qdisc.
    for (name, totals) in sockets {
        for (reason, count) in shaping_drops(view, name) {
            counters.add(
                family,
                [("by", "kernel"), ("reason", reason.label())],
                (name, count),
            );
        }
        for (verdict, reason, count, _) in socket_drops(totals) {
            // The other counter is a cause of drops, not a drop.
            if verdict == DropVerdict::Kernel {
                let labels = [("by", "kernel"), ("reason", reason)];
                counters.add(family, labels, (name, count));
            }
        }
    }
    let family = all.counter(
        "viaduct_punted_packets",
        "Packets that workers passed to the kernel, by reason.",
    );
    by_reason(family, None, &totals.punts);

    let pods = PodLookup::new(view.state);
    let families = [
        (
            "viaduct_policy_refused_packets",
            "Packets denied by network policies, by pod and connection direction.",
        ),
        (
            "viaduct_policy_audited_packets",
            "Packets that policies in audit mode would deny; they were not dropped.",
        ),
    ];
    let refused = PolicyDenials::all(view, &pods, &rule_drops.denials);
    for (audited, (name, text)) in [false, true].into_iter().zip(families) {
        let family = all.counter(name, text);
        for it in refused.iter().filter(|it| it.count.audited == audited) {
            let (namespace, pod) = match &it.pods[..] {
                [] => ("", ""),
                [one] => (&*one.namespace, &*one.name),
                [first, ..] => (&*first.namespace, SEVERAL),
            };
            let rule = it.count.rule.as_deref().unwrap_or_default();
            let labels = [
                ("direction", it.direction().name()),
                ("namespace", namespace),
                ("pod", pod),
                ("policies", &it.policies),
                ("rule", rule),
            ];
            let source = format!("{} {rule}", it.count.chain);
            counters.add(family, labels, (&source, it.count.packets));
        }
    }
}

/// Adds the per-pod traffic and drop metrics.
pub(super) fn pods(all: &mut Metrics, view: &ReportView<'_>, counters: &mut MonotonicCounters) {
    let pods = PodLookup::new(view.state);
    let router = view.router.lock();
    let interfaces = view.agent.interfaces.iter().map(|interface| {
        let id = InterfaceId(interface.id);
        let (totals, fast_path) = (router.interface_totals(id), router.fast_path_totals(id));
        let sockets = router.socket_totals(id);
        // Each of these counters resets independently.
        let dropped = [
            ("workers", totals.drops.iter().map(|(_, count)| count).sum()),
            ("sockets", sockets.rx_dropped + sockets.rx_ring_full),
            ("hooks", fast_path.refused),
        ];
        // A pod without a Kubernetes name is labelled with its interface's name.
        let name = pods.by_interface(interface);
        let name = name.map_or(("", &*interface.name), |it| (&*it.namespace, &*it.name));
        let tiers = [
            ("hooks", fast_path_counts(&fast_path)),
            ("workers", worker_counts(&totals)),
        ];
        let source = format!("{} {}", interface.id, router.retired.generation(id));
        (name, source, tiers, dropped)
    });
    let interfaces: Vec<_> = interfaces.collect();
    drop(router);

    let texts = [
        (
            "viaduct_pod_packets",
            "Packets that the fast path and workers received from and sent to the pod.",
        ),
        (
            "viaduct_pod_bytes",
            "Bytes that the fast path and workers received from and sent to the pod.",
        ),
    ];
    for (nth, (name, help)) in texts.into_iter().enumerate() {
        let family = all.counter(name, help);
        for ((namespace, pod), source, tiers, _) in &interfaces {
            for (tier, both) in tiers {
                for (direction, packets, bytes) in both {
                    let labels = [
                        ("direction", *direction),
                        ("namespace", namespace),
                        ("pod", pod),
                        ("tier", tier),
                    ];
                    counters.add(family, labels, (source, [*packets, *bytes][nth]));
                }
            }
        }
    }
    let family = all.counter(
        "viaduct_pod_dropped_packets",
        "Packets from the pod dropped by workers, or by the kernel or eBPF programs on the way to \
         them.",
    );
    for ((namespace, pod), source, _, dropped) in &interfaces {
        let labels = [("namespace", *namespace), ("pod", pod)];
        for (by, packets) in dropped {
            counters.add(family, labels, (&format!("{source} {by}"), *packets));
        }
    }
}
