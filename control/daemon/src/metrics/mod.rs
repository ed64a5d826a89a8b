//! Serves `/metrics`, `/healthz` and `/readyz` over HTTP.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::ACCEPT;
use hyper::{Method, Request, Response, StatusCode};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use viaduct_config::MetricsConfig;
use viaduct_kubernetes::EventReason;
use viaduct_process::access::{Access, certificate_directory, token_problem, wrong_token};
use viaduct_process::escape;
use viaduct_process::http::{HttpServer, text_response};
use viaduct_reconciler::{DropCounters, drop_counters};

use crate::control_socket::handlers::ControlHandler;
use crate::exposition::{ExpositionFormat, Metrics, MonotonicCounters};
use crate::preflight::metrics_bind_error;
use crate::util::ttl_cache::TtlCache;

/// How long the metrics and the readiness result are cached. The same interval is used between
/// attempts to bind a listen address.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How long the nftables drop counters are cached. Reading them dumps every nftables rule.
const DROP_COUNTERS_TTL: Duration = Duration::from_secs(10);
/// The timeout for reading the nftables drop counters.
const DROP_COUNTERS_TIMEOUT: Duration = Duration::from_secs(3);

const PLAIN: &str = "text/plain; charset=utf-8";

/// Serves the metrics and health endpoints on the configured addresses. If an address cannot be
/// bound, keeps retrying.
pub(crate) async fn serve(handlers: ControlHandler) -> Infallible {
    let state = handlers.orchestrator.state();
    let Some(config) = &state.desired.config().metrics else {
        return pending().await;
    };
    let service = Arc::new(MetricsService {
        config: config.clone(),
        handlers: handlers.clone(),
        scraped: TtlCache::default(),
        counters: Mutex::default(),
        rule_drops: TtlCache::default(),
        not_ready: TtlCache::default(),
    });
    let mut servers = BTreeMap::new();
    loop {
        let mut problems = Vec::from_iter(token_problem(config));
        for address in &config.listen {
            if servers.contains_key(address) {
                continue;
            }
            let service = Arc::clone(&service);
            let answer = move |request| Arc::clone(&service).handle(request);
            match HttpServer::start(*address, certificate_directory(config), answer) {
                Ok(server) => drop(servers.insert(*address, server)),
                Err(error) => problems.push(metrics_bind_error(*address, &error)),
            }
        }
        handlers.metrics.set(problems);
        sleep(REFRESH_INTERVAL).await;
    }
}

/// Handles HTTP requests for metrics and health, with cached results.
struct MetricsService {
    config: MetricsConfig,
    handlers: ControlHandler,
    scraped: TtlCache<Arc<Metrics>>,
    counters: Mutex<MonotonicCounters>,
    rule_drops: TtlCache<Arc<DropCounters>>,
    /// The reasons why the node is not ready.
    not_ready: TtlCache<Vec<String>>,
}

impl MetricsService {
    async fn handle(self: Arc<Self>, request: Request<Incoming>) -> Response<String> {
        if ![Method::GET, Method::HEAD].contains(request.method()) {
            let text = "method not allowed: use GET\n".to_owned();
            return text_response(StatusCode::METHOD_NOT_ALLOWED, PLAIN, text);
        }
        let access = Access::by_address_or_token(&request, &self.config);
        match request.uri().path() {
            "/metrics" => {
                let Some(access) = access else {
                    return wrong_token();
                };
                let accept = request.headers().get(ACCEPT);
                let format = ExpositionFormat::from_accept(accept.and_then(|it| it.to_str().ok()));
                // Scrape in a separate task, so that a client that disconnects or is evicted does
                // not cancel it for the others.
                let own = Arc::clone(&self);
                let scrape = async move {
                    let scrape = async |_| own.scrape().await;
                    let metrics = own.scraped.get(REFRESH_INTERVAL, scrape).await;
                    match access {
                        Access::Full => metrics,
                        Access::Anonymous => Arc::new(metrics.anonymous()),
                    }
                };
                match tokio::spawn(scrape).await {
                    Ok(metrics) => text_response(
                        StatusCode::OK,
                        format.content_type(),
                        Metrics::text(&metrics, format),
                    ),
                    Err(error) => text_response(
                        StatusCode::INTERNAL_SERVER_ERROR,
                        PLAIN,
                        format!("{error}\n"),
                    ),
                }
            }
            "/healthz" => self.health(),
            // The readiness check would block on the unresponsive control plane.
            "/readyz" if self.handlers.heartbeat.problem().is_some() => self.health(),
            "/readyz" => {
                let troubles = self
                    .not_ready
                    .get(REFRESH_INTERVAL, async |_| self.not_ready_reasons().await);
                let mut troubles = troubles.await;
                // A reason can name a pod, a Service or a policy.
                if access != Some(Access::Full) && !troubles.is_empty() {
                    troubles = vec!["not ready: `viaduct status` shows the reason".to_owned()];
                }
                health_response(&troubles)
            }
            _ => {
                let text = "not found: use /metrics, /healthz or /readyz\n".to_owned();
                text_response(StatusCode::NOT_FOUND, PLAIN, text)
            }
        }
    }

    async fn scrape(&self) -> Arc<Metrics> {
        let look = async |before: Option<_>| {
            let found = timeout(DROP_COUNTERS_TIMEOUT, drop_counters()).await;
            // After a failed read, keep the previous values.
            let found = found.ok().and_then(Result::ok).map(Arc::new);
            found.or(before).unwrap_or_default()
        };
        let drops = self.rule_drops.get(DROP_COUNTERS_TTL, look).await;
        let mut kept = self.counters.lock().await;
        Arc::new(self.handlers.metrics(&drops, &mut kept).await)
    }

    fn health(&self) -> Response<String> {
        let problem = self.handlers.heartbeat.problem();
        health_response(&Vec::from_iter(problem))
    }

    async fn not_ready_reasons(&self) -> Vec<String> {
        let troubles = self.handlers.troubles().await.into_iter();
        let serious = troubles.filter(|it| it.kind == EventReason::NotReady);
        serious.map(|it| escape::line(&it.text)).collect()
    }
}

/// Responds with 200 if there are no problems, or else with 503 and one line per problem.
fn health_response(problems: &[String]) -> Response<String> {
    if problems.is_empty() {
        return text_response(StatusCode::OK, PLAIN, "ok\n".to_owned());
    }
    let text = problems.join("\n") + "\n";
    text_response(StatusCode::SERVICE_UNAVAILABLE, PLAIN, text)
}
