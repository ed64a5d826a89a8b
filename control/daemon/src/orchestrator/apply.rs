//! The order in which a plan takes effect.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use viaduct_gossip::{NetworkPart, PodGroup};
use viaduct_ir::{DnsFallbacks, Policies, Services};
use viaduct_reconciler::egress::EgressPlan;
use viaduct_reconciler::sources::MergedState;

use super::plan::{NodePlan, is_same};

/// One effect of a plan. Gossip and the reconciler each handle their requests in order.
pub(super) enum Step<'a> {
    /// Announces the record of the changed configuration. Fails if peers would reject it.
    Announce,
    /// Replaces a state file, by [`store`].
    Store(&'a Path, Arc<[u8]>),
    /// Replaces the addresses to ping.
    Probe(&'a BTreeSet<IpAddr>),
    AdvertisePods(&'a [PodGroup]),
    /// Advertises a part of the record, unless gossip has it.
    AdvertisePart(&'static str, Option<&'a NetworkPart>),
    SeedPeers(&'a [(String, u16)]),
    DnsFallbacks(&'a DnsFallbacks),
    Services(Arc<Services>),
    Egress(Arc<EgressPlan>),
    Policies(Arc<Policies>),
    /// Shows the plan so far to the readers of snapshots.
    Publish(Box<NodePlan>),
    /// Connects and disconnects pods, and replaces the routes. A failure changes nothing.
    PodsAndRoutes(&'a MergedState),
}

/// Executes the steps that lead from `installed` to `plan`, and updates `installed`.
///
/// # Errors
/// If [`Step::Announce`] or [`Step::PodsAndRoutes`] fails. The next plan then undoes or completes
/// the other steps.
pub(super) async fn apply<'a>(
    installed: &mut NodePlan,
    plan: &'a NodePlan,
    mut execute: impl AsyncFnMut(Step<'a>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    // If peers would reject the record, nothing has changed locally yet.
    if plan.is_change {
        execute(Step::Announce).await?;
    }
    // A decision is persisted before it takes effect or is advertised, so a restart repeats it.
    for (path, bytes) in &plan.files {
        if !(installed.files.get(path)).is_some_and(|it| Arc::ptr_eq(it, bytes)) {
            execute(Step::Store(path, Arc::clone(bytes))).await?;
        }
    }
    if plan.probe_targets != installed.probe_targets {
        execute(Step::Probe(&plan.probe_targets)).await?;
    }
    // A pod is advertised before it is connected, and withdrawn before its address is released.
    if let Some(pods) = &plan.advertised_pods
        && !is_same(installed.advertised_pods.as_ref(), Some(pods))
    {
        execute(Step::AdvertisePods(pods)).await?;
    }
    if plan.seed_peers != installed.seed_peers {
        execute(Step::SeedPeers(&plan.seed_peers)).await?;
    }

    // The fallbacks exist before the DNS Service is redirected to the node-local server.
    if plan.dns_fallbacks != installed.dns_fallbacks {
        execute(Step::DnsFallbacks(&plan.dns_fallbacks)).await?;
    }
    if let Some(services) = changed(installed.services.as_ref(), plan.services.as_ref()) {
        execute(Step::Services(services)).await?;
    }
    // A pod has its egress IP before a policy ends its isolation.
    if let Some(rules) = changed(installed.egress_rules.as_ref(), plan.egress_rules.as_ref()) {
        execute(Step::Egress(rules)).await?;
    }
    // The node has the rules for an address before it advertises the address.
    let leases = plan.assigned.advertised.as_ref();
    execute(Step::AdvertisePart("load-balancer IPs", leases)).await?;
    for (name, part) in &plan.record_parts {
        execute(Step::AdvertisePart(name, part.as_ref())).await?;
    }

    // A pod's policies are installed before it is connected, and stay until it is disconnected.
    let has_new_merge = !Arc::ptr_eq(&installed.merged, &plan.merged);
    let changes_pods = plan.is_change
        || (has_new_merge && plan.merged.wanted.interfaces != installed.merged.wanted.interfaces);
    let interim = match (&installed.policies, &plan.policies) {
        (Some(old), Some(new)) if changes_pods => Some(Arc::new(new.merged_with(old))),
        _ => plan.policies.clone(),
    };
    if let Some(policies) = changed(installed.policies.as_ref(), interim.as_ref()) {
        execute(Step::Policies(policies)).await?;
    }
    *installed = NodePlan {
        policies: interim,
        merged: Arc::clone(&installed.merged),
        ..plan.clone()
    };
    // The reply to a request waits for the reconciler, even if the request repeats another.
    if changes_pods || (has_new_merge && plan.merged.wanted != installed.merged.wanted) {
        // The status never shows the new routes beside the objects that they have replaced.
        if !plan.is_change {
            execute(Step::Publish(Box::new(installed.clone()))).await?;
        }
        execute(Step::PodsAndRoutes(&plan.merged.wanted)).await?;
    }
    if has_new_merge {
        plan.merged.log_new_rejections(&installed.merged);
        installed.merged = Arc::clone(&plan.merged);
    }
    if let Some(policies) = changed(installed.policies.as_ref(), plan.policies.as_ref()) {
        execute(Step::Policies(policies)).await?;
    }
    installed.policies.clone_from(&plan.policies);
    Ok(())
}

/// Writes a state file. A failure is reported in the status and retried, and delays no other step.
pub(super) fn store(path: &Path, bytes: &[u8]) {
    let _ = viaduct_mounts::state_files::store(path, bytes, 0o600);
}

/// Returns `new` if it differs from `old`. Clones of one `Arc` are equal without a comparison.
fn changed<T: Eq>(old: Option<&Arc<T>>, new: Option<&Arc<T>>) -> Option<Arc<T>> {
    new.filter(|_| old != new).cloned()
}
