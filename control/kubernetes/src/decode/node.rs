//! Decodes Nodes.

use ipnet::IpNet;
use kube::core::ObjectMeta;
use serde::Deserialize;
use viaduct_model::{Cluster, InvalidField, Node, Objects, REFUSALS_ANNOTATION, Vtep, claim_list};

use super::{StoredKind, cluster_scoped_name, metadata};

/// The taint of a node that the cluster autoscaler is about to remove.
const SCALE_DOWN_TAINT: &str = "ToBeDeletedByClusterAutoscaler";

/// Part of the `Ready` condition's message during the kubelet's graceful node shutdown.
const SHUTDOWN_MESSAGE: &str = "node is shutting down";

/// The label that holds a node's zone.
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// The label that excludes a node from external load balancers.
const EXCLUDE_FROM_LB_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The Node condition that tells the scheduler whether the pod network is down.
pub(crate) const NETWORK_UNAVAILABLE: &str = "NetworkUnavailable";

/// A Node in the API's format.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeObject {
    #[serde(deserialize_with = "metadata::read")]
    pub(super) metadata: ObjectMeta,
    spec: Option<NodeSpec>,
    status: Option<NodeStatus>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct NodeSpec {
    #[serde(rename = "podCIDR")]
    pod_cidr: Option<String>,
    #[serde(rename = "podCIDRs")]
    pod_cidrs: Option<Vec<String>>,
    taints: Option<Vec<Taint>>,
    unschedulable: Option<bool>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Taint {
    key: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct NodeStatus {
    addresses: Option<Vec<NodeAddress>>,
    conditions: Option<Vec<Condition>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Condition {
    r#type: String,
    status: String,
    message: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct NodeAddress {
    r#type: String,
    address: String,
}

impl StoredKind for NodeObject {
    type Name = String;
    type Plain = Node;

    fn all(cluster: &mut Cluster) -> &mut Objects<String, Node> {
        &mut cluster.nodes
    }

    fn name(&self) -> Option<String> {
        cluster_scoped_name(&self.metadata)
    }

    fn pruned(self) -> Node {
        let ObjectMeta {
            annotations,
            creation_timestamp,
            deletion_timestamp,
            labels,
            ..
        } = self.metadata;
        let annotations = annotations.unwrap_or_default();
        let mut mistakes = Vec::new();
        let spec = self.spec.unwrap_or_default();
        // The legacy `podCIDR` duplicates the first entry of `podCIDRs`.
        let cidrs = match spec.pod_cidrs {
            Some(all) if !all.is_empty() => all,
            _ => spec
                .pod_cidr
                .into_iter()
                .filter(|it| !it.is_empty())
                .collect(),
        };
        let mut prefixes = Vec::new();
        for text in cidrs {
            match text.parse::<IpNet>() {
                Ok(prefix) => prefixes.push(prefix.trunc()),
                Err(_) => mistakes.push(InvalidField {
                    what: format!("podCIDR {text:?}"),
                    why: "it is not a CIDR".to_owned(),
                }),
            }
        }
        let created = creation_timestamp.map_or(0, |it| it.0.as_second());
        let status = self.status.unwrap_or_default();
        let addresses = status.addresses.unwrap_or_default();
        let of_type = |kind| {
            let those = addresses.iter().filter(|it| it.r#type == kind);
            those.filter_map(|it| it.address.parse().ok()).collect()
        };
        let conditions = status.conditions.unwrap_or_default();
        let condition = |name| conditions.iter().find(|it| it.r#type == name);
        let network = condition(NETWORK_UNAVAILABLE);
        let ready = condition("Ready").map(|it| it.status == "True");
        let message = condition("Ready").and_then(|it| it.message.as_deref());
        let labels = labels.unwrap_or_default();
        Node {
            created: u64::try_from(created).unwrap_or(0),
            prefixes,
            // The other address types are hostnames, or IPs that are NATed to the node.
            addresses: of_type("InternalIP"),
            external_addresses: of_type("ExternalIP"),
            leaving: deletion_timestamp.is_some()
                || (spec.taints.iter().flatten()).any(|it| it.key == SCALE_DOWN_TAINT),
            unschedulable: spec.unschedulable == Some(true),
            shutting_down: message.is_some_and(|it| it.contains(SHUTDOWN_MESSAGE)),
            network: network.map(|it| it.status == "False"),
            ready,
            excluded: labels.contains_key(EXCLUDE_FROM_LB_LABEL),
            zone: labels.get(ZONE_LABEL).cloned(),
            labels,
            flannel: Vtep::has_flannel_annotations(&annotations),
            vtep: Vtep::from_annotations(&annotations, &mut mistakes),
            has_copied_address: false,
            has_copied_mac: false,
            has_copied_prefix: false,
            refusals: claim_list::decode(
                annotations
                    .get(REFUSALS_ANNOTATION)
                    .map_or("", String::as_str),
            ),
            mistakes,
        }
    }
}
