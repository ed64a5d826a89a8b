//! Direct server return (DSR): tunnels external clients' packets to a node with a backend, which
//! replies to the client directly.
//!
//! While DSR is unavailable, the kernel NATs these packets on this node, so no other task waits for
//! it.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use viaduct_agent::{
    AgentStatus, NarrowPaths, NetworkOptions, RouteOptions, StatusHandle, overlay_mtu,
};
use viaduct_config::{Config, ForwardingMode};
use viaduct_encap::{MacAddr, Tunnel, TunnelParams};
use viaduct_fib::{DSR_MAC, DSR_VNI, Services};
use viaduct_router::{BackendNodes, DsrBalancer, DsrOptions};

use crate::datapath::options::network_options;
use crate::orchestrator::StateSnapshot;
use crate::util::problem_list::ProblemList;

/// The interval between checks of the BPF maps and the underlay.
const RESYNC_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before retrying after the eBPF program has failed to load.
const RETRY: Duration = Duration::from_secs(30);
/// The TTL or hop limit of the tunnelled packets.
const HOP_LIMIT: u8 = 64;

/// Loads the eBPF program for direct server return (DSR) and keeps its maps up to date. Clones of
/// the manager share the same program.
#[derive(Clone)]
pub(crate) struct DsrManager {
    pins: PathBuf,
    program: Arc<Mutex<DsrProgramState>>,
    problems: ProblemList,
}

/// The loaded DSR program, or the time and error message of the last failed attempt to load it. The
/// message is an empty string until the first attempt.
type DsrProgramState = Result<DsrBalancer, (Instant, String)>;

/// The desired options and map contents of the DSR program.
struct DsrDesiredState {
    services: Arc<Services>,
    nodes: Arc<BackendNodes>,
    options: DsrOptions,
}

impl DsrManager {
    /// Creates the manager without loading anything. A previous agent's program keeps running.
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            pins: config.runtime.pin_directory(&config.node.name),
            program: Arc::new(Mutex::new(Err((Instant::now(), String::new())))),
            problems: ProblemList::default(),
        }
    }

    /// Returns the current problems with direct server return (DSR), for the status report.
    pub(crate) fn problems(&self) -> Vec<String> {
        self.problems.get()
    }

    /// Keeps the eBPF program for direct server return (DSR) in sync with the desired state. If DSR
    /// is disabled, this method only removes the program that a previous agent left behind.
    pub(crate) async fn run(
        &self,
        mut states: watch::Receiver<StateSnapshot>,
        agent: StatusHandle,
    ) -> Infallible {
        if states.borrow().desired.config().forwarding != ForwardingMode::Dsr {
            if let Err(error) = self.remove() {
                tracing::error!(
                    "cannot remove the old DSR program, which may forward to stale backends: \
                     {error}"
                );
            }
            return pending().await;
        }
        let mut nodes = DsrTunnelCache::default();
        loop {
            let state = states.borrow_and_update().clone();
            let wanted = nodes.desired_state(&state, &agent.get(), self.pins.clone());
            let problems = match wanted {
                Ok(wanted) => {
                    let program = Arc::clone(&self.program);
                    let step = spawn_blocking(move || sync_program(&mut lock(&program), &wanted));
                    step.await.unwrap_or_else(|error| vec![error.to_string()])
                }
                Err(error) => vec![format!("{error:#}")],
            };
            self.problems.set(problems);
            tokio::select! {
                Ok(()) = states.changed() => {}
                () = tokio::time::sleep(RESYNC_INTERVAL) => {}
            }
        }
    }

    /// Detaches the DSR program and removes its pins.
    pub(crate) fn remove(&self) -> io::Result<()> {
        // Wait for any sync in progress.
        let _program = lock(&self.program);
        DsrBalancer::remove(&self.pins)
    }
}

fn lock(program: &Mutex<DsrProgramState>) -> MutexGuard<'_, DsrProgramState> {
    program.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Loads the DSR eBPF program if necessary, and updates and repairs its maps. Returns a message for
/// each problem that remains afterwards.
fn sync_program(program: &mut DsrProgramState, wanted: &DsrDesiredState) -> Vec<String> {
    if let Ok(loaded) = program
        && *loaded.options() == wanted.options
    {
        let repaired = loaded.repair();
        if repaired > 0 {
            tracing::warn!(
                entries = repaired,
                "repaired the DSR BPF maps, which another process had changed"
            );
        }
        loaded.set(&wanted.services, &wanted.nodes);
        return loaded.problems();
    }
    if let Err((tried, why)) = program
        && !why.is_empty()
        && tried.elapsed() < RETRY
    {
        return vec![why.clone()];
    }
    // Populate the maps before attaching the program.
    let started = DsrBalancer::load(wanted.options.clone()).and_then(|mut loaded| {
        loaded.set(&wanted.services, &wanted.nodes);
        loaded.attach()?;
        Ok(loaded)
    });
    *program = started.map_err(|error| {
        let why = format!(
            "cannot start DSR, so this node NATs external traffic and backends on other nodes do \
             not see the client IP: {error}"
        );
        (Instant::now(), why)
    });
    let why = program.as_ref().err().map(|(_, why)| why.clone());
    why.into_iter().collect()
}

/// A cache of the tunnels to other nodes. The cache is valid until the routes, the underlay
/// addresses or the MTUs change.
#[derive(Default)]
struct DsrTunnelCache {
    inputs: (Vec<RouteOptions>, Vec<IpAddr>, u16, NarrowPaths),
    nodes: Arc<BackendNodes>,
}

impl DsrTunnelCache {
    fn desired_state(
        &mut self,
        state: &StateSnapshot,
        agent: &AgentStatus,
        pins: PathBuf,
    ) -> anyhow::Result<DsrDesiredState> {
        let networks = network_options(state.desired.config());
        let network = networks.first().context("no network is configured")?;
        let underlay = agent.underlay.context("the underlay cannot be used")?;
        anyhow::ensure!(
            underlay.is_ethernet,
            "DSR needs an Ethernet underlay, so this node NATs external traffic"
        );
        let mtu = u16::try_from(underlay.mtu).unwrap_or(u16::MAX);
        let own = &agent.underlay_addresses;
        let routes = &state.merged.wanted.routes;
        let (known, paths) = (&self.inputs, &agent.narrow_paths);
        if (&known.0, &known.1, known.2, &known.3) != (routes, own, mtu, paths) {
            self.inputs = (routes.clone(), own.clone(), mtu, Arc::clone(paths));
            self.nodes = Arc::new(backend_nodes(network, &self.inputs));
        }
        Ok(DsrDesiredState {
            services: state.services.clone().unwrap_or_default(),
            nodes: Arc::clone(&self.nodes),
            options: DsrOptions {
                pins,
                underlay: agent.underlay_interface.clone(),
                index: underlay.index,
                tunnel_port: network.udp_port,
            },
        })
    }
}

fn backend_nodes(
    network: &NetworkOptions,
    (routes, own, mtu, paths): &(Vec<RouteOptions>, Vec<IpAddr>, u16, NarrowPaths),
) -> BackendNodes {
    let mut nodes = BackendNodes::default();
    for route in routes.iter().filter(|route| route.network == 0) {
        let like = |it: &&IpAddr| it.is_ipv4() == route.vtep.is_ipv4();
        let Some(source) = own.iter().find(like) else {
            continue;
        };
        let headers = mtu - overlay_mtu((*mtu).into(), *source);
        let tunnel = Tunnel::new(&TunnelParams {
            // The kernel fills in the outer MACs.
            outer_source_mac: MacAddr([0; 6]),
            outer_destination_mac: MacAddr([0; 6]),
            source: *source,
            destination: route.vtep,
            udp_port: network.udp_port,
            udp_checksum6: false,
            vni: DSR_VNI,
            // The inner source must differ from the receiving device's MAC, or the kernel assumes a
            // loop.
            inner_source_mac: network.vtep_macs.for_underlay(route.vtep),
            inner_destination_mac: DSR_MAC,
            hop_limit: HOP_LIMIT,
            dscp: network.dscp,
            mtu: paths.get(&route.vtep).map_or(*mtu, |it| it + headers),
        });
        let hosts = route.ips().in_cluster().map(ipnet::IpNet::from);
        nodes.add(
            route.vtep,
            tunnel,
            route.prefixes.iter().copied().chain(hosts),
        );
    }
    nodes
}
