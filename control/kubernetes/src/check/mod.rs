//! Read-only preflight checks that query the Kubernetes API for problems that would keep Viaduct
//! from working.

mod nodes;
mod permissions;
mod policies;
mod servers;

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kube::{Api, Client};
use viaduct_api::finding::Finding;

pub use self::policies::{list_policies, policy_warnings};
use crate::client::health::error_message;
use crate::client::list::{Freshness, Listed, list};
use crate::client::servers::ApiServerConfig;
use crate::decode::NodeObject;
use crate::optional_api::OptionalApi;
use crate::watch::cluster_cidrs;

/// The parts of a node's configuration that the cluster is checked against.
#[derive(Clone, Debug, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a key of its configuration"
)]
pub struct ClusterExpectations {
    /// The node's name.
    pub node: String,
    /// The cluster CIDRs, which must contain every podCIDR. If empty, they are discovered.
    pub cluster_prefixes: Vec<IpNet>,
    /// Whether some nodes run flannel.
    pub flannel: bool,
    /// Whether the node implements Services.
    pub services: bool,
    /// Whether the nodes allocate load-balancer IPs.
    pub load_balancer: bool,
    /// Whether the node enforces network policies.
    pub policies: bool,
    /// The optional APIs that are enforced.
    pub apis: Vec<OptionalApi>,
}

/// The result of [`check_cluster`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterCheckReport {
    /// The problems found.
    pub findings: Vec<Finding>,
    /// The URL and version of each reachable API server.
    pub servers: Vec<String>,
    /// The number of Nodes.
    pub nodes: usize,
}

/// Checks the API servers, RBAC permissions, Nodes and policies against a node's configuration.
pub async fn check_cluster(
    servers: &ApiServerConfig,
    expected: &ClusterExpectations,
) -> ClusterCheckReport {
    let mut report = ClusterCheckReport::default();
    let all = match servers.endpoints(&[]).await {
        Ok(all) => all,
        Err(error) => {
            report.findings.push(Finding::error(error.to_string()));
            return report;
        }
    };
    let (reachable, findings) = servers::probe_all(&all).await;
    report.findings = findings;
    let Some(first) = reachable.first() else {
        return report;
    };
    let client = &first.client;
    if !servers.is_in_cluster() {
        let urls = all.iter().map(|it| &it.url[..]);
        let service = servers::kubernetes_service_ip(client).await;
        report
            .findings
            .extend(servers::check_service_urls(urls, service));
    }
    report
        .findings
        .extend(permissions::missing(client, expected, servers.is_in_cluster()).await);
    let mut expected = expected.clone();
    if expected.cluster_prefixes.is_empty() {
        match cluster_cidrs::query(client).await {
            Ok(found) => expected.cluster_prefixes = found.prefixes,
            Err(error) => report.findings.push(Finding::error(error.to_string())),
        }
    }
    let nodes = check_nodes(client, &expected, &mut report.findings).await;
    report.nodes = nodes.unwrap_or(0);
    let mut policies = Box::pin(policies::readable(client)).await;
    if expected.apis.contains(&OptionalApi::CiliumPolicies) {
        Box::pin(policies::add_cilium(client, &mut policies)).await;
    }
    policies.cilium.hosts = (expected.apis.contains(&OptionalApi::HostPolicies)).then(Arc::default);
    let warnings = policy_warnings(&policies.policy_problems(expected.policies)).into_iter();
    report.findings.extend(warnings.map(Finding::warning));
    let answers = reachable.into_iter();
    report.servers = answers
        .map(|it| format!("{} ({})", it.url, it.version))
        .collect();
    report
}

async fn check_nodes(
    client: &Client,
    expected: &ClusterExpectations,
    findings: &mut Vec<Finding>,
) -> Option<usize> {
    match list(
        &Api::<NodeObject>::all(client.clone()),
        None,
        Freshness::Consistent,
    )
    .await
    {
        Ok(Listed { cluster, .. }) => {
            findings.extend(nodes::findings(&cluster.nodes, expected));
            Some(cluster.nodes.len())
        }
        Err(error) => {
            let text = format!("cannot list the cluster's nodes: {}", error_message(&error));
            findings.push(Finding::error(text));
            None
        }
    }
}

/// Returns a URL's host if it is an IP address.
fn url_ip(url: &str) -> Option<IpAddr> {
    let host = url.parse::<http::Uri>().ok()?.host()?.to_owned();
    host.trim_matches(['[', ']']).parse().ok()
}
