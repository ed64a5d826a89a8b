//! The backend layout of socket load balancing and DSR: a frontend maps to a reference-counted
//! group of backends. A group is immutable: changing the backends creates a new group.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use crate::bpf::L4Addr;
use crate::error::RouterError;

/// How long an unused backend group stays in the BPF maps. The delay is needed because a running
/// eBPF program may have just read the group's ID.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// A group of Service backends that can be stored in BPF maps.
pub(crate) trait BpfBackendGroup: Clone + Ord {
    /// The eBPF programs that have the maps.
    type Programs;

    /// Writes the group to the maps under a unique ID.
    ///
    /// # Errors
    /// Fails if the maps cannot hold the whole group.
    fn write(&self, id: u32, programs: &mut Self::Programs) -> Result<(), RouterError>;

    /// Removes the group from the BPF maps. If the removal fails, the periodic map repair retries
    /// it.
    fn remove(&self, id: u32, programs: &mut Self::Programs);

    /// Maps a frontend to the group.
    fn link(&self, id: u32, at: L4Addr, programs: &mut Self::Programs) -> Result<(), RouterError>;

    /// Removes a frontend. The periodic map repair retries a failure.
    fn unlink(at: L4Addr, programs: &mut Self::Programs);
}

struct GroupUsage {
    id: u32,
    /// The number of Service addresses that use the group.
    references: usize,
}

/// Assigns IDs to backend groups, and counts how many Service addresses use each group.
pub(crate) struct BackendGroupRegistry<G> {
    /// The frontends that are in the maps.
    pub(crate) installed: BTreeMap<L4Addr, G>,
    /// The frontends that did not fit, each with its error.
    pub(crate) overflowed: BTreeMap<L4Addr, (G, RouterError)>,
    last_id: u32,
    used: BTreeMap<G, GroupUsage>,
    /// The unused groups, oldest first. Each is stored with the time of its release and its ID.
    retired: VecDeque<(Instant, u32, G)>,
}

impl<G> Default for BackendGroupRegistry<G> {
    fn default() -> Self {
        Self {
            installed: BTreeMap::new(),
            overflowed: BTreeMap::new(),
            last_id: 0,
            used: BTreeMap::new(),
            retired: VecDeque::new(),
        }
    }
}

impl<G: BpfBackendGroup> BackendGroupRegistry<G> {
    /// Sets or removes a frontend's group. The whole group is written first, so the frontend always
    /// has backends. A frontend that does not fit is removed, and the kernel NATs its packets.
    pub(crate) fn set(&mut self, at: L4Addr, group: Option<G>, programs: &mut G::Programs) {
        self.overflowed.remove(&at);
        if self.installed.get(&at) == group.as_ref() {
            return;
        }
        let old = self.installed.remove(&at);
        if let Some(group) = group {
            let id = self.acquire(&group, programs);
            let link = |id| (group.link(id, at, programs)).inspect_err(|_| self.release(&group));
            match id.and_then(link) {
                Ok(()) => drop(self.installed.insert(at, group)),
                Err(why) => drop(self.overflowed.insert(at, (group, why))),
            }
        }
        if !self.installed.contains_key(&at) {
            G::unlink(at, programs);
        }
        if let Some(old) = old {
            self.release(&old);
        }
    }

    /// Frees the unused groups, and retries the frontends that did not fit.
    pub(crate) fn repair(&mut self, programs: &mut G::Programs) {
        self.remove_retired(programs);
        for (at, (group, _)) in std::mem::take(&mut self.overflowed) {
            self.set(at, Some(group), programs);
        }
    }

    /// Increments the reference count of a backend group and returns the group's ID. If the group
    /// is new, it is first written to the BPF maps.
    fn acquire(&mut self, group: &G, programs: &mut G::Programs) -> Result<u32, RouterError> {
        if let Some(used) = self.used.get_mut(group) {
            used.references += 1;
            return Ok(used.id);
        }
        self.last_id = self.last_id.wrapping_add(1);
        let id = self.last_id;
        let written = group.write(id, programs);
        written.inspect_err(|_| group.remove(id, programs))?;
        self.used
            .insert(group.clone(), GroupUsage { id, references: 1 });
        Ok(id)
    }

    /// Drops a reference to a backend group. If that was the last reference, the group is scheduled
    /// for removal from the BPF maps.
    fn release(&mut self, group: &G) {
        let Some(used) = self.used.get_mut(group) else {
            return;
        };
        used.references = used.references.saturating_sub(1);
        if used.references > 0 {
            return;
        }
        if let Some((group, used)) = self.used.remove_entry(group) {
            let retired = (Instant::now(), used.id, group);
            self.retired.push_back(retired);
        }
    }

    /// Returns all groups that are still in the BPF maps, including unused groups that await
    /// removal.
    pub(crate) fn all(&self) -> impl Iterator<Item = &G> {
        let retired = self.retired.iter().map(|(_, _, group)| group);
        self.used.keys().chain(retired)
    }

    /// Removes from the BPF maps every group that has been unused for longer than the grace period.
    pub(crate) fn remove_retired(&mut self, programs: &mut G::Programs) {
        while let Some((since, number, group)) = self.retired.front() {
            if since.elapsed() < GRACE_PERIOD {
                return;
            }
            group.remove(*number, programs);
            self.retired.pop_front();
        }
    }
}
