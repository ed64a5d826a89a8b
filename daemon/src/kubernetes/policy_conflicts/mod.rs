//! Detects host features that prevent this node from enforcing network policies.
//!
//! IPVS and flowtables forward packets past netfilter's `forward` hook, where policies are
//! evaluated. The interlock would drop those packets, and so cut selected pods off from allowed
//! peers. While the host uses either, the agent enforces nothing and reports that.

mod warnings;

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::Context;
use nix::net::if_::if_nametoindex;
use tokio::sync::watch;
use tokio::time::sleep;
use viaduct_config::Config;
use viaduct_kubernetes::ClusterState;
use viaduct_model::NotEnforced;
use viaduct_nftables::{NftError, query};

pub(crate) use self::warnings::{oversized_manifests, unenforced_policies};
use crate::process::runtime;

/// The interface on which kube-proxy binds Service addresses in IPVS mode.
const IPVS_INTERFACE: &str = "kube-ipvs0";
/// How often the host is checked for features that conflict with policy enforcement. The check
/// repeats because kube-proxy might start later than the agent after a boot.
const INTERVAL: Duration = Duration::from_secs(5);

/// Returns the reason why this node does not enforce network policies, or `None` if it does enforce
/// them.
pub(crate) fn not_enforced(config: &Config, state: Option<&ClusterState>) -> Option<NotEnforced> {
    match state {
        Some(state) => state.cluster.not_enforced(config.policies),
        None => Some(NotEnforced::turned_off()),
    }
}

/// Finds host features that conflict with policy enforcement.
struct ConflictDetector {
    /// Whether kube-proxy, rather than the agent, proxies Services. Only in that case does
    /// kube-proxy's IPVS interface indicate a conflict with policy enforcement. If the agent
    /// proxies Services (`services = true`), its DNAT runs before IPVS, so a leftover IPVS
    /// interface does no harm.
    beside_kube_proxy: bool,
    /// The active nftables flowtable that the last successful query found, if any. It is cached so
    /// that a failed query does not turn policy enforcement on or off.
    flowtable: Option<String>,
    /// The error of the last flowtable query, so that a repeated error is logged only once.
    query_error: Option<NftError>,
}

impl ConflictDetector {
    fn new(config: &Config) -> Self {
        Self {
            beside_kube_proxy: !config.services,
            flowtable: None,
            query_error: None,
        }
    }

    /// Returns the host feature that currently prevents policy enforcement, if there is one.
    async fn detect(&mut self) -> Option<NotEnforced> {
        if self.beside_kube_proxy && if_nametoindex(IPVS_INTERFACE).is_ok() {
            return Some(NotEnforced {
                cause: format!(
                    "kube-proxy runs in IPVS mode (interface {IPVS_INTERFACE}), so enforcement \
                     would cut selected pods off"
                ),
                fix: format!(
                    "switch kube-proxy to the nftables or iptables mode, and delete \
                     {IPVS_INTERFACE} if it remains"
                ),
            });
        }
        self.record_flowtable(query::active_flowtable().await);
        self.flowtable.as_ref().map(|name| NotEnforced {
            cause: format!(
                "the host has the nftables flowtable {name}, so enforcement would cut selected \
                 pods off"
            ),
            fix: "remove the flowtable from the host's firewall (nft list flowtables)".to_owned(),
        })
    }

    fn record_flowtable(&mut self, result: Result<Option<String>, NftError>) {
        match result {
            Ok(flowtable) => {
                self.flowtable = flowtable;
                self.query_error = None;
            }
            Err(error) if self.query_error.as_ref() == Some(&error) => {}
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot list the nftables flowtables, which conflict with network policies; \
                     keeping the last result"
                );
                self.query_error = Some(error);
            }
        }
    }
}

/// Returns a channel that relays the cluster states from `source`. Each relayed state also records
/// any host feature that currently conflicts with policy enforcement. The host is checked before
/// the first state is relayed, so a starting agent never enforces policies while there is a
/// conflict.
///
/// # Errors
/// When the thread cannot be started.
pub(crate) async fn with_conflicts(
    config: &Config,
    mut source: watch::Receiver<ClusterState>,
) -> anyhow::Result<watch::Receiver<ClusterState>> {
    let mut conflicts = ConflictDetector::new(config);
    let conflict = conflicts.detect().await;
    if let Some(conflict) = &conflict {
        log_conflict(conflict);
    }
    let mut first = source.borrow_and_update().clone();
    set_conflict(&mut first, conflict);
    let (sender, mut receiver) = watch::channel(first);
    receiver.mark_changed();
    let runtime = runtime()?;
    // DNS reads these states too, and must not wait for the control thread.
    let thread = thread::Builder::new().name("enforcement".to_owned());
    let started = thread.spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                () = relay(source, &sender) => {}
                () = poll(conflicts, &sender) => {}
                () = sender.closed() => {}
            }
        });
    });
    started.context("cannot start the thread that detects conflicts with network policies")?;
    Ok(receiver)
}

async fn relay(mut source: watch::Receiver<ClusterState>, sender: &watch::Sender<ClusterState>) {
    while source.changed().await.is_ok() {
        let mut new = source.borrow_and_update().clone();
        let conflict = sender.borrow().cluster.policy_conflict.clone();
        set_conflict(&mut new, conflict);
        sender.send_replace(new);
    }
}

async fn poll(mut conflicts: ConflictDetector, sender: &watch::Sender<ClusterState>) {
    loop {
        sleep(INTERVAL).await;
        let conflict = conflicts.detect().await;
        if conflict == sender.borrow().cluster.policy_conflict {
            continue;
        }
        if let Some(conflict) = &conflict {
            log_conflict(conflict);
        } else {
            tracing::info!("network policies are enforced again");
        }
        sender.send_modify(|state| set_conflict(state, conflict));
    }
}

fn set_conflict(state: &mut ClusterState, conflict: Option<NotEnforced>) {
    if state.cluster.policy_conflict != conflict {
        Arc::make_mut(&mut state.cluster).policy_conflict = conflict;
    }
}

fn log_conflict(NotEnforced { cause, fix }: &NotEnforced) {
    tracing::warn!("network policies are not enforced: {cause}. To fix it: {fix}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_query_keeps_the_last_flowtable() {
        let mut detector = ConflictDetector {
            beside_kube_proxy: false,
            flowtable: None,
            query_error: None,
        };
        detector.record_flowtable(Ok(Some("inet filter f".to_owned())));
        detector.record_flowtable(Err(NftError::Netlink("out of memory".to_owned())));
        assert_eq!(detector.flowtable.as_deref(), Some("inet filter f"));
        detector.record_flowtable(Ok(None));
        assert_eq!(detector.flowtable, None);
    }
}
