//! Applies the size limits to manifests. Their cache has the objects as written, so the refused
//! ones, and the holders of VTEP MACs and podCIDRs, are listed in `NODE.refused-objects`.

use std::path::PathBuf;

use viaduct_model::{Admission, Cluster};

use crate::refusals::RefusalFile;

/// An [`Admission`] whose decisions outlive a reboot.
pub(super) struct ManifestAdmission {
    /// `None` until the first objects are read.
    admission: Option<Admission>,
    refused: RefusalFile,
}

impl ManifestAdmission {
    pub(super) fn new(file: Option<PathBuf>) -> Self {
        Self {
            admission: None,
            refused: file.map(RefusalFile::open).unwrap_or_default(),
        }
    }

    pub(super) fn apply(&mut self, cluster: &mut Cluster) {
        let admission = self.admission.get_or_insert_with(|| {
            let mut admission = Admission::default();
            admission.follow(cluster, self.refused.claims());
            admission
        });
        admission.apply(cluster);
        let decisions = cluster.refused_objects().chain(admission.held_by_nodes());
        self.refused.replace(decisions.collect());
    }
}
