//! The steps of the start that precede the first plan, and the start of encryption.

use std::sync::Arc;

use anyhow::Context;
use viaduct_cni::startup::StartupNote;
use viaduct_config::Config;
use viaduct_gossip::{Gossip, NodeIdentity};
use viaduct_kubernetes::ClusterState;
use viaduct_netlink::Kernel;
use viaduct_nftables::query::table_comment;
use viaduct_reconciler::{AgentOptions, has_fallback};

use crate::bgp::BgpManager;
use crate::cni;
use crate::encryption::{EncryptionManager, PlanInputs};
use crate::features;
use crate::gossip::announcer::NodeAdvertiser;
use crate::gossip::machine::MachineCheck;
use crate::gossip::peers;
use crate::kubernetes::cluster::{ClusterWatch, with_bootstrap_hint};
use crate::orchestrator::{InitialState, Inputs, NodePlan};
use crate::state::desired::DesiredState;

/// Checks that this node's state is no copy of another machine's.
pub(super) fn check_machine(inputs: &Inputs, underlay: &str) -> anyhow::Result<MachineCheck> {
    let cluster = inputs.cluster.as_ref().map(|it| &*it.cluster);
    let ips: Vec<_> = inputs.underlay.iter().collect();
    MachineCheck::start(inputs.desired.config(), cluster, underlay, &ips)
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

/// Starts gossip, if it is configured, with the pods and record parts of `first`.
pub(super) fn start_gossip(
    inputs: &Inputs,
    first: NodePlan,
    encryption: &EncryptionManager,
    machine: &MachineCheck,
) -> anyhow::Result<(Option<Gossip>, NodeAdvertiser)> {
    let cluster = inputs.cluster.as_ref().map(|it| &*it.cluster);
    let key = encryption.first_advertisement(&inputs.desired, cluster);
    let parts = first.record_parts.values().flatten().cloned().collect();
    let pods = first.advertised_pods.map(Arc::unwrap_or_clone);
    let config = inputs.desired.config();
    let is_fast = features::needs(config).fast_failover;
    // A node without addresses is not announced.
    let own = Some(inputs.underlay).filter(|_| machine.has_passed());
    let own = own.unwrap_or_default();
    let gossip = peers::start(config, own, key, parts, cluster, pods, is_fast)?;
    let handle = gossip.as_ref().map(Gossip::handle);
    let keys = encryption.advertisements();
    let announcer = NodeAdvertiser::new(handle, own, first.record_parts, keys, machine.clone());
    Ok((gossip, announcer))
}

/// Starts encrypting, or removes the previous agent's encryption. Then adapts the MTU of the
/// running containers.
pub(super) async fn start_encryption(
    encryption: &EncryptionManager,
    initial: &InitialState,
    options: &mut AgentOptions,
) -> anyhow::Result<()> {
    let (inputs, plan) = (&initial.inputs, &initial.installed);
    let peers = PlanInputs {
        desired: Arc::clone(&inputs.desired),
        merged: Arc::clone(&plan.merged),
        cluster: plan.cluster.as_ref().map(|it| Arc::clone(&it.cluster)),
        services: plan.services.clone(),
        gossip: inputs.gossip.as_deref().cloned(),
    };
    let addresses = inputs.underlay.iter().collect();
    let resizes = encryption.start(peers, options, addresses).await?;
    if let Some(own) = inputs.underlay.iter().next().filter(|_| resizes) {
        cni::resize_containers(&Kernel::open()?, &inputs.desired, own).await;
    }
    Ok(())
}
