//! Detects host features that prevent this node from enforcing network policies.
//!
//! IPVS and flowtables forward packets past netfilter's `forward` hook, where policies are
//! evaluated. The interlock would drop those packets, and so cut selected pods off from allowed
//! peers. While the host uses either, the agent enforces nothing and reports that.

mod warnings;

use std::process::Stdio;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::Context;
use nix::net::if_::if_nametoindex;
use serde_json::Value;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use viaduct_config::Config;
use viaduct_kubernetes::ClusterState;
use viaduct_model::NotEnforced;

pub(crate) use self::warnings::{oversized_manifests, unenforced_policies};
use crate::process::runtime;

/// The interface on which kube-proxy binds Service addresses in IPVS mode.
const IPVS_INTERFACE: &str = "kube-ipvs0";
/// How often the host is checked for features that conflict with policy enforcement. The check
/// repeats because kube-proxy might start later than the agent after a boot.
const INTERVAL: Duration = Duration::from_secs(5);
/// The timeout for running the `nft` command.
const TIMEOUT: Duration = Duration::from_secs(5);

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
    /// The active nftables flowtable that the last successful `nft` listing found, if any. It is
    /// cached so that a failure of `nft` does not turn policy enforcement on or off.
    flowtable: Option<String>,
}

impl ConflictDetector {
    fn new(config: &Config) -> Self {
        Self {
            beside_kube_proxy: !config.services,
            flowtable: None,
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
        if let Some(listing) = list_flowtables().await {
            self.flowtable = active_flowtable(&listing);
        }
        self.flowtable.as_ref().map(|name| NotEnforced {
            cause: format!(
                "the host has the nftables flowtable {name}, so enforcement would cut selected \
                 pods off"
            ),
            fix: "remove the flowtable from the host's firewall (nft list flowtables)".to_owned(),
        })
    }
}

async fn list_flowtables() -> Option<Value> {
    let mut nft = Command::new("nft");
    nft.args(["-j", "list", "flowtables"]);
    let output = nft.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = timeout(TIMEOUT, output).await.ok()?.ok()?;
    let listing = serde_json::from_slice(&output.stdout).ok();
    listing.filter(|_| output.status.success())
}

/// Returns the first flowtable in an nftables listing that has a device, formatted as
/// `FAMILY TABLE NAME`. Flowtables without devices are skipped, because they receive no packets.
fn active_flowtable(listing: &Value) -> Option<String> {
    let objects = listing["nftables"].as_array()?.iter();
    let flowtable = objects.map(|it| &it["flowtable"]).find(|it| {
        let devices = &it["dev"];
        devices.is_string() || devices.as_array().is_some_and(|all| !all.is_empty())
    })?;
    let words = ["family", "table", "name"].map(|key| flowtable[key].as_str().unwrap_or_default());
    Some(words.join(" "))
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
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_flowtable_with_devices_conflicts() {
        let flowtable = |name: &str, devices: Value| {
            json!({ "flowtable": {
                "family": "inet", "name": name, "table": "filter", "handle": 2, "hook": "ingress",
                "prio": 0, "dev": devices,
            } })
        };
        let metainfo = json!({ "metainfo": { "version": "1.0.6", "json_schema_version": 1 } });
        let idle = flowtable("idle", Value::Null);
        for (second, expected) in [
            (flowtable("f", json!("eth0")), Some("inet filter f")),
            (
                flowtable("f", json!(["eth0", "eth1"])),
                Some("inet filter f"),
            ),
            (flowtable("f", json!([])), None),
            (json!({ "chain": { "name": "f", "dev": "eth0" } }), None),
        ] {
            let listing = json!({ "nftables": [metainfo, idle, second] });
            assert_eq!(active_flowtable(&listing).as_deref(), expected, "{listing}");
        }
    }
}
