//! Socket load balancing: cgroup eBPF programs pick a Service's backend when a local process or
//! container connects.
//!
//! The kernel NATs the packets of all other clients, and of every client while this is unavailable,
//! so no other task waits for it.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fs::File;
use std::future::pending;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::sync::watch;
use tokio::task::{JoinError, spawn_blocking};
use viaduct_config::{BalancingAlgorithm, Config};
use viaduct_fib::Services;
use viaduct_router::{SocketLb, SocketLbOptions, netns_cookie_of};

use super::socket_lb_pods::{PodNamespaces, RedirectScanner, STARTUP_SCAN_INTERVAL};
use crate::orchestrator::StateSnapshot;
use crate::state::checkpoint::NetworkNamespace;
use crate::util::problem_list::ProblemList;

/// The interval between repairs of the BPF maps.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before retrying after the eBPF programs have failed to load.
const RETRY: Duration = Duration::from_secs(30);
/// The network namespace of this process.
const OWN_NETNS: &str = "/proc/self/ns/net";

/// Loads the eBPF programs for socket load balancing and keeps their maps up to date. Clones of the
/// manager share the same programs.
#[derive(Clone)]
pub(crate) struct SocketLbManager {
    programs: Arc<Mutex<SocketLbState>>,
    problems: ProblemList,
}

struct SocketLbState {
    options: SocketLbOptions,
    /// The loaded programs, or the time and error message of the last failed attempt to load them.
    /// The message is an empty string until the first attempt.
    loaded: Result<SocketLb, (Instant, String)>,
    applied: SocketLbDesiredState,
    scanner: RedirectScanner,
    /// The time of the next repair of the maps.
    next_repair: Instant,
}

/// The desired state of socket load balancing: the Services to load-balance, and the network
/// namespaces of the containers that use those Services.
#[derive(Clone, Default, PartialEq, Eq)]
struct SocketLbDesiredState {
    services: Arc<Services>,
    namespaces: BTreeSet<NetworkNamespace>,
    /// The entries of `namespaces` that use packet NAT instead of socket load balancing. Maps each
    /// netns cookie to the reason for the exclusion.
    exclusions: BTreeMap<u64, &'static str>,
}

/// The pods to which socket load balancing applies.
pub(crate) struct SocketLbCoverage {
    /// Whether the eBPF programs for socket load balancing are loaded.
    pub(crate) loaded: bool,
    /// The pods that use packet NAT instead of socket load balancing. Maps each pod's netns cookie
    /// to the reason for the exclusion.
    pub(crate) exclusions: BTreeMap<u64, &'static str>,
}

impl SocketLbManager {
    /// Creates the manager without loading anything. A previous agent's programs keep running.
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            programs: Arc::new(Mutex::new(SocketLbState {
                options: SocketLbOptions {
                    least_connections: config.balancing == BalancingAlgorithm::LeastConnections,
                    ..SocketLbOptions::new(config.runtime.pin_directory(&config.node.name))
                },
                loaded: Err((Instant::now(), String::new())),
                applied: SocketLbDesiredState::default(),
                scanner: RedirectScanner::default(),
                next_repair: Instant::now(),
            })),
            problems: ProblemList::default(),
        }
    }

    /// Returns the current socket load balancing problems for the status report.
    pub(crate) fn problems(&self) -> Vec<String> {
        self.problems.get()
    }

    /// Returns the pods to which socket load balancing currently applies.
    pub(crate) fn coverage(&self) -> SocketLbCoverage {
        let programs = lock(&self.programs);
        SocketLbCoverage {
            loaded: programs.loaded.is_ok(),
            exclusions: programs.applied.exclusions.clone(),
        }
    }

    /// Keeps the eBPF programs for socket load balancing in sync with the desired state. If socket
    /// load balancing is disabled, this method only removes the programs that a previous agent left
    /// behind.
    pub(crate) async fn run(&self, mut states: watch::Receiver<StateSnapshot>) -> Infallible {
        if !states.borrow().desired.config().services_at_connect {
            if let Err(error) = self.remove() {
                tracing::error!(
                    "cannot remove socket load balancing, so sockets may connect to stale \
                     backends: {error}"
                );
            }
            return pending().await;
        }
        loop {
            let state = states.borrow_and_update().clone();
            let programs = Arc::clone(&self.programs);
            let step = spawn_blocking(move || lock(&programs).step(&state));
            let failed = |error: JoinError| (vec![error.to_string()], REPAIR_INTERVAL);
            let (problems, pause) = step.await.unwrap_or_else(failed);
            self.problems.set(problems);
            tokio::select! {
                Ok(()) = states.changed() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Detaches the eBPF programs for socket load balancing, and removes their pins from bpffs.
    pub(crate) fn remove(&self) -> io::Result<()> {
        // Taking the lock waits for any sync in progress.
        SocketLb::remove(&lock(&self.programs).options.pins)
    }
}

fn lock(programs: &Mutex<SocketLbState>) -> MutexGuard<'_, SocketLbState> {
    programs.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SocketLbState {
    /// Updates socket load balancing to match the snapshot `state`. Returns the problems that
    /// remain, and the time until this method should be called again.
    fn step(&mut self, state: &StateSnapshot) -> (Vec<String>, Duration) {
        let pods = PodNamespaces::from_snapshot(state);
        let wanted = SocketLbDesiredState {
            services: state.services.clone().unwrap_or_default(),
            namespaces: pods.namespaces().cloned().collect(),
            exclusions: self.scanner.exclusions(&pods),
        };
        let mut problems = self.sync(wanted);
        problems.extend(pods.problems);
        if self.scanner.has_starting_pods() {
            (problems, STARTUP_SCAN_INTERVAL)
        } else {
            (problems, REPAIR_INTERVAL)
        }
    }

    /// Loads the eBPF programs if necessary, and updates and repairs their maps. Returns a message
    /// for each problem that remains afterwards.
    fn sync(&mut self, wanted: SocketLbDesiredState) -> Vec<String> {
        match &mut self.loaded {
            Ok(sockets) => {
                // Services may change far more often than the maps need repair.
                let now = Instant::now();
                let mut repaired = 0;
                if now >= self.next_repair {
                    repaired = sockets.repair();
                    self.next_repair = now + REPAIR_INTERVAL;
                }
                if repaired > 0 {
                    tracing::warn!(
                        entries = repaired,
                        "repaired the Service BPF maps, which another process had changed"
                    );
                }
                if let Err(error) = self.applied.apply(sockets, wanted) {
                    return vec![format!("{error:#}")];
                }
                sockets.problems()
            }
            Err((tried, why)) if !why.is_empty() && tried.elapsed() < RETRY => vec![why.clone()],
            Err(_) => {
                let started = self.start(wanted);
                let Err(error) = started else {
                    return Vec::new();
                };
                let why = format!(
                    "Services use per-packet NAT, because socket load balancing is unavailable: \
                     {error:#}"
                );
                self.loaded = Err((Instant::now(), why.clone()));
                vec![why]
            }
        }
    }

    /// Loads the programs, populates their maps, and only then attaches them.
    fn start(&mut self, wanted: SocketLbDesiredState) -> anyhow::Result<()> {
        let mut sockets = SocketLb::load(&self.options)?;
        enable_namespaces(&mut sockets, &wanted)?;
        self.applied = SocketLbDesiredState {
            services: Arc::default(),
            ..wanted.clone()
        };
        self.applied.apply(&mut sockets, wanted)?;
        sockets.attach()?;
        self.loaded = Ok(sockets);
        Ok(())
    }
}

impl SocketLbDesiredState {
    fn apply(&mut self, sockets: &mut SocketLb, wanted: Self) -> anyhow::Result<()> {
        if wanted.namespaces != self.namespaces || wanted.exclusions != self.exclusions {
            enable_namespaces(sockets, &wanted)?;
            self.namespaces = wanted.namespaces;
            self.exclusions = wanted.exclusions;
        }
        if !Arc::ptr_eq(&wanted.services, &self.services) {
            let changes = sockets.set(&wanted.services);
            self.services = wanted.services;
            if changes.stale {
                close_stale(sockets, &self.namespaces);
            }
        }
        Ok(())
    }
}

/// Enables socket load balancing in the host's network namespace, and in the network namespace of
/// each container that `wanted` does not exclude.
fn enable_namespaces(sockets: &mut SocketLb, wanted: &SocketLbDesiredState) -> anyhow::Result<()> {
    let own = File::open(OWN_NETNS).and_then(netns_cookie_of);
    let own = own.context("this node's network namespace has no cookie (requires Linux 5.14)")?;
    let containers = wanted.namespaces.iter().map(|it| it.cookie);
    let containers = containers.filter(|it| !wanted.exclusions.contains_key(it));
    Ok(sockets.set_namespaces(containers.chain([own]))?)
}

/// Aborts each UDP socket whose Service backend has been removed since the eBPF programs connected
/// the socket to that backend. The abort lets the socket's process notice that the backend is gone.
fn close_stale(sockets: &SocketLb, containers: &BTreeSet<NetworkNamespace>) {
    let paths = containers.iter().filter_map(|it| it.path.as_deref());
    for path in paths.chain([Path::new(OWN_NETNS)]) {
        let closed = File::open(path).and_then(|it| sockets.close_stale(it.as_fd()));
        match closed {
            Ok(0) => {}
            Ok(closed) => tracing::debug!(closed, "closed UDP sockets whose backend was removed"),
            // The container is exiting, or its namespace is not visible to the agent.
            Err(error) => tracing::debug!("{}: {error}", path.display()),
        }
    }
}
