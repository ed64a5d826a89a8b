//! Reference-counted backend groups in BPF maps. A group is immutable: changing the backends
//! creates a new group.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use crate::error::RouterError;

/// How long an unused backend group stays in the BPF maps. The delay is needed because a running
/// eBPF program may have just read the group's ID.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// A group of Service backends that can be stored in the BPF maps of the eBPF programs of type
/// `Programs`.
pub(crate) trait BpfBackendGroup<Programs>: Clone + Ord {
    /// Writes the group to the maps under a unique ID.
    ///
    /// # Errors
    /// Fails if the maps cannot hold the whole group.
    fn write(&self, id: u32, programs: &mut Programs) -> Result<(), RouterError>;

    /// Removes the group from the BPF maps. If the removal fails, the periodic map repair retries
    /// it.
    fn remove(&self, id: u32, programs: &mut Programs);
}

struct GroupUsage {
    id: u32,
    /// The number of Service addresses that use the group.
    references: usize,
}

/// Assigns IDs to backend groups, and counts how many Service addresses use each group.
pub(crate) struct BackendGroupRegistry<G> {
    last_id: u32,
    used: BTreeMap<G, GroupUsage>,
    /// The unused groups, oldest first. Each is stored with the time of its release and its ID.
    retired: VecDeque<(Instant, u32, G)>,
}

impl<G> Default for BackendGroupRegistry<G> {
    fn default() -> Self {
        Self {
            last_id: 0,
            used: BTreeMap::new(),
            retired: VecDeque::new(),
        }
    }
}

impl<G: Ord> BackendGroupRegistry<G> {
    /// Increments the reference count of a backend group and returns the group's ID. If the group
    /// is new, it is first written to the BPF maps.
    pub(crate) fn acquire<P>(&mut self, group: &G, programs: &mut P) -> Result<u32, RouterError>
    where
        G: BpfBackendGroup<P>,
    {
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
    pub(crate) fn release(&mut self, group: &G) {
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
    pub(crate) fn remove_retired<P>(&mut self, programs: &mut P)
    where
        G: BpfBackendGroup<P>,
    {
        while let Some((since, number, group)) = self.retired.front() {
            if since.elapsed() < GRACE_PERIOD {
                return;
            }
            group.remove(*number, programs);
            self.retired.pop_front();
        }
    }
}
