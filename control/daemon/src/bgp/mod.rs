//! Connects the desired state to the BGP speaker (`viaduct-bgp`).
//!
//! `plan` computes each peer's routes, `status` reports on the sessions, and `peer_file` stores
//! them for the next agent and for `viaduct cleanup`.
//!
//! Until a starting agent has all objects, it announces the previous agent's routes. If it does not
//! know them, it opens no session, because an early End-of-RIB would remove them.

pub(crate) mod peer_file;
mod plan;
mod status;

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ipnet::IpNet;
use tokio::sync::watch;
use tokio::time::sleep;
use viaduct_bgp::{Peer, Routes, Speaker, bfd};
use viaduct_config::Config;
use viaduct_reconciler::StatusHandle;
use viaduct_router::set_tcp_md5_key;

use self::peer_file::Announced;
use self::plan::{Plan, PlannedSession, Planner};
pub(crate) use self::status::BgpStatus;
use crate::load_balancer::attraction::{Departure, LocalFacts};
use crate::orchestrator::StateSnapshot;

/// The interval between checks of the node's readiness and addresses.
const RESYNC_INTERVAL: Duration = Duration::from_secs(1);
/// How long a burst of updates is collected.
const DEBOUNCE: Duration = Duration::from_millis(20);

/// The shared handle to this node's BGP sessions.
#[derive(Clone)]
pub(crate) struct BgpManager(Arc<Mutex<Sessions>>);

#[derive(Default)]
struct Sessions {
    /// The speaker, which starts with the first peer.
    speaker: Option<Speaker>,
    /// The previous agent's peers.
    previous: Vec<Peer>,
    wanted: Plan,
    /// Whether `wanted` comes from a complete set of objects. If not, it is only reported.
    synced: bool,
    /// The speaker's sessions. They lag behind `wanted` while the node is not ready.
    applied: Vec<(Peer, Arc<Routes>)>,
    /// The summary of `applied`. It starts as the previous agent's.
    announced: Vec<Announced>,
    /// Whether the peer file differs from `announced`.
    unsaved: bool,
    /// The error that keeps the speaker from starting, or the peer file from being written.
    fault: Option<String>,
    withdrawn: bool,
}

impl BgpManager {
    /// Loads the previous agent's announcements.
    pub(crate) fn load(config: &Config) -> Self {
        let stored = peer_file::load(&config.runtime, &config.node.name);
        let announced = stored
            .inspect_err(|why| tracing::warn!("{why}"))
            .unwrap_or_default();
        Self(Arc::new(Mutex::new(Sessions {
            previous: announced.iter().map(|it| it.peer.clone()).collect(),
            announced,
            ..Sessions::default()
        })))
    }

    /// Announces the previous agent's routes to the peers that are still configured. Omits the
    /// pools' routes unless the kernel `has_services`.
    pub(crate) fn resume(&self, config: &Config, has_services: bool) {
        let is_in_pool = |prefix: &IpNet| {
            let pools = config.load_balancer.iter().flat_map(|it| &it.pools);
            let mut ranges = pools.flat_map(|it| &it.addresses);
            ranges.any(|it| (it.0..=it.1).contains(&prefix.addr()))
        };
        let mut sessions = self.lock();
        let peers = || config.bgp.iter().flat_map(|it| &it.peers);
        let stored = sessions.announced.iter().map(|it| {
            let mut routes = it.routes();
            routes.retain(|prefix, _| has_services || !is_in_pool(prefix));
            (it.peer.clone(), Arc::new(routes))
        });
        let resumed = stored.filter(|(peer, routes)| {
            !routes.is_empty() && peers().any(|it| it.address == peer.address)
        });
        sessions.applied = resumed.collect();
        sessions.apply(config);
    }

    fn lock(&self) -> MutexGuard<'_, Sessions> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps the sessions and their routes up to date.
    pub(crate) async fn run(
        &self,
        mut states: watch::Receiver<StateSnapshot>,
        mut agent: StatusHandle,
        mut departure: watch::Receiver<Option<Departure>>,
        is_ready: impl AsyncFn() -> bool,
    ) -> Infallible {
        let (mut planner, mut pending) = (Planner::default(), true);
        loop {
            let state = states.borrow_and_update().clone();
            let config = state.desired.config();
            let is_on = config.bgp.is_some();
            let facts =
                LocalFacts::new(&agent.get(), &state.merged, *departure.borrow_and_update());
            let addresses = agent.get().underlay_addresses.clone();
            pending |= planner.update(&mut self.lock().wanted, &state, &addresses, facts);
            let synced = state.cluster.as_ref().is_none_or(|it| it.synced);
            self.lock().synced = synced;
            if synced || !is_on {
                pending |= self.lock().has_dormant_bfd_ended();
                if pending {
                    pending = is_on && (facts.departure.is_some() || !is_ready().await);
                    self.lock().advance(!pending);
                }
                self.lock().apply(config);
            }
            drop(state);
            tokio::select! {
                Ok(()) = states.changed() => sleep(DEBOUNCE).await,
                Ok(()) = departure.changed() => {}
                true = agent.changed(), if facts.underlay_down => {}
                () = sleep(RESYNC_INTERVAL), if is_on => {}
                else => std::future::pending().await,
            }
        }
    }

    /// Withdraws all routes if the node stops forwarding when the agent exits. A peer whose
    /// session is down receives no Cease, so it stays in the file for `viaduct cleanup`.
    /// Otherwise, asks the BFD peers to wait for the next agent.
    pub(crate) async fn prepare_exit(&self, config: &Config, departure: Option<Departure>) {
        if departure != Some(Departure::Certain) {
            let confirmed = self.lock().speaker.as_mut().map(Speaker::prepare_restart);
            if let Some(confirmed) = confirmed {
                confirmed.await;
            }
            return;
        }
        self.lock().withdrawn = true;
        let mut unreached = self.lock().announced.clone();
        unreached.retain(|it| !self.lock().is_established(&it.peer));
        for peer in &mut unreached {
            peer.prefixes.clear();
        }
        let speaker = self.lock().speaker.take();
        if let Some(speaker) = speaker {
            speaker.cease().await;
        }
        if let Err(why) = peer_file::store(&config.runtime, &config.node.name, &unreached) {
            tracing::warn!("{why}");
        }
    }

    /// Returns the state of the sessions, and their problems.
    pub(crate) fn status(&self) -> BgpStatus {
        status::of(&self.lock())
    }
}

impl Sessions {
    fn is_established(&self, peer: &Peer) -> bool {
        let status = self.speaker.as_ref().and_then(|it| it.status(peer.address));
        status.is_some_and(|it| it.established.is_some())
    }

    /// Returns whether the router may have a BFD session with this node that is up.
    fn expects_bfd(&self, peer: &Peer) -> bool {
        let status = self.speaker.as_ref().and_then(|it| it.status(peer.address));
        peer.bfd.is_some() && status.and_then(|it| it.bfd?.error).is_none()
    }

    fn has_dormant_bfd_ended(&self) -> bool {
        let mut peers = self.announced.iter().map(|it| &it.peer);
        peers.any(|it| it.bfd == Some(bfd::Profile::DORMANT) && !self.expects_bfd(it))
    }

    /// Adopts the wanted plan. A node that is not ready adds no peer and no address, and remains a
    /// last resort.
    fn advance(&mut self, is_ready: bool) {
        let adopt = |planned: &PlannedSession| {
            let (mut peer, mut routes) = (planned.peer.clone(), Arc::clone(&planned.routes));
            let old = self
                .announced
                .iter()
                .find(|it| it.peer.address == peer.address);
            if old.is_some_and(|it| self.expects_bfd(&it.peer)) {
                peer.bfd.get_or_insert(bfd::Profile::DORMANT);
            }
            if !is_ready {
                let old = old?;
                // The underlay addresses may be unknown, and a family without one loses its routes.
                peer.next_hops = old.peer.next_hops;
                let before = old.routes();
                Arc::make_mut(&mut routes).retain(|prefix, attributes| {
                    if let Some(kept) = before.get(prefix).filter(|it| it.last_resort) {
                        *attributes = Arc::clone(kept);
                    }
                    old.covers(prefix)
                });
            }
            Some((peer, routes))
        };
        self.applied = self.wanted.sessions.iter().filter_map(adopt).collect();
        let new: Vec<_> = self
            .applied
            .iter()
            .map(|(peer, routes)| Announced::new(peer, routes))
            .collect();
        self.unsaved |= new != self.announced;
        for Announced { peer, .. } in std::mem::replace(&mut self.announced, new) {
            // The speaker sends a removed peer a Cease only on an established session.
            let is_removed = self.applied.iter().all(|it| it.0.address != peer.address);
            if is_removed && !self.is_established(&peer) {
                tokio::spawn(async {
                    if let Some(why) = peer_file::flush(peer).await {
                        tracing::warn!("{why}");
                    }
                });
            }
        }
    }

    fn apply(&mut self, config: &Config) {
        if !self.withdrawn {
            self.fault = self.try_apply(config).err();
        }
    }

    fn try_apply(&mut self, config: &Config) -> Result<(), String> {
        if self.speaker.is_none() && !self.applied.is_empty() {
            let started = Speaker::start(set_tcp_md5_key, &self.previous);
            self.speaker = Some(started.map_err(|why| format!("cannot start BGP: {why}"))?);
        }
        if let Some(speaker) = &mut self.speaker {
            speaker.set(self.applied.iter().cloned());
        }
        if self.unsaved {
            peer_file::store(&config.runtime, &config.node.name, &self.announced)?;
            self.unsaved = false;
        }
        Ok(())
    }
}
