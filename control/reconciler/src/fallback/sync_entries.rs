//! Syncs the kernel's addresses, routes, neighbours and FDB entries with the desired state.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tracing::{debug, info, warn};
use viaduct_netlink::{
    IfindexNames, Kernel, KernelEntry, KernelEntryKey, KernelError, KernelRouteTarget, LinkInfo,
};

use super::Fallback;
use super::shaping;

impl Fallback {
    /// Updates the kernel entries, such as routes and addresses, whose keys are marked as dirty.
    /// For each key, this function adds the desired entry if it is missing, and removes Viaduct's
    /// entries that are not needed. If another program's entry has the key of a desired entry, the
    /// other program's entry is left alone and reported as a problem.
    ///
    /// `changed` holds the keys whose desired entry has just changed. They are logged at debug
    /// level, and repairs of other keys at info level.
    ///
    /// # Errors
    ///
    /// Fails if the netlink dump fails.
    pub(super) async fn sync_entries(
        &mut self,
        kernel: &Kernel,
        devices: &BTreeSet<u32>,
        names: &IfindexNames,
        changed: BTreeSet<KernelEntryKey>,
    ) -> Result<(), KernelError> {
        self.cache.mark_dirty(changed.clone());
        if self.cache.is_stale() {
            let found = kernel.entries(devices).await?;
            self.cache.load_dump(&found, &self.desired);
        }
        let wanted = &self.desired;
        self.failed_entries
            .retain(|entry, _| wanted.get(&entry.key()) == Some(entry));
        let todo = self.cache.take_dirty(&self.desired);
        for key in todo.keys() {
            if let Some(wanted) = self.desired.get(key) {
                self.failed_entries.remove(wanted);
            }
        }
        let mut missing: Vec<_> = todo.values().filter_map(|it| it.add).collect();
        // Entries sort in dependency order.
        missing.sort_unstable();
        for (entry, existing) in missing {
            let routine = changed.contains(&entry.key());
            self.add_entry(kernel, &entry, existing, names, routine)
                .await;
        }
        let mut surplus: Vec<_> = todo.values().flat_map(|it| &it.remove).collect();
        surplus.sort_unstable();
        for entry in surplus.into_iter().rev() {
            match kernel.remove(entry, names).await {
                Ok(()) => {
                    if changed.contains(&entry.key()) {
                        debug!(what = %names.describe(entry), "removed");
                    } else {
                        info!(what = %names.describe(entry), "removed: no pod and no route needs it");
                    }
                    self.cache.remove(entry);
                }
                Err(error) => warn!(%error, "cannot remove an unused kernel entry; will retry"),
            }
        }
        for key in todo.into_keys() {
            self.cache.recheck(key, &self.desired);
        }
        Ok(())
    }

    /// Adds `entry` to the kernel, unless another program's entry already has the same key.
    async fn add_entry(
        &mut self,
        kernel: &Kernel,
        entry: &KernelEntry,
        existing: Option<(KernelEntry, bool)>,
        names: &IfindexNames,
        routine: bool,
    ) {
        if let Some((foreign, false)) = existing {
            self.failed_entries.insert(
                *entry,
                format!(
                    "cannot add {}: it conflicts with {}, which Viaduct did not create; remove \
                     that if it is unused",
                    names.describe(entry),
                    names.describe(&foreign)
                ),
            );
            return;
        }
        match kernel.add(entry, existing.is_some(), names).await {
            Ok(()) => {
                if let Some((replaced, _)) = existing {
                    self.cache.remove(&replaced);
                }
                self.cache.insert(*entry, true);
                self.record_added(&names.describe(entry), routine);
            }
            Err(error) => self.record_add_error(kernel, entry, &error).await,
        }
    }

    /// Records that `entry` could not be added to the kernel. Nothing is recorded if the kernel
    /// already has an equivalent entry, such as a route to the pod that a CNI plugin added.
    async fn record_add_error(
        &mut self,
        kernel: &Kernel,
        entry: &KernelEntry,
        error: &KernelError,
    ) {
        if error.exists() {
            match *entry {
                KernelEntry::Address { .. } | KernelEntry::Rule { .. } => return,
                KernelEntry::Route {
                    destination,
                    way: KernelRouteTarget::Interface { interface, .. },
                } => {
                    let first: IpAddr = destination.network();
                    if let Ok(ways) = kernel.next_hops_to(first).await
                        && ways.iter().any(|way| way.interface == interface)
                    {
                        return;
                    }
                }
                _ => {}
            }
        }
        self.failed_entries.insert(*entry, error.to_string());
    }
}

/// Removes all VXLAN devices and kernel entries (such as routes and addresses) that Viaduct
/// created. Returns how many were removed.
pub(super) async fn remove_entries(kernel: &Kernel) -> Result<usize, KernelError> {
    let (links, devices) = kernel.links().await?;
    let names = interface_names(&links);
    let found = kernel.entries(&BTreeSet::new()).await?;
    kernel.release_next_hops(|_, _| false).await?;
    shaping::remove_all(kernel, &links).await?;
    let mut removed = kernel.export_routes(None, &BTreeSet::new()).await?;
    for (entry, _) in found.iter().rev().filter(|(_, ours)| **ours) {
        kernel.remove(entry, &names).await?;
        removed += 1;
    }
    for device in devices.iter().filter(|device| device.is_ours()) {
        kernel.remove_link(&device.link).await?;
        removed += 1;
    }
    Ok(removed)
}

pub(super) fn interface_names(links: &[LinkInfo]) -> IfindexNames {
    IfindexNames::new(links.iter().map(|link| (link.index, link.name.clone())))
}
