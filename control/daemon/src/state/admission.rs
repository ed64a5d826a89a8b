//! Refuses a new pod whose address belongs to another node.
//!
//! A local pod takes precedence over every route, so it would get the traffic that this node's pods
//! send to the address. The merge checks running pods, and those of the configuration file.

use std::collections::HashSet;
use std::net::IpAddr;

use anyhow::bail;
use viaduct_config::Endpoint;
use viaduct_gossip::GossipNodes;
use viaduct_model::Cluster;
use viaduct_reconciler::UnderlayAddresses;
use viaduct_reconciler::sources::{MergedState, Source, check_move};

use super::desired::DesiredState;
use super::merge::sources;

/// The state against which new pods are checked.
pub(crate) struct Admission<'a> {
    pub(crate) desired: &'a DesiredState,
    pub(crate) merged: &'a MergedState,
    pub(crate) own: UnderlayAddresses,
    pub(crate) nodes: Option<&'a GossipNodes>,
    pub(crate) cluster: Option<&'a Cluster>,
}

impl Admission<'_> {
    /// Checks the pod addresses that `change` adds.
    pub(crate) fn check(&self, change: &DesiredState) -> anyhow::Result<()> {
        let pods = self.desired.config().pods.iter();
        let known: HashSet<_> = pods
            .flat_map(|pod| pod.addresses.iter().map(|it| (pod.network, *it)))
            .collect();
        let (from_file, _) = change.file_entry_counts();
        for pod in change.config().pods.iter().skip(from_file) {
            for &address in &pod.addresses {
                if known.contains(&(pod.network, address)) {
                    continue;
                }
                if pod.moved {
                    self.check_foreign(change, pod, address)?;
                } else if let Some(node) = self.delegate(pod.network, address) {
                    bail!("{address} is delegated to {node}");
                }
            }
        }
        Ok(())
    }

    /// Checks an address outside this node's prefixes.
    fn check_foreign(
        &self,
        change: &DesiredState,
        pod: &Endpoint,
        address: IpAddr,
    ) -> anyhow::Result<()> {
        let mut containers = change.containers();
        let is_container = containers.any(|(_, it)| it.attached.host_interface == pod.interface);
        // With static routes, the operator who runs `pod add --moved` also moves the routes.
        if !is_container && self.learned_owner(pod.network, address).is_none() {
            return Ok(());
        }
        let sources = sources(self.desired, self.own, self.nodes, self.cluster);
        if let Some(why) = check_move(&sources, pod.network, address) {
            bail!("{address} is outside this node's pod prefixes, and {why}");
        }
        Ok(())
    }

    /// Returns the node that has been given an address in this node's prefixes.
    fn delegate(&self, network: usize, address: IpAddr) -> Option<&str> {
        let mut all = self.desired.config().delegations.iter();
        let found = all.find(|it| it.network == network && it.prefix.contains(&address));
        found.map_or_else(|| self.learned_owner(network, address), |it| Some(&it.node))
    }

    /// Returns the node to which gossip or Kubernetes routes `address`.
    fn learned_owner(&self, network: usize, address: IpAddr) -> Option<&str> {
        let mut routes = self.merged.routes.iter().zip(&self.merged.origins);
        let (_, origin) = routes.find(|(route, origin)| {
            matches!(origin.source, Source::Gossip | Source::Kubernetes)
                && route.network == network
                && route.prefixes.iter().any(|it| it.contains(&address))
        })?;
        Some(origin.node.as_deref().unwrap_or("another node"))
    }
}
