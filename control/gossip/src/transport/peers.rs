//! Resolves the configured peers, and tracks whether they have responded.

use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use tokio::net::lookup_host;
use tokio::task::JoinSet;

/// The status of a configured peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The hostname or IP as configured.
    pub host: String,
    /// The configured UDP port.
    pub port: u16,
    /// The addresses at which the peer is probed. Empty until its name resolves.
    pub addresses: Vec<SocketAddr>,
    /// The time at which the peer was added.
    pub since: Instant,
    /// The time of the last authenticated datagram from the peer.
    pub heard: Option<Instant>,
    /// The last DNS or send error.
    pub error: Option<String>,
}

type LookupResult = Result<Vec<SocketAddr>, String>;

/// The configured peers and their pending DNS lookups.
#[derive(Default)]
pub(super) struct ConfiguredPeers {
    list: Vec<PeerStatus>,
    /// The DNS lookups in progress. Each lookup runs on its own blocking thread, so a slow lookup
    /// does not delay the others.
    lookups: JoinSet<(String, u16, LookupResult)>,
}

impl ConfiguredPeers {
    pub(super) fn new(peers: Vec<(String, u16)>) -> Self {
        let mut all = Self::default();
        all.set(peers);
        all
    }

    /// Replaces the peer list and cancels pending lookups. Peers that remain keep their status.
    pub(super) fn set(&mut self, peers: Vec<(String, u16)>) {
        let before = std::mem::take(&mut self.list);
        for (host, port) in peers {
            let known = before.iter().find(|p| p.host == host && p.port == port);
            let address = host.parse::<IpAddr>().ok();
            self.list.push(known.cloned().unwrap_or_else(|| PeerStatus {
                addresses: address.into_iter().map(|ip| (ip, port).into()).collect(),
                host,
                port,
                since: Instant::now(),
                heard: None,
                error: None,
            }));
        }
        self.lookups = JoinSet::new();
    }

    /// Starts a DNS lookup for each hostname, unless lookups are still in progress.
    pub(super) fn start_lookups(&mut self) {
        if !self.lookups.is_empty() {
            return;
        }
        for peer in &self.list {
            if peer.host.parse::<IpAddr>().is_ok() {
                continue;
            }
            let (host, port) = (peer.host.clone(), peer.port);
            self.lookups.spawn(async move {
                let found = lookup_host((&host[..], port)).await;
                let found = found
                    .map(Iterator::collect)
                    .map_err(|error| error.to_string());
                (host, port, found)
            });
        }
    }

    /// Waits for one DNS lookup and applies its result. Never completes if none is in progress.
    pub(super) async fn finish_lookup(&mut self) {
        let Some(ended) = self.lookups.join_next().await else {
            return std::future::pending().await;
        };
        // Ignore an aborted lookup, which belongs to an earlier peer list.
        let Ok((host, port, found)) = ended else {
            return;
        };
        for peer in &mut self.list {
            if peer.host == host && peer.port == port {
                match &found {
                    Ok(addresses) => {
                        peer.addresses.clone_from(addresses);
                        peer.error = None;
                    }
                    Err(error) => peer.error = Some(format!("cannot resolve its name: {error}")),
                }
            }
        }
    }

    /// Returns the known addresses of all peers.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.list
            .iter()
            .flat_map(|p| p.addresses.iter().copied())
            .collect()
    }

    /// Returns whether any peer may be another node than the one at `own`.
    pub(super) fn has_others(&self, own: SocketAddr) -> bool {
        self.list.iter().any(|peer| !peer.addresses.contains(&own))
    }

    /// Returns whether the node at `own` is one of the peers. Many hosts resolve their own name to
    /// a loopback address.
    pub(super) fn includes(&self, own: SocketAddr) -> bool {
        let mut addresses = self.list.iter().flat_map(|it| &it.addresses);
        addresses.any(|it| *it == own || it.ip().is_loopback())
    }

    /// Returns whether any peer has no address.
    pub(super) fn has_unresolved(&self) -> bool {
        self.list.iter().any(|peer| peer.addresses.is_empty())
    }

    /// Records the result of sending a datagram to `to`. A failure sets the error of each
    /// configured peer at that address, and a success clears the error.
    pub(super) fn record_send_result(&mut self, to: SocketAddr, result: &std::io::Result<()>) {
        for peer in &mut self.list {
            if peer.addresses.contains(&to) {
                let error = result.as_ref().err();
                peer.error = error.map(|error| format!("cannot send to {to}: {error}"));
            }
        }
    }

    /// Returns the status of each peer. `last_seen` gives the time of the last datagram from an
    /// address.
    pub(super) fn status(
        &self,
        last_seen: impl Fn(SocketAddr) -> Option<Instant>,
    ) -> Vec<PeerStatus> {
        let mut all = self.list.clone();
        for peer in &mut all {
            peer.heard = peer.addresses.iter().filter_map(|at| last_seen(*at)).max();
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hostnames_are_resolved_independently() {
        let list = |hosts: &[&str]| {
            hosts
                .iter()
                .map(|h| ((*h).to_owned(), 9))
                .collect::<Vec<_>>()
        };
        let mut peers = ConfiguredPeers::new(list(&["127.0.0.1", "localhost", "nowhere.invalid"]));
        let first: SocketAddr = ([127, 0, 0, 1], 9).into();
        assert_eq!(peers.addresses(), [first]);
        peers.start_lookups();
        peers.finish_lookup().await;
        peers.finish_lookup().await;
        assert!(peers.addresses().len() >= 2 && peers.has_unresolved());
        let status = peers.status(|at| (at == first).then(Instant::now));
        assert!(status[0].heard.is_some() && status[2].heard.is_none());
        let error = status[2].error.as_deref().expect("no address");
        assert!(error.contains("cannot resolve its name"), "{error}");
        // A peer that stays in the list keeps its addresses.
        peers.set(list(&["localhost"]));
        assert_eq!(peers.addresses(), status[1].addresses);
        let full = Err(std::io::Error::from_raw_os_error(90));
        peers.record_send_result(status[1].addresses[0], &full);
        assert!(peers.status(|_| None)[0].error.is_some());
        peers.record_send_result(status[1].addresses[0], &Ok(()));
        assert_eq!(peers.status(|_| None)[0].error, None);
    }
}
