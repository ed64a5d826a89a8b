//! Checks each API server's reachability, version and clock skew.

use std::net::IpAddr;
use std::time::Duration;

use futures::future::join_all;
use http::Request;
use k8s_openapi::apimachinery::pkg::version::Info;
use kube::Client;
use kube::client::Body;
use serde_json::Value;
use tokio::time::timeout;
use viaduct_api::finding::Finding;

use super::url_ip;
use crate::client::clock;
use crate::client::failover::ApiEndpoint;
use crate::client::health::{HealthKey, root_cause, status_problem};

/// The timeout for probing one server.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
/// The oldest Kubernetes 1.x minor version that serves `events.k8s.io/v1`.
const MIN_MINOR_VERSION: u32 = 19;

/// An API server that responded to the version probe.
pub(super) struct ProbedServer {
    pub(super) url: String,
    pub(super) client: Client,
    pub(super) version: String,
    minor: u32,
    /// The number of seconds by which the local clock is ahead of the server's.
    ahead: Option<i64>,
}

/// Probes all servers concurrently. Returns the reachable ones and the problems found.
pub(super) async fn probe_all(servers: &[ApiEndpoint]) -> (Vec<ProbedServer>, Vec<Finding>) {
    let probes = servers.iter().map(|server| async move {
        let (url, client) = (&server.url, server.client());
        let answer = timeout(PROBE_TIMEOUT, version(&client)).await;
        let answer = answer.unwrap_or_else(|_| Err(format!("no response in {PROBE_TIMEOUT:?}")));
        answer
            .map_err(|why| (url, why))
            .map(|(info, ahead)| ProbedServer {
                url: url.clone(),
                client,
                version: info.git_version,
                minor: info.minor.trim_end_matches('+').parse().unwrap_or(0),
                ahead,
            })
    });
    let (mut reachable, mut silent) = (Vec::new(), Vec::new());
    for answer in join_all(probes).await {
        match answer {
            Ok(answer) => reachable.push(answer),
            Err(silence) => silent.push(silence),
        }
    }
    let silent = silent.into_iter().map(|(url, why)| {
        let text = format!(
            "the API server {url} cannot be used: {why}; correct `servers` (chart value \
             apiServers) or `kubeconfig` of [kubernetes], or start it"
        );
        Finding::new(reachable.is_empty(), text)
    });
    let mut findings: Vec<_> = silent.collect();
    let clocks = reachable.iter();
    let clocks = clocks.filter_map(|it| clock::skew_problem(it.ahead?, &it.url));
    findings.extend(clocks.map(Finding::warning));
    findings.extend(check_versions(&reachable));
    (reachable, findings)
}

async fn version(client: &Client) -> Result<(Info, Option<i64>), String> {
    let request = Request::get("/version").body(Body::empty());
    let request = request.map_err(|error| error.to_string())?;
    let key = HealthKey::for_request(&request);
    let response = client
        .send(request)
        .await
        .map_err(|error| root_cause(&error))?;
    if let Some(why) = status_problem(response.status(), &key) {
        return Err(why);
    }
    let ahead = clock::skew_seconds(&response);
    let body = response.into_body().collect_bytes().await;
    let body = body.map_err(|error| root_cause(&error))?;
    let info = serde_json::from_slice(&body);
    let info = info.ok().filter(|info: &Info| !info.git_version.is_empty());
    Ok((info.ok_or("it is not an API server")?, ahead))
}

fn check_versions(servers: &[ProbedServer]) -> Vec<Finding> {
    let old = servers
        .iter()
        .filter(|it| it.minor < MIN_MINOR_VERSION)
        .map(|old| {
            Finding::warning(format!(
                "{} runs Kubernetes {}, which does not accept Viaduct's Events: upgrade it to \
             1.{MIN_MINOR_VERSION} or later",
                old.url, old.version
            ))
        });
    let minors = || servers.iter().map(|it| it.minor);
    let apart = minors().max().unwrap_or(0) - minors().min().unwrap_or(0);
    let apart = (apart > 1).then(|| {
        let all = servers.iter().map(|it| format!("{} {}", it.url, it.version));
        Finding::warning(format!(
            "the API servers are more than one minor version apart, which Kubernetes does not support: {}; update the older ones",
            all.collect::<Vec<_>>().join(", ")
        ))
    });
    old.chain(apart).collect()
}

/// Returns the ClusterIP of the `kubernetes` Service.
pub(super) async fn kubernetes_service_ip(client: &Client) -> Option<IpAddr> {
    let path = "/api/v1/namespaces/default/services/kubernetes";
    let request = Request::get(path).body(Vec::new()).ok()?;
    let service = client.request::<Value>(request).await;
    // The agent's account may lack permission to get Services, but every pod has the address in its
    // environment.
    let from_env = || std::env::var("KUBERNETES_SERVICE_HOST").ok();
    let address = match service {
        Ok(service) => service["spec"]["clusterIP"].as_str().map(str::to_owned),
        Err(_) => from_env(),
    };
    address?.parse().ok()
}

/// Reports the configured API server URLs that point to the `kubernetes` Service. Such a URL is a
/// problem because that Service is reachable only after the node's network is working.
pub(super) fn check_service_urls<'a>(
    urls: impl Iterator<Item = &'a str>,
    service: Option<IpAddr>,
) -> Vec<Finding> {
    let by_service = urls.filter(|url| match url_ip(url) {
        Some(address) => Some(address) == service,
        None => url.contains("kubernetes.default"),
    });
    let finding = |url| {
        Finding::error(format!(
            "{url} is the `kubernetes` Service, which nodes reach only once their network works: \
             list the API servers' own addresses in `servers` (kubectl get endpointslices -n \
             default)"
        ))
    };
    by_service.map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubernetes_service_url_is_reported() {
        let service = Some([10, 96, 0, 1].into());
        let found = |url: &str| check_service_urls([url].into_iter(), service).len();
        for url in ["https://10.96.0.1:443/", "https://kubernetes.default.svc"] {
            assert_eq!(found(url), 1, "{url}");
        }
        for url in [
            "https://192.0.2.1:6443",
            "https://[fd00::1]:6443",
            "https://api.example.org",
        ] {
            assert_eq!(found(url), 0, "{url}");
        }
    }
}
