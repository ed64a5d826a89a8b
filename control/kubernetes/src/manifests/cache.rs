//! Persists the objects in effect from each manifest file, so that they stay in effect if the agent
//! restarts while the file is broken.
//!
//! The cache is a directory with one JSON file per manifest file, and an index with the assigned
//! ClusterIPs. The index is written last: without it, the cache may lack a file. Secrets and the
//! other objects of the ingress are never written.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use viaduct_model::cilium::{CidrGroup, CiliumPolicy};
use viaduct_model::egress::EgressPolicy;
use viaduct_model::{
    ClusterPolicy, EndpointSlice, Namespace, NetworkPolicy, Node, ObjectName, Objects, Pod, Service,
};
use viaduct_mounts::state_files;

use super::cluster_ips::Assigned;
use super::endpoint_slices::ServiceSelector;
use super::file::ManifestFile;
use super::ip_families::RequestedFamilies;
use super::isolation::Isolation;
use super::kinds::ManifestKind;

/// The file name of the cache's index. The name includes the version of the cache format.
const INDEX: &str = "index-v1";

type List<K, V> = Vec<(K, Arc<V>)>;

/// The optional kinds that the files were read with. The default applies to an index without them.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct CachedKinds {
    pub(super) lacks_cilium: bool,
    pub(super) has_egress: bool,
}

#[derive(Serialize, Deserialize)]
struct Index {
    #[serde(default)]
    kinds: CachedKinds,
    files: BTreeSet<String>,
    cluster_ips: Assigned,
}

#[derive(Serialize, Deserialize)]
struct CachedManifest {
    nodes: List<String, Node>,
    pods: List<ObjectName, Pod>,
    namespaces: List<String, Namespace>,
    services: List<ObjectName, Service>,
    slices: List<ObjectName, EndpointSlice>,
    policies: List<ObjectName, NetworkPolicy>,
    cluster_policies: List<String, ClusterPolicy>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    cilium_policies: List<ObjectName, CiliumPolicy>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    cilium_clusterwide: List<ObjectName, CiliumPolicy>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    cidr_groups: List<String, CidrGroup>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    egress_policies: List<String, EgressPolicy>,
    selecting: Vec<(ObjectName, ServiceSelector)>,
    unassigned: Vec<(ObjectName, RequestedFamilies)>,
    lines: Vec<(String, ObjectName, usize)>,
    isolations: Vec<(String, Isolation)>,
}

impl CachedManifest {
    fn of(file: &ManifestFile) -> Self {
        fn list<K: Ord + Clone, V>(all: &Objects<K, V>) -> List<K, V> {
            all.iter()
                .map(|(name, it)| (name.clone(), Arc::clone(it)))
                .collect()
        }
        let (store, cluster) = (&file.store, &file.store.cluster);
        let lines = store.lines.iter();
        Self {
            nodes: list(&cluster.nodes),
            pods: list(&cluster.pods),
            namespaces: list(&cluster.namespaces),
            services: list(&cluster.services),
            slices: list(&cluster.slices),
            policies: list(&cluster.policies),
            cluster_policies: list(&cluster.cluster_policies),
            cilium_policies: list(&cluster.cilium.namespaced),
            cilium_clusterwide: list(&cluster.cilium.clusterwide),
            cidr_groups: list(&cluster.cilium.cidr_groups),
            egress_policies: list(&cluster.egress.policies),
            selecting: store.selectors.clone().into_iter().collect(),
            unassigned: store.unassigned.clone().into_iter().collect(),
            lines: lines
                .map(|(key, line)| (key.0.to_owned(), key.1.clone(), *line))
                .collect(),
            isolations: file.isolations.clone(),
        }
    }

    fn into_file(self) -> ManifestFile {
        let mut file = ManifestFile {
            isolations: self.isolations,
            ..ManifestFile::default()
        };
        let cluster = &mut file.store.cluster;
        cluster.nodes.extend(self.nodes);
        cluster.pods.extend(self.pods);
        cluster.namespaces.extend(self.namespaces);
        cluster.services.extend(self.services);
        cluster.slices.extend(self.slices);
        cluster.policies.extend(self.policies);
        cluster.cluster_policies.extend(self.cluster_policies);
        cluster.cilium.namespaced.extend(self.cilium_policies);
        cluster.cilium.clusterwide.extend(self.cilium_clusterwide);
        cluster.cilium.cidr_groups.extend(self.cidr_groups);
        cluster.egress.policies.extend(self.egress_policies);
        // Older agents cache a Service's selector only in `selecting`.
        for (name, selector) in &self.selecting {
            if let Some(service) = cluster.services.get_mut(name).map(Arc::make_mut) {
                let labels = selector.labels.iter();
                service.selector = labels
                    .map(|it| (it.0[..].into(), it.1[..].into()))
                    .collect();
            }
        }
        file.store.selectors.extend(self.selecting);
        file.store.unassigned.extend(self.unassigned);
        let lines = self.lines.into_iter();
        let lines = lines.filter_map(|(kind, name, line)| {
            Some(((ManifestKind::named(&kind)?.name, name), line))
        });
        file.store.lines.extend(lines);
        file
    }
}

/// The manifest state that the previous run of the agent cached.
#[derive(Default)]
pub(super) struct Restored {
    pub(super) files: BTreeMap<String, ManifestFile>,
    pub(super) cluster_ips: Assigned,
    /// Whether every manifest file that the cache's index lists was restored.
    pub(super) is_complete: bool,
    /// Whether the files were read without a kind that this run enforces.
    pub(super) lacks_kinds: bool,
}

#[derive(Debug)]
pub(super) struct ManifestCache {
    directory: PathBuf,
    kinds: CachedKinds,
    /// The names of the manifest files whose cache entry is out of date.
    pub(super) stale: BTreeSet<String>,
    /// Whether the last write failed.
    pub(super) is_failing: bool,
}

impl ManifestCache {
    pub(super) fn new(directory: PathBuf, kinds: CachedKinds) -> Self {
        let stale = BTreeSet::new();
        Self {
            directory,
            kinds,
            stale,
            is_failing: false,
        }
    }

    pub(super) fn restore(&self) -> Restored {
        let Some(index) = read::<Index>(&self.directory.join(INDEX)) else {
            return Restored::default();
        };
        let entry = |name: &String| read::<CachedManifest>(&self.directory.join(name));
        let files = index.files.iter();
        let files: BTreeMap<_, _> =
            (files.filter_map(|it| Some((it.clone(), entry(it)?.into_file())))).collect();
        Restored {
            is_complete: files.len() == index.files.len(),
            lacks_kinds: (index.kinds.lacks_cilium && !self.kinds.lacks_cilium)
                || (self.kinds.has_egress && !index.kinds.has_egress),
            files,
            cluster_ips: index.cluster_ips,
        }
    }

    /// Writes the cache entries whose copy on disk is out of date. If writing fails, the agent
    /// ignores the whole cache at its next start.
    pub(super) fn save(&mut self, files: &BTreeMap<String, ManifestFile>, cluster_ips: &Assigned) {
        let result = self.write(files, cluster_ips);
        viaduct_mounts::state_files::record(&self.directory, &result);
        let was_failing = std::mem::replace(&mut self.is_failing, result.is_err());
        match result {
            Ok(()) => self.stale.clear(),
            Err(_) if was_failing => {}
            Err(error) => {
                let _ = fs::remove_file(self.directory.join(INDEX));
                tracing::warn!(
                    "cannot write {}: {error}; a restart with a broken manifest file will isolate pods",
                    self.directory.display()
                );
            }
        }
    }

    fn write(
        &self,
        files: &BTreeMap<String, ManifestFile>,
        cluster_ips: &Assigned,
    ) -> io::Result<()> {
        if !self.directory.is_dir() {
            DirBuilder::new().mode(0o700).create(&self.directory)?;
        }
        for (name, file) in files {
            if self.stale.contains(name) || !self.directory.join(name).exists() {
                self.replace(name, &CachedManifest::of(file))?;
            }
        }
        let index = Index {
            kinds: self.kinds,
            files: files.keys().cloned().collect(),
            cluster_ips: cluster_ips.clone(),
        };
        self.replace(INDEX, &index)?;
        for entry in fs::read_dir(&self.directory)?.flatten() {
            let name = entry.file_name();
            if name != INDEX && !files.contains_key(&*name.to_string_lossy()) {
                let _ = fs::remove_file(entry.path());
            }
        }
        Ok(())
    }

    fn replace(&self, name: &str, content: &impl Serialize) -> io::Result<()> {
        let bytes = serde_json::to_vec(content)?;
        state_files::replace(&self.directory.join(name), &bytes, 0o600)
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let content =
        fs::read(path).and_then(|it| serde_json::from_slice(&it).map_err(io::Error::from));
    if let Err(error) = &content
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!("ignoring {}: {error}", path.display());
    }
    content.ok()
}
