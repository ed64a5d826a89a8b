//! Discovers the cluster CIDRs. Kubernetes has no API for them, so they are read from the objects
//! in which installers record the `--cluster-cidr` of kube-controller-manager.
//!
//! A kubelet can annotate its Node and create mirror pods, but it cannot give its Node a role
//! label. Only control-plane Nodes and their pods are therefore trusted.

use futures::future::select_ok;
use ipnet::IpNet;
use kube::Client;
use serde_json::Value;
use viaduct_model::Cluster;

use super::discovery::{elements, get};
use super::server_discovery;
use crate::client::health::error_message;
use crate::client::servers::ApiServerConfig;

const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";
const CONTROL_PLANE_PODS: &str =
    "/api/v1/namespaces/kube-system/pods?labelSelector=tier%3Dcontrol-plane&resourceVersion=0";
const KUBEADM_CONFIG: &str = "/api/v1/namespaces/kube-system/configmaps/kubeadm-config";
/// The cluster CIDR of a k3s server that has no `--cluster-cidr`.
const K3S_DEFAULT: &str = "10.42.0.0/16";

/// The CIDRs that contain the podCIDRs of all nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterCidrs {
    /// The CIDRs: at least one, disjoint, and without host bits.
    pub prefixes: Vec<IpNet>,
    /// A description of the object that they were read from.
    pub source: &'static str,
}

/// The reason why the cluster CIDRs are unknown.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClusterCidrError {
    /// A request failed, and a retry may succeed.
    #[error("cannot query the API servers for the cluster CIDR: {0}")]
    Unavailable(String),
    /// The cluster does not publish valid CIDRs.
    #[error(
        "cannot discover the cluster CIDR: {0}; set `cluster_prefixes` in [[networks]] (chart \
         value clusterCIDRs) to the --cluster-cidr of kube-controller-manager"
    )]
    Unpublished(String),
}

impl ClusterCidrError {
    /// Returns whether a retry may succeed without any change to the cluster.
    pub const fn is_transient(&self) -> bool {
        matches!(self, Self::Unavailable(_))
    }
}

impl ApiServerConfig {
    /// Queries all API servers at once for the cluster CIDRs, and returns the first response.
    /// `known` supplies the servers' own addresses.
    ///
    /// # Errors
    /// If no server responds, or the cluster does not publish its CIDRs.
    pub async fn discover_cluster_cidrs(
        &self,
        known: &Cluster,
    ) -> Result<ClusterCidrs, ClusterCidrError> {
        let all = self.endpoints(&server_discovery::hosts(known)).await;
        let all = all.map_err(|error| ClusterCidrError::Unavailable(error.to_string()))?;
        let queries = all.iter().map(|server| {
            Box::pin(async move {
                match query(&server.client()).await {
                    Err(error) if error.is_transient() => Err(error),
                    conclusive => Ok(conclusive),
                }
            })
        });
        select_ok(queries).await?.0
    }
}

/// Reads the cluster CIDRs from one API server.
pub(crate) async fn query(client: &Client) -> Result<ClusterCidrs, ClusterCidrError> {
    let unavailable = |error: kube::Error| ClusterCidrError::Unavailable(error_message(&error));
    let path = format!("/api/v1/nodes?labelSelector={CONTROL_PLANE_LABEL}&resourceVersion=0");
    let nodes = get(client, &path).await.map_err(unavailable)?;
    let pods = get(client, CONTROL_PLANE_PODS).await.map_err(unavailable)?;
    let flags = controller_manager_flags(&nodes, &pods);
    if let Some(found) = parse(&flags, "--cluster-cidr of kube-controller-manager")? {
        return Ok(found);
    }
    let (kubeadm, denied) = match get(client, KUBEADM_CONFIG).await {
        Ok(config_map) => (kubeadm_pod_subnet(&config_map), ""),
        Err(kube::Error::Api(status)) if status.code == 404 => (None, ""),
        Err(kube::Error::Api(status)) if status.code == 403 => (None, " (access is forbidden)"),
        Err(error) => return Err(unavailable(error)),
    };
    if let Some(found) = parse(kubeadm.as_slice(), "podSubnet in kubeadm-config")? {
        return Ok(found);
    }
    parse(&k3s_flags(&nodes), "--cluster-cidr of the k3s servers")?.ok_or_else(|| {
        ClusterCidrError::Unpublished(format!(
            "found no kube-controller-manager pod with --cluster-cidr, no podSubnet in the \
             ConfigMap kube-system/kubeadm-config{denied}, and no k3s server"
        ))
    })
}

/// Returns the metadata of the control-plane Nodes in a list of Nodes.
fn control_plane(nodes: &Value) -> impl Iterator<Item = &Value> {
    let all = elements(&nodes["items"]).map(|node| &node["metadata"]);
    all.filter(|metadata| metadata["labels"][CONTROL_PLANE_LABEL].is_string())
}

/// Returns the value of each `--cluster-cidr` flag in a command line.
fn cidr_flags<'a>(arguments: impl Iterator<Item = &'a Value>) -> Vec<String> {
    let words = arguments.filter_map(Value::as_str);
    let mut words = words.flat_map(|word| word.splitn(2, '='));
    let mut values = Vec::new();
    while words.any(|word| word == "--cluster-cidr") {
        values.extend(words.next().map(str::to_owned));
    }
    values
}

/// Returns the flags of the static pods that kubeadm, kind, Talos and RKE2 create.
fn controller_manager_flags(nodes: &Value, pods: &Value) -> Vec<String> {
    let specs = elements(&pods["items"]).map(|pod| &pod["spec"]);
    let trusted =
        specs.filter(|spec| control_plane(nodes).any(|it| it["name"] == spec["nodeName"]));
    let containers = trusted.flat_map(|spec| elements(&spec["containers"]));
    containers
        .filter(|it| it["name"] == "kube-controller-manager")
        .filter_map(|it| cidr_flags(elements(&it["command"]).chain(elements(&it["args"]))).pop())
        .collect()
}

fn kubeadm_pod_subnet(config_map: &Value) -> Option<String> {
    let text = config_map["data"]["ClusterConfiguration"].as_str()?;
    let configuration: Value = serde_saphyr::from_str(text).ok()?;
    Some(
        configuration["networking"]["podSubnet"]
            .as_str()?
            .to_owned(),
    )
}

/// Returns the flags of the k3s servers. k3s runs the controller manager in its own process, and
/// records its command line, merged with its configuration file, in a Node annotation.
fn k3s_flags(nodes: &Value) -> Vec<String> {
    let servers = control_plane(nodes).filter_map(|metadata| {
        let arguments = metadata["annotations"]["k3s.io/node-args"].as_str()?;
        let mut flags = cidr_flags(elements(&serde_json::from_str(arguments).ok()?));
        if flags.is_empty() {
            flags.push(K3S_DEFAULT.to_owned());
        }
        Some(flags)
    });
    servers.flatten().collect()
}

/// Parses comma-separated lists of CIDRs into their union, because control-plane nodes differ
/// while a CIDR is being widened. Returns `None` if the lists are empty.
fn parse(lists: &[String], source: &'static str) -> Result<Option<ClusterCidrs>, ClusterCidrError> {
    let texts = lists.iter().flat_map(|list| list.split(',')).map(str::trim);
    let prefixes = texts.filter(|text| !text.is_empty()).map(|text| {
        let invalid = |_| ClusterCidrError::Unpublished(format!("{source} has {text:?}"));
        text.parse::<IpNet>().map_err(invalid)
    });
    let prefixes = IpNet::aggregate(&prefixes.collect::<Result<_, _>>()?);
    Ok((!prefixes.is_empty()).then_some(ClusterCidrs { prefixes, source }))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn flags_are_read_in_both_forms() {
        let line = json!(["x", "--cluster-cidr=a,b", "--v=2", "--cluster-cidr", "c", 7]);
        assert_eq!(cidr_flags(elements(&line)), ["a,b", "c"]);
        let line = json!(["--cluster-cidr-v6=a", "--cluster-cidr"]);
        assert_eq!(cidr_flags(elements(&line)), [""; 0]);
    }

    #[test]
    fn lists_are_united_and_validated() {
        let lists = ["fd00::/48, 10.244.0.1/16", "10.240.0.0/12", ""].map(str::to_owned);
        let found = parse(&lists, "it").expect("valid").expect("not empty");
        assert_eq!(
            format!("{:?}", found.prefixes),
            "[10.240.0.0/12, fd00::/48]"
        );
        assert_eq!(parse(&lists[2..], "it"), Ok(None));
        let error = parse(&["10.244/16".to_owned()], "it").expect_err("invalid");
        assert!(
            error.to_string().contains("it has \"10.244/16\""),
            "{error}"
        );
    }
}
