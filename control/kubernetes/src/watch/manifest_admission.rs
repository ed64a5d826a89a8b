//! Applies the size limits to manifests. Their cache has the objects as written, so the refused
//! ones are listed in `NODE.refused-objects`.

use std::path::{Path, PathBuf};

use viaduct_model::{Admission, Cluster, ObjectName, ObjectRef, Objects};

use crate::refusals::RefusalFile;

/// Returns the path of the list, which is beside the manifests' `cache`.
pub fn refused_objects_path(cache: &Path) -> PathBuf {
    cache.with_extension("refused-objects")
}

/// An [`Admission`] whose decisions outlive a restart.
pub(super) struct ManifestAdmission {
    /// `None` until the first objects are read.
    admission: Option<Admission>,
    refused: RefusalFile,
}

impl ManifestAdmission {
    pub(super) fn new(cache: Option<&Path>) -> Self {
        let refused = cache.map(|it| RefusalFile::open(refused_objects_path(it)));
        Self {
            admission: None,
            refused: refused.unwrap_or_default(),
        }
    }

    pub(super) fn apply(&mut self, cluster: &mut Cluster) {
        let resume = || Admission::resume(without(cluster, &self.refused));
        self.admission.get_or_insert_with(resume).apply(cluster);
        let problems = cluster.refused_policies().chain(cluster.refused_services());
        let refused = problems.map(|it| it.object.to_string());
        self.refused.replace(refused.collect());
    }
}

/// Returns `cluster` without the `refused` objects.
fn without(cluster: &Cluster, refused: &RefusalFile) -> Cluster {
    fn remove<V>(all: &mut Objects<ObjectName, V>, kind: &str, refused: &RefusalFile) {
        for name in all.clone().keys() {
            if refused.contains(&ObjectRef::new("", kind, name.clone()).to_string()) {
                all.remove(name);
            }
        }
    }
    let mut cluster = cluster.clone();
    remove(&mut cluster.services, "Service", refused);
    remove(&mut cluster.policies, "NetworkPolicy", refused);
    let cilium = &mut cluster.cilium;
    remove(&mut cilium.namespaced, "CiliumNetworkPolicy", refused);
    remove(
        &mut cilium.clusterwide,
        "CiliumClusterwideNetworkPolicy",
        refused,
    );
    cluster
}
