//! Lists a cluster's network policies, to warn about those that would not be enforced.

use std::time::Duration;

use futures::future::{join_all, select_ok};
use kube::api::ListParams;
use kube::{Api, Client};
use tokio::time::timeout;
use viaduct_model::{Cluster, Objects, Problem, UNSUPPORTED_KINDS, cilium};

use crate::client::health::error_message;
use crate::client::list::{Freshness, list};
use crate::client::servers::ApiServerConfig;
use crate::decode::{
    AlphaCidrGroupObject, AlphaPolicyObject, CidrGroupObject, CiliumPolicyObject,
    ClusterPolicyObject, ClusterwidePolicyObject, PolicyObject, for_unsupported_kinds,
};
use crate::watch::Watchable;

/// How long a host's preflight check waits for the API servers to list the network policies.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of network policy problems that get their own warning. Further problems are
/// only counted.
const MAX_NAMED: usize = 5;

/// Returns one warning for each of the first few network policy problems. If there are more
/// problems, a final warning states how many.
#[must_use]
pub fn policy_warnings(problems: &[Problem]) -> Vec<String> {
    let more = problems.len().saturating_sub(MAX_NAMED);
    let rest = (more > 0).then(|| format!("{more} more problems with network policies"));
    let named = problems.iter().take(MAX_NAMED);
    let named = named.map(|it| format!("{it}. To fix it: {}", it.fix));
    named.chain(rest).collect()
}

/// Lists the cluster's network policies. Returns an empty `Cluster` value if there are no
/// credentials for the API servers.
///
/// # Errors
/// Returns the reason if no API server lists them.
pub async fn list_policies(servers: &ApiServerConfig) -> Result<Cluster, String> {
    let listed = async {
        let Ok(all) = servers.endpoints(&[]).await else {
            return Ok(Cluster::default());
        };
        let probes = all.iter().map(|server| Box::pin(probe(server.client())));
        match select_ok(probes).await {
            Ok((client, _)) => Ok(readable(&client).await),
            Err(error) => Err(error_message(&error)),
        }
    };
    let listed = timeout(TIMEOUT, Box::pin(listed)).await;
    listed.unwrap_or_else(|_| Err(format!("no response in {TIMEOUT:?}")))
}

/// Checks that the API server behind `client` can list NetworkPolicies, and returns `client` if so.
async fn probe(client: Client) -> Result<Client, kube::Error> {
    let api = Api::<PolicyObject>::all(client.clone());
    api.list(&ListParams::default().limit(1)).await?;
    Ok(client)
}

/// Lists the network policies of every kind that the cluster serves and that the client has
/// permission to list.
pub(super) async fn readable(client: &Client) -> Cluster {
    let mut cluster = Cluster::default();
    add::<PolicyObject>(client, &mut cluster).await;
    add::<ClusterPolicyObject>(client, &mut cluster).await;
    if cluster.cluster_policies.is_empty() {
        add::<AlphaPolicyObject>(client, &mut cluster).await;
    }
    let lists = for_unsupported_kinds!(Kind => objects::<Kind>(client));
    for (held, listed) in cluster
        .unsupported_policies
        .0
        .iter_mut()
        .zip(join_all(lists).await)
    {
        *held = listed;
    }
    cluster
}

/// Lists Cilium's objects as enforced kinds instead of unsupported ones.
pub(super) async fn add_cilium(client: &Client, cluster: &mut Cluster) {
    let unsupported = UNSUPPORTED_KINDS
        .iter()
        .zip(&mut cluster.unsupported_policies.0);
    for (_, policies) in unsupported.filter(|it| it.0.group == cilium::GROUP) {
        policies.clear();
    }
    add::<CiliumPolicyObject>(client, cluster).await;
    add::<ClusterwidePolicyObject>(client, cluster).await;
    add::<CidrGroupObject>(client, cluster).await;
    if cluster.cilium.cidr_groups.is_empty() {
        add::<AlphaCidrGroupObject>(client, cluster).await;
    }
}

async fn add<K: Watchable>(client: &Client, cluster: &mut Cluster) {
    *K::all(cluster) = objects::<K>(client).await;
}

async fn objects<K: Watchable>(client: &Client) -> Objects<K::Name, K::Plain> {
    let listed = list(&Api::<K>::all(client.clone()), None, Freshness::Consistent).await;
    listed.map_or_else(|_| Objects::new(), |mut it| K::all(&mut it.cluster).clone())
}
