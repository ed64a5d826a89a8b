//! Host policies as a declared feature. The policy compiler enforces them once it has their settings.

use std::net::IpAddr;
use std::sync::Arc;

use viaduct_config::Config;
use viaduct_kubernetes::OptionalApi;
use viaduct_model::{Cluster, Node, Objects};

use super::Declaration;
use crate::kubernetes::host_settings::{host_settings, unlisted_nodes};
use crate::orchestrator::{FeaturePlanner, NodePlan};
use crate::state::merge::MergeResult;

pub(super) const DECLARATION: Declaration = Declaration {
    name: "host_policies",
    is_on: |config| config.host_policies,
    require: |needs| needs.apis.push(OptionalApi::HostPolicies),
    add_settings: |config, it| it.cilium.hosts = Some(host_settings(config, it, &[])),
    planner: |_| Box::new(HostPolicies::default()),
};

#[derive(Default)]
struct HostPolicies {
    /// The addresses of the nodes that the failsafe list knows only by their routes.
    unlisted: Vec<IpAddr>,
    /// The routes that `unlisted` was derived from.
    merged: Arc<MergeResult>,
    /// The Nodes that `unlisted` was derived from.
    nodes: Objects<String, Node>,
}

impl FeaturePlanner for HostPolicies {
    fn extend_policies(&mut self, config: &Config, plan: &NodePlan, cluster: &mut Cluster) {
        if !Arc::ptr_eq(&self.merged, &plan.merged) || self.nodes != cluster.nodes {
            self.unlisted = unlisted_nodes(&plan.merged.wanted, cluster);
        }
        self.merged = Arc::clone(&plan.merged);
        self.nodes = cluster.nodes.clone();
        cluster.cilium.hosts = Some(host_settings(config, cluster, &self.unlisted));
    }
}
