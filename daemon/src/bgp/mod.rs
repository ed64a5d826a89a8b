//! Connects the desired state to the BGP speaker (`viaduct-bgp`).
//!
//! `plan` computes each peer's routes, `status` reports on the sessions, and `peer_file` lets
//! `viaduct cleanup` withdraw the routes of a stopped agent.
//!
//! A starting agent opens no session until it has all objects and is ready. Until then, routers
//! keep the previous agent's routes, which an early End-of-RIB would remove.

pub(crate) mod peer_file;
mod plan;
mod status;

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use viaduct_agent::StatusHandle;
use viaduct_bgp::{Peer, Speaker};
use viaduct_config::{Config, OnExit};
use viaduct_router::set_tcp_md5_key;

use self::plan::{Inputs, Plan};
pub(crate) use self::status::BgpStatus;
use crate::orchestrator::StateSnapshot;

/// The interval between checks of the node's readiness and addresses.
const RESYNC_INTERVAL: Duration = Duration::from_secs(1);
/// How long a burst of updates is collected.
const DEBOUNCE: Duration = Duration::from_millis(20);

/// The shared handle to this node's BGP sessions.
#[derive(Clone, Default)]
pub(crate) struct BgpManager(Arc<Mutex<Sessions>>);

#[derive(Default)]
struct Sessions {
    /// The speaker, which starts with the first peer.
    speaker: Option<Speaker>,
    wanted: Plan,
    /// The plan that the speaker has. It lags behind `wanted` while the node is not ready.
    applied: Plan,
    /// The contents of the peer file, once this process has written it.
    stored: Option<Vec<Peer>>,
    /// The error that keeps the speaker from starting, or the peer file from being written.
    fault: Option<String>,
    withdrawn: bool,
}

impl BgpManager {
    fn lock(&self) -> MutexGuard<'_, Sessions> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps the sessions and their routes up to date.
    pub(crate) async fn run(
        &self,
        mut states: watch::Receiver<StateSnapshot>,
        agent: StatusHandle,
        is_ready: impl AsyncFn() -> bool,
    ) -> Infallible {
        let (mut known, mut pending) = (None, false);
        loop {
            let state = states.borrow_and_update().clone();
            let config = state.desired.config();
            let is_on = config.bgp.is_some();
            if state.cluster.as_ref().is_none_or(|it| it.synced) {
                let inputs = Inputs::new(&state, &agent.get().underlay_addresses);
                if inputs != known {
                    let wanted = inputs.as_ref().map(Inputs::plan).unwrap_or_default();
                    self.lock().wanted = wanted;
                    pending = true;
                }
                // The newest maps share structure with the next ones, which speeds up comparing.
                known = inputs;
                if pending {
                    pending = !is_ready().await;
                    self.lock().advance(!pending);
                }
                self.lock().apply(config);
            }
            drop(state);
            tokio::select! {
                Ok(()) = states.changed() => sleep(DEBOUNCE).await,
                () = sleep(RESYNC_INTERVAL), if is_on => {}
                else => std::future::pending().await,
            }
        }
    }

    /// Withdraws all routes if the node stops forwarding when the agent exits.
    pub(crate) async fn prepare_exit(&self, config: &Config) {
        if config.slow_path.on_exit != OnExit::Remove {
            return;
        }
        self.lock().withdrawn = true;
        let speaker = self.lock().speaker.take();
        if let Some(speaker) = speaker {
            speaker.cease().await;
        }
        if let Err(why) = peer_file::store(&config.runtime, &config.node.name, &[]) {
            tracing::warn!("{why}");
        }
    }

    /// Returns the state of the sessions, and their problems.
    pub(crate) fn status(&self) -> BgpStatus {
        status::of(&self.lock())
    }
}

impl Sessions {
    /// Adopts the wanted plan. A node that is not ready adopts only its withdrawals.
    fn advance(&mut self, is_ready: bool) {
        if is_ready {
            self.applied.clone_from(&self.wanted);
        } else {
            self.applied.restrict_to(&self.wanted);
        }
    }

    fn apply(&mut self, config: &Config) {
        if !self.withdrawn {
            self.fault = self.try_apply(config).err();
        }
    }

    fn try_apply(&mut self, config: &Config) -> Result<(), String> {
        let planned = &self.applied.sessions;
        let speaker = match &mut self.speaker {
            Some(speaker) => speaker,
            // The previous agent's peer file stays valid.
            None if planned.is_empty() => return Ok(()),
            none => {
                let started = Speaker::start(set_tcp_md5_key);
                none.insert(started.map_err(|why| format!("cannot start BGP: {why}"))?)
            }
        };
        speaker.set(
            planned
                .iter()
                .map(|it| (it.peer.clone(), Arc::clone(&it.routes))),
        );
        let peers: Vec<_> = planned.iter().map(|it| it.peer.clone()).collect();
        if self.stored.as_ref() != Some(&peers) {
            peer_file::store(&config.runtime, &config.node.name, &peers)?;
            self.stored = Some(peers);
        }
        Ok(())
    }
}
