//! A Node: its pod CIDRs, addresses and conditions.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use viaduct_ir::NodeIps;

use crate::object::{InvalidField, Objects};
use crate::selector::Labels;
use crate::vtep::Vtep;

/// A Node, reduced to the fields that Viaduct uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct Node {
    /// The creation time, in Unix seconds, or 0 if unknown.
    pub created: u64,
    /// The node's `podCIDRs`.
    pub prefixes: Vec<IpNet>,
    /// The node's `InternalIP` addresses.
    pub addresses: Vec<IpAddr>,
    /// The node's `ExternalIP` addresses.
    #[serde(default)]
    pub external_addresses: Vec<IpAddr>,
    /// The VTEP from the node's annotations, if any.
    pub vtep: Option<Vtep>,
    /// Whether another Node, which is not dead, had an address of `vtep` first.
    /// [`Admission`](crate::Admission) sets it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_copied_address: bool,
    /// Whether another Node had a MAC of `vtep` first. [`Admission`](crate::Admission) sets it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_copied_mac: bool,
    /// Whether another Node had a part of `prefixes` first. [`Admission`](crate::Admission) sets it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_copied_prefix: bool,
    /// Whether the node has flannel's annotations.
    pub flannel: bool,
    /// Whether the `NetworkUnavailable` condition is `False`. `None` if the condition is absent.
    pub network: Option<bool>,
    /// Whether the node is being deleted or removed by a cluster scale-down. If so, load balancers
    /// should send no new connections to the node.
    pub leaving: bool,
    /// Whether the node is cordoned.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unschedulable: bool,
    /// Whether the kubelet reports a graceful node shutdown.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub shutting_down: bool,
    /// Whether the `Ready` condition is `True`. `None` if the condition is absent.
    pub ready: Option<bool>,
    /// Whether the node has the `exclude-from-external-load-balancers` label.
    #[serde(default)]
    pub excluded: bool,
    /// The value of the `topology.kubernetes.io/zone` label.
    pub zone: Option<String>,
    /// The node's labels.
    #[serde(default)]
    pub labels: Labels,
    /// The claims in the node's [`REFUSALS_ANNOTATION`](crate::REFUSALS_ANNOTATION).
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub refusals: BTreeSet<String>,
    /// The node's invalid fields and annotations.
    pub mistakes: Vec<InvalidField>,
}

impl Node {
    /// Returns whether the node runs Viaduct, and reports its pod network as ready.
    pub fn has_ready_agent(&self) -> bool {
        self.vtep.as_ref().is_some_and(|it| it.port.is_some()) && self.network == Some(true)
    }

    /// Returns all addresses of the node.
    pub fn ips(&self) -> NodeIps<'_> {
        let announced = self.vtep.as_ref().map_or(&[][..], |it| &it.addresses);
        NodeIps::of_object(announced, &self.addresses, &self.external_addresses)
    }
}

impl Vtep {
    /// Returns whether the Node `name` would take a MAC or a WireGuard key from another of the
    /// `nodes` by advertising this VTEP. The older Node wins such a conflict on a new node.
    pub fn would_displace(&self, name: &str, nodes: &Objects<String, Node>) -> bool {
        let shared_with = |node: &Node| {
            node.vtep.as_ref().map_or([false; 3], |it| {
                let has_key = it.wireguard_key.is_some() && it.wireguard_key == self.wireguard_key;
                [it.mac == self.mac, it.mac6 == self.mac6, has_key]
            })
        };
        let Some(own) = nodes.get(name) else {
            return false;
        };
        let held = shared_with(own);
        let mut younger = nodes.values().filter(|it| it.created >= own.created);
        younger.any(|node| {
            let mut claims = shared_with(node).into_iter().zip(held);
            claims.any(|(is_shared, is_held)| is_shared && !is_held)
        })
    }
}
