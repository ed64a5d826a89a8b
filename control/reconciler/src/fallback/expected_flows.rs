//! Ends the flows that a conntrack helper has expected, once a policy denies their control
//! connection. nftables cannot see that connection, so it allows such a flow while it has its entry.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::ifaddrs::getifaddrs;
use tokio::sync::watch;
use tracing::warn;
use viaduct_ir::{Policies, Protocol};
use viaduct_netlink::{ConntrackFlow, delete_expected_flows};
use viaduct_policy::ruleset::PolicyRuleset;

use super::quota_samples::PAUSE_FACTOR;

const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The handle of the task that deletes the entries.
#[derive(Debug, Default)]
pub(super) struct ExpectedFlows {
    generation: Option<u32>,
    policies: Option<watch::Sender<Arc<Policies>>>,
}

impl ExpectedFlows {
    /// Starts a search if the installed `ruleset` may be stricter than the last one.
    pub(super) fn revalidate(&mut self, ruleset: &PolicyRuleset) {
        let is_known = self.generation.replace(ruleset.generation) == Some(ruleset.generation);
        let sender = self.policies.get_or_insert_with(|| {
            let (sender, receiver) = watch::channel(Arc::default());
            tokio::spawn(run(receiver));
            sender
        });
        sender.send_if_modified(|policies| {
            policies.clone_from(&ruleset.policies);
            !is_known && !policies.isolated.is_empty()
        });
    }
}

async fn run(mut changes: watch::Receiver<Arc<Policies>>) {
    while changes.changed().await.is_ok() {
        let began = Instant::now();
        let is_stale = |protocol, control| is_denied(&changes.borrow(), protocol, control);
        if let Err(error) = delete_expected_flows(is_stale).await {
            warn!(%error, "cannot end the RELATED flows of the connections that policies deny");
            tokio::time::sleep(RETRY_INTERVAL).await;
            changes.mark_changed();
            continue;
        }
        tokio::time::sleep(began.elapsed() * PAUSE_FACTOR).await;
    }
}

/// Returns whether the policies certainly deny a connection. A domain rule may allow any server.
fn is_denied(policies: &Policies, protocol: Protocol, flow: ConntrackFlow) -> bool {
    let (client, server, port) = (flow.client.ip(), flow.answers.ip(), flow.answers.port());
    let egress = (policies.isolated.get(&client)).and_then(|it| it.egress.as_ref());
    let egress = egress.filter(|it| it.domains().next().is_none());
    let ingress = (policies.isolated.get(&server)).and_then(|it| it.ingress.as_ref());
    let denies = [(egress, server), (ingress, client)]
        .into_iter()
        .any(|(rules, peer)| {
            rules.is_some_and(|it| !it.accepts(&policies.sets, peer, protocol, port))
        });
    denies && client != server && !is_own_address(client)
}

/// Returns whether `address` is this node's, which may always connect to its pods.
fn is_own_address(address: IpAddr) -> bool {
    let mut own = getifaddrs()
        .into_iter()
        .flatten()
        .filter_map(|it| it.address);
    own.any(|it| match address {
        IpAddr::V4(ip) => it.as_sockaddr_in().is_some_and(|it| it.ip() == ip),
        IpAddr::V6(ip) => it.as_sockaddr_in6().is_some_and(|it| it.ip() == ip),
    })
}
