//! Reports dropped packets by interface and reason, from the workers, their AF_XDP sockets, the
//! eBPF programs, conntrack and nftables.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;
use viaduct_api::datapaths::DatapathPackets;
use viaduct_api::drops::{DeniedBy, DropRow, DropVerdict, Drops};
use viaduct_fib::InterfaceId;
use viaduct_ir::RuleDrop;
use viaduct_model::ObjectName;
use viaduct_policy::{Direction, selecting_host_policies, selecting_policies};
use viaduct_reconciler::{DenyCounter, DropCounters, InterfaceStatus};
use viaduct_router::{BpfVerdictCounts, DropReason, DsrDrops, Router, SocketTotals};

use super::conntrack::{self, CONNTRACK};
use super::dsr::dsr_drops;
use super::memif::TAP_FULL;
use super::{ReportView, worker_load};
use crate::datapath::counter_history::CounterSample;
use crate::ipcache::PodLookup;
use crate::process::procfs;

/// The name and description of the drop reason for an interface that exceeds its share of the
/// upcall veth. The upcall veth is the device that queues packets for the userspace workers.
pub(super) const UPCALL_FULL: (&str, &str) = (
    "trunk-full",
    "The interface used up its share of the queue to the workers: it sends faster than they \
     process its packets.",
);

/// The interface name of a row that covers several pods.
pub(super) const SEVERAL: &str = "(several)";

/// The interface name of a row that covers all interfaces.
const ALL: &str = "(all)";

/// The interface name of a row with the denials of host policies.
const HOST: &str = "(host)";

/// Builds the reply to `viaduct drops`.
pub(crate) fn drops(view: &ReportView<'_>, counters: &DropCounters) -> Drops {
    let mut list = datapath_rows(view);
    let all = DropRowInterface::named(ALL);
    list.extend(counters.by_reason.iter().map(|(it, chains)| {
        let packets = chains.values().sum();
        row(&all, DropVerdict::Kernel, it.label(), packets, it.meaning())
    }));
    let pods = PodLookup::new(view.state);
    let denials = sum_over_chains(&counters.denials);
    let denied = PolicyDenials::all(view, &pods, &denials);
    list.extend(denied.iter().map(policy_row));
    Drops { drops: list }
}

/// Sums the counters that differ only in their chain. Requests and replies have separate chains.
fn sum_over_chains(counters: &[DenyCounter]) -> Vec<DenyCounter> {
    let mut sums = BTreeMap::new();
    for it in counters {
        sums.entry((&it.pods, it.ingress, it.audited, &it.rule))
            .and_modify(|sum: &mut DenyCounter| sum.packets += it.packets)
            .or_insert_with(|| it.clone());
    }
    sums.into_values().collect()
}

/// Returns the `viaduct drops` rows for the packets that the workers, the eBPF programs and the
/// kernel have dropped.
fn datapath_rows(view: &ReportView<'_>) -> Vec<DropRow> {
    let router = view.router.lock();
    let pods = PodLookup::new(view.state);
    let mut interfaces = vec![(InterfaceId::UNDERLAY, DropRowInterface::named("underlay"))];
    interfaces.extend(view.agent.interfaces.iter().map(|it| {
        let interface = DropRowInterface {
            name: &it.name,
            pod: pods.by_interface(it).map(ToString::to_string),
        };
        (InterfaceId(it.id), interface)
    }));
    let mut list = Vec::new();
    let present = interfaces.iter();
    let present = present.map(|(id, interface)| (interface, router.interface_totals(*id)));
    let gone = (&DropRowInterface::named("(gone)"), router.retired.totals());
    for (interface, totals) in present.chain([gone]) {
        for (verdict, counts) in [
            (DropVerdict::Dropped, totals.drops),
            (DropVerdict::Punted, totals.punts),
        ] {
            list.extend(counts.into_iter().map(|(reason, packets)| {
                row(
                    interface,
                    verdict,
                    reason.label(),
                    packets,
                    reason.sentence(),
                )
            }));
        }
    }
    for (id, interface) in &interfaces {
        let refused = router.fast_path_totals(*id).refused;
        let (reason, meaning) = UPCALL_FULL;
        list.push(row(interface, DropVerdict::Ebpf, reason, refused, meaning));
        let at_tap = router.memif_status(*id).map_or(0, |it| it.tap_drops);
        let (reason, meaning) = TAP_FULL;
        list.push(row(interface, DropVerdict::Kernel, reason, at_tap, meaning));
        for (reason, packets) in shaping_drops(view, interface.name) {
            let (label, meaning) = (reason.label(), reason.sentence());
            list.push(row(interface, DropVerdict::Kernel, label, packets, meaning));
        }
        for (verdict, reason, packets, meaning) in socket_drops(router.socket_totals(*id)) {
            list.push(row(interface, verdict, reason, packets, meaning));
        }
    }
    let all = DropRowInterface::named(ALL);
    let in_ebpf = bpf_drops(router.programs.outcomes()).into_iter();
    for (reason, packets, meaning) in in_ebpf.chain(dsr_drops(view.dsr_drops)) {
        list.push(row(&all, DropVerdict::Xdp, reason, packets, meaning));
    }
    let (reason, meaning) = CONNTRACK;
    let untracked = conntrack::dropped();
    list.push(row(&all, DropVerdict::Kernel, reason, untracked, meaning));
    list.retain(|it| it.packets > 0);
    list
}

/// Returns the packets that the qdiscs of the named interface have dropped.
pub(super) fn shaping_drops(view: &ReportView<'_>, interface: &str) -> [(DropReason, u64); 2] {
    let drops = view.agent.shaping.drops.get(interface).copied();
    let drops = drops.unwrap_or_default();
    [
        (DropReason::RateFromPod, drops.from_pod),
        (DropReason::RateToPod, drops.to_pod),
    ]
}

/// Returns the current packet, drop and worker counters. Omits policy denials, which are slow to
/// read.
pub(crate) fn counts(view: &ReportView<'_>) -> CounterSample {
    let mut drops = BTreeMap::<String, u64>::new();
    let all = datapath_rows(view);
    for row in all.into_iter().filter(|it| it.verdict.is_datapath_drop()) {
        *drops.entry(row.reason).or_default() += row.packets;
    }
    let work = worker_load::sample(view);
    CounterSample {
        datapaths: datapath_packets(view, &view.router.lock()),
        drops,
        ..work
    }
}

/// Counts each packet where it enters the node: at a pod's interface or at the tunnel. The counters
/// of eBPF verdicts do not serve, because they count a GSO packet as one, and include host traffic.
fn datapath_packets(view: &ReportView<'_>, router: &Router) -> DatapathPackets {
    let at_vxlan_devices = || -> u64 {
        let fallback = view.agent.kernel_fallback.iter();
        let devices = fallback.flat_map(|it| procfs::interface_counters(&it.devices));
        devices.map(|(_, it)| it.received[0]).sum()
    };
    let from_tunnel = router
        .left_to_kernel()
        .map_or_else(at_vxlan_devices, |it| it.0);
    DatapathPackets {
        fast_path: router.fast_path_totals(InterfaceId::UNDERLAY).rx_packets
            + router.pod_fast_path_totals().rx_packets,
        workers: router.workers.totals().iter().map(|it| it.rx_packets).sum(),
        kernel: from_tunnel + router.left_to_kernel_by_pods().0,
    }
}

/// A counter of the packets that a set of network policy rules has denied, together with the pods
/// that share those rules.
pub(super) struct PolicyDenials<'a> {
    pub(super) count: &'a DenyCounter,
    interfaces: Vec<&'a InterfaceStatus>,
    pub(super) pods: Vec<&'a ObjectName>,
    /// The names of the policies that select the pods, separated by commas.
    pub(super) policies: String,
}

impl<'a> PolicyDenials<'a> {
    pub(super) fn all(
        view: &'a ReportView<'_>,
        pods: &'a PodLookup<'_>,
        counts: &'a [DenyCounter],
    ) -> Vec<Self> {
        let refused = counts.iter().map(|count| {
            let interfaces = view.agent.interfaces.iter();
            let is_its = |interface: &&InterfaceStatus| {
                interface.addresses.iter().any(|it| count.pods.contains(it))
            };
            let interfaces: Vec<_> = interfaces.filter(is_its).collect();
            Self {
                count,
                pods: interfaces
                    .iter()
                    .filter_map(|interface| pods.by_interface(interface))
                    .collect(),
                interfaces,
                policies: String::new(),
            }
        });
        let mut refused: Vec<_> = refused.collect();
        if let Some(cluster) = view.state.cluster.as_ref() {
            for (audited, cluster) in [
                (false, cluster.cluster.with_enforced_policies()),
                (true, cluster.cluster.with_audit_policies()),
            ] {
                let of_host = refused.iter_mut().filter(|it| it.count.pods.is_empty());
                for it in of_host.filter(|it| it.count.audited == audited) {
                    let node = &view.config().node.name;
                    it.policies =
                        selecting_host_policies(&cluster, node, it.direction()).join(", ");
                }
                let known = refused.iter_mut();
                let known = known.filter(|it| !it.pods.is_empty() && it.count.audited == audited);
                let known: Vec<_> = known.collect();
                let asked = known.iter().map(|it| (it.pods[0], it.direction()));
                let about = selecting_policies(&cluster, &asked.collect::<Vec<_>>());
                for (refused, about) in known.into_iter().zip(about) {
                    refused.policies = about.join(", ");
                }
            }
        }
        refused
    }

    /// Returns the direction of the denied connections.
    pub(super) const fn direction(&self) -> Direction {
        if self.count.ingress {
            Direction::Ingress
        } else {
            Direction::Egress
        }
    }
}

fn policy_row(denials: &PolicyDenials<'_>) -> DropRow {
    let texts: Vec<String> = denials.pods.iter().map(ToString::to_string).collect();
    let is_host = denials.count.pods.is_empty();
    let whose = match (denials.count.ingress, is_host) {
        (true, false) => "connections to the pod",
        (false, false) => "connections from the pod",
        (true, true) => "connections to the host",
        (false, true) => "connections from the host",
    };
    let interface = DropRowInterface {
        name: match &denials.interfaces[..] {
            [one] => &one.name,
            _ if is_host => HOST,
            _ => SEVERAL,
        },
        pod: (!texts.is_empty()).then(|| texts.join(", ")),
    };
    let about = &denials.policies;
    let (packets, reason) = (denials.count.packets, denials.direction().name());
    let (verdict, meaning) = match (denials.count.audited, &denials.count.rule) {
        (true, None) => (
            DropVerdict::Audit,
            format!(
                "Not dropped: network policies in audit mode ({about}) would deny these {whose}."
            ),
        ),
        (true, Some(rule)) => (
            DropVerdict::Audit,
            format!(
                "Not dropped: {rule} would deny these connections, but policies are in audit mode \
                 ({about})."
            ),
        ),
        (false, None) => (
            DropVerdict::Policy,
            format!("Network policies ({about}) deny these {whose}; see `viaduct policy why`."),
        ),
        (false, Some(rule)) if is_host => (
            DropVerdict::Policy,
            format!("Denied by a host policy: {rule}."),
        ),
        (false, Some(rule)) => (
            DropVerdict::Policy,
            format!("Denied by a ClusterNetworkPolicy: {rule}."),
        ),
    };
    DropRow {
        denied_by: Some(DeniedBy {
            policies: denials.policies.clone(),
            rule: denials.count.rule.clone(),
        }),
        ..row(&interface, verdict, reason, packets, &meaning)
    }
}

/// The interface to which a row of `viaduct drops` is attributed.
struct DropRowInterface<'a> {
    name: &'a str,
    /// The Kubernetes name of the interface's pod.
    pod: Option<String>,
}

impl<'a> DropRowInterface<'a> {
    /// Creates the interface for a row of `viaduct drops`, with the given `name` and no pod.
    const fn named(name: &'a str) -> Self {
        Self { name, pod: None }
    }
}

fn row(
    interface: &DropRowInterface<'_>,
    verdict: DropVerdict,
    reason: &str,
    packets: u64,
    meaning: &str,
) -> DropRow {
    DropRow {
        interface: interface.name.to_owned(),
        pod: interface.pod.clone(),
        verdict,
        reason: reason.to_owned(),
        packets,
        description: meaning.to_owned(),
        denied_by: None,
    }
}

/// Returns one entry for each drop counter of the AF_XDP sockets. An entry holds the verdict on the
/// packets, the drop reason, the packet count and a description.
pub(super) fn socket_drops(
    totals: SocketTotals,
) -> [(DropVerdict, &'static str, u64, &'static str); 4] {
    let SocketTotals {
        rx_dropped,
        rx_ring_full,
        fill_ring_empty,
        invalid_descriptors,
    } = totals;
    [
        (
            DropVerdict::Kernel,
            "rx-dropped",
            rx_dropped,
            "The kernel had no free frame for the packet, or the packet was larger than a frame.",
        ),
        (
            DropVerdict::Kernel,
            "rx-ring-full",
            rx_ring_full,
            "The receive ring was full: the worker had not read the earlier packets yet.",
        ),
        (
            DropVerdict::Cause,
            "fill-ring-empty",
            fill_ring_empty,
            "Times that the kernel found the fill ring empty: a cause of rx-dropped.",
        ),
        (
            DropVerdict::Kernel,
            "invalid-descriptors",
            invalid_descriptors,
            "The kernel rejected an AF_XDP descriptor from the agent: please report it.",
        ),
    ]
}

/// Checks that `named`, if given, is a drop reason that flows and packets can be filtered by.
///
/// # Errors
/// Fails for a reason that only `viaduct drops` counts. Also fails for an unknown reason, and lists
/// the valid ones.
pub(crate) fn check_reason(named: Option<&str>) -> anyhow::Result<()> {
    let workers = DropReason::ALL.iter().map(|it| it.label());
    let fast_path = bpf_drops(BpfVerdictCounts::default()).map(|(name, ..)| name);
    let all: BTreeSet<&str> = workers.chain(fast_path).chain([UPCALL_FULL.0]).collect();
    if let Some(named) = named.filter(|it| !all.contains(it)) {
        if matches!(named, "ingress" | "egress") {
            bail!("--reason: {named:?} counts network policy denials; use --verdict denied");
        }
        let sockets = socket_drops(SocketTotals::default());
        if [CONNTRACK.0, TAP_FULL.0].contains(&named)
            || RuleDrop::from_label(named).is_some()
            || (dsr_drops(DsrDrops::default()).iter()).any(|it| it.0 == named)
            || sockets.iter().any(|(_, name, ..)| *name == named)
        {
            bail!(
                "--reason: the kernel only counts {named:?} drops, so no flow or packet has this \
                 reason; see `viaduct drops`"
            );
        }
        let all: Vec<_> = all.into_iter().collect();
        bail!(
            "--reason: unknown drop reason {named:?}; valid reasons: {}",
            all.join(", ")
        );
    }
    Ok(())
}

/// Returns the description of an eBPF drop reason, or the reason itself if it is unknown.
pub(crate) fn describe_bpf_drop(reason: &str) -> String {
    let all = bpf_drops(BpfVerdictCounts::default());
    let found = all.iter().find(|(name, ..)| *name == reason);
    found.map_or(reason, |(_, _, text)| text).to_owned()
}

/// Returns the reason, count and description of each eBPF drop counter. The counters of packets
/// that were passed to the kernel are left out, because those packets were not dropped.
pub(super) fn bpf_drops(outcomes: BpfVerdictCounts) -> [(&'static str, u64, &'static str); 11] {
    // Destructure exhaustively, so that each new counter must be listed or explicitly ignored.
    let BpfVerdictCounts {
        redirected: _,
        passed: _,
        stale: _,
        closed,
        spoofed,
        unknown_vtep,
        tunnel_from_pod,
        no_kernel_fallback,
        multicast,
        vlan_tagged,
        malformed,
        // The kernel drops these frames and counts them on the interface.
        foreign_mac: _,
        interface_gone,
        unjudged,
        awaits_conntrack,
    } = outcomes;
    [
        (
            "closed",
            closed,
            "No worker was alive, and kernel_fallback.on_exit = \"fail-closed\" disables the kernel \
             fallback.",
        ),
        (
            "spoofed",
            spoofed,
            "A pod's packet to the kernel had a spoofed source MAC or IP address.",
        ),
        (
            "unknown-vtep",
            unknown_vtep,
            "A tunnel packet's inner source address does not belong to the node that sent it.",
        ),
        (
            "tunnel-from-pod",
            tunnel_from_pod,
            "A pod sent a packet to a node's VXLAN port.",
        ),
        (
            "no-slow-path",
            no_kernel_fallback,
            "This network has no kernel fallback, and the packet was not for the workers.",
        ),
        (
            "multicast",
            multicast,
            "A pod sent a multicast or broadcast packet that is not neighbour discovery.",
        ),
        ("vlan-tagged", vlan_tagged, "The frame had a VLAN tag."),
        (
            "port-gone",
            interface_gone,
            "A worker sent the packet to an interface that had just been removed.",
        ),
        (
            "no-policy-rules",
            unjudged,
            "A network policy isolates the pod, but no rule evaluated the packet: Viaduct's \
             nftables table was removed, or its forward chain is bypassed.",
        ),
        (
            "awaits-conntrack",
            awaits_conntrack,
            "A packet needed the kernel, which did not know its new NodePort connection yet. TCP \
             retransmits it.",
        ),
        (
            "malformed",
            malformed,
            "A tunnel packet had neither IPv4 nor IPv6 inside, or an incomplete header.",
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_without_flows_are_explained() {
        for (reason, expected) in [
            ("egress", "--verdict denied"),
            ("conntrack", "only counts"),
            ("no-backend", "only counts"),
            ("rx-ring-full", "only counts"),
            ("misspelt", "unknown drop reason"),
        ] {
            let error = check_reason(Some(reason)).expect_err(reason).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
