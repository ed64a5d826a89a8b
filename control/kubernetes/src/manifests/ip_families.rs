//! Reads a Service's `ipFamilies` and `ipFamilyPolicy`.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::tree::Node;

/// The address families that a Service requests.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RequestedFamilies {
    /// For each entry of `ipFamilies`, whether it is IPv6.
    ipv6: Vec<bool>,
    dual_stack: bool,
}

impl RequestedFamilies {
    /// Returns the IP families that a Service requests, if the Service needs a ClusterIP and does
    /// not specify one.
    pub(super) fn read(service: &Node<'_>) -> Option<Self> {
        let text = |field: &str| service.text_at(&["spec", field]);
        let items = |field: &str| {
            service
                .at(&["spec", field])
                .map(Node::items)
                .unwrap_or_default()
        };
        let has_address = text("clusterIP").is_some() || !items("clusterIPs").is_empty();
        let families = items("ipFamilies").iter().take(2);
        (!has_address && text("type") != Some("ExternalName")).then(|| Self {
            ipv6: families.map(|it| it.text() == Some("IPv6")).collect(),
            dual_stack: text("ipFamilyPolicy").is_some_and(|it| it.ends_with("DualStack")),
        })
    }

    /// Returns the prefixes in `all` from which the Service's ClusterIPs are assigned. The prefix
    /// of the Service's primary IP family comes first.
    pub(super) fn prefixes(&self, all: &[IpNet]) -> Vec<IpNet> {
        let rank = |it: &IpNet| self.ipv6.iter().position(|v6| *v6 == it.addr().is_ipv6());
        let mut chosen = all.to_vec();
        chosen.sort_by_key(|it| rank(it).unwrap_or(usize::MAX));
        if self.dual_stack {
            return chosen;
        }
        if self.ipv6.is_empty() {
            chosen.truncate(1);
        } else {
            chosen.retain(|it| rank(it).is_some());
        }
        chosen
    }
}
