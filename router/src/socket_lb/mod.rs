//! Socket load balancing: Service addresses are translated at the socket, so packets need no NAT.
//!
//! Programs on the root cgroup see every connect(2) on the machine. In registered network
//! namespaces they replace a TCP Service's address with a backend's, while the process still sees
//! the Service address. Kernel NAT handles the frontends that are not in the maps.

mod cgroup;
mod groups;
mod links;
mod redirects;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use viaduct_ir::{Frontend, Services};

use self::groups::BackendGroup;
pub use self::redirects::find_redirect_rules;
use crate::backend_groups::BackendGroupRegistry;
use crate::bpf::SocketPrograms;
use crate::error::RouterError;
pub use crate::netns::netns_cookie_of;
use crate::pins::{remove_empty_dirs, remove_unused_maps, socket_pins};

/// The interval at which the connection counters of removed backends are deleted.
const COUNTER_GC_INTERVAL: Duration = Duration::from_secs(600);

/// The pin directory, map sizes and balancing mode for socket load balancing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SocketLbOptions {
    /// This node's directory in bpffs. It is created if missing.
    pub pins: PathBuf,
    /// The maximum number of Service addresses. Each combination of IP, port and protocol counts as
    /// one.
    pub services: u32,
    /// The maximum number of backends in the BPF maps. A group of backends that several Service
    /// addresses share is counted once. While a group is being changed, it is briefly counted
    /// twice.
    pub backends: u32,
    /// Whether a new TCP connection picks two random backends and uses the one with fewer
    /// connections from this node (power of two choices). Otherwise it picks one backend at random.
    pub least_connections: bool,
}

impl SocketLbOptions {
    /// Returns the defaults: random backend selection, 65,536 Service addresses and 262,144
    /// backends. The maps allocate memory only as they fill.
    pub fn new(pins: impl Into<PathBuf>) -> Self {
        Self {
            pins: pins.into(),
            services: 65_536,
            backends: 262_144,
            least_connections: false,
        }
    }
}

/// A summary of the changes made by [`SocketLb::set`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketLbChanges {
    /// The number of Service addresses that were added or whose backends changed.
    pub written: usize,
    /// The number of Service addresses that did not fit in the maps and fall back to kernel NAT.
    pub overflowed: usize,
}

/// Manages the socket load balancing programs. The programs stay attached and keep their maps when
/// this value is dropped. The next agent replaces the programs atomically.
///
/// Start in this order, so that the maps are complete before the programs run:
/// [`load`](Self::load), [`set_namespaces`](Self::set_namespaces), [`set`](Self::set),
/// [`attach`](Self::attach).
pub struct SocketLb {
    programs: SocketPrograms,
    pins: PathBuf,
    /// The Services last passed to `set`.
    services: Services,
    groups: BackendGroupRegistry<BackendGroup>,
    /// Whether connections to each backend are being counted, or the error that prevents counting
    /// them.
    counts: Result<bool, RouterError>,
    /// When the connection counters of removed backends were last deleted.
    last_counter_gc: Instant,
}

impl SocketLb {
    /// Loads the programs without attaching them.
    ///
    /// # Errors
    /// Fails if bpffs is not mounted, or if the kernel rejects a program. The error includes the
    /// verifier log.
    pub fn load(options: &SocketLbOptions) -> Result<Self, RouterError> {
        let pins = &options.pins;
        fs::create_dir_all(pins).map_err(|e| {
            let doing = format!("cannot create {}", pins.display());
            RouterError::new(doing, e.to_string())
        })?;
        let load =
            |balance| SocketPrograms::load(pins, options.services, options.backends, balance);
        let (programs, counts) = match options.least_connections.then(|| load(true)) {
            Some(Ok(programs)) => (Ok(programs), Ok(true)),
            Some(Err(why)) => (load(false), Err(why)),
            None => (load(false), Ok(false)),
        };
        Ok(Self {
            programs: programs.inspect_err(|_| remove_unused_maps(pins, socket_pins(pins)))?,
            pins: pins.clone(),
            services: Services::new(),
            groups: BackendGroupRegistry::default(),
            counts,
            last_counter_gc: Instant::now(),
        })
    }

    /// Sets the network namespaces in which Service addresses are translated. Each is identified by
    /// its cookie, from [`netns_cookie`](crate::netns_cookie) or [`netns_cookie_of`].
    ///
    /// # Errors
    /// Fails if a map entry cannot be written. [`repair`](Self::repair) retries it.
    pub fn set_namespaces(
        &mut self,
        namespaces: impl IntoIterator<Item = u64>,
    ) -> Result<(), RouterError> {
        let wanted = namespaces.into_iter().map(|cookie| (cookie, 1)).collect();
        let doing = "cannot enable socket load balancing for all pods";
        self.programs.namespaces.replace(wanted, doing)
    }

    /// Updates the BPF maps to contain exactly these Services. A Service address is never left
    /// without backends while its backends are updated. Addresses that do not fit in the maps fall
    /// back to kernel NAT, and [`problems`](Self::problems) reports them.
    pub fn set(&mut self, services: &Services) -> SocketLbChanges {
        self.groups.remove_retired(&mut self.programs);
        let previous = std::mem::replace(&mut self.services, services.clone());
        let mut changes = SocketLbChanges::default();
        for (frontend, _, now) in viaduct_ir::changes(&previous, services) {
            let at = frontend.into();
            let new = now.map(|it| BackendGroup {
                protocol: frontend.protocol,
                backends: Arc::clone(&it.backends),
            });
            let old = self.groups.installed.get(&at);
            if old.is_some_and(|old| Some(old) == new.as_ref()) {
                continue;
            }
            self.groups.set(at, new, &mut self.programs);
            changes.written += usize::from(self.has(frontend));
        }
        changes.overflowed = self.groups.overflowed.len();
        changes
    }

    /// Returns whether a frontend is in the maps.
    pub fn has(&self, frontend: &Frontend) -> bool {
        self.groups.installed.contains_key(&frontend.into())
    }

    /// Attaches the socket load balancing programs, or replaces those that a previous agent
    /// attached. The programs stay attached when this value is dropped.
    ///
    /// # Errors
    /// Fails if the root cgroup is not visible, or if the kernel rejects an attachment. New links
    /// are then removed, but programs that were already replaced stay replaced.
    pub fn attach(&mut self) -> Result<(), RouterError> {
        let root = cgroup::open_root()?;
        let counts = *self.counts.as_ref().unwrap_or(&false);
        links::attach(&mut self.programs, &self.pins, &root, counts)
    }

    /// Retries failed BPF map writes, and reverts changes that other processes made to the maps.
    /// Call this once per second. Returns the number of entries reverted.
    pub fn repair(&mut self) -> usize {
        self.groups.repair(&mut self.programs);
        if self.last_counter_gc.elapsed() >= COUNTER_GC_INTERVAL {
            self.last_counter_gc = Instant::now();
            // A failure is retried at the next interval.
            let _ = self.remove_idle_counters();
        }
        self.programs.repair()
    }

    /// Deletes the connection counters of backends that have been removed and have no connections
    /// left. No backend group contains these backends, so no new connection can race with the
    /// deletion.
    fn remove_idle_counters(&mut self) -> io::Result<()> {
        let mut idle = self.programs.connections()?;
        idle.retain(|_, connections| *connections == 0);
        for backend in self.groups.all().flat_map(BackendGroup::endpoints) {
            if idle.is_empty() {
                break;
            }
            idle.remove(&backend);
        }
        idle.keys()
            .try_for_each(|backend| self.programs.remove_counter(backend))
    }

    /// Returns, for each backend, the number of TCP connections that this node has made to the
    /// backend through a Service address. Connections are counted only if
    /// [`least_connections`](SocketLbOptions::least_connections) is enabled.
    ///
    /// # Errors
    /// Fails if the BPF map cannot be read.
    pub fn connections(&self) -> io::Result<BTreeMap<SocketAddr, u32>> {
        let all = self.programs.connections()?.into_iter();
        let some = all.filter(|(_, connections)| *connections > 0);
        Ok(some
            .map(|(backend, it)| (backend.socket_addr(), it))
            .collect())
    }

    /// Returns a message for the operator about each current socket load balancing problem.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = self.programs.problems();
        if let Err(why) = &self.counts {
            problems.push(format!(
                "least-connections load balancing is off, because the kernel cannot count \
                 connections to Service backends: {why}"
            ));
        }
        if let Some((_, why)) = self.groups.overflowed.values().next() {
            problems.push(format!(
                "{} Service addresses use per-packet NAT instead of socket load balancing: {why}",
                self.groups.overflowed.len()
            ));
        }
        problems
    }

    /// Detaches the programs pinned in `pins`, if any, so that kernel NAT handles all Services.
    /// Existing connections keep their backends.
    ///
    /// # Errors
    /// Fails if a pin cannot be removed.
    pub fn remove(pins: &Path) -> io::Result<()> {
        for pin in socket_pins(pins)?.iter().flatten() {
            fs::remove_file(pin)?;
        }
        remove_empty_dirs(pins);
        Ok(())
    }
}

impl Drop for SocketLb {
    fn drop(&mut self) {
        remove_unused_maps(&self.pins, socket_pins(&self.pins));
    }
}
