//! This node's desired pods and routes: those in the configuration file, and those added by
//! commands or CNI.
//!
//! An added entry is validated like an entry of the file, against all other entries. If a later
//! version of the file conflicts with it, the entry stays stored but unused, and is reported with
//! the reason. Only a container keeps its place: the file's entry is then the unused one.

mod containers;
mod duplicates;
pub(crate) mod host_sockets;
mod recovery;
mod reload;

use std::collections::BTreeMap;

use anyhow::{Context, bail, ensure};
use serde_json::Value;
use viaduct_api::change::EntryKind;
use viaduct_config::{Config, ConfigEntry};
use viaduct_netlink::Kernel;
use viaduct_reconciler::sources::{RejectedEntry, Source};
use viaduct_reconciler::{
    InterfaceBinding, InterfaceState, InterfaceStatus, NetnsId, RouteOptions,
};

use super::checkpoint::{
    Checkpoint, CheckpointData, CheckpointEntry, ReleasedAddress, StoredInterface,
};
use crate::datapath::options::current_netns;

/// The desired pods and routes. This struct holds the entries from the configuration file, the
/// entries that were added at runtime, and the configuration that combines both.
#[derive(Clone)]
pub(crate) struct DesiredState {
    file: Config,
    commands: Vec<CheckpointEntry>,
    /// The addresses of recently deleted containers, which must not be reused yet.
    released: Vec<ReleasedAddress>,
    /// Messages about the faults that were found in the state files at startup.
    notices: Vec<String>,
    /// The routes that a previous agent left in the kernel, as found at startup. They are kept
    /// until the API servers or gossip can supply the current routes.
    inherited: Vec<RouteOptions>,
    config: Config,
    /// The number of pods in `config` that come from the file.
    file_pods: usize,
    /// The pods and routes that are not used, because they conflict with others.
    refused: Vec<RejectedEntry>,
    checkpoint: Checkpoint,
    /// The network namespace and system boot in which the stored ifindexes are valid.
    netns: NetnsId,
}

/// Parses the keys of a `pod add` or `route add` command.
pub(crate) fn parse_entry(kind: EntryKind, keys: Value) -> serde_json::Result<ConfigEntry> {
    match kind {
        EntryKind::Pod => serde_json::from_value(keys).map(ConfigEntry::Pod),
        EntryKind::Route => serde_json::from_value(keys).map(ConfigEntry::Route),
    }
}

/// Whether an `add` command repeats a pod or route entry that is already stored.
pub(crate) enum RepeatedAdd {
    /// The command is not a repeat, because no stored entry is equivalent to the new entry.
    No,
    /// An identical entry is stored.
    Identical,
    /// The pod is already stored, but its interface has been replaced by a new interface with the
    /// same name.
    NewInterface,
}

impl DesiredState {
    /// Builds the initial desired state from the configuration file and the previous agent's
    /// checkpoint.
    pub(crate) fn load(file: &Config) -> Self {
        let checkpoint = Checkpoint::new(&file.runtime, &file.node.name);
        let netns = current_netns();
        let mut notices = recovery::clear_obstacles(file);
        let (CheckpointData { commands, released }, notice) = checkpoint.read(&netns);
        notices.extend(notice);
        for notice in &notices {
            tracing::error!("{notice}");
        }
        let mut desired = Self {
            commands,
            released,
            notices,
            inherited: Vec::new(),
            config: file.clone(),
            file_pods: 0,
            file: file.clone(),
            refused: Vec::new(),
            checkpoint,
            netns,
        };
        desired.rebuild_config();
        if !desired.commands.is_empty() {
            let (all, unused) = (desired.commands.len(), desired.refused.len());
            tracing::info!(
                all,
                unused,
                "restored pods and routes that were added by command"
            );
        }
        desired
    }

    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    /// Returns how many pods and how many routes come from the configuration file. The combined
    /// configuration lists these entries first, followed by the entries that were added at runtime.
    pub(crate) fn file_entry_counts(&self) -> (usize, usize) {
        (self.file_pods, self.file.routes.len())
    }

    /// Returns the pods and routes that are not used, because they conflict with others.
    pub(crate) fn refused(&self) -> &[RejectedEntry] {
        &self.refused
    }

    /// Returns the interface binding of each pod that was added at runtime, keyed by pod name.
    pub(crate) fn bindings(&self) -> BTreeMap<&str, InterfaceBinding> {
        let pods = self.commands.iter().filter(|it| it.is_pod());
        let binding = |it: &CheckpointEntry| {
            let known = it.device.as_ref().map(|device| device.id_in(&self.netns));
            InterfaceBinding::Interface(known)
        };
        pods.filter_map(|it| Some((it.entry.key()?, binding(it))))
            .collect()
    }

    /// Binds each pod that was added before its interface existed, if `interfaces` shows that the
    /// interface has now appeared. Returns an updated copy of the desired state, or `None` if there
    /// are no new bindings.
    pub(crate) async fn with_interfaces(&self, interfaces: &[InterfaceStatus]) -> Option<Self> {
        let commands = self.commands.iter().enumerate();
        let mut new = Vec::new();
        for (index, command) in commands.filter(|(_, it)| it.is_pod() && it.device.is_none()) {
            let key = command.entry.key();
            let up = |interface: &&InterfaceStatus| {
                Some(&*interface.name) == key
                    && !matches!(interface.state, InterfaceState::Down { .. })
            };
            if let Some(interface) = interfaces.iter().find(up) {
                let kernel = Kernel::open().ok()?;
                let device =
                    StoredInterface::lookup(&kernel, &interface.interface, &self.netns).await;
                new.extend(device.map(|device| (index, device)));
            }
        }
        if new.is_empty() {
            return None;
        }
        let mut desired = self.clone();
        for (index, device) in new {
            if let Some(command) = desired.commands.get_mut(index) {
                command.device = Some(device);
            }
        }
        Some(desired)
    }

    /// Writes the checkpoint for the next agent. The checkpoint holds the entries that were added
    /// at runtime and the addresses of recently deleted containers.
    ///
    /// # Errors
    /// If the checkpoint file cannot be written.
    pub(crate) fn save(&self) -> anyhow::Result<()> {
        let data = CheckpointData {
            commands: self.commands.clone(),
            released: self.released.clone(),
        };
        let written = self.checkpoint.write(data, &self.netns);
        written.with_context(|| format!("cannot write {}", self.checkpoint.path.display()))
    }

    /// Rereads the configuration file and returns the resulting change. Fails if the file is
    /// invalid or the change needs a restart.
    pub(crate) fn reloaded(&self) -> anyhow::Result<Self> {
        let mut file = self.file.reread()?;
        // The runtime directories may have been set on the command line.
        file.runtime = self.file.runtime.clone();
        if let Some(network) = self.file.networks.first() {
            file.adopt_vtep_macs(Some(network.vtep_mac), Some(network.vtep_mac6));
            if file.lacks_pod_prefixes() {
                file = file.with_pod_prefixes(&network.pod_prefixes)?;
            }
        }
        if let Some(what) = reload::needs_restart(&self.file, &file) {
            bail!("{what} has changed: that needs a restart of the agent; nothing was changed");
        }
        let mut desired = Self {
            file,
            notices: Vec::new(),
            ..self.clone()
        };
        desired.rebuild_config();
        Ok(desired)
    }

    /// Checks whether the `entry` of an `add` command repeats an entry that an earlier command
    /// added.
    pub(crate) async fn repeat(&self, entry: &ConfigEntry) -> anyhow::Result<RepeatedAdd> {
        let mut commands = self.commands.iter().filter(|it| it.container.is_none());
        let Some(stored) = commands.find(|it| duplicates::is_same(&self.file, &it.entry, entry))
        else {
            return Ok(RepeatedAdd::No);
        };
        if let (ConfigEntry::Pod(pod), Some(bound)) = (entry, &stored.device) {
            let name = pod.interface.as_deref().unwrap_or_default();
            let current = StoredInterface::lookup(&Kernel::open()?, name, &self.netns).await;
            let id = |device: &StoredInterface| device.id_in(&self.netns);
            if current.is_some_and(|it| id(&it).index != id(bound).index) {
                return Ok(RepeatedAdd::NewInterface);
            }
        }
        Ok(RepeatedAdd::Identical)
    }

    /// Returns a pending change that adds a pod or a route to the desired state.
    pub(crate) async fn with_entry(&self, entry: ConfigEntry) -> anyhow::Result<Self> {
        let mut desired = self.clone();
        desired.config.add(&entry)?;
        let device = match &entry {
            ConfigEntry::Pod(pod) => {
                let kernel = Kernel::open()?;
                let name = pod.interface.as_deref().unwrap_or_default();
                StoredInterface::lookup(&kernel, name, &desired.netns).await
            }
            ConfigEntry::Route(_) => None,
        };
        desired.commands.push(CheckpointEntry {
            entry,
            endpoint: None,
            device,
            container: None,
        });
        Ok(desired)
    }

    /// Returns the change that removes the entry `key`. The entry must be a pod or route that was
    /// added at runtime, or a route that a previous agent left in the kernel. Fails if `key` names
    /// a container or an entry of the configuration file.
    pub(crate) fn without(&self, kind: EntryKind, key: &str) -> anyhow::Result<Self> {
        let mut desired = self.clone();
        let same = |c: &CheckpointEntry| {
            c.is_pod() == (kind == EntryKind::Pod) && c.entry.key() == Some(key)
        };
        let Some(index) = desired.commands.iter().position(same) else {
            if kind == EntryKind::Route && desired.drop_inherited(key) {
                return Ok(desired);
            }
            let in_file = match kind {
                EntryKind::Pod => self.file.pods.iter().any(|pod| pod.name == key),
                EntryKind::Route => {
                    let mut prefixes = self.file.routes.iter().flat_map(|r| &r.prefixes);
                    prefixes.any(|prefix| prefix.to_string() == key)
                }
            };
            let file = self.file.file.display();
            ensure!(
                !in_file,
                "{key} is in {file}: remove it there and send the agent SIGHUP"
            );
            bail!("there is no {key}");
        };
        ensure!(
            desired
                .commands
                .get(index)
                .is_some_and(|it| it.container.is_none()),
            "{key} belongs to a container: only its runtime can remove it"
        );
        desired.commands.remove(index);
        desired.rebuild_config();
        Ok(desired)
    }

    /// Rebuilds the combined configuration, which consists of the configuration file and all
    /// entries that were added at runtime.
    fn rebuild_config(&mut self) {
        self.config = self.file.clone();
        self.refused.clear();
        self.refuse_rivals_of_containers();
        self.file_pods = self.config.pods.len();
        let mut commands = std::mem::take(&mut self.commands);
        for command in &mut commands {
            self.add(command);
        }
        self.commands = commands;
    }

    /// Adds a pod or route entry to the combined configuration, or records why the entry is
    /// rejected. If the entry is a container that was restored from the checkpoint, its parsed
    /// endpoint is cached in `command`. The cached endpoint's network index stays valid, because a
    /// configuration reload cannot change the networks.
    fn add(&mut self, command: &mut CheckpointEntry) {
        let added = match &command.endpoint {
            Some(endpoint) => self.config.add_endpoint(endpoint.clone()),
            None => self.config.add(&command.entry),
        };
        if let Err(error) = added {
            self.refuse(&command.entry, error.to_string().replace('\n', "; "));
        } else if command.endpoint.is_none() && command.is_pod() && command.container.is_some() {
            command.endpoint = self.config.pods.last().cloned();
        }
    }

    fn refuse(&mut self, entry: &ConfigEntry, why: String) {
        let what = entry.key().unwrap_or_default().to_owned();
        let kind = match entry {
            ConfigEntry::Pod(_) => "port",
            ConfigEntry::Route(_) => "route",
        };
        self.refused.push(RejectedEntry {
            node: self.file.node.name.clone(),
            mend: Some(format!("viaduct {kind} del {what}")),
            what,
            why,
            source: Source::Command,
            notice: false,
        });
    }
}
