//! Deletes the conntrack entries of UDP flows that do not go to a current backend of their Service.
//!
//! An entry is stale if its backend has stopped serving, or if it was created before the Service
//! had a backend. UDP has no teardown, so an active flow would keep the entry indefinitely.
//!
//! An unanswered TCP SYN to a removed backend leaves a stale entry too. It lasts two minutes, and
//! catches every retry of a client that has a fixed source port.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tracing::warn;
use viaduct_ir::{Frontend, Protocol, Services, changes};
use viaduct_netlink::{ConntrackFlow, delete_conntrack_entries, delete_unanswered_connections};

/// The shortest pause between two searches for unanswered connections, each of which makes the
/// kernel walk the whole conntrack table. The pause is also at least 50 times as long as the search.
const MIN_SEARCH_PAUSE: Duration = Duration::from_secs(3);

/// Tracks the UDP Service frontends that may have stale conntrack entries.
#[derive(Debug, Default)]
pub(super) struct StaleConntrack {
    services: Services,
    /// The UDP frontends that have changed since stale entries were last deleted. Each value is
    /// `true` if the frontend is a `NodePort`.
    changed: BTreeMap<Frontend, bool>,
    /// The TCP backends that have been removed since then.
    removed: Vec<SocketAddr>,
    /// The queue of the task that deletes the unanswered connections to such backends.
    searches: Option<mpsc::UnboundedSender<Vec<SocketAddr>>>,
}

impl StaleConntrack {
    /// Records the UDP frontends in which `services` differs from the previous Services.
    pub(super) fn update(&mut self, services: &Services) {
        for (frontend, old, new) in changes(&self.services, services) {
            if frontend.protocol == Protocol::Udp {
                let node_port = new.or(old).is_some_and(|it| it.node_port);
                self.changed.insert(*frontend, node_port);
            } else if let (Protocol::Tcp, Some(old)) = (frontend.protocol, old) {
                let kept: BTreeSet<_> = new.iter().flat_map(|it| it.all_backends()).collect();
                self.removed
                    .extend(old.all_backends().filter(|it| !kept.contains(it)));
            }
        }
        self.services.clone_from(services);
    }

    /// Starts a background task that deletes the stale entries of the changed frontends. Call this
    /// after the nftables table has been written.
    pub(super) fn flush(&mut self) {
        if !self.removed.is_empty() {
            let searches = self.searches.get_or_insert_with(|| {
                let (sender, queue) = mpsc::unbounded_channel();
                tokio::spawn(delete_unanswered(queue));
                sender
            });
            // The task ends only when the sender is dropped.
            let _ = searches.send(std::mem::take(&mut self.removed));
        }
        if let Some(is_stale) = self.take_filter() {
            spawn_deletion(move |flow| is_stale(flow.to, flow.answers));
        }
    }

    /// Returns a predicate that matches stale entries, or `None` if no UDP frontend has changed
    /// since the last call. The predicate takes a conntrack entry's original destination and its
    /// reply source, which differ after DNAT.
    fn take_filter(&mut self) -> Option<impl Fn(SocketAddr, SocketAddr) -> bool + use<>> {
        let mut by_frontend = BTreeMap::new();
        // NodePorts also match by port alone: flows forwarded by another node have that node's
        // address.
        let mut by_node_port = BTreeMap::new();
        for (at, node_port) in std::mem::take(&mut self.changed) {
            let service = self.services.get(&at).cloned();
            if node_port {
                by_node_port.insert((at.address.is_ipv4(), at.port), service.clone());
            }
            by_frontend.insert(SocketAddr::new(at.address, at.port), service);
        }
        (!by_frontend.is_empty()).then_some(
            move |original_dst: SocketAddr, reply_src: SocketAddr| {
                let translated = original_dst != reply_src;
                let port = (original_dst.is_ipv4(), original_dst.port());
                let by_port = || by_node_port.get(&port).filter(|_| translated);
                let Some(service) = by_frontend.get(&original_dst).or_else(by_port) else {
                    return false;
                };
                !service.as_ref().is_some_and(|it| it.has_backend(reply_src))
            },
        )
    }
}

fn spawn_deletion(is_stale: impl Fn(ConntrackFlow) -> bool + Send + Sync + 'static) {
    tokio::spawn(async move {
        if let Err(error) = delete_conntrack_entries(Protocol::Udp, is_stale).await {
            warn!(%error, "cannot delete stale conntrack entries; open UDP flows may get no replies");
        }
    });
}

/// Deletes the unanswered TCP connections to the backends in `queue`, in batches.
async fn delete_unanswered(mut queue: mpsc::UnboundedReceiver<Vec<SocketAddr>>) {
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, usize::MAX).await > 0 {
        let removed: BTreeSet<_> = batch.drain(..).flatten().collect();
        let began = Instant::now();
        if let Err(error) = delete_unanswered_connections(|it| removed.contains(&it)).await {
            warn!(%error, "cannot delete the unanswered connections to removed backends");
        }
        tokio::time::sleep(MIN_SEARCH_PAUSE.max(began.elapsed() * 50)).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use viaduct_ir::{ExternalBackends, NoBackendAction, Service};

    use super::*;

    fn services(address: SocketAddr, backends: &[SocketAddr]) -> Services {
        let frontend = Frontend {
            address: address.ip(),
            protocol: Protocol::Udp,
            port: address.port(),
        };
        let service = Service {
            name: "kube-system/dns".into(),
            backends: backends.into(),
            fallback: Arc::default(),
            draining: Arc::default(),
            local_backends: Arc::default(),
            external: ExternalBackends::Same,
            source_ranges: None,
            affinity: None,
            no_backend: NoBackendAction::Refused,
            virtual_address: true,
            node_port: false,
        };
        Services::unit(frontend, Arc::new(service))
    }

    #[test]
    fn udp_conntrack_entries_without_a_current_backend_are_stale() {
        let address = |text: &str| text.parse::<SocketAddr>().expect("an address and a port");
        let [dns, other] = ["10.96.0.1:53", "10.96.0.2:53"].map(address);
        let [one, two] = ["10.244.1.2:53", "10.244.2.2:53"].map(address);
        let mut conntrack = StaleConntrack::default();
        conntrack.update(&services(dns, &[one, two]));
        let is_stale = conntrack.take_filter().expect("the Service is new");
        assert!(is_stale(dns, dns), "created before the DNAT rule");
        assert!(!is_stale(dns, two));
        assert!(conntrack.take_filter().is_none());
        conntrack.update(&services(dns, &[one]));
        let is_stale = conntrack.take_filter().expect("a backend has gone");
        assert!(is_stale(dns, two) && !is_stale(dns, one));
        assert!(!is_stale(other, two), "another Service");
    }
}
