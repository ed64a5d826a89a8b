//! Keeps the connections of pods out of the host's nftables flowtables, which would forward their
//! packets past the network policies.
//!
//! Only a connection's first packet can exempt it. The rules therefore cover every local pod,
//! because a policy may select it later. They exist only on a host that has had a flowtable,
//! because the exemption also prevents NAT offload on some kernels.
//!
//! A connection that is older than the rules can still enter a flowtable. If its pod is isolated,
//! the interlock (`router/bpf/policy/interlock.h`) drops its packets, and a task deletes its conntrack
//! entry: after each change of the policies, and periodically.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;
use viaduct_ir::Policies;
use viaduct_netlink::delete_flowtable_entries;
use viaduct_nftables::query;

/// The pause between two checks.
const PAUSE: Duration = Duration::from_secs(5);
/// The shortest pause between two listings of conntrack.
const MIN_PAUSE: Duration = Duration::from_secs(1);

/// The handle of the task that watches the host's flowtables. Dropping it ends the task.
#[derive(Debug)]
pub(crate) struct Flowtables {
    /// Whether the host has had a flowtable. It stays `true` while a firewall reloads.
    pub(crate) found: watch::Receiver<bool>,
    /// The policies that the nftables table enforces.
    pub(crate) policies: watch::Sender<Arc<Policies>>,
}

impl Flowtables {
    /// Looks for a flowtable once, and starts the task.
    pub(crate) async fn start() -> Self {
        let (report, found) = watch::channel(has_flowtable().await);
        let (policies, enforced) = watch::channel(Arc::default());
        tokio::spawn(check_periodically(report, enforced));
        Self { found, policies }
    }
}

async fn has_flowtable() -> bool {
    query::has_flowtable()
        .await
        .inspect_err(|error| warn!(%error, "cannot list the nftables flowtables"))
        .unwrap_or(false)
}

async fn check_periodically(
    found: watch::Sender<bool>,
    mut enforced: watch::Receiver<Arc<Policies>>,
) {
    loop {
        let was_found = *found.borrow();
        tokio::select! {
            () = found.closed() => return,
            Ok(()) = enforced.changed(), if was_found => {}
            () = sleep(PAUSE) => {}
        }
        let policies = Arc::clone(&enforced.borrow_and_update());
        if was_found && !policies.isolated.is_empty() {
            let deleted = delete_flowtable_entries(|ip| policies.isolated.contains_key(&ip));
            if let Err(error) = deleted.await {
                warn!(%error, "cannot remove the connections of isolated pods from a flowtable");
            }
            sleep(MIN_PAUSE).await;
        } else if !was_found && has_flowtable().await {
            found.send_replace(true);
        }
    }
}
