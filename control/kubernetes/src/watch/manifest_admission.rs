//! Applies the size limits to manifests. Their cache has the objects as written, so the refused
//! ones, and the holders of VTEP MACs and podCIDRs, are listed in `NODE.refused-objects`.

use std::mem;

use viaduct_model::{Admission, Cluster};

use crate::manifests::ManifestDirectory;
use crate::refusals::RefusalFile;

/// An [`Admission`] whose decisions outlive a reboot.
pub(super) struct ManifestAdmission {
    admission: Admission,
    /// Whether the first objects have been read.
    has_started: bool,
    refused: RefusalFile,
}

impl ManifestAdmission {
    /// Call this before the manifests are cached.
    pub(super) fn new(node: String, directory: &ManifestDirectory) -> Self {
        let has_run = directory.cache.as_ref().is_some_and(|it| it.exists());
        let file = directory.refusals.clone();
        Self {
            admission: Admission::with_new_node((!has_run).then_some(node)),
            has_started: false,
            refused: file.map(RefusalFile::open).unwrap_or_default(),
        }
    }

    pub(super) fn apply(&mut self, cluster: &mut Cluster) {
        let admission = &mut self.admission;
        if !mem::replace(&mut self.has_started, true) {
            admission.follow(cluster, self.refused.claims());
        }
        admission.apply(cluster);
        let decisions = cluster.refused_objects().chain(admission.held_by_nodes());
        self.refused.replace(decisions.collect());
    }
}
