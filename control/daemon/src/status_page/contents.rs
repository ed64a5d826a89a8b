//! Builds the status page's JSON data. Caching limits the agent to one refresh every two seconds,
//! however many clients there are. Lists are truncated, so the page stays small in any cluster.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use viaduct_api::change::ErrorReply;
use viaduct_api::interfaces::InterfaceState;
use viaduct_api::nodes::Nodes;
use viaduct_api::problem::Problem;
use viaduct_api::request::Request;
use viaduct_api::services::Frontend;
use viaduct_api::socket::{ControlRequest, to_json};
use viaduct_api::status::Underlay;
use viaduct_ir::{Service, Services};

use crate::control_socket::handlers::ControlHandler;
use crate::orchestrator::StateSnapshot;
use crate::report::{self, AgentSnapshot, NodeRates, PodRates};
use crate::util::ttl_cache::TtlCache;

/// How long the node's state is cached.
const STATE_TTL: Duration = Duration::from_secs(2);
/// How long the network policy matrix that the status page shows is cached.
const POLICIES_TTL: Duration = Duration::from_secs(10);
/// The maximum age of the counter snapshot that serves as the baseline for computing rates. An
/// older snapshot is not used.
const MAX_BASELINE_AGE: Duration = Duration::from_secs(15);
/// The interval over which rates are measured if there is no recent snapshot.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of rows in the list of pods and in the list of Services. Unhealthy entries
/// and busy pods come first.
const MAX_ROWS: usize = 100;
/// The number of backends to show for each Service.
const MAX_BACKENDS: usize = 12;

/// The body of `/state.json`, which `page.js` reads.
#[derive(Serialize)]
struct PageState<'a> {
    rates: NodeRates,
    /// Each datapath's share of the packets, as text.
    shares: String,
    /// The total number of local pods, including any that `rates` leaves out.
    pods: usize,
    problems: &'a [Problem],
    underlay: &'a Underlay,
    nodes: &'a Nodes,
    services: Option<PageServices>,
}

#[derive(Serialize)]
struct PageServices {
    /// The total number of Services, including any that `shown` leaves out.
    known: usize,
    shown: Vec<PageFrontend>,
}

#[derive(Serialize)]
struct PageFrontend {
    #[serde(flatten)]
    frontend: Frontend,
    /// The total number of backends, including any that `frontend` leaves out.
    backend_count: usize,
}

pub(super) struct PageContents {
    handlers: ControlHandler,
    state: TtlCache<(Arc<AgentSnapshot>, Arc<Value>)>,
    policies: TtlCache<Arc<Value>>,
}

impl PageContents {
    pub(super) fn new(handlers: ControlHandler) -> Self {
        Self {
            handlers,
            state: TtlCache::default(),
            policies: TtlCache::default(),
        }
    }

    /// Returns the node's rates, problems, peers and Services, for `/state.json`.
    pub(super) async fn state(&self) -> Arc<Value> {
        // The requests below would block on the unresponsive control plane.
        if let Some(problem) = self.handlers.heartbeat.problem() {
            return Arc::new(error_json(problem));
        }
        let found = self.state.get(STATE_TTL, async |before| {
            let before = before.filter(|(snapshot, _)| snapshot.age() < MAX_BASELINE_AGE);
            let before = if let Some((snapshot, _)) = before {
                snapshot
            } else {
                let snapshot = self.snapshot().await;
                sleep(SAMPLE_INTERVAL).await;
                Arc::new(snapshot)
            };
            let snapshot = self.snapshot().await;
            let json = self.state_json(&before, &snapshot);
            (Arc::new(snapshot), Arc::new(json))
        });
        found.await.1
    }

    async fn snapshot(&self) -> AgentSnapshot {
        AgentSnapshot::new(
            self.query(&Request::Status).await,
            self.query(&Request::Interfaces).await,
            self.query(&Request::Drops).await,
            self.query(&Request::Nodes).await,
        )
    }

    /// Returns the agent's reply to a control socket request, or an empty reply if the request
    /// fails.
    async fn query<T: DeserializeOwned + Default>(&self, request: &Request) -> T {
        let request = ControlRequest {
            line: request.to_string(),
            file: None,
        };
        let reply = self.handlers.clone().handle_unary(request).await;
        serde_json::from_value(reply).unwrap_or_default()
    }

    fn state_json(&self, before: &AgentSnapshot, now: &AgentSnapshot) -> Value {
        let mut rates = NodeRates::between(before, now);
        let pods = rates.pods.len();
        let priority = |pod: &PodRates| {
            let it = pod.traffic;
            (
                pod.state == InterfaceState::Down,
                it.drops,
                it.from.packets + it.to.packets,
            )
        };
        rates.pods.sort_by_key(|pod| Reverse(priority(pod)));
        rates.pods.truncate(MAX_ROWS);
        to_json(&PageState {
            shares: rates.datapaths.shares(),
            rates,
            pods,
            problems: &now.status.problems,
            underlay: &now.status.underlay,
            nodes: &now.nodes,
            services: services(&self.handlers.orchestrator.state()),
        })
    }

    /// Returns the policy matrix for `/policies.json`, or an error that explains why it is
    /// unavailable.
    pub(super) async fn policies(&self) -> Arc<Value> {
        let compute = async |_| {
            let state = self.handlers.orchestrator.state();
            // This can take a second in a large cluster.
            let found = spawn_blocking(move || {
                let cluster = state.policy_view()?;
                report::matrix(&cluster).map(|matrix| to_json(&matrix))
            });
            let found = found.await.map_err(Into::into).flatten();
            Arc::new(found.unwrap_or_else(|error| error_json(format!("{error:#}"))))
        };
        self.policies.get(POLICIES_TTL, compute).await
    }
}

/// Returns the JSON body that reports `error` to the status page, in place of the requested data.
pub(super) fn error_json(error: String) -> Value {
    to_json(&ErrorReply { error })
}

/// Lists up to [`MAX_ROWS`] Services, each with its first few backends. If not all Services fit,
/// those without backends take priority. Returns `None` if a proxy other than Viaduct implements
/// Services.
fn services(state: &StateSnapshot) -> Option<PageServices> {
    let (all, cluster_state) = state.services.as_ref().zip(state.cluster.as_ref())?;
    let names = all.values().map(|it| (!it.backends.is_empty(), &*it.name));
    let names: BTreeSet<_> = names.collect();
    let shown: HashSet<_> = names.iter().take(MAX_ROWS).map(|(_, name)| *name).collect();
    let shown = all.iter().filter(|(_, it)| shown.contains(&*it.name));
    let shown: Services = shown
        .map(|(at, it)| {
            let backends = it.backends.iter().take(MAX_BACKENDS).copied();
            let service = Service {
                backends: backends.collect(),
                ..Service::clone(it)
            };
            (*at, Arc::new(service))
        })
        .collect();
    let frontends = report::services(&shown, &cluster_state.cluster, None).services;
    let rows = frontends
        .into_iter()
        .zip(shown.keys())
        .map(|(frontend, at)| PageFrontend {
            frontend,
            backend_count: all.get(at).map_or(0, |it| it.backends.len()),
        });
    Some(PageServices {
        known: names.len(),
        shown: rows.collect(),
    })
}
