//! Evaluates network policies for flows, and caches the verdicts.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ahash::HashMap;
use viaduct_api::history::Denial;
use viaduct_ir::{PolicyAction, Protocol};
use viaduct_model::Cluster;
use viaduct_policy::{Connection, Direction, PolicyEvaluation};

use super::domain_names::NameList;
use super::endpoint::FlowEndpoint;
use crate::orchestrator::StateSnapshot;
use crate::policy::PolicyView;

/// The minimum time for which a snapshot of the policy state is used before it is rebuilt. A large
/// cluster changes constantly, and rebuilding the snapshot can be slow.
const MIN_SNAPSHOT_AGE: Duration = Duration::from_secs(2);
/// The maximum number of connections for which policies are evaluated in one poll of the flow
/// counters. The other connections wait for the next poll.
const MAX_EVALUATIONS_PER_POLL: usize = 256;
const MAX_CACHED_VERDICTS: usize = 16_384;

/// The verdict of network policies on a connection.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FlowPolicyVerdict {
    pub(crate) denied: bool,
    /// The names of the policies that decided the verdict.
    pub(crate) policies: Vec<String>,
    /// The causes of a denial, at both ends.
    pub(super) denials: BTreeSet<Denial>,
    /// The denial that would result if the policies in audit mode were enforced.
    pub(super) audit: Option<Box<Self>>,
}

/// The key of the verdict cache: client address, server address, destination protocol and port, and
/// the hash of the server's names, which change without a new snapshot.
type VerdictCacheKey = (IpAddr, IpAddr, Option<(Protocol, u16)>, u64);

/// Computes the policy verdicts that this node's nftables rules enforce.
#[derive(Default)]
pub(super) struct FlowPolicyEvaluator {
    view: Option<PolicyView>,
    /// The cluster including its policies in audit mode, if it has any.
    audited: Option<Cluster>,
    /// The snapshot of the agent's state from which `view` was built, and the time at which `view`
    /// was built.
    built_from: Option<(StateSnapshot, Instant)>,
    /// The number of policy evaluations that are still allowed in the current poll of the flow
    /// counters.
    budget: usize,
    cache: HashMap<VerdictCacheKey, Arc<FlowPolicyVerdict>>,
}

/// Returns the protocol and port for policy matching, or `None` unless the protocol is TCP, UDP or
/// SCTP.
pub(crate) fn policy_port(protocol: u8, port: u16) -> Option<(Protocol, u16)> {
    let all = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
    let protocol = all.into_iter().find(|it| it.number() == protocol)?;
    Some((protocol, port))
}

impl FlowPolicyEvaluator {
    /// Resets the budget of policy evaluations at the start of a poll of the flow counters. Also
    /// discards the cached verdicts if `state` has changed and the evaluator's snapshot of the
    /// policies is old enough to be rebuilt.
    pub(super) fn begin_poll(&mut self, state: &StateSnapshot) {
        self.budget = MAX_EVALUATIONS_PER_POLL;
        let of = self.built_from.as_ref();
        if of.is_some_and(|(of, since)| {
            since.elapsed() >= MIN_SNAPSHOT_AGE && !Arc::ptr_eq(&of.plan, &state.plan)
        }) {
            *self = Self {
                budget: MAX_EVALUATIONS_PER_POLL,
                ..Self::default()
            };
        }
    }

    /// Evaluates the local pods' network policies for a connection. Returns `None` if policies are
    /// not enforced, if the source address is spoofed, or if the evaluation has to wait for a later
    /// poll.
    pub(super) fn evaluate(
        &mut self,
        state: &StateSnapshot,
        [from, to]: [&FlowEndpoint; 2],
        protocol: u8,
        names: &NameList,
    ) -> Option<Arc<FlowPolicyVerdict>> {
        if !state.desired.config().policies || from.spoofed {
            return None;
        }
        let to = to.policy_target();
        let port = policy_port(protocol, to.port);
        let key = (from.address, to.address, port, names.hash);
        if let Some(known) = self.cache.get(&key) {
            return Some(Arc::clone(known));
        }
        self.budget = self.budget.checked_sub(1)?;
        if self.built_from.is_none() {
            self.built_from = Some((state.clone(), Instant::now()));
            let view = state.policy_view().ok();
            self.audited = (view.as_deref())
                .filter(|it| it.has_audit_policies())
                .cloned();
            self.view = view.map(|it| PolicyView {
                cluster: it.cluster.with_enforced_policies(),
                nodes: it.nodes,
            });
        }
        let end = |end: &FlowEndpoint| viaduct_policy::ConnectionEnd {
            address: end.address,
            pod: end.owner.pod.clone(),
        };
        let connection = Connection {
            from: end(from),
            to: end(to),
            port,
            names: names.names.clone(),
        };
        let PolicyView { cluster, nodes } = self.view.as_ref()?;
        let node = &*state.desired.config().node.name;
        let here = |it: &PolicyEvaluation| {
            let end = match it.direction {
                Direction::Egress => from,
                Direction::Ingress => to,
            };
            end.owner.node.as_deref() == Some(node)
        };
        // A pod that has just started or ended matches no selector.
        let knows_pods = [from, to].iter().all(|end| {
            let pod = end.owner.pod.as_ref().map(|it| cluster.pods.get(it));
            pod.is_none_or(|it| it.is_some_and(|it| it.addresses.contains(&end.address)))
        });
        if !knows_pods
            && self
                .built_from
                .iter()
                .any(|it| !Arc::ptr_eq(&it.0.plan, &state.plan))
        {
            return None;
        }
        let evaluate = |cluster| {
            let ends = nodes.evaluate(cluster, &connection);
            let mut verdict = FlowPolicyVerdict::combine(ends.iter().filter(|it| here(it)));
            if verdict.denied {
                verdict.denials = ends.iter().filter(|it| !it.allows()).map(denial).collect();
            }
            verdict
        };
        let mut verdict = evaluate(cluster);
        let audited = self
            .audited
            .as_ref()
            .filter(|_| knows_pods && !verdict.denied);
        verdict.audit = audited.map(evaluate).filter(|it| it.denied).map(Box::new);
        let verdict = Arc::new(verdict);
        if self.cache.len() >= MAX_CACHED_VERDICTS {
            self.cache.clear();
        }
        self.cache.insert(key, Arc::clone(&verdict));
        Some(verdict)
    }
}

impl FlowPolicyVerdict {
    /// Combines the verdicts of a connection's ends. A denial at either end denies the connection.
    pub(crate) fn combine<'a>(
        judgements: impl Iterator<Item = &'a PolicyEvaluation> + Clone,
    ) -> Self {
        let refuses = judgements.clone().any(|it| !it.allows());
        let deciding = judgements.filter(|it| it.allows() != refuses);
        Self {
            denied: refuses,
            policies: deciding.flat_map(deciding_policies).collect(),
            denials: BTreeSet::new(),
            audit: None,
        }
    }
}

fn denial(it: &PolicyEvaluation) -> Denial {
    match it.direction {
        _ if it.admin.iter().any(|it| it.action == PolicyAction::Deny) => Denial::DenyRule,
        Direction::Egress => Denial::Egress,
        Direction::Ingress => Denial::Ingress,
    }
}

/// Returns the names of the policies that decided the verdict at one end of a connection.
fn deciding_policies(it: &PolicyEvaluation) -> Vec<String> {
    if it.own_node {
        return Vec::new();
    }
    if let Some(admin) = it
        .admin
        .as_ref()
        .filter(|it| it.action != PolicyAction::Pass)
    {
        return vec![admin.policy.clone()];
    }
    if it.verdicts.is_empty() {
        return it.baseline.iter().map(|it| it.policy.clone()).collect();
    }
    let allows = it.allows();
    let verdicts = it.verdicts.iter();
    let deciding = verdicts.filter(|it| it.allowed_by.is_some() == allows);
    deciding.map(|it| it.policy.to_string()).collect()
}
