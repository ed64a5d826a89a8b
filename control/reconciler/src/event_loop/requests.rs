//! Requests that update a running agent's pods, routes, Services and network policies.

use std::sync::Arc;
use std::time::Instant;

use ipnet::IpNet;
use tokio::sync::{mpsc, oneshot};
use viaduct_ir::DnsFallbacks;
use viaduct_policy::ruleset::PolicyRuleset;
use viaduct_services::ruleset::ServiceRuleset;

use super::Agent;
use crate::data_plane::DataPlane;
use crate::egress::EgressPlan;
use crate::error::AgentError;
use crate::options::{InterfaceOptions, RouteOptions};

/// A handle for updating a running agent's desired state.
#[derive(Clone, Debug)]
pub struct AgentHandle(pub(super) mpsc::Sender<AgentRequest>);

/// A request to change the agent's desired state.
#[derive(Debug)]
pub(super) enum AgentRequest {
    /// Replaces the pods and routes, and sends the result on the reply channel.
    Reconfigure(Vec<InterfaceOptions>, Vec<RouteOptions>, ReconfigureReply),
    /// Replaces the Services.
    Services(Arc<ServiceRuleset>),
    /// Replaces the network policies.
    Policies(Arc<PolicyRuleset>),
    /// Replaces the fallback DNS servers, which receive queries while the agent's own DNS server is
    /// down.
    DnsFallbacks(DnsFallbacks),
    /// Replaces the load-balancer prefixes that routers send to the nodes.
    RoutedPrefixes(Vec<IpNet>),
    /// Replaces the state for egress IPs.
    Egress(Arc<EgressPlan>),
    /// Rebuilds the nftables table.
    SyncRules,
}

pub(super) type ReconfigureReply = oneshot::Sender<Result<(), AgentError>>;

impl AgentHandle {
    /// Replaces the desired pods and routes. Returns after the agent has made one attempt to apply
    /// the changes. The agent's status shows the outcome of that attempt.
    ///
    /// # Errors
    ///
    /// Fails without changing anything if the pods and routes are inconsistent. Returns
    /// [`AgentError::Stopped`] if the agent has stopped.
    pub async fn reconfigure(
        &self,
        interfaces: Vec<InterfaceOptions>,
        routes: Vec<RouteOptions>,
    ) -> Result<(), AgentError> {
        let (reply, response) = oneshot::channel();
        let request = AgentRequest::Reconfigure(interfaces, routes, reply);
        let sent = self.0.send(request).await;
        sent.map_err(|_| AgentError::Stopped)?;
        response.await.unwrap_or(Err(AgentError::Stopped))
    }

    /// Replaces the Services that the kernel load-balances. The change is applied asynchronously.
    /// Has no effect if the agent was started without Service support.
    ///
    /// # Errors
    ///
    /// Returns [`AgentError::Stopped`] if the agent has stopped.
    pub async fn set_services(&self, services: Arc<ServiceRuleset>) -> Result<(), AgentError> {
        let sent = self.0.send(AgentRequest::Services(services)).await;
        sent.map_err(|_| AgentError::Stopped)
    }

    /// Replaces the fallback DNS servers, which receive queries while the agent's own DNS server is
    /// down. The change is applied asynchronously.
    ///
    /// # Errors
    ///
    /// Returns [`AgentError::Stopped`] if the agent has stopped.
    pub async fn set_dns_fallbacks(&self, fallbacks: DnsFallbacks) -> Result<(), AgentError> {
        let sent = self.0.send(AgentRequest::DnsFallbacks(fallbacks)).await;
        sent.map_err(|_| AgentError::Stopped)
    }

    /// Replaces the load-balancer prefixes that routers send to the nodes, asynchronously.
    ///
    /// # Errors
    ///
    /// Returns [`AgentError::Stopped`] if the agent has stopped.
    pub async fn set_routed_prefixes(&self, prefixes: Vec<IpNet>) -> Result<(), AgentError> {
        let sent = self.0.send(AgentRequest::RoutedPrefixes(prefixes)).await;
        sent.map_err(|_| AgentError::Stopped)
    }

    /// Replaces the state for egress IPs, asynchronously. A pod that is added later is subject to it
    /// from its first packet. Has no effect if the agent was started without egress IPs.
    ///
    /// # Errors
    ///
    /// Returns [`AgentError::Stopped`] if the agent has stopped.
    pub async fn set_egress(&self, plan: Arc<EgressPlan>) -> Result<(), AgentError> {
        let sent = self.0.send(AgentRequest::Egress(plan)).await;
        sent.map_err(|_| AgentError::Stopped)
    }

    /// Applies a change of the [`PeerFrontends`](crate::PeerFrontends) asynchronously.
    ///
    /// # Errors
    ///
    /// Returns [`AgentError::Stopped`] if the agent has stopped.
    pub async fn sync_rules(&self) -> Result<(), AgentError> {
        let sent = self.0.send(AgentRequest::SyncRules).await;
        sent.map_err(|_| AgentError::Stopped)
    }

    /// Replaces the network policies. The new policies are applied to existing pods asynchronously.
    /// A pod that is added later is subject to them as soon as it is added. Has no effect if the
    /// agent was started without policy support.
    ///
    /// Every ruleset, including the initial one, must come from the same `PolicyRules`. Otherwise
    /// a policy generation could repeat, and a denied connection could stay offloaded.
    ///
    /// # Errors
    ///
    /// Returns [`AgentError::Stopped`] if the agent has stopped.
    pub async fn set_policies(&self, policies: Arc<PolicyRuleset>) -> Result<(), AgentError> {
        let sent = self.0.send(AgentRequest::Policies(policies)).await;
        sent.map_err(|_| AgentError::Stopped)
    }
}

impl<D: DataPlane> Agent<D> {
    /// Applies a request to change the desired state. The change reaches the FIB first, then the
    /// kernel, and then the userspace workers. The agent uses the same order at startup.
    pub(super) async fn handle_request(&mut self, request: AgentRequest) {
        let now = Instant::now();
        let (interfaces, routes, reply) = match request {
            AgentRequest::Reconfigure(interfaces, routes, reply) => (interfaces, routes, reply),
            AgentRequest::Services(services) => {
                let fallback = self.fallback.as_mut();
                if fallback.is_some_and(|it| it.set_services(services)) {
                    self.fallback_sync_at = Some(now);
                    self.reconcile_once().await;
                }
                // The fast path must stop picking a backend before its conntrack entries are deleted.
                self.publish_services();
                return;
            }
            AgentRequest::Egress(plan) => {
                if let Some(current) = self.fallback.as_mut().and_then(|it| it.egress.as_mut()) {
                    *current = plan;
                    self.fallback_sync_at = Some(now);
                }
                return;
            }
            AgentRequest::SyncRules => {
                self.fallback_sync_at = self.fallback.is_some().then_some(now);
                return;
            }
            AgentRequest::DnsFallbacks(fallbacks) => {
                if let Some(fallback) = self.fallback.as_mut().filter(|it| it.dns != fallbacks) {
                    fallback.dns = fallbacks;
                    self.fallback_sync_at = Some(now);
                    self.reconcile_once().await;
                }
                return;
            }
            AgentRequest::RoutedPrefixes(new) => {
                if let Some(fallback) = self
                    .fallback
                    .as_mut()
                    .filter(|it| it.routed_prefixes != new)
                {
                    fallback.routed_prefixes = new;
                    self.fallback_sync_at = Some(now);
                }
                return;
            }
            AgentRequest::Policies(policies) => {
                let fallback = self.fallback.as_mut();
                if fallback.is_some_and(|it| it.set_policies(policies)) {
                    // Return flows offloaded under the old policies to the kernel before its rules
                    // change.
                    self.sync_policies();
                    self.fallback_sync_at = Some(now);
                    self.reconcile_once().await;
                }
                return;
            }
        };
        let changed = self.reconciler.reconfigure(interfaces, routes, now);
        let result = changed.map(|(interfaces, vteps)| {
            self.dirty.interfaces.extend(interfaces);
            self.dirty.vteps.extend(vteps);
            self.fallback_sync_at = self.fallback.as_ref().map(|_| now);
        });
        // Include what is already known about new pods in the first rule update.
        self.sync_pod_state();
        self.reconcile_once().await;
        match result {
            // A pod's kernel routes are added only after its anti-spoofing rules, and the caller
            // expects the routes to exist. Only the reply waits for that.
            Ok(()) if !self.is_firewall_synced() => self.pending_replies.push(reply),
            // The caller may have dropped the receiver.
            result => drop(reply.send(result)),
        }
    }
}
