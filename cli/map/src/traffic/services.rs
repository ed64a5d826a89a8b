//! The fields of a Service that the map needs, as `kubectl get` prints them.

use serde::Deserialize;
use serde_json::Value;
use viaduct_api::history::{HistoryPod, protocol_name};
use viaduct_model::Labels;

/// A Service object.
#[derive(Clone, Debug, Deserialize)]
pub struct Service {
    pub(super) metadata: Metadata,
    pub(super) spec: Spec,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Metadata {
    pub(super) namespace: String,
    pub(super) name: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Spec {
    #[serde(rename = "clusterIPs")]
    pub(super) cluster_ips: Vec<String>,
    selector: Labels,
    ports: Vec<Port>,
    /// The API server sets this field only if external clients can reach the Service.
    external_traffic_policy: String,
}

#[derive(Clone, Debug, Deserialize)]
struct Port {
    protocol: String,
    #[serde(rename = "port")]
    number: u16,
    #[serde(rename = "targetPort")]
    target: Value,
}

impl Service {
    pub(super) fn snats_external_clients(&self) -> bool {
        self.spec.external_traffic_policy == "Cluster"
    }

    /// Returns the Service's ports with their numbers on `pod`, if it selects that pod.
    pub(super) fn targets(&self, pod: &HistoryPod, protocol: u8) -> Vec<(u16, u16)> {
        let selector = &self.spec.selector;
        if pod.namespace != self.metadata.namespace
            || selector.is_empty()
            || selector
                .iter()
                .any(|(key, value)| pod.labels.get(key) != Some(value))
        {
            return Vec::new();
        }
        let name = protocol_name(protocol);
        let ports = self
            .spec
            .ports
            .iter()
            .filter(|it| it.protocol.eq_ignore_ascii_case(&name));
        let targets = ports.filter_map(|port| {
            let target = match &port.target {
                Value::String(name) => pod.ports.iter().find(|it| it.0 == *name)?.2,
                number => u16::deserialize(number).ok()?,
            };
            Some((port.number, target))
        });
        targets.collect()
    }
}
