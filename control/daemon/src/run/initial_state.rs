//! Computes the state that the reconciler starts with, from the state files and cached sources.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::Context;
use tokio::sync::watch;
use viaduct_cni::startup::StartupNote;
use viaduct_config::Config;
use viaduct_gossip::{Gossip, NodeIdentity};
use viaduct_kubernetes::ClusterState;
use viaduct_netlink::Kernel;
use viaduct_nftables::query::table_comment;
use viaduct_reconciler::{AgentOptions, UnderlayAddresses, has_fallback};

use crate::bgp::BgpManager;
use crate::cni;
use crate::domains::DomainPolicies;
use crate::egress::{Egress, Sources, held_ips};
use crate::encryption::{EncryptionManager, PlanInputs};
use crate::gossip::peers;
use crate::kubernetes::cluster::{ClusterWatch, with_bootstrap_hint};
use crate::load_balancer::routed_prefixes;
use crate::orchestrator::InitialState;
use crate::orchestrator::compiled::ClusterCompiler;
use crate::state::desired::DesiredState;
use crate::state::local_pods;
use crate::state::merge::MergeResult;
use crate::state::remote_pods::RemotePods;

/// The gossip records and the cluster's objects that are known at startup.
#[derive(Clone, Copy)]
pub(super) struct CachedSources<'a> {
    gossip: Option<&'a Gossip>,
    state: Option<&'a ClusterState>,
}

impl<'a> CachedSources<'a> {
    pub(super) fn new(gossip: Option<&'a Gossip>, state: Option<&'a ClusterState>) -> Self {
        Self { gossip, state }
    }
}

/// Fills in the parts of the configuration that come from the cluster. If there is no cached copy
/// of the cluster's objects, this function first waits for the API servers. Otherwise the agent
/// would start with an empty state, and would overwrite the Services and policies that still work
/// in the kernel.
pub(super) async fn await_cluster(
    cluster: &mut ClusterWatch,
    config: &Config,
    note: &StartupNote,
    bgp: &BgpManager,
) -> anyhow::Result<Config> {
    let known = cluster.states.borrow().synced;
    let inherits = config.has_api_servers() && !known && has_fallback(&Kernel::open()?).await?;
    if inherits {
        // kube-proxy's Services need no table of ours.
        let lacks_services = config.services && matches!(table_comment().await, Ok(None));
        bgp.resume(config, !lacks_services);
    }
    if inherits && (config.services || config.policies) {
        tracing::warn!(
            "no usable cache of the cluster: the last agent's routes, Services and policies stay \
             in the kernel, and this one waits for an API server"
        );
        let mut logged = Vec::new();
        let synced = cluster.states.wait_for(|state| {
            for problem in state.problems.iter().filter(|it| !logged.contains(*it)) {
                let problem = with_bootstrap_hint(config, problem);
                tracing::warn!("{problem}");
                note.set(&format!("it waits for an API server: {problem}"));
            }
            logged.clone_from(&state.problems);
            state.synced
        });
        synced.await.context("the cluster is not being watched")?;
    }
    let whole = cluster.complete_config(config, note).await;
    note.set(StartupNote::BUSY);
    whole
}

/// Loads the stored pods and routes. Anything that is missing from the state files is reconstructed
/// from the kernel's interfaces and routes.
pub(super) async fn recover(
    config: &Config,
    kernel: &Kernel,
    cluster: Option<&ClusterState>,
) -> anyhow::Result<DesiredState> {
    let mut desired = cni::reconcile(kernel, &DesiredState::load(config)).await?;
    let cached = if config.has_api_servers() {
        cluster.is_some_and(|it| it.synced)
    } else {
        let gossip = config.gossip.as_ref();
        gossip.is_none_or(|it| NodeIdentity::has_records(&it.state, &config.node.name))
    };
    if !cached {
        desired.inherit_routes(kernel).await?;
    }
    Ok(desired)
}

/// Merges the pods and routes from all sources, and stores the result in `options`, which the
/// reconciler starts with.
pub(super) fn initial_merge(
    options: &mut AgentOptions,
    desired: &DesiredState,
    addresses: UnderlayAddresses,
    CachedSources { gossip, state }: CachedSources<'_>,
) -> MergeResult {
    // Gossip has loaded its cached records, so routes are known before any peer responds.
    let nodes = gossip.map(|gossip| gossip.handle().nodes());
    let nodes = nodes.as_ref().map(|nodes| nodes.borrow().clone());
    let mut merged = MergeResult::new(desired, addresses, nodes.as_ref(), state);
    let pods = state.map(|it| it.cluster.pods.clone());
    merged.apply_annotations(desired, &pods.unwrap_or_default());
    merged.log_new_rejections(&MergeResult::default());
    options.ports.clone_from(&merged.wanted.ports);
    options.routes = Arc::new(merged.wanted.routes.clone());
    merged
}

/// Starts gossip, if it is configured, with this node's initial announcement and pods.
pub(super) fn start_gossip(
    desired: &DesiredState,
    addresses: UnderlayAddresses,
    encryption: &EncryptionManager,
    egress: Option<&Egress>,
    state: Option<&ClusterState>,
) -> anyhow::Result<Option<Gossip>> {
    let here = ClusterCompiler::default().pods(desired, state);
    let known = state.map(|it| &*it.cluster);
    let pods = local_pods::advertised_pods(desired, known, &here);
    let key = encryption.first_advertisement(desired, known);
    let claims = egress.and_then(|it| it.claims().to_network());
    peers::start(desired.config(), addresses, key, claims, known, pods)
}

/// Collects the state from which the first WireGuard peers are derived.
pub(super) fn initial_plan_inputs(
    options: &AgentOptions,
    desired: &DesiredState,
    merged: &Arc<MergeResult>,
    CachedSources { gossip, state }: CachedSources<'_>,
) -> PlanInputs {
    let ruleset = options
        .fallback
        .as_ref()
        .and_then(|it| it.services.as_ref());
    PlanInputs {
        desired: Arc::new(desired.clone()),
        merged: Arc::clone(merged),
        cluster: state.map(|it| Arc::clone(&it.cluster)),
        services: ruleset.map(|it| Arc::new(it.services.clone())),
        gossip: gossip.map(|it| it.handle().nodes().borrow().clone()),
    }
}

/// Starts encrypting, or removes the previous agent's encryption. Then adapts the MTU of the
/// running containers.
pub(super) async fn start_encryption(
    encryption: &EncryptionManager,
    inputs: PlanInputs,
    options: &mut AgentOptions,
    addresses: UnderlayAddresses,
) -> anyhow::Result<()> {
    let desired = Arc::clone(&inputs.desired);
    let resizes = encryption
        .start(inputs, options, addresses.iter().collect())
        .await?;
    if let Some(own) = addresses.iter().next().filter(|_| resizes) {
        cni::resize_containers(&Kernel::open()?, &desired, own).await;
    }
    Ok(())
}

/// Loads the pods of other nodes from the cached gossip records.
pub(super) fn initial_remote_pods(
    config: &Config,
    gossip: Option<&Gossip>,
    merged: &Arc<MergeResult>,
) -> RemotePods {
    let mut remote_pods = RemotePods::default();
    if let Some(gossip) = gossip.filter(|_| !config.has_api_servers()) {
        remote_pods.update(&gossip.handle().pods().borrow(), merged);
    }
    remote_pods
}

/// Compiles the Services and policies into `options`, so that they are already part of the first
/// nftables ruleset that the agent installs. The returned compiler must compile all later rulesets.
pub(super) fn initial_compile(
    options: &mut AgentOptions,
    desired: &DesiredState,
    CachedSources { gossip, state }: CachedSources<'_>,
    own_dns: &watch::Receiver<Vec<IpAddr>>,
    domains: &Arc<DomainPolicies>,
) -> ClusterCompiler {
    let mut compiled = ClusterCompiler::default();
    compiled.domains = Some(Arc::clone(domains));
    let nodes = gossip.map(|it| it.handle().nodes().borrow().clone());
    if let Some(nodes) = &nodes {
        compiled.assigner.set_peers(desired.config(), nodes);
    }
    if let Some(state) = state {
        (compiled.assigner).set_egress_ips(held_ips(None, nodes.as_ref(), &state.cluster));
    }
    if let Some(slow_path) = &mut options.fallback {
        let (config, own_dns) = (desired.config(), &own_dns.borrow().clone());
        let services = compiled.services(config, state, own_dns);
        let services = services.as_deref();
        slow_path.services = services.map(|it| compiled.service_ruleset(config, it));
        slow_path.dns_fallbacks = compiled.dns_fallbacks(config, state, services, own_dns);
        slow_path.routed_prefixes = routed_prefixes(config, &compiled.assigner.assigned());
        slow_path.learned_addresses = domains.sets();
        let policies = compiled.policies(desired, state);
        slow_path.policies = policies.map(|it| compiled.policy_ruleset(config, &it));
    }
    compiled
}

/// Compiles the egress IPs into `options`, so that the first ruleset keeps them.
pub(super) fn initial_egress(
    options: &mut AgentOptions,
    initial: &mut InitialState,
    CachedSources { gossip, state }: CachedSources<'_>,
) {
    let egress = initial.egress.as_mut();
    if let (Some(egress), Some(cluster), Some(fallback)) = (egress, state, &mut options.fallback) {
        let nodes = gossip.map(|it| it.handle().nodes().borrow().clone());
        let state = egress.update(&Sources {
            desired: &initial.desired,
            next: None,
            merged: &initial.merged,
            cluster,
            assigned: &initial.compiled.assigner.assigned(),
            gossip: nodes.as_ref(),
            has_underlay: true,
        });
        fallback.egress = Some(Arc::clone(&state.plan));
    }
}
