//! Decides which pods use socket load balancing.
//!
//! A service mesh's proxy must see the Service's address as a connection's original destination, so
//! a meshed pod is left to NAT on packets. Annotations reveal the known meshes before the pod
//! starts. Redirect rules reveal all others, but usually appear after CNI ADD, so they are polled.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use viaduct_model::{SOCKET_LB_ANNOTATION, SocketLbPreference};
use viaduct_router::find_redirect_rules;

use crate::orchestrator::StateSnapshot;
use crate::state::checkpoint::{ContainerRecord, NetworkNamespace};
use crate::state::local_pods::{has_pod_object, object_name};

/// How long after CNI ADD a pod counts as starting. Init containers usually run in this time.
const STARTUP: Duration = Duration::from_secs(60);
/// The interval between scans of a starting pod's rules.
pub(super) const STARTUP_SCAN_INTERVAL: Duration = Duration::from_millis(200);
/// The interval between scans of any other pod's rules.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// Whether a pod may use socket load balancing, according to the configuration and its Pod object.
#[derive(Clone, Copy)]
enum Eligibility {
    Always,
    UnlessRedirected,
    /// Holds the reason, for `viaduct explain`.
    Never(&'static str),
}

/// The network namespaces of the containers that can reach Services.
#[derive(Default)]
pub(super) struct PodNamespaces {
    all: BTreeMap<NetworkNamespace, Eligibility>,
    /// A message for each pod whose annotation is invalid.
    pub(super) problems: Vec<String>,
}

impl PodNamespaces {
    pub(super) fn from_snapshot(state: &StateSnapshot) -> Self {
        let network = state.desired.config().networks.first();
        let network = network.map(|network| &network.name);
        let mut pods = Self::default();
        for (entry, container) in state.desired.containers() {
            // Only the default network has Services.
            if entry.network.as_ref() == network
                && let Some(namespace) = &container.namespace
            {
                let eligibility = eligibility(state, container, &mut pods.problems);
                pods.all.insert(namespace.clone(), eligibility);
            }
        }
        pods
    }

    pub(super) fn namespaces(&self) -> impl Iterator<Item = &NetworkNamespace> {
        self.all.keys()
    }
}

fn eligibility(
    state: &StateSnapshot,
    container: &ContainerRecord,
    problems: &mut Vec<String>,
) -> Eligibility {
    let config = state.desired.config();
    if config.socket_lb_host_only {
        return Eligibility::Never("the configuration has socket_lb_host_only = true");
    }
    let Some(name) = &container.pod else {
        return Eligibility::UnlessRedirected;
    };
    let cluster = state.cluster.as_ref().map(|it| &*it.cluster);
    let cluster = cluster.filter(|it| has_pod_object(config, it, name));
    let pod = cluster.and_then(|it| it.pods.get(&object_name(name)));
    match pod.map(|it| it.socket_lb) {
        None if config.has_api_servers() => {
            Eligibility::Never("the API servers have not reported the pod's annotations yet")
        }
        None | Some(SocketLbPreference::Default) => Eligibility::UnlessRedirected,
        Some(SocketLbPreference::On) => Eligibility::Always,
        Some(SocketLbPreference::Off) => {
            Eligibility::Never("the pod's annotation turns socket load balancing off")
        }
        Some(SocketLbPreference::Meshed) => Eligibility::Never("the pod is part of a service mesh"),
        Some(SocketLbPreference::Invalid) => {
            problems.push(format!(
                "Pod {name} uses per-packet NAT for Services, because its annotation \
                 {SOCKET_LB_ANNOTATION} is neither \"true\" nor \"false\""
            ));
            Eligibility::Never("the pod's annotation for socket load balancing is invalid")
        }
    }
}

/// Polls the pods' network namespaces for redirect rules.
#[derive(Default)]
pub(super) struct RedirectScanner {
    /// The scans by netns cookie, or `None` before the first pass.
    scans: Option<BTreeMap<u64, Scan>>,
}

#[derive(Clone, Copy)]
struct Scan {
    /// Whether redirect rules were ever found. They may be missing briefly while being replaced.
    redirected: bool,
    next: Instant,
    startup_end: Instant,
}

impl RedirectScanner {
    /// Scans the namespaces that are due. Returns the reason for each one that is left to NAT, by
    /// netns cookie.
    pub(super) fn exclusions(&mut self, pods: &PodNamespaces) -> BTreeMap<u64, &'static str> {
        let now = Instant::now();
        let first_scan = Scan {
            redirected: false,
            next: now,
            // The pods of the first pass were there before the agent.
            startup_end: self.scans.as_ref().map_or(now, |_| now + STARTUP),
        };
        let previous = self.scans.take().unwrap_or_default();
        let (mut scans, mut exclusions) = (BTreeMap::new(), BTreeMap::new());
        let mut due = Vec::new();
        for (namespace, eligibility) in &pods.all {
            let cookie = namespace.cookie;
            match eligibility {
                Eligibility::Always => {}
                Eligibility::Never(reason) => {
                    exclusions.insert(cookie, *reason);
                }
                Eligibility::UnlessRedirected => {
                    let mut scan = previous.get(&cookie).copied().unwrap_or(first_scan);
                    if scan.start_if_due(now) {
                        due.extend(namespace.path.as_deref().map(|path| (cookie, path)));
                    }
                    scans.insert(cookie, scan);
                }
            }
        }
        for cookie in redirected(&due) {
            scans
                .entry(cookie)
                .and_modify(|it: &mut Scan| it.redirected = true);
        }
        for (cookie, _) in scans.iter().filter(|(_, it)| it.redirected) {
            exclusions.insert(*cookie, "the pod has rules that redirect connections");
        }
        self.scans = Some(scans);
        exclusions
    }

    /// Checks whether any pod needs a scan every [`STARTUP_SCAN_INTERVAL`].
    pub(super) fn has_starting_pods(&self) -> bool {
        let now = Instant::now();
        let mut scans = self.scans.iter().flat_map(BTreeMap::values);
        scans.any(|it| !it.redirected && now < it.startup_end)
    }
}

impl Scan {
    /// Returns whether a scan is due, and if so schedules the one after it.
    fn start_if_due(&mut self, now: Instant) -> bool {
        if self.redirected || now < self.next {
            return false;
        }
        let interval = if now < self.startup_end {
            STARTUP_SCAN_INTERVAL
        } else {
            SCAN_INTERVAL
        };
        self.next = now + interval;
        true
    }
}

/// Scans namespaces, each given by its cookie and file. Returns the cookies of those that have
/// redirect rules.
fn redirected(namespaces: &[(u64, &Path)]) -> Vec<u64> {
    let paths: Vec<&Path> = namespaces.iter().map(|(_, path)| *path).collect();
    let results = find_redirect_rules(&paths).unwrap_or_else(|error| {
        tracing::debug!("cannot read the pods' rules: {error}");
        Vec::new()
    });
    let mut cookies = Vec::new();
    for ((cookie, path), result) in namespaces.iter().zip(results) {
        match result {
            Ok(true) => cookies.push(*cookie),
            Ok(false) => {}
            // The container is exiting, or its namespace is not visible to the agent.
            Err(error) => tracing::trace!("cannot read the rules of {}: {error}", path.display()),
        }
    }
    cookies
}
