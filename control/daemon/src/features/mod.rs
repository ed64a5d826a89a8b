//! The interface between the agent and its optional features.
//!
//! Each submodule connects one feature, whose logic is in a lower layer:
//!
//! - A feature that watches objects or installs rules has a [`Declaration`], listed in [`DECLARED`].
//! - A feature with a task or a status implements [`Feature`] and [`FeatureStatus`], and is listed in
//!   [`Features::new`] and [`cleanups`]. The agent then runs it, stops it, and includes it in the
//!   status, the readiness, the Events and the metrics.

mod bgp;
mod dns;
mod domains;
mod egress;
mod host_policies;
mod host_ports;
mod load_balancer;

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::{LocalBoxFuture, join_all, select_all};
use tokio::sync::watch;
use viaduct_api::status::Status;
use viaduct_config::{Config, RuntimeConfig};
use viaduct_gossip::GossipHandle;
use viaduct_kubernetes::{EventProblem, OptionalApi, WatchOptions};
use viaduct_model::{Cluster, Problem};
use viaduct_netlink::Kernel;
use viaduct_reconciler::{AgentHandle, StatusHandle};

use self::bgp::Bgp;
use self::dns::Dns;
use self::egress::EgressIps;
use self::host_ports::HostPorts;
use self::load_balancer::LoadBalancer;
use crate::bgp::BgpManager;
use crate::datapath::shared_router::SharedRouter;
use crate::dns::NodeLocalDns;
use crate::domains::DomainPolicies;
use crate::exposition::Metrics;
use crate::kubernetes::cluster;
use crate::load_balancer::attraction::Departure;
use crate::orchestrator::{FeaturePlanner, StateSnapshot};
use crate::problem::NodeProblem;
use crate::services::l2_announcer::L2AnnouncerStatus;
use crate::services::maps::ServiceMaps;
use crate::table_usage::TableUsage;

/// A feature's switch, watches and rules.
struct Declaration {
    /// The feature's name in `viaduct status`.
    name: &'static str,
    /// Reads the switch, which a reload cannot change. The other functions run only if it is on.
    is_on: fn(&Config) -> bool,
    /// Adds the feature's needs to those of the others.
    require: fn(&mut Needs),
    /// Adds the settings that the problems of the feature's objects depend on.
    add_settings: fn(&Config, &mut Cluster),
    /// Creates the stages that add the feature's rules to each plan.
    planner: fn(&Config) -> Box<dyn FeaturePlanner>,
}

/// The needs of the enabled features. Other modules read these instead of the switches.
#[derive(Default)]
pub(crate) struct Needs {
    /// The APIs to watch, to read from manifests, and to check permissions for.
    pub(crate) apis: Vec<OptionalApi>,
    /// Whether no pod may send while the nftables table is missing.
    pub(crate) locks_all_pods: bool,
    /// Whether clients wait for an IP to leave a failed node, so that gossip must detect that soon.
    pub(crate) fast_failover: bool,
    /// Whether plans use the interface of the default route.
    pub(crate) default_interface: bool,
}

/// The declared features, in the order in which they plan.
static DECLARED: &[Declaration] = &[egress::DECLARATION, host_policies::DECLARATION];

fn enabled(config: &Config) -> impl Iterator<Item = &'static Declaration> {
    DECLARED.iter().filter(|it| (it.is_on)(config))
}

/// Returns the name of each declared feature, and whether it is on.
pub(crate) fn switches(config: &Config) -> impl Iterator<Item = (&'static str, bool)> {
    DECLARED.iter().map(|it| (it.name, (it.is_on)(config)))
}

pub(crate) fn needs(config: &Config) -> Needs {
    let mut needs = Needs::default();
    if config.cilium_policies {
        needs.apis.push(OptionalApi::CiliumPolicies);
    }
    for feature in enabled(config) {
        (feature.require)(&mut needs);
    }
    needs
}

/// Returns the options for watching the cluster, or `None` without `[kubernetes]`.
pub(crate) fn watch_options(config: &Config) -> Option<WatchOptions> {
    let mut options = cluster::options(config)?;
    options.apis = needs(config).apis;
    Some(options)
}

/// Returns a copy of `cluster` with the features' settings, for reports on its objects.
pub(crate) fn with_settings(config: &Config, cluster: &Cluster) -> Cluster {
    let mut copy = cluster.clone();
    for feature in enabled(config) {
        (feature.add_settings)(config, &mut copy);
    }
    copy
}

pub(crate) fn planners(config: &Config) -> Vec<Box<dyn FeaturePlanner>> {
    enabled(config).map(|it| (it.planner)(config)).collect()
}

/// The life cycle of a feature. The agent calls it even if the feature is off, because a reload may
/// turn it on, and a previous agent may have left state.
trait Feature: Send + Sync {
    /// Runs on the control thread, from the end of the startup until after [`Self::drain`].
    fn run<'a>(&'a self, context: &'a Context<'_>) -> LocalBoxFuture<'a, Infallible>;

    /// Takes a snapshot, so that all parts of one report agree.
    fn status(&self) -> Box<dyn FeatureStatus>;

    /// Notifies other hosts of the exit. There is no departure if the agent only restarts.
    fn announce_exit<'a>(&'a self, _: &'a Config, _: Option<Departure>) -> LocalBoxFuture<'a, ()> {
        Box::pin(async {})
    }

    /// Finishes the requests in flight, after all features have announced the exit.
    fn drain(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Removes the feature's kernel state at an exit with `on_exit = "remove"`.
    fn remove<'a>(&'a self, _: &'a Kernel) -> LocalBoxFuture<'a, ()> {
        Box::pin(async {})
    }

    /// Returns the work of `viaduct cleanup`, which has no agent and no configuration file.
    fn cleanup<'a>(_: &'a RuntimeConfig, _node: &'a str) -> Cleanup<'a>
    where
        Self: Sized,
    {
        Cleanup::default()
    }
}

/// A snapshot of a feature, from which the reports are built.
pub(crate) trait FeatureStatus: Send + Sync {
    /// Adds the feature's problems and bounded tables.
    fn problems(&self, health: &mut Health);

    /// Adds the feature's metrics.
    fn metrics(&self, config: &Config, all: &mut Metrics);

    /// Fills in the feature's fields of `viaduct status`.
    fn describe(&self, _: &Config, _: &mut Status) {}
}

/// The parts of the agent that a running feature can use.
pub(crate) struct Context<'a> {
    pub(crate) states: watch::Receiver<StateSnapshot>,
    pub(crate) status: &'a StatusHandle,
    pub(crate) reconciler: &'a AgentHandle,
    pub(crate) gossip: Option<&'a GossipHandle>,
    pub(crate) kernel: &'a Kernel,
    pub(crate) router: &'a SharedRouter,
    pub(crate) services: &'a ServiceMaps,
    /// Checks that the node is ready, and that the datapath has its Services.
    pub(crate) is_ready: &'a dyn Fn() -> LocalBoxFuture<'a, bool>,
}

/// The problems of all features.
#[derive(Default)]
pub(crate) struct Health {
    pub(crate) node: Vec<NodeProblem>,
    /// Problems with objects that every node sees. One node publishes their Events.
    pub(crate) objects: Vec<Problem>,
    /// Problems with local pods. This node publishes their Events.
    pub(crate) pods: Vec<Problem>,
    /// Further Events that this node publishes.
    pub(crate) events: Vec<EventProblem>,
    pub(crate) tables: Vec<TableUsage>,
}

/// A feature's part of `viaduct cleanup`.
#[derive(Default)]
pub(crate) struct Cleanup<'a> {
    /// Whether the feature's state proves that the node has run on this host.
    pub(crate) knows_node: bool,
    /// Runs while the node still forwards, and returns warnings.
    pub(crate) withdraw: Option<LocalBoxFuture<'a, Vec<String>>>,
    /// The files to remove after the datapath.
    pub(crate) files: Vec<PathBuf>,
}

/// Returns each feature's part of `viaduct cleanup`, and changes nothing.
pub(crate) fn cleanups<'a>(runtime: &'a RuntimeConfig, node: &'a str) -> Vec<Cleanup<'a>> {
    vec![
        Dns::cleanup(runtime, node),
        DomainPolicies::cleanup(runtime, node),
        Bgp::cleanup(runtime, node),
        EgressIps::cleanup(runtime, node),
    ]
}

/// All features of the agent. Clones share them.
#[derive(Clone)]
pub(crate) struct Features {
    all: Vec<Arc<dyn Feature>>,
    /// The status of load-balancer IP allocation and announcement.
    pub(crate) balancing: watch::Receiver<Arc<L2AnnouncerStatus>>,
}

impl Features {
    /// Creates the features, from the parts that must start before the reconciler.
    pub(crate) fn new(
        bgp: BgpManager,
        dns: Option<Arc<NodeLocalDns>>,
        domains: Arc<DomainPolicies>,
    ) -> Self {
        let balancer = Arc::new(LoadBalancer::default());
        let bgp = Bgp {
            sessions: bgp,
            balancer: Arc::clone(&balancer),
        };
        Self {
            balancing: balancer.report.subscribe(),
            // BGP follows the load balancer, whose handover needs the sessions.
            all: vec![
                balancer,
                Arc::new(Dns(dns)),
                domains,
                Arc::new(bgp),
                Arc::new(EgressIps::default()),
                Arc::new(HostPorts::default()),
            ],
        }
    }

    pub(crate) async fn run(&self, context: &Context<'_>) -> Infallible {
        select_all(self.all.iter().map(|it| it.run(context)))
            .await
            .0
    }

    /// Returns a snapshot of each feature, and the problems in them.
    pub(crate) fn status(&self) -> (Vec<Box<dyn FeatureStatus>>, Health) {
        let all: Vec<_> = self.all.iter().map(|it| it.status()).collect();
        let mut health = Health::default();
        for status in &all {
            status.problems(&mut health);
        }
        (all, health)
    }

    /// Announces the exit, one feature at a time. Then drains all features concurrently.
    pub(crate) async fn stop(&self, config: &Config, departure: Option<Departure>) {
        for feature in &self.all {
            feature.announce_exit(config, departure).await;
        }
        join_all(self.all.iter().map(|it| it.drain())).await;
    }

    pub(crate) async fn remove(&self, kernel: &Kernel) {
        for feature in &self.all {
            feature.remove(kernel).await;
        }
    }
}
