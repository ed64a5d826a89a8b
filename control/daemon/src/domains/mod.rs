//! Enforces the domain names in network policies: runs the DNS proxy, and maintains the addresses
//! that it learns. Nothing runs until a rule with a name selects a local pod.
//!
//! Only the agent expires addresses, so they stay allowed while it is down.

mod journal;
mod status;
mod store;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{fmt, io};

use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use viaduct_config::{Config, DomainsConfig};
use viaduct_dns::{DnsProxy, ProxyOptions};
use viaduct_fib::DNS_PROXY_HEARTBEAT;
use viaduct_ir::{DnsProxyPlan, NameScope, Policies, ResolvedName};
use viaduct_model::ObjectName;
use viaduct_netlink::{OriginalDestinations, connected_addresses};
use viaduct_nftables::LiveSets;
use viaduct_policy::ruleset::PolicyRuleset;

pub(crate) use self::status::DomainStatus;
use self::store::Store;
use crate::datapath::shared_router::SharedRouter;
use crate::dns::heartbeat::Heartbeat;
use crate::dns::{DRAIN, NodeLocalDns};

const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// The longest interval between searches for the connections to expired addresses.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// A name that a local pod has resolved to an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lookup {
    pub(crate) resolved: ResolvedName,
    pub(crate) address: IpAddr,
    /// Whether the address admits only the connections that are open.
    pub(crate) has_expired: bool,
}

pub(crate) struct DomainPolicies {
    config: DomainsConfig,
    store: Arc<Store>,
    local_server: Option<Arc<NodeLocalDns>>,
    heartbeat: Arc<Heartbeat>,
    proxy: OnceLock<io::Result<DnsProxy>>,
    /// The policies, once they have a plan for the proxy.
    policies: watch::Sender<Option<Arc<Policies>>>,
}

impl fmt::Debug for DomainPolicies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DomainPolicies").finish_non_exhaustive()
    }
}

impl DomainPolicies {
    pub(crate) fn new(config: &Config, local_server: Option<Arc<NodeLocalDns>>) -> Arc<Self> {
        Arc::new(Self {
            config: config.domains.clone(),
            store: Arc::new(Store::new(config)),
            local_server,
            heartbeat: Arc::new(Heartbeat::new(DNS_PROXY_HEARTBEAT)),
            proxy: OnceLock::new(),
            policies: watch::Sender::default(),
        })
    }

    /// Returns the sets of learned addresses, for the writer of the nftables table.
    pub(crate) fn sets(&self) -> LiveSets {
        self.store.sets.clone()
    }

    /// Prepares for `ruleset` before it is installed, so that its rules find their addresses.
    /// Blocks.
    pub(crate) fn prepare(&self, ruleset: &PolicyRuleset) {
        let Some(plan) = &ruleset.policies.dns_proxy else {
            // A later rule must not revive the addresses of a previous agent.
            self.store.lock().journal.remove();
            return;
        };
        if self.plan().as_ref() != Some(plan) {
            (self.store).set_clients(&plan.clients, &ruleset.domain_numbers);
            self.proxy.get_or_init(|| self.start(plan));
            self.store.flush();
        }
        if let Some(Ok(proxy)) = self.proxy.get() {
            proxy.set_policies(&ruleset.policies);
        }
        self.policies
            .send_replace(Some(Arc::clone(&ruleset.policies)));
    }

    fn start(&self, plan: &DnsProxyPlan) -> io::Result<DnsProxy> {
        self.store.restore();
        let (heartbeat, sets) = (Arc::clone(&self.heartbeat), self.sets());
        let beat = Box::new(move |is_listening| {
            // The previous agent's table has other marks and numbers.
            if sets.installed_version() > 0 {
                heartbeat.beat(is_listening);
            }
        });
        let mut conntrack = OriginalDestinations::open()?;
        let options = ProxyOptions {
            listen: &plan.listen,
            local_server: self.local_server.as_ref().map(|it| &it.server),
            rejects_with_nxdomain: self.config.rejects_with_nxdomain,
            original_destination: Box::new(move |protocol, from, to| {
                conntrack.get(protocol, from, to)
            }),
        };
        DnsProxy::start(options, self.store.clone(), beat)
    }

    /// Expires addresses, and forgets those that have no connections.
    pub(crate) async fn maintain(&self, router: &SharedRouter) -> Infallible {
        drop(self.policies.subscribe().wait_for(Option::is_some).await);
        let mut swept = Instant::now();
        loop {
            sleep(EXPIRY_INTERVAL).await;
            let store = Arc::clone(&self.store);
            let _ = spawn_blocking(move || store.expire()).await;
            if swept.elapsed() >= SWEEP_INTERVAL.min(self.config.min_ttl) {
                if let Err(error) = self.sweep(router).await {
                    tracing::warn!("cannot list connections, so expired addresses stay: {error}");
                }
                swept = Instant::now();
            }
        }
    }

    /// Connections between pods are in the flow table, and all others in conntrack.
    async fn sweep(&self, router: &SharedRouter) -> io::Result<()> {
        let pods: BTreeSet<_> = (self.store.lock().learned.pods())
            .flat_map(|it| it.1)
            .copied()
            .collect();
        if pods.is_empty() {
            return Ok(());
        }
        let mut connections = connected_addresses(&pods).await?;
        connections.extend(router.lock().programs.connected_pods(&pods)?);
        self.store.sweep(&connections);
        Ok(())
    }

    /// Lets new queries bypass the proxy at shutdown, and waits for the pending ones.
    pub(crate) async fn fail_over(&self) {
        if self.proxy.get().is_some() {
            self.heartbeat.stop();
            sleep(DRAIN).await;
        }
    }

    /// Lists the names that a local pod has resolved, or only those of the address `peer`.
    pub(crate) fn resolved(&self, pod: &ObjectName, peer: Option<IpAddr>) -> Vec<Lookup> {
        let (state, now) = (self.store.lock(), store::now());
        let names = state.learned.of_pod(pod, peer).map(|it| {
            let (mut resolved, mut has_expired) = (it.name, it.expires <= now);
            if has_expired && state.learned.outlives_expiry(pod, &resolved) {
                has_expired = false;
                if resolved.scope == NameScope::All {
                    resolved.scope = NameScope::Cilium;
                }
            }
            Lookup {
                resolved,
                address: it.address,
                has_expired,
            }
        });
        names.collect()
    }

    /// Returns the queries that pass through the proxy.
    pub(crate) fn plan(&self) -> Option<Arc<DnsProxyPlan>> {
        self.policies()?.dns_proxy.clone()
    }

    /// Returns the policies that the proxy applies.
    pub(crate) fn policies(&self) -> Option<Arc<Policies>> {
        self.policies.borrow().clone()
    }

    /// Returns the counters and problems, or `None` if no local pod has needed the proxy.
    pub(crate) fn proxy_status(&self) -> Option<DomainStatus> {
        let plan = self.plan()?;
        let proxy = self.proxy.get()?;
        let mut status = DomainStatus::new(&self.config, &plan, proxy, &self.store.lock());
        status.problems.extend(self.heartbeat.problem());
        Some(status)
    }
}
