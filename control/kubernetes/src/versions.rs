//! The resourceVersions of the objects held, which keep a lagging API server from undoing a change.

use std::collections::BTreeMap;

use crate::client::list::Freshness;

/// A resourceVersion for each watch, by the watch's name.
pub(crate) type VersionsByWatch = BTreeMap<String, String>;

/// The resourceVersion that each watch has reached.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeldVersions {
    by_watch: VersionsByWatch,
    /// Whether some of the objects held have an unknown resourceVersion.
    is_incomplete: bool,
}

impl HeldVersions {
    /// Starts from the versions of a previous process, whose state may still be in effect.
    pub(crate) fn restored(by_watch: VersionsByWatch) -> Self {
        Self {
            is_incomplete: by_watch.is_empty(),
            by_watch,
        }
    }

    /// Returns how recent the next list of a watch must be.
    pub(crate) fn freshness(&self, watch: &str) -> Freshness {
        match self.by_watch.get(watch) {
            Some(version) => Freshness::NotOlderThan(version.clone()),
            None if self.is_incomplete => Freshness::Consistent,
            None => Freshness::Any,
        }
    }

    pub(crate) fn set(&mut self, watch: &str, version: &str) {
        match self.by_watch.get_mut(watch) {
            _ if version.is_empty() => {}
            Some(known) => version.clone_into(known),
            None => drop(self.by_watch.insert(watch.to_owned(), version.to_owned())),
        }
    }

    pub(crate) fn remove(&mut self, watch: &str) {
        self.by_watch.remove(watch);
    }

    /// Records that every watch has listed its objects.
    pub(crate) const fn mark_complete(&mut self) {
        self.is_incomplete = false;
    }

    /// Returns the versions to cache. A partial set would pass for a complete one, so it is omitted.
    pub(crate) fn cacheable(&self) -> VersionsByWatch {
        if self.is_incomplete {
            return VersionsByWatch::new();
        }
        self.by_watch.clone()
    }
}
