//! WireGuard between the nodes (docs/encryption.md).
//!
//! [`EncryptionManager`] derives a `plan` from the routes and the nodes' keys, and applies it to the
//! `datapath`. It starts before anything can send VXLAN, and is removed after everything that can.

mod datapath;
mod host_ports;
mod kernel;
pub(crate) mod key_file;
mod notices;
mod plan;
mod status;

use std::future::pending;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use anyhow::Context;
use nix::net::if_::if_nametoindex;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use viaduct_config::Config;
use viaduct_gossip::GossipNodes;
use viaduct_model::Cluster;
use viaduct_netlink::{Kernel, LinkInfo};
use viaduct_reconciler::{
    AgentHandle, AgentOptions, AgentStatus, EncryptingInterface, PeerFrontends, StatusHandle,
};
use viaduct_router::{EncryptionHeartbeat, remove_encryption};
use viaduct_wireguard::PublicKey;

use self::datapath::Datapath;
pub(crate) use self::plan::PlanInputs;
pub(crate) use self::status::EncryptionStatus;
use crate::advertisement::Advertisement;
use crate::orchestrator::StateSnapshot;
use crate::state::desired::DesiredState;
use crate::util::watch::wait_for_change;

/// The interval at which the datapath is repaired and its state is read.
const RESYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the node's public key in Base64, and generates the key if there is none.
///
/// # Errors
/// If the configuration has no `[encryption]`, or the key cannot be read or written.
pub fn public_key(config: &Config) -> anyhow::Result<String> {
    let encryption = config.encryption.as_ref().context(NOT_CONFIGURED)?;
    let key = key_file::read_or_generate(&key_file::path(encryption, &config.node.name))?;
    Ok(key.public_key().to_string())
}

const NOT_CONFIGURED: &str =
    "this node's configuration has no [encryption] (chart value encryption.enabled)";

/// Owns the node's encryption. Clones share it. Without `[encryption]`, it only removes what a
/// previous agent left.
#[derive(Clone)]
pub(crate) struct EncryptionManager(Arc<Shared>);

struct Shared {
    pins: PathBuf,
    key_path: Option<PathBuf>,
    advertisement: watch::Sender<Option<Advertisement>>,
    status: watch::Sender<Option<Arc<EncryptionStatus>>>,
    interface: EncryptingInterface,
    frontends: PeerFrontends,
    frontends_changed: Notify,
    resumed: Arc<Notify>,
    heartbeat: OnceLock<EncryptionHeartbeat>,
    datapath: Mutex<Option<Datapath>>,
}

/// The inputs of one pass over the datapath.
struct Pass {
    inputs: PlanInputs,
    /// Whether `inputs` differ from those of the previous pass.
    has_changed: bool,
    underlay: Option<LinkInfo>,
    addresses: Vec<IpAddr>,
    vxlan_devices: Vec<String>,
    resumed: bool,
}

impl EncryptionManager {
    /// Loads or generates the node's key, and changes nothing else.
    pub(crate) fn new(config: &Config) -> anyhow::Result<Self> {
        let key_path = config
            .encryption
            .as_ref()
            .map(|it| key_file::path(it, &config.node.name));
        let key = key_path
            .as_deref()
            .map(key_file::read_or_generate)
            .transpose()?;
        Ok(Self(Arc::new(Shared {
            pins: config.runtime.pin_directory(&config.node.name),
            key_path,
            advertisement: watch::Sender::new(key.map(|it| Advertisement {
                key: it.public_key(),
                host_ports: Vec::new(),
            })),
            status: watch::Sender::new(None),
            interface: EncryptingInterface::default(),
            frontends: PeerFrontends::default(),
            frontends_changed: Notify::new(),
            resumed: Arc::default(),
            heartbeat: OnceLock::new(),
            datapath: Mutex::new(None),
        })))
    }

    /// Returns a receiver of the node's advertisement, which is `None` without encryption.
    pub(crate) fn advertisements(&self) -> watch::Receiver<Option<Advertisement>> {
        self.0.advertisement.subscribe()
    }

    /// Returns the advertisement before the datapath has started. It has the recovered containers'
    /// hostPorts, so that a restart does not withdraw them.
    pub(crate) fn first_advertisement(
        &self,
        desired: &DesiredState,
        cluster: Option<&Cluster>,
    ) -> Option<Advertisement> {
        let key = self.0.advertisement.borrow().as_ref()?.key;
        let host_ports = host_ports::encode(&host_ports::undeclared(desired, cluster));
        Some(Advertisement { key, host_ports })
    }

    fn advertise(&self, datapath: &Datapath) {
        let new = Some(Advertisement {
            key: datapath.public_key,
            host_ports: datapath.plan.advertised_host_ports.clone(),
        });
        if *self.0.advertisement.borrow() != new {
            self.0.advertisement.send_replace(new);
        }
    }

    /// Returns the latest state, or `None` without encryption.
    pub(crate) fn status(&self) -> Option<Arc<EncryptionStatus>> {
        self.0.status.borrow().clone()
    }

    fn datapath(&self) -> MutexGuard<'_, Option<Datapath>> {
        self.0
            .datapath
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts encrypting, and makes the reconciler's `options` depend on that. Returns whether the
    /// pods' MTU may have to change, because this agent or the previous one encrypts.
    pub(crate) async fn start(
        &self,
        inputs: PlanInputs,
        options: &mut AgentOptions,
        addresses: Vec<IpAddr>,
    ) -> anyhow::Result<bool> {
        let desired = Arc::clone(&inputs.desired);
        let config = desired.config();
        let (Some(encryption), Some(path)) = (&config.encryption, &self.0.key_path) else {
            let removed = remove_encryption(&self.0.pins);
            return Ok(removed.context("cannot remove the previous agent's encryption")? > 0);
        };
        let key = key_file::read_or_generate(path)?;
        let datapath = Datapath::start(config, encryption, key, Arc::clone(&self.0.resumed))?;
        let _ = self.0.heartbeat.set(datapath.steering.heartbeat());
        *self.datapath() = Some(datapath);
        if let Some(encryption) = &mut options.underlay.encryption {
            encryption.interface = self.0.interface.clone();
            encryption.frontends = self.0.frontends.clone();
        }
        let underlay = Kernel::open()?.link_by_name(&options.underlay.name).await;
        self.apply(&Pass {
            inputs,
            has_changed: true,
            underlay: underlay.ok(),
            addresses,
            vxlan_devices: Vec::new(),
            // The standby may have served while no agent ran.
            resumed: true,
        });
        match self.status().and_then(|it| it.faults.first().cloned()) {
            Some(fault) => anyhow::bail!(fault),
            None => Ok(true),
        }
    }

    /// Lets the VXLAN devices of a reconciler that has just started send to other nodes. The next
    /// pass retries and reports a failure.
    pub(crate) fn confine_vxlan_devices(&self, node: &AgentStatus) {
        if let Some(datapath) = &mut *self.datapath() {
            for name in vxlan_devices(node) {
                let _ = datapath.steering.confine_vxlan_device(name);
            }
        }
    }

    /// Runs one pass, and publishes the resulting state. Returns `false` if the agent must restart.
    fn apply(&self, pass: &Pass) -> bool {
        let mut guard = self.datapath();
        let Some(datapath) = &mut *guard else {
            return true;
        };
        if let Some(workers) = &mut datapath.workers {
            workers.set_sources(&pass.addresses);
        }
        if datapath.receive_notices() || pass.has_changed {
            datapath.update(&pass.inputs);
            self.advertise(datapath);
            let (plan, frontends) = (&datapath.plan, &self.0.frontends);
            if frontends.set(&plan.own_addresses, &plan.node_ports, plan.peer_frontends()) {
                self.0.frontends_changed.notify_one();
            }
        }
        let mut errors = Vec::new();
        if let Some(underlay) = &pass.underlay {
            match datapath.attach(underlay, &pass.addresses) {
                Ok(()) => {
                    self.0.interface.set(underlay.index);
                    let confined = (pass.vxlan_devices.iter())
                        .map(|name| datapath.steering.confine_vxlan_device(name));
                    errors.extend(confined.filter_map(Result::err).map(Into::into));
                }
                Err(error) => errors.push(error),
            }
        }
        let synced = datapath.sync_kernel(pass.underlay.as_ref(), pass.resumed);
        errors.extend(synced.err());
        datapath.start_handshakes();
        if errors.is_empty() && pass.underlay.is_some() {
            datapath.send_notices(&pass.addresses);
        }
        let errors = errors.iter().map(|error| format!("{error:#}"));
        let faults: Vec<_> = errors.chain(datapath.steering.repair()).collect();
        let before = self.status();
        for fault in &faults {
            if before.as_ref().is_some_and(|it| !it.faults.contains(fault)) {
                tracing::error!("{fault}");
            }
        }
        let status = EncryptionStatus::read(datapath, faults);
        self.0.status.send_replace(Some(Arc::new(status)));
        !datapath.needs_restart()
    }

    /// Follows the routes, the keys and the underlay. Returns only if the agent must restart, with
    /// the reason.
    pub(crate) async fn run(
        &self,
        mut states: watch::Receiver<StateSnapshot>,
        mut gossip: Option<watch::Receiver<GossipNodes>>,
        mut agent: StatusHandle,
        reconciler: AgentHandle,
        kernel: &Kernel,
    ) -> String {
        if self.0.key_path.is_none() {
            return pending().await;
        }
        let mut resync = tokio::time::interval(RESYNC_INTERVAL);
        resync.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut applied, mut devices): (Option<PlanInputs>, _) = (None, Vec::new());
        loop {
            let (is_due, resumed) = tokio::select! {
                biased;
                () = self.0.resumed.notified() => (true, true),
                () = self.0.frontends_changed.notified() => {
                    // This fails only if the agent is exiting.
                    let _ = reconciler.sync_rules().await;
                    continue;
                }
                _ = resync.tick() => (true, false),
                () = wait_for_change(Some(&mut states)) => (false, false),
                () = wait_for_change(gossip.as_mut()) => (false, false),
                true = agent.changed() => (false, false),
            };
            let state = states.borrow_and_update().clone();
            let inputs = PlanInputs {
                desired: Arc::clone(&state.desired),
                merged: Arc::clone(&state.merged),
                cluster: state.cluster.as_ref().map(|it| Arc::clone(&it.cluster)),
                services: state.services.clone(),
                gossip: gossip.as_mut().map(|it| it.borrow_and_update().clone()),
            };
            let has_changed = applied.as_ref().is_none_or(|it| !it.is_same(&inputs));
            applied = Some(inputs.clone());
            let node = agent.get();
            // A new VXLAN device can send nothing before the next pass.
            let indexes = vxlan_devices(&node)
                .iter()
                .map(|it| if_nametoindex(it.as_str()));
            let before = std::mem::replace(&mut devices, indexes.collect());
            if !is_due && !has_changed && devices == before {
                continue;
            }
            let pass = Pass {
                inputs,
                has_changed,
                underlay: kernel.link_by_name(&node.underlay_interface).await.ok(),
                addresses: node.underlay_addresses.clone(),
                vxlan_devices: vxlan_devices(&node).to_vec(),
                resumed,
            };
            let this = self.clone();
            if !spawn_blocking(move || this.apply(&pass))
                .await
                .unwrap_or(false)
            {
                return "an encryption worker has panicked, or a device for encryption was deleted"
                    .to_owned();
            }
        }
    }

    /// Replaces the node's key, and returns the new public key. The key is stored first, so that
    /// the node never advertises a key that a restart would lose.
    pub(crate) async fn rotate_key(&self) -> anyhow::Result<PublicKey> {
        let this = self.clone();
        let rotation = spawn_blocking(move || {
            let mut guard = this.datapath();
            let (datapath, path) = guard
                .as_mut()
                .zip(this.0.key_path.as_ref())
                .context(NOT_CONFIGURED)?;
            datapath.set_key(key_file::generate(path)?)?;
            this.advertise(datapath);
            tracing::info!(public_key = %datapath.public_key, "the WireGuard key was replaced");
            Ok(datapath.public_key)
        });
        rotation.await.context("the key rotation failed")?
    }

    /// Hands the traffic to the standby at once, because the agent is about to exit.
    pub(crate) fn hand_over(&self) {
        if let Some(heartbeat) = self.0.heartbeat.get() {
            heartbeat.stop();
        }
    }

    /// Detaches the programs, and deletes the kernel's device.
    pub(crate) fn remove(&self) {
        // This waits for a pass in progress, and prevents further ones.
        self.datapath().take();
        if let Err(error) = remove_encryption(&self.0.pins) {
            tracing::error!(
                "cannot remove encryption, so it still applies to VXLAN packets: {error}"
            );
        }
    }
}

fn vxlan_devices(node: &AgentStatus) -> &[String] {
    node.kernel_fallback
        .as_ref()
        .map_or(&[], |it| &it.all_devices)
}
