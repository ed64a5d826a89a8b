//! The set of objects that a process watches.

use std::sync::Arc;

use viaduct_model::{Cluster, GatewayApiObjects, ObjectName, Objects};

use crate::optional_api::OptionalApi;

/// The objects to watch besides Nodes, Namespaces and this node's Pods.
#[derive(Clone, Debug, Default)]
pub struct WatchScope {
    /// Whether to watch Services and their `EndpointSlice`s.
    pub services: bool,
    /// Whether to watch the Pods of all nodes, even without policies.
    pub all_pods: bool,
    /// How the process uses network policies.
    pub policies: PolicyUse,
    /// The optional APIs that are enforced. They need `services`.
    pub apis: Vec<OptionalApi>,
    /// The objects that the ingress proxy watches, or `None` in any other process.
    pub web: Option<WebScope>,
}

/// The Ingresses, Gateway API objects and certificates that the ingress proxy watches.
#[derive(Clone, Debug)]
pub struct WebScope {
    /// The namespaces to watch. An empty list means all namespaces.
    pub namespaces: Vec<String>,
    /// Whether to watch the Gateway API. `BackendTLSPolicy` objects are watched regardless, because
    /// they also protect the backends of Ingresses.
    pub gateways: bool,
}

/// Whether and how a process uses network policies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PolicyUse {
    /// Does not watch policies.
    #[default]
    Ignore,
    /// Watches network policies only to report that they are not enforced, provided that RBAC
    /// allows the watch.
    Report,
    /// Enforces network policies, which requires watching the Pods of all nodes.
    Enforce,
}

impl WebScope {
    /// Removes the objects that are outside this scope. Manifest files can contain such objects.
    pub(crate) fn restrict(&self, cluster: &mut Arc<Cluster>) {
        if !self.gateways {
            let api = &mut Arc::make_mut(cluster).web.gateways;
            *api = GatewayApiObjects {
                policies: api.policies.clone(),
                ..GatewayApiObjects::default()
            };
        }
        if self.namespaces.is_empty() {
            return;
        }
        let web = &mut Arc::make_mut(cluster).web;
        self.retain(&mut web.ingresses);
        self.retain(&mut web.certificates);
        self.retain(&mut web.authorities);
        let api = &mut web.gateways;
        self.retain(&mut api.gateways);
        self.retain(&mut api.sets);
        self.retain(&mut api.http);
        self.retain(&mut api.grpc);
        self.retain(&mut api.tls);
        self.retain(&mut api.tcp);
        self.retain(&mut api.udp);
        self.retain(&mut api.policies);
        self.retain(&mut api.grants);
    }

    fn retain<V>(&self, objects: &mut Objects<ObjectName, V>) {
        let listed = |name: &ObjectName| self.namespaces.iter().any(|it| **it == *name.namespace);
        let inside = objects.iter().filter(|(name, _)| listed(name));
        let inside = inside.map(|(name, it)| (name.clone(), Arc::clone(it)));
        *objects = inside.collect();
    }
}
