//! Serves kube-proxy's health checks to external load balancers: the node's overall health, and
//! each Service's `healthCheckNodePort`, which reports local endpoints.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::pending;
use std::net::Ipv6Addr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use serde_json::json;
use tokio::time::sleep;
use viaduct_process::access::Access;
use viaduct_process::http::{HttpServer, text_response};
use viaduct_services::{HealthCheck, health_checks};

use crate::control_socket::handlers::ControlHandler;
use crate::process::liveness::ControlHeartbeat;
use crate::report::not_ready;

/// kube-proxy's `/healthz` port, which reports the health of the whole node.
const HEALTHZ_PORT: u16 = 10_256;
/// The HTTP path on [`HEALTHZ_PORT`] that reports the node's health even while the node is being
/// removed from the cluster.
const LIVEZ_PATH: &str = "/livez";
/// The header with the number of local endpoints, by which a load balancer can weight the node.
const WEIGHT_HEADER: &str = "x-load-balancing-endpoint-weight";
/// The interval between updates of the health check results.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// The result that a health check port reports.
#[derive(Clone, Debug, PartialEq, Eq)]
enum HealthCheckState {
    /// The health check of the whole node. It tells load balancers whether they are allowed to send
    /// new connections to this node.
    Node { healthy: bool, leaving: bool },
    /// The health check of one Service. It passes only if the node is healthy and the Service has
    /// local endpoints.
    Service { healthy: bool, check: HealthCheck },
}

impl HealthCheckState {
    /// Returns the response to a request for `path`, in kube-proxy's format. Load balancers read
    /// only the status and the weight, so an anonymous client does not get the Service's name.
    fn response(&self, path: &str, access: Access) -> Response<String> {
        let (good, body) = match self {
            Self::Node { healthy, leaving } => (
                *healthy && (!leaving || path == LIVEZ_PATH),
                json!({ "healthy": healthy, "nodeEligible": !leaving }),
            ),
            Self::Service { healthy, check } => {
                let HealthCheck { service, local } = check;
                let mut body = json!({
                    "localEndpoints": local,
                    "serviceProxyHealthy": healthy,
                });
                if access == Access::Full {
                    body["service"] =
                        json!({ "namespace": service.namespace, "name": service.name });
                }
                (*healthy && *local > 0, body)
            }
        };
        let status = if good {
            StatusCode::OK
        } else {
            StatusCode::SERVICE_UNAVAILABLE
        };
        let mut response = text_response(status, "application/json", body.to_string());
        if let Self::Service { check, .. } = self {
            let headers = response.headers_mut();
            headers.insert(WEIGHT_HEADER, check.local.into());
        }
        response
    }
}

/// The HTTP server of one health check port, and the result that it reports.
struct HealthCheckServer {
    check: Arc<Mutex<HealthCheckState>>,
    _server: HttpServer,
}

/// Serves the health checks, if this node proxies Services.
pub(crate) async fn serve(handler: ControlHandler) -> Infallible {
    if !handler.orchestrator.state().desired.config().services {
        return pending().await;
    }
    let mut ports = BTreeMap::new();
    loop {
        let wanted = desired_checks(&handler).await;
        handler
            .health
            .set(sync_servers(&mut ports, wanted, &handler.heartbeat));
        sleep(UPDATE_INTERVAL).await;
    }
}

async fn desired_checks(handler: &ControlHandler) -> BTreeMap<u16, HealthCheckState> {
    let mut troubles = handler.troubles().await;
    // Stale rules still forward, and one object can stall the updates of all nodes at once.
    let agent = handler.agent.get();
    if agent
        .kernel_fallback
        .as_ref()
        .is_some_and(|it| it.only_stale)
    {
        troubles.retain(|it| it.key != "nftables");
    }
    let healthy = not_ready(&troubles).is_none();
    let state = handler.orchestrator.state();
    let node = &state.desired.config().node.name;
    let cluster = state.cluster.as_ref().map(|it| &it.cluster);
    let own = cluster.and_then(|it| it.nodes.get(node));
    let leaving = own.is_some_and(|it| it.leaving);
    let one = cluster
        .map(|it| health_checks(it, node))
        .unwrap_or_default();
    let one = one.into_iter();
    let mut wanted: BTreeMap<_, _> = one
        .map(|(port, check)| (port, HealthCheckState::Service { healthy, check }))
        .collect();
    wanted.insert(HEALTHZ_PORT, HealthCheckState::Node { healthy, leaving });
    wanted
}

/// Starts, updates and stops the HTTP health check servers in `ports`, so that they match `wanted`.
/// Returns a problem for each port that cannot be bound.
fn sync_servers(
    ports: &mut BTreeMap<u16, HealthCheckServer>,
    wanted: BTreeMap<u16, HealthCheckState>,
    heartbeat: &ControlHeartbeat,
) -> Vec<String> {
    ports.retain(|port, _| wanted.contains_key(port));
    let mut problems = Vec::new();
    for (port, check) in wanted {
        if let Some(known) = ports.get(&port) {
            *known.check.lock().unwrap_or_else(PoisonError::into_inner) = check;
            continue;
        }
        let check = Arc::new(Mutex::new(check));
        let (state, heartbeat) = (Arc::clone(&check), heartbeat.clone());
        let handler = move |request: Request<Incoming>| {
            std::future::ready(respond(&state, &heartbeat, &request))
        };
        match HttpServer::start((Ipv6Addr::UNSPECIFIED, port).into(), None, handler) {
            Ok(server) => {
                let port_served = HealthCheckServer {
                    check,
                    _server: server,
                };
                ports.insert(port, port_served);
            }
            Err(error) => problems.push(format!(
                "cannot serve load balancer health checks on port {port}: {error}{}",
                if port == HEALTHZ_PORT {
                    "; does kube-proxy still run here?"
                } else {
                    ""
                }
            )),
        }
    }
    problems
}

fn respond(
    check: &Mutex<HealthCheckState>,
    heartbeat: &ControlHeartbeat,
    request: &Request<Incoming>,
) -> Response<String> {
    let mut check = check.lock().unwrap_or_else(PoisonError::into_inner);
    if heartbeat.problem().is_some() {
        // The control thread is stalled, so the stored result is stale.
        match &mut *check {
            HealthCheckState::Node { healthy, .. } | HealthCheckState::Service { healthy, .. } => {
                *healthy = false;
            }
        }
    }
    check.response(request.uri().path(), Access::by_address(request))
}

#[cfg(test)]
mod tests {
    use viaduct_model::ObjectName;

    use super::*;

    fn status(check: &HealthCheckState) -> u16 {
        check.response("/healthz", Access::Full).status().as_u16()
    }

    #[test]
    fn livez_ignores_that_the_node_is_being_removed() {
        for (healthy, expected) in [(true, 200), (false, 503)] {
            let leaving = true;
            let response =
                HealthCheckState::Node { healthy, leaving }.response("/livez", Access::Full);
            assert_eq!(response.status().as_u16(), expected);
            assert!(response.body().contains(r#""nodeEligible":false"#));
        }
    }

    #[test]
    fn the_weight_is_the_number_of_local_endpoints() {
        for (local, weight) in [(0, "0"), (3, "3")] {
            let (healthy, service) = (true, ObjectName::default());
            let check = HealthCheck { service, local };
            let response = HealthCheckState::Service { healthy, check }.response("/", Access::Full);
            let headers = response.headers();
            assert_eq!(headers["X-Load-Balancing-Endpoint-Weight"], weight);
        }
    }

    #[test]
    fn only_nodes_that_can_serve_return_200() {
        let all = |healthy, leaving| status(&HealthCheckState::Node { healthy, leaving });
        assert_eq!(
            [all(true, false), all(true, true), all(false, false)],
            [200, 503, 503]
        );
        let one = |healthy, local| {
            let service = ObjectName {
                namespace: "shop".into(),
                name: "web".into(),
            };
            let asked = HealthCheck { service, local };
            status(&HealthCheckState::Service {
                healthy,
                check: asked,
            })
        };
        assert_eq!([one(true, 2), one(true, 0), one(false, 2)], [200, 503, 503]);
    }
}
