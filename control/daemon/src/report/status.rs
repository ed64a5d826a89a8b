//! Builds the reply to `viaduct status`: readiness, problems and counters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use viaduct_api::problem::Problem;
use viaduct_api::status::{
    AfXdp, BpfVerdicts, KernelFallback, Network, PodPrefix, RecentTraffic, ServiceCounts, Status,
    Underlay, Worker, WorkerState,
};
use viaduct_fib::InterfaceId;
use viaduct_model::NotEnforced;
use viaduct_process::version;
use viaduct_reconciler::{AgentStatus, FallbackStatus, InterfaceState, RouteState};
use viaduct_router::{BpfVerdictCounts, Router, WorkerLiveness};

use super::drops::counts;
use super::features::features;
use super::interfaces::device;
use super::problems::problems;
use super::routes::count_native;
use super::{ReportView, nodes};
use crate::cni::prefix_usage;
use crate::datapath::counter_history::CounterSample;
use crate::process::procfs::worker_stats;

pub(crate) fn status(view: &ReportView<'_>) -> Status {
    let problems = problems(view);
    let sample = counts(view);
    let datapaths = sample.datapaths;
    let recent = view.recent.delta(Instant::now(), sample);
    let (known_peers, unhealthy_peers) = nodes::counts(view);
    let native_routes = count_native(view);
    let router = view.router.lock();
    let agent = &view.agent;
    let config = view.config();
    let enforced = view.state.cluster.as_ref().filter(|_| config.policies);
    let pods = agent.interfaces.iter();
    let isolated =
        pods.filter(|interface| matches!(interface.state, InterfaceState::Kernel { .. }));
    let mut status = Status {
        node: config.node.name.clone(),
        configuration: config.file.display().to_string(),
        version: version::VERSION.to_owned(),
        commit: version::commit().map(str::to_owned),
        ready: !problems.iter().any(|problem| problem.not_ready),
        problems: problems.into_iter().map(Problem::from).collect(),
        features: features(config),
        underlay: Underlay {
            interface: config.underlay.interface.clone(),
            problem: agent.underlay_problem.clone(),
            addresses: agent.underlay_addresses.clone(),
            device: router.attached(InterfaceId::UNDERLAY).map(device),
        },
        af_xdp: af_xdp(view, &router),
        networks: networks(view),
        workers: workers(&router, recent.as_ref()),
        ebpf: bpf_verdicts(router.programs.outcomes()),
        fast_path_packets: datapaths.fast_path,
        datapaths,
        recent: recent.map(|(time, counts)| RecentTraffic {
            seconds: time.as_secs(),
            fast_path: counts.datapaths.fast_path,
            workers: counts.datapaths.workers,
            kernel: counts.datapaths.kernel,
            drops: counts.drops,
        }),
        epoch: agent.epoch,
        pods: agent.interfaces.len(),
        isolated: isolated.count(),
        routes: agent.routes.len(),
        native_routes,
        peers: peers(agent),
        known_peers,
        unhealthy_peers,
        services: services(view),
        policies: enforced.map(|it| it.cluster.policy_count()),
        policies_not_enforced: enforced.is_none().then(|| NotEnforced::turned_off().cause),
        pod_mtu: pod_mtu(agent),
        rejected: view.state.merged.rejected_count(),
        kernel_fallback: agent.kernel_fallback.as_ref().map(kernel_fallback),
        encryption: view.encryption.as_ref().map(|it| it.summary.clone()),
        dns: None,
        bgp: None,
        load_balancer: None,
        egress: None,
    };
    for feature in &view.features {
        feature.describe(config, &mut status);
    }
    status
}

fn af_xdp(view: &ReportView<'_>, router: &Router) -> Option<AfXdp> {
    let pods = view.agent.interfaces.iter();
    let pods = pods.filter_map(|it| router.attached(InterfaceId(it.id)));
    let pods: Vec<_> = pods.filter(|it| it.has_sockets()).collect();
    (view.config().af_xdp.enabled || !pods.is_empty()).then(|| AfXdp {
        pods: pods.len(),
        reason: pods.first().and_then(|it| it.reason.clone()),
        cpus: pinned_cpus(),
    })
}

/// Returns each worker's CPU according to the kernel, or none unless all workers are pinned.
fn pinned_cpus() -> Vec<usize> {
    let threads = worker_stats().into_values();
    let cpus: Option<_> = threads.map(|it| it.pinned_cpu).collect();
    cpus.unwrap_or_default()
}

fn networks(view: &ReportView<'_>) -> Vec<Network> {
    let networks = view.config().networks.iter().enumerate();
    let networks = networks.map(|(index, network)| {
        let usage = prefix_usage(view.state, index).into_iter();
        let prefixes = usage.map(|it| PodPrefix {
            prefix: it.prefix.to_string(),
            addresses: it.addresses,
            free: it.free,
            cooling_down: it.cooling_down,
        });
        Network {
            name: network.name.clone(),
            vni: network.vni,
            port: network.port,
            vtep_mac: network.vtep_mac.to_string(),
            vtep_mac6: network.vtep_mac6.to_string(),
            pod_prefixes: prefixes.collect(),
        }
    });
    networks.collect()
}

/// Returns each worker's health and counters. `recent` holds the duration of a recent sampling
/// interval, and the amount by which the counters increased during that interval.
fn workers(router: &Router, recent: Option<&(Duration, CounterSample)>) -> Vec<Worker> {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let threads = worker_stats();
    let workers = router
        .workers
        .totals()
        .into_iter()
        .zip(router.workers.health());
    let workers = workers.enumerate().map(|(index, (totals, health))| {
        let thread = threads.get(&index);
        let work = recent.and_then(|(time, counts)| Some((*time, counts.work.get(index)?)));
        Worker {
            worker: index,
            state: match health.state {
                WorkerLiveness::Alive => WorkerState::Alive,
                WorkerLiveness::Unresponsive => WorkerState::Unresponsive,
                WorkerLiveness::Exited => WorkerState::Exited,
            },
            heartbeat_age_ms: health.heartbeat_age.map(millis),
            panic: health.panic,
            cpu_ms: thread.map(|it| millis(it.stat.cpu)),
            cpu: thread.map(|it| it.stat.last_cpu),
            load: work.map(|(time, work)| (millis(work.cpu) * 100).div_ceil(millis(time).max(1))),
            packets_per_iteration: work
                .map(|(_, work)| work.packets.div_ceil(work.iterations.max(1))),
            iterations: totals.turns,
            sleeps: totals.waits,
            rx_packets: totals.rx_packets,
            tx_packets: totals.tx_packets,
            handed_over: totals.handed_over,
            taken_over: totals.taken_over,
            frames: totals.frames,
            free_frames: totals.free_frames,
            ring_frames: totals.ring_frames,
            checksums_finished: totals.checksums_finished,
            cache_misses: totals.staged,
            short_fills: totals.short_fills,
            stalls: totals.stalls,
            overflows: totals.overflows,
            icmp_errors: totals.icmp_errors,
            icmp_errors_suppressed: totals.icmp_errors_suppressed,
        }
    });
    workers.collect()
}

const fn bpf_verdicts(counts: BpfVerdictCounts) -> BpfVerdicts {
    BpfVerdicts {
        redirected: counts.redirected,
        passed: counts.passed,
        stale: counts.stale,
        fail_closed: counts.closed,
        spoofed: counts.spoofed,
        unknown_vtep: counts.unknown_vtep,
        tunnel_from_pod: counts.tunnel_from_pod,
        no_kernel_fallback: counts.no_kernel_fallback,
        multicast: counts.multicast,
        vlan_tagged: counts.vlan_tagged,
        malformed: counts.malformed,
        foreign_mac: counts.foreign_mac,
        port_gone: counts.interface_gone,
        no_policy_rules: counts.unjudged,
        awaits_conntrack: counts.awaits_conntrack,
    }
}

fn kernel_fallback(status: &FallbackStatus) -> KernelFallback {
    KernelFallback {
        device: status.device.clone(),
        adopted: status.adopted,
        problems: status.problems.clone(),
        notes: status.notes.clone(),
        added: status.added,
    }
}

/// Returns two counts: the number of Services that this node load-balances, and the number of those
/// Services that have a port without endpoints.
fn services(view: &ReportView<'_>) -> Option<ServiceCounts> {
    let services = view.state.services.as_ref()?;
    // Take the maximum, because some of a port's frontends use only local backends.
    let mut interfaces = BTreeMap::<&str, usize>::new();
    for service in services.values() {
        let most = interfaces.entry(&service.name).or_default();
        *most = (*most).max(service.backends.len());
    }
    let mut lacks_endpoints = BTreeMap::<&str, bool>::new();
    for (port, backends) in interfaces {
        let name = port.split(':').next().unwrap_or(port);
        *lacks_endpoints.entry(name).or_default() |= backends == 0;
    }
    Some(ServiceCounts {
        count: lacks_endpoints.len(),
        without_endpoints: lacks_endpoints.values().filter(|it| **it).count(),
    })
}

/// Counts the VTEPs that have a resolved route.
fn peers(agent: &AgentStatus) -> usize {
    let routes = agent.routes.iter();
    let routes = routes.filter(|it| matches!(it.state, RouteState::Resolved { .. }));
    routes.map(|it| it.vtep).collect::<BTreeSet<_>>().len()
}

/// Returns the smallest pod MTU of all resolved routes, or `None` if there are none.
fn pod_mtu(agent: &AgentStatus) -> Option<u16> {
    let mtus = agent.routes.iter().filter_map(|route| match route.state {
        RouteState::Resolved { pod_mtu, .. } => Some(pod_mtu),
        RouteState::Unresolved { .. } => None,
    });
    mtus.min()
}
