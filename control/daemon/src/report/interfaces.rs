//! Builds the reply to `viaduct interfaces`: each interface's state and traffic counters.

use std::collections::HashMap;

use viaduct_api::interfaces::{
    Device, FastPathTraffic, Hook, Interface, InterfaceState, Interfaces, SocketCounters,
    TrafficCounters, XdpMode,
};
use viaduct_fib::InterfaceId;
use viaduct_reconciler::{InterfaceState as AgentPortState, InterfaceStatus};
use viaduct_router::{
    AttachedInterface, DropReason, FastPathCounters, InterfaceTotals, Router, WorkerHealth,
    XdpMode as RouterXdpMode,
};

use super::{ReportView, datapath_health, memif};
use crate::ipcache::PodLookup;
use crate::process::procfs::{self, NetDevCounters};

pub(super) fn device(attached: &AttachedInterface) -> Device {
    let mode = attached.attachment.xdp_mode();
    Device {
        interface: attached.interface.clone(),
        ifindex: attached.ifindex,
        hook: mode.map_or(Hook::Tc, |_| Hook::Xdp),
        xdp: mode.map(|mode| match mode {
            RouterXdpMode::Native => XdpMode::Native,
            RouterXdpMode::Generic => XdpMode::Generic,
        }),
        zero_copy: attached.zero_copy,
        queues: attached.queues,
        reason: attached.reason.clone(),
    }
}

/// Builds a pod's row for `viaduct interfaces`, filling in only the fields that the control plane knows.
fn pod_interface(status: &InterfaceStatus) -> Interface {
    let (state, reason, fix) = match status.state.clone() {
        AgentPortState::Up => (InterfaceState::Up, None, None),
        AgentPortState::Kernel { reason } => (InterfaceState::Kernel, Some(reason), None),
        AgentPortState::Down { reason, mend: fix } => {
            (InterfaceState::Down, Some(reason), Some(fix))
        }
    };
    Interface {
        id: Some(status.id),
        name: status.name.clone(),
        interface: Some(status.interface.clone()),
        renamed_from: status.renamed_from.clone(),
        state,
        reason,
        fix,
        network: Some(status.network.clone()),
        addresses: Some(status.addresses.clone()),
        mac: status.mac.as_ref().map(ToString::to_string),
        attached_index: status.attached_index,
        ..Interface::default()
    }
}

/// Completes `interface`, which is the `viaduct interfaces` row for the interface `id`. Adds the
/// datapath's health, the eBPF attachment and the traffic counters.
fn with_datapath(
    router: &Router,
    health: &[WorkerHealth],
    id: InterfaceId,
    mut interface: Interface,
) -> Interface {
    // A fully configured interface is still down if one of its workers is unresponsive.
    if interface.state == InterfaceState::Up
        && let Some(problem) = datapath_health::interface_problem(router, health, id)
    {
        interface.state = InterfaceState::Down;
        interface.reason = Some(problem);
    }
    let fast_path = router.fast_path_totals(id);
    let sockets = router.socket_totals(id);
    let at_tap = interface.memif.as_ref().map_or(0, |it| it.tap_drops);
    Interface {
        kernel_drops: Some(sockets.rx_dropped + sockets.rx_ring_full + fast_path.refused + at_tap),
        sockets: Some(SocketCounters {
            rx_dropped: sockets.rx_dropped,
            rx_ring_full: sockets.rx_ring_full,
            fill_ring_empty: sockets.fill_ring_empty,
            invalid_descriptors: sockets.invalid_descriptors,
        }),
        device: router.attached(id).map(device),
        ..with_counters(interface, router.interface_totals(id), fast_path)
    }
}

/// Adds the traffic counters of the userspace workers and of the eBPF fast path to `interface`,
/// which is a row of `viaduct interfaces`.
fn with_counters(
    interface: Interface,
    totals: InterfaceTotals,
    fast_path: FastPathCounters,
) -> Interface {
    let InterfaceTotals {
        rx_packets,
        rx_bytes,
        tx_packets,
        tx_bytes,
        originated,
        receive_frames,
        punts,
        drops,
    } = totals;
    let sum = |of: &[(DropReason, u64)]| of.iter().map(|(_, n)| n).sum::<u64>();
    Interface {
        workers: TrafficCounters {
            rx_packets,
            rx_bytes,
            tx_packets,
            tx_bytes,
        },
        fast_path: FastPathTraffic {
            forwarded: TrafficCounters {
                rx_packets: fast_path.rx_packets,
                rx_bytes: fast_path.rx_bytes,
                tx_packets: fast_path.tx_packets,
                tx_bytes: fast_path.tx_bytes,
            },
            over_quota: fast_path.refused,
        },
        originated,
        receive_frames,
        punts: sum(&punts),
        drops: sum(&drops),
        ..interface
    }
}

const fn add([packets, bytes]: [u64; 2], more: [u64; 2]) -> [u64; 2] {
    [packets + more[0], bytes + more[1]]
}

/// Sums the counters of the workers and the fast path.
const fn without_kernel(workers: &InterfaceTotals, fast_path: FastPathCounters) -> NetDevCounters {
    NetDevCounters {
        received: [
            workers.rx_packets + fast_path.rx_packets,
            workers.rx_bytes + fast_path.rx_bytes,
        ],
        sent: [
            workers.tx_packets + fast_path.tx_packets,
            workers.tx_bytes + fast_path.tx_bytes,
        ],
    }
}

/// Returns the total tunnel traffic of all datapaths. The traffic that the kernel forwards is read
/// from the counters of the VXLAN `devices`.
fn underlay_total(router: &Router, devices: &[(&str, NetDevCounters)]) -> NetDevCounters {
    let id = InterfaceId::UNDERLAY;
    let mut total = without_kernel(&router.interface_totals(id), router.fast_path_totals(id));
    let mut received = [0, 0];
    for (_, device) in devices {
        received = add(received, device.received);
        total.sent = add(total.sent, device.sent);
    }
    // The fast path takes GRO packets from these devices too, and counts those that it leaves.
    let received = router.left_to_kernel().map_or(received, Into::into);
    total.received = add(total.received, received);
    total
}

/// Returns a pod's total traffic on all datapaths. The packets that the kernel forwards appear only
/// in the counters of the pod's `veth`.
fn pod_total(router: &Router, id: InterfaceId, veth: Option<&NetDevCounters>) -> NetDevCounters {
    let own = without_kernel(&router.interface_totals(id), router.fast_path_totals(id));
    let Some(veth) = veth else { return own };
    let (mut received, mut sent) = (veth.received, add(veth.sent, router.bypassed_veth(id)));
    // Most memif packets bypass the veth. Both counts are then lower bounds.
    if router.memif_status(id).is_some() {
        received = [0, 1].map(|n| received[n].max(own.received[n]));
        sent = [0, 1].map(|n| sent[n].max(own.sent[n]));
    }
    NetDevCounters { received, sent }
}

const fn traffic(NetDevCounters { received, sent }: NetDevCounters) -> TrafficCounters {
    TrafficCounters {
        rx_packets: received[0],
        rx_bytes: received[1],
        tx_packets: sent[0],
        tx_bytes: sent[1],
    }
}

pub(crate) fn interfaces(view: &ReportView<'_>) -> Interfaces {
    let fallback = view.agent.kernel_fallback.as_ref();
    let devices = fallback.map_or_else(Vec::new, |it| procfs::interface_counters(&it.devices));
    let veths = view.agent.interfaces.iter().map(|it| it.interface.clone());
    let veths: Vec<_> = veths.collect();
    let veths: HashMap<_, _> = procfs::interface_counters(&veths).into_iter().collect();
    let memifs = memif::interfaces(view).into_iter();
    let mut memifs: HashMap<_, _> = memifs.map(|it| (it.interface.id, it.status)).collect();
    let router = view.router.lock();
    let problem = &view.agent.underlay_problem;
    let underlay = Interface {
        id: Some(Interface::UNDERLAY_ID),
        name: "underlay".to_owned(),
        interface: Some(view.config().underlay.interface.clone()),
        state: match problem {
            None => InterfaceState::Up,
            Some(_) => InterfaceState::Down,
        },
        reason: problem.clone(),
        fix: view.agent.underlay_mend.clone(),
        total: traffic(underlay_total(&router, &devices)),
        ..Interface::default()
    };
    let health = router.workers.health();
    let mut interfaces = vec![with_datapath(
        &router,
        &health,
        InterfaceId::UNDERLAY,
        underlay,
    )];
    let pods = PodLookup::new(view.state);
    for it in &view.agent.interfaces {
        let pod = pods.by_interface(it);
        let (id, veth) = (InterfaceId(it.id), veths.get(it.interface.as_str()));
        let endpoint = Interface {
            memif: memifs.remove(&it.id),
            pod: pod.map(ToString::to_string),
            labels: pod.and_then(|pod| pods.labels(pod)).cloned(),
            total: traffic(pod_total(&router, id, veth)),
            ..pod_interface(it)
        };
        interfaces.push(with_datapath(&router, &health, id, endpoint));
    }
    // One row sums all removed interfaces, so that the totals still cover every packet.
    let retired = router.retired.totals();
    let fast_path = router.retired.fast_path_totals();
    if retired != InterfaceTotals::default() || fast_path != FastPathCounters::default() {
        let gone = Interface {
            name: "(gone)".to_owned(),
            state: InterfaceState::Gone,
            total: traffic(without_kernel(&retired, fast_path)),
            ..Interface::default()
        };
        interfaces.push(with_counters(gone, retired, fast_path));
    }
    Interfaces { interfaces }
}

#[cfg(test)]
mod tests {
    use viaduct_encap::MacAddr;

    use super::*;

    #[test]
    fn pod_state_serializes_to_flat_json() {
        let status = InterfaceStatus {
            id: 1,
            name: "a".into(),
            interface: "pod-a".into(),
            renamed_from: None,
            network: "default".into(),
            addresses: vec!["10.42.1.10".parse().unwrap()],
            granted_sources: Vec::new(),
            mac: Some(MacAddr([2, 0, 0, 0, 0, 1])),
            state: AgentPortState::Down {
                reason: "gone".into(),
                mend: "wait".into(),
            },
            attached_index: None,
        };
        let json = serde_json::to_value(pod_interface(&status)).unwrap();
        assert_eq!(json["state"], "down");
        assert_eq!(json["reason"], "gone");
        assert_eq!(json["fix"], "wait");
        assert_eq!(json["mac"], "02:00:00:00:00:01");
    }
}
