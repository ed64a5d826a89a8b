//! Builds the replies of read-only requests, and the metrics, from a `ReportView` of the agent. The
//! `viaduct-api` crate defines the replies, and docs/cli.md documents their JSON fields.

mod age;
mod bandwidth;
mod conntrack;
mod datapath_health;
mod drops;
mod dsr;
mod encryption;
mod events;
mod features;
mod flows;
mod gossip;
mod history;
mod installation;
mod interfaces;
pub(crate) mod memif;
mod metrics;
mod node_conflicts;
mod nodes;
mod objects;
mod peers;
mod policy_check;
mod policy_matrix;
mod policy_why;
mod problems;
mod rates;
pub(crate) mod route_origins;
mod routes;
mod services;
mod status;
mod storage;
mod tables;
mod worker_load;

use std::sync::Arc;

use viaduct_config::Config;
use viaduct_gossip::GossipStatus;
use viaduct_reconciler::AgentStatus;

pub use self::age::age;
pub(crate) use self::conntrack::ConntrackUsage;
pub(crate) use self::drops::{check_reason, counts, describe_bpf_drop, drops};
pub(crate) use self::encryption::with_sessions;
pub(crate) use self::events::{event_problems, not_ready};
pub(crate) use self::flows::flows;
pub(crate) use self::gossip::peers;
pub(crate) use self::history::history;
pub(crate) use self::interfaces::interfaces;
pub(crate) use self::metrics::{MetricsInputs, metrics};
pub(crate) use self::nodes::nodes;
pub(crate) use self::objects::object_problems;
pub(crate) use self::peers::peers_by_routes;
pub use self::policy_check::check_policies;
pub(crate) use self::policy_check::check_policies_against_history;
pub(crate) use self::policy_matrix::matrix;
pub use self::policy_why::explain_policy;
pub(crate) use self::policy_why::{explain_secondary, pods_named};
pub use self::rates::{
    AgentSnapshot, DirectionRate, DropRate, NodeRates, PeerRates, PodRates, TrafficRates,
    WorkerRates,
};
pub(crate) use self::routes::routes;
pub use self::services::services;
pub(crate) use self::status::status;
pub(crate) use self::tables::TableSample;
use crate::datapath::counter_history::CounterHistory;
use crate::datapath::shared_router::SharedRouter;
use crate::encryption::EncryptionStatus;
use crate::features::{FeatureStatus, Health};
use crate::orchestrator::StateSnapshot;

/// A snapshot of the agent's state, from which reports are built.
pub(crate) struct ReportView<'a> {
    pub(crate) state: &'a StateSnapshot,
    pub(crate) router: &'a SharedRouter,
    pub(crate) agent: Arc<AgentStatus>,
    /// The gossip status, or `None` if the request does not need it or gossip is off.
    pub(crate) gossip: Option<GossipStatus>,
    /// The problems of the Service proxy.
    pub(crate) services: Vec<String>,
    pub(crate) dsr_drops: viaduct_router::DsrDrops,
    /// The problems of the metrics server.
    pub(crate) metrics: Vec<String>,
    /// The problems of the status page's server.
    pub(crate) page: Vec<String>,
    /// A pod that keeps waiting for an IP, if the runtime has never called the CNI plugin.
    pub(crate) overdue_pod: Option<viaduct_model::ObjectName>,
    /// The state of the encryption, or `None` if it is off.
    pub(crate) encryption: Option<Arc<EncryptionStatus>>,
    /// Whether the agent has just started and has not learned any routes yet.
    pub(crate) learning: bool,
    /// The recent history of the datapath's counters.
    pub(crate) recent: &'a CounterHistory,
    pub(crate) features: Vec<Box<dyn FeatureStatus>>,
    /// The problems of `features`.
    pub(crate) health: Health,
    pub(crate) table_sample: Arc<TableSample>,
}

impl ReportView<'_> {
    fn config(&self) -> &Config {
        self.state.desired.config()
    }
}
