//! Socket load balancing: cgroup eBPF programs pick a Service's backend when a local process or
//! container connects.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;

use anyhow::Context;
use viaduct_config::BalancingAlgorithm;
use viaduct_ir::Services;
use viaduct_router::{SocketLb, SocketLbOptions, netns_cookie_of};

use super::load_backoff::LoadBackoff;
use super::socket_lb_pods::{PodNamespaces, RedirectScanner};
use crate::orchestrator::StateSnapshot;

/// The network namespace of this process.
const OWN_NETNS: &str = "/proc/self/ns/net";

/// The programs for socket load balancing, and the pods to which they apply.
#[derive(Default)]
pub(super) struct SocketLbState {
    pub(super) loaded: Option<SocketLb>,
    backoff: LoadBackoff,
    pub(super) scanner: RedirectScanner,
    /// The cookie of the host's network namespace, once the programs are loaded.
    host: u64,
    /// The pods that use packet NAT instead. Maps each netns cookie to the reason.
    pub(super) exclusions: BTreeMap<u64, &'static str>,
}

impl SocketLbState {
    /// Loads the programs if necessary, and updates their maps. Returns the remaining problems.
    pub(super) fn sync(
        &mut self,
        pins: &Path,
        services: &Services,
        state: &StateSnapshot,
    ) -> Vec<String> {
        let pods = PodNamespaces::from_snapshot(state);
        self.exclusions = self.scanner.exclusions(&pods);
        let write = |sockets: &mut SocketLb, host| {
            sockets.set(services);
            let cookies = pods.namespaces().map(|it| it.cookie);
            let cookies = cookies.filter(|it| !self.exclusions.contains_key(it));
            sockets.set_namespaces(cookies.chain([host]))?;
            anyhow::Ok(sockets.problems())
        };
        let synced = if let Some(sockets) = &mut self.loaded {
            write(sockets, self.host)
        } else {
            let started = self.backoff.attempt(|| {
                let balancing = state.desired.config().balancing;
                let mut sockets = SocketLb::load(&SocketLbOptions {
                    least_connections: balancing == BalancingAlgorithm::LeastConnections,
                    ..SocketLbOptions::new(pins)
                })?;
                self.host = (File::open(OWN_NETNS).and_then(netns_cookie_of))
                    .context("this node's network namespace has no cookie (requires Linux 5.14)")?;
                // Populate the maps before attaching the programs.
                let problems = write(&mut sockets, self.host)?;
                sockets.attach()?;
                self.loaded = Some(sockets);
                Ok(problems)
            });
            started.context(
                "Services use per-packet NAT, because socket load balancing is unavailable",
            )
        };
        let problems = synced.unwrap_or_else(|error| vec![format!("{error:#}")]);
        [problems, pods.problems].concat()
    }
}
