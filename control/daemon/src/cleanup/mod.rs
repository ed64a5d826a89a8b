//! `viaduct cleanup`: finds and removes the state that a stopped agent has left on the host.

use anyhow::{Context, bail, ensure};
use viaduct_config::{Config, RuntimeConfig};
use viaduct_netlink::Kernel;
use viaduct_reconciler::{Leftovers, LeftoversError};
use viaduct_router::{attached_program_ids, remove_attachments, remove_encryption};

use crate::datapath::options::current_netns;
use crate::features;
use crate::kubernetes::cluster::manifest_cache;
use crate::process::locks::{
    is_running, lasting_holder, lock, namespace_holder, remove_runtime_files,
};
use crate::process::runtime as start_runtime;
use crate::state::checkpoint::Checkpoint;

/// State that a stopped agent has left on the host, with a message that describes it.
pub enum StaleState {
    /// The leftover state belongs to this node. The next agent to start takes it over.
    ThisNode(String),
    /// The leftover state belongs to another node, and conflicts with this node's agent.
    OtherNode(String),
}

/// The counts of what [`cleanup`] removed.
pub struct CleanupCounts {
    /// The number of attached eBPF programs that the cleanup removed.
    pub programs: usize,
    /// The number of routes and neighbour entries that the cleanup removed. The agent had installed
    /// them so that the kernel could forward packets.
    pub entries: usize,
    /// The failures to withdraw BGP routes, which do not stop the cleanup.
    pub warnings: Vec<String>,
}

/// Looks for state that a stopped agent has left in this network namespace, and changes nothing.
/// Returns `None` if there is no such state, or if an agent is running.
///
/// # Errors
/// If a netlink query fails.
pub fn find(config: &Config) -> anyhow::Result<Option<StaleState>> {
    let (runtime, node) = (&config.runtime, &config.node.name);
    if namespace_holder().is_some() || is_running(runtime, node) {
        return Ok(None);
    }
    let has_programs = !attached_program_ids(&runtime.pin_directory(node)).is_empty();
    let found = start_runtime()?.block_on(async {
        let kernel = Kernel::open()?;
        Leftovers::find(&kernel, node, &runtime.sysctls_path(node), current_netns()).await
    });
    Ok(match found {
        Ok(found) if found.is_empty() && !has_programs => None,
        Ok(_) => Some(StaleState::ThisNode(format!(
            "a previous agent of node {node} left its eBPF programs, VXLAN device, routes and \
             nftables table on this host: the next agent takes them over, or `viaduct cleanup \
             --node {node}` removes them"
        ))),
        Err(LeftoversError::OtherNode { other, .. }) => Some(StaleState::OtherNode(format!(
            "a previous agent of node {other} left its VXLAN device, routes and nftables table on \
             this host, which the agent of node {node} cannot use; remove them (viaduct cleanup \
             --node {other})"
        ))),
        // State from another network namespace causes no conflict here.
        Err(LeftoversError::OtherNamespace { .. }) => None,
        Err(error) => return Err(error.into()),
    })
}

/// Removes what a stopped agent has left behind: its BPF pins, its kernel forwarding setup, its
/// checkpoint, its control socket and its lock.
///
/// # Errors
/// If the node is unknown, its state belongs to another network namespace, or an agent is running.
/// These checks come first, so nothing is changed. Also if a removal fails.
pub fn cleanup(runtime: &RuntimeConfig, node: &str) -> anyhow::Result<CleanupCounts> {
    let pins = runtime.pin_directory(node);
    let settings = runtime.sysctls_path(node);
    start_runtime()?.block_on(async {
        let commands = runtime.checkpoint_path(node);
        let files = [
            runtime.socket_path(node),
            runtime.lock_path(node),
            pins.clone(),
            commands.clone(),
        ];
        let features = features::cleanups(runtime, node);
        let known = features.iter().any(|it| it.knows_node)
            || files.iter().any(|file| file.exists())
            || !attached_program_ids(&pins).is_empty();
        // Locking fails if an agent is running. Do not create the file: the node name may be
        // mistyped.
        let held = runtime
            .lock_path(node)
            .exists()
            .then(|| lock(runtime, node));
        let held = held.transpose()?;
        if let Some(other) = lasting_holder() {
            bail!(
                "node {other}'s agent is running in this network namespace: nothing was removed; \
                 stop it first"
            );
        }
        let kernel = Kernel::open()?;
        let found = Leftovers::find(&kernel, node, &settings, current_netns()).await?;
        ensure!(
            known || !found.is_empty(),
            "found no state of node {node}: no pins in {}, no files in {}, nothing marked as its \
             own in this network namespace; check the name, --directory or --bpffs",
            runtime.bpffs.display(),
            runtime.directory.display()
        );
        let held = match held {
            // Locking would create a missing directory and leave it behind.
            None if runtime.directory.exists() => Some(lock(runtime, node)?),
            held => held,
        };
        // Routers must stop sending before the node stops forwarding.
        let (mut warnings, mut learned) = (Vec::new(), Vec::new());
        for feature in features {
            if let Some(withdraw) = feature.withdraw {
                warnings.extend(withdraw.await);
            }
            learned.extend(feature.files);
        }
        let programs = remove_attachments(&pins)
            .with_context(|| format!("cannot remove {}", pins.display()))?;
        let entries = found.remove(&kernel).await?;
        // Encryption goes last, when nothing can send VXLAN.
        let programs =
            programs + remove_encryption(&pins).context("cannot remove the encryption")?;
        Checkpoint::new(runtime, node)
            .remove()
            .with_context(|| format!("cannot remove {}", commands.display()))?;
        let cache = manifest_cache(runtime, node);
        learned.push(runtime.history_path(node));
        for file in learned.iter().filter(|it| it.exists()) {
            std::fs::remove_file(file)
                .with_context(|| format!("cannot remove {}", file.display()))?;
        }
        if cache.exists() {
            std::fs::remove_dir_all(&cache)
                .with_context(|| format!("cannot remove {}", cache.display()))?;
        }
        remove_runtime_files(runtime, node);
        drop(held);
        Ok(CleanupCounts {
            programs,
            entries,
            warnings,
        })
    })
}
