//! Decides which pods use socket load balancing.
//!
//! A service mesh's proxy must see the Service's address as a connection's original destination, so
//! a meshed pod is left to NAT on packets. Annotations reveal the known meshes before the pod
//! starts. Redirect rules reveal all others, but usually appear after CNI ADD, so they are polled.
//!
//! The poll runs every 2 seconds, through `/var/run/netns`. A pod with an iptables-legacy `nat`
//! table or over 256 nftables rules counts as meshed.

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
/// The interval at which a starting pod is scanned for firewall rules that redirect its traffic,
/// such as those of a service mesh.
pub(super) const STARTUP_SCAN_INTERVAL: Duration = Duration::from_millis(200);
/// The interval at which a pod that has finished starting is scanned for firewall rules that
/// redirect its traffic.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// Whether a pod is allowed to use socket load balancing, according to the agent's configuration
/// and the pod's Pod object.
#[derive(Clone, Copy)]
enum Eligibility {
    Always,
    UnlessRedirected,
    /// The pod never uses socket load balancing. The string is the reason, which `viaduct explain`
    /// shows.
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

/// Polls the pods' network namespaces for firewall rules that redirect traffic, such as those of a
/// service mesh.
#[derive(Default)]
pub(super) struct RedirectScanner {
    /// The scan state of each network namespace, keyed by netns cookie. `None` until the namespaces
    /// are scanned for the first time.
    scans: Option<BTreeMap<u64, Scan>>,
}

#[derive(Clone, Copy)]
struct Scan {
    /// Whether any scan has found redirect rules in the namespace. The flag stays set, because the
    /// rules can disappear briefly while they are being replaced.
    redirected: bool,
    next: Instant,
    startup_end: Instant,
}

impl RedirectScanner {
    /// Scans each network namespace whose scan for redirect rules is due. Returns the namespaces
    /// that must use packet NAT instead of socket load balancing, as a map from netns cookie to the
    /// reason.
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
    /// Returns whether a scan of the namespace is due. If one is due, also schedules the following
    /// scan.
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

/// Scans network namespaces for firewall rules that redirect traffic. Each namespace is given by
/// its netns cookie and its path. Returns the cookies of the namespaces that have such rules.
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
