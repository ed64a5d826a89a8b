//! The on-disk cache of the cluster's objects, used by a node that starts while no API server is
//! reachable.
//!
//! The file is in JSON Lines format: a snapshot with one object per line, followed by a log of
//! changes. A write therefore costs only as much as the change. The file is compacted when the log
//! outgrows the snapshot.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize, Serializer};
use tokio::time::Instant;
use viaduct_ir::changes;
use viaduct_model::cilium::{CidrGroup, CiliumPolicy};
use viaduct_model::egress::EgressPolicy;
use viaduct_model::{
    Cluster, ClusterPolicy, EndpointSlice, Namespace, NetworkPolicy, Node, ObjectName, Objects,
    Pod, Service,
};
use viaduct_mounts::state_files;

use crate::versions::VersionsByWatch;

/// The version of the file format. Version 3 lacks domain names and Cilium's kinds, and version 2
/// also `ResourceVersion` lines. Both are read too. A file of an unknown version is ignored.
///
/// A field that an older release can safely skip needs no new version, which would cost that
/// release its cache after a rollback.
const VERSION: u32 = 4;
/// The version that adds egress policies. It is written only while they are enforced.
const EGRESS_VERSION: u32 = 5;
/// The minimum size, in bytes, for compacting the cache file. Changes are appended to the file, and
/// it is compacted only after they exceed this size.
const MIN_COMPACTION_BYTES: usize = 1 << 16;
/// The delay between writing a change to the cache file and calling fsync. It is also the delay
/// before a failed write is retried. The fsync can wait because data in the page cache survives a
/// restart of the agent.
const SYNC_DELAY: Duration = Duration::from_secs(5);
/// How often the timestamp of an unchanged cache is renewed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);

/// One JSON line of the cache file. Later lines override earlier ones. A line that holds `None` in
/// place of an object deletes that object.
#[derive(Deserialize)]
enum CacheLine {
    /// The format version, on the first line.
    Version(u32),
    /// A marker that commits the preceding lines of the cache file. It holds the Unix time, in
    /// seconds, at which an API server last confirmed that the cached objects were current.
    At(u64),
    /// The name of a watch, and the resourceVersion that it has reached.
    ResourceVersion(String, String),
    Node(String, Option<Node>),
    Pod(ObjectName, Option<Pod>),
    Namespace(String, Option<Namespace>),
    Service(ObjectName, Option<Box<Service>>),
    EndpointSlice(ObjectName, Option<EndpointSlice>),
    NetworkPolicy(ObjectName, Option<NetworkPolicy>),
    ClusterNetworkPolicy(String, Option<ClusterPolicy>),
    CiliumPolicy(ObjectName, Option<CiliumPolicy>),
    CiliumClusterwide(ObjectName, Option<CiliumPolicy>),
    CiliumCidrGroup(String, Option<CidrGroup>),
    /// Whether the cache has all of Cilium's objects, even if there are none.
    CiliumWatched(bool),
    EgressPolicy(String, Option<EgressPolicy>),
    /// Whether the cache has all egress policies, even if there are none.
    EgressWatched(bool),
}

/// A line of the cache file, in the form used for writing. It holds the name of a [`CacheLine`]
/// variant and that variant's content.
struct TaggedLine<T>(&'static str, T);

impl<T: Serialize> Serialize for TaggedLine<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map([(self.0, &self.1)])
    }
}

/// Reads the cached objects, and the Unix time at which an API server last confirmed that they were
/// current. Returns `None` if the file is missing or unusable.
pub fn read(file: &Path) -> Option<(Cluster, u64)> {
    let text = match fs::read(file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(error) => {
            tracing::warn!("cannot read {}: {error}", file.display());
            return None;
        }
    };
    let lines = text.split_inclusive(|byte| *byte == b'\n');
    let mut lines = lines.filter(|line| line.ends_with(b"\n"));
    // Version 1 files hold everything on one line, and are rejected here.
    let first = lines.next()?;
    if !matches!(
        serde_json::from_slice(first),
        Ok(CacheLine::Version(2..=EGRESS_VERSION))
    ) {
        return None;
    }
    // The lines between two `At` lines apply atomically, so a pod is never restored without its
    // policies.
    let (mut cluster, mut committed) = (Cluster::default(), None);
    while let Some(line) = lines.next() {
        match serde_json::from_slice(line) {
            Ok(CacheLine::At(at)) => committed = Some((cluster.clone(), at)),
            Ok(line) => apply_line(line, &mut cluster),
            Err(error) => {
                let file = file.display();
                tracing::warn!("{file} is damaged: {error}");
                // The kernel has the later state, which an earlier one must not replace.
                if lines.any(|it| matches!(serde_json::from_slice(it), Ok(CacheLine::At(_)))) {
                    return None;
                }
                break;
            }
        }
    }
    committed
}

/// Reads the resourceVersions of the cached objects. Returns `None` if there is no file, and no
/// versions if the file does not hold all of them.
pub(super) fn read_versions(file: &Path) -> Option<VersionsByWatch> {
    let lines = BufReader::new(File::open(file).ok()?).split(b'\n');
    let (mut versions, mut is_committed) = (VersionsByWatch::new(), false);
    for line in lines.map_while(Result::ok) {
        is_committed = line.starts_with(b"{\"At\"");
        if line.starts_with(b"{\"ResourceVersion\"") {
            let Ok(CacheLine::ResourceVersion(watch, version)) = serde_json::from_slice(&line)
            else {
                break;
            };
            versions.insert(watch, version);
        }
    }
    versions.retain(|_, _| is_committed);
    Some(versions)
}

fn apply_line(line: CacheLine, cluster: &mut Cluster) {
    match line {
        CacheLine::Version(_) | CacheLine::At(_) | CacheLine::ResourceVersion(..) => {}
        CacheLine::Node(name, it) => put(&mut cluster.nodes, name, it),
        CacheLine::Pod(name, it) => put(&mut cluster.pods, name, it),
        CacheLine::Namespace(name, it) => put(&mut cluster.namespaces, name, it),
        CacheLine::Service(name, it) => put(&mut cluster.services, name, it.map(|it| *it)),
        CacheLine::EndpointSlice(name, it) => put(&mut cluster.slices, name, it),
        CacheLine::NetworkPolicy(name, it) => put(&mut cluster.policies, name, it),
        CacheLine::ClusterNetworkPolicy(name, it) => put(&mut cluster.cluster_policies, name, it),
        CacheLine::CiliumPolicy(name, it) => put(&mut cluster.cilium.namespaced, name, it),
        CacheLine::CiliumClusterwide(name, it) => put(&mut cluster.cilium.clusterwide, name, it),
        CacheLine::CiliumCidrGroup(name, it) => put(&mut cluster.cilium.cidr_groups, name, it),
        CacheLine::CiliumWatched(it) => cluster.cilium.is_watched = it,
        CacheLine::EgressPolicy(name, it) => put(&mut cluster.egress.policies, name, it),
        CacheLine::EgressWatched(it) => cluster.egress.is_watched = it,
    }
}

fn put<K: Ord + Clone, V>(all: &mut Objects<K, V>, name: K, object: Option<V>) {
    match object {
        Some(object) => all.insert(name, Arc::new(object)),
        None => all.remove(&name),
    };
}

/// The writer of the cache file.
pub struct CacheFile {
    file: PathBuf,
    /// The resourceVersions to write with the next update.
    pub(super) versions: VersionsByWatch,
    /// The open cache file and its content. `None` before the first write and after a failed write.
    current: Option<OpenCache>,
    /// The time of the next fsync. `None` until the first update.
    sync_at: Option<Instant>,
    /// Whether the last write failed.
    failing: bool,
}

struct OpenCache {
    open: File,
    cluster: Cluster,
    versions: VersionsByWatch,
    /// The size in bytes of the snapshot at the start of the cache file. `log_bytes` is the size of
    /// the changes appended after the snapshot.
    snapshot_bytes: usize,
    log_bytes: usize,
}

impl CacheFile {
    /// Creates a writer for `file`, which the first update replaces.
    pub fn new(file: &Path) -> Self {
        Self {
            file: file.to_owned(),
            versions: VersionsByWatch::new(),
            current: None,
            sync_at: None,
            failing: false,
        }
    }

    /// Returns the time at which [`Self::update`] must next be called, even if no object has
    /// changed.
    pub(crate) const fn sync_at(&self) -> Option<Instant> {
        self.sync_at
    }

    /// Writes `cluster` to the cache file if `changed` is set or an fsync is due. `at` is the Unix
    /// time, in seconds, at which an API server last confirmed that `cluster` was current.
    pub fn update(&mut self, cluster: &Cluster, at: u64, changed: bool) {
        let soon = Instant::now() + SYNC_DELAY;
        let sync_at = *self.sync_at.get_or_insert(soon);
        let due = Instant::now() >= sync_at;
        if !due && (self.failing || !changed) {
            return;
        }
        let result = self.write(cluster, at, due);
        viaduct_mounts::state_files::record(&self.file, &result);
        if let (Err(error), false) = (&result, self.failing) {
            tracing::warn!("cannot write the cache of Kubernetes objects: {error}");
        }
        self.failing = result.is_err();
        self.sync_at = Some(match (due, self.failing) {
            (true, false) => Instant::now() + REFRESH_INTERVAL,
            (true, true) => soon,
            (false, _) => sync_at.min(soon),
        });
    }

    /// Appends the changed objects to the cache file, or rewrites the whole file. If the write is
    /// interrupted, [`read`] ignores the partly written data.
    fn write(&mut self, cluster: &Cluster, at: u64, sync: bool) -> io::Result<()> {
        if let Some(mut current) = self.current.take() {
            let mut text = Vec::new();
            write_versions(&mut text, &current.versions, &self.versions)?;
            write_diff(&mut text, &current.cluster, cluster, at)?;
            current.log_bytes += text.len();
            // The file may have been deleted.
            if current.log_bytes <= current.snapshot_bytes.max(MIN_COMPACTION_BYTES)
                && self.file.exists()
            {
                current.open.write_all(&text)?;
                if sync {
                    current.open.sync_data()?;
                }
                current.cluster = cluster.clone();
                current.versions.clone_from(&self.versions);
                self.current = Some(current);
                return Ok(());
            }
        }
        if let Some(directory) = self.file.parent() {
            fs::create_dir_all(directory)?;
        }
        let version = if cluster.egress.is_watched {
            EGRESS_VERSION
        } else {
            VERSION
        };
        let open = state_files::replace_with(&self.file, 0o600, |file| {
            write_line(file, &TaggedLine("Version", version))?;
            write_versions(file, &VersionsByWatch::new(), &self.versions)?;
            write_diff(file, &Cluster::default(), cluster, at)
        })?;
        let whole = open.metadata()?.len();
        self.current = Some(OpenCache {
            open,
            cluster: cluster.clone(),
            versions: self.versions.clone(),
            snapshot_bytes: usize::try_from(whole).unwrap_or(usize::MAX),
            log_bytes: 0,
        });
        Ok(())
    }
}

fn write_versions(
    to: &mut impl Write,
    before: &VersionsByWatch,
    after: &VersionsByWatch,
) -> io::Result<()> {
    let mut new = after
        .iter()
        .filter(|(key, it)| before.get(*key) != Some(it));
    new.try_for_each(|it| write_line(to, &TaggedLine("ResourceVersion", it)))
}

/// Writes the lines that turn `before` into `after`, followed by the `At` line that commits them.
fn write_diff(to: &mut impl Write, before: &Cluster, after: &Cluster, at: u64) -> io::Result<()> {
    write_kind_diff(to, "Node", &before.nodes, &after.nodes)?;
    write_kind_diff(to, "Pod", &before.pods, &after.pods)?;
    write_kind_diff(to, "Namespace", &before.namespaces, &after.namespaces)?;
    write_kind_diff(to, "Service", &before.services, &after.services)?;
    write_kind_diff(to, "EndpointSlice", &before.slices, &after.slices)?;
    write_kind_diff(to, "NetworkPolicy", &before.policies, &after.policies)?;
    let policies = [before, after].map(|it| &it.cluster_policies);
    write_kind_diff(to, "ClusterNetworkPolicy", policies[0], policies[1])?;
    let (old, new) = (&before.cilium, &after.cilium);
    write_kind_diff(to, "CiliumPolicy", &old.namespaced, &new.namespaced)?;
    write_kind_diff(to, "CiliumClusterwide", &old.clusterwide, &new.clusterwide)?;
    write_kind_diff(to, "CiliumCidrGroup", &old.cidr_groups, &new.cidr_groups)?;
    if old.is_watched != new.is_watched {
        write_line(to, &TaggedLine("CiliumWatched", new.is_watched))?;
    }
    let (old, new) = (&before.egress, &after.egress);
    write_kind_diff(to, "EgressPolicy", &old.policies, &new.policies)?;
    if old.is_watched != new.is_watched {
        write_line(to, &TaggedLine("EgressWatched", new.is_watched))?;
    }
    write_line(to, &TaggedLine("At", at))
}

fn write_kind_diff<K: Ord + Serialize, V: PartialEq + Serialize>(
    to: &mut impl Write,
    kind: &'static str,
    before: &Objects<K, V>,
    after: &Objects<K, V>,
) -> io::Result<()> {
    for (name, _, new) in changes(before, after) {
        write_line(to, &TaggedLine(kind, (name, new.map(|it| &**it))))?;
    }
    Ok(())
}

fn write_line(to: &mut impl Write, it: &impl Serialize) -> io::Result<()> {
    serde_json::to_writer(&mut *to, it)?;
    to.write_all(b"\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::clock::now;

    fn with_pods(numbers: impl Iterator<Item = u8>) -> Cluster {
        let mut cluster = Cluster::default();
        for number in numbers {
            let name = ObjectName {
                namespace: "shop".into(),
                name: format!("web-{number}").into(),
            };
            let pod = Pod {
                addresses: vec![[10, 244, 1, number].into()],
                ..Pod::default()
            };
            cluster.pods.insert(name, Arc::new(pod));
        }
        cluster.nodes.insert("a".to_owned(), Arc::default());
        cluster
    }

    #[test]
    fn version_3_holds_the_committed_resource_versions() {
        let text = include_str!("../../../../tests/compat/version-3.cluster");
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("node.cluster");
        assert_eq!(read_versions(&file), None);
        fs::write(&file, text).expect("written");
        let (cluster, at) = read(&file).expect("it can be read");
        assert!(cluster.pods.values().map(|it| it.awaits_ip).eq([true]));
        assert_eq!((cluster.namespaces.len(), at), (1, 1_798_710_320));
        let versions = read_versions(&file).expect("a file");
        assert_eq!(
            format!("{versions:?}"),
            r#"{"namespaces": "412", "pods": "420"}"#
        );
        fs::write(&file, format!("{text}{{\"Pod")).expect("written");
        assert_eq!(read_versions(&file), Some(VersionsByWatch::new()));
    }

    #[test]
    fn version_4_holds_the_datapath_of_annotated_pods_only() {
        use viaduct_model::DatapathPreference::{AfXdp, FastPath, Invalid};

        let text = include_str!("../../../../tests/compat/version-4-datapath.cluster");
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("node.cluster");
        fs::write(&file, text).expect("written");
        let (cluster, at) = read(&file).expect("it can be read");
        let datapaths = cluster.pods.values().map(|it| it.datapath);
        assert!(datapaths.eq([Some(AfXdp), Some(FastPath), Some(Invalid), None]));
        let mut saved = CacheFile::new(&file);
        saved.write(&cluster, at, false).expect("written");
        assert_eq!(fs::read_to_string(&file).expect("text"), text);
    }

    #[test]
    fn version_4_holds_the_memif_ports_of_annotated_pods_only() {
        let text = include_str!("../../../../tests/compat/version-4-memif.cluster");
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("node.cluster");
        fs::write(&file, text).expect("written");
        let (cluster, at) = read(&file).expect("it can be read");
        let ports = cluster.pods.values().map(|it| it.memif_ports.as_deref());
        assert!(ports.eq([Some("udp:2152"), None]));
        let mut saved = CacheFile::new(&file);
        saved.write(&cluster, at, false).expect("written");
        assert_eq!(fs::read_to_string(&file).expect("text"), text);
    }

    #[test]
    fn version_4_holds_the_node_that_has_copied_a_mac() {
        let text = include_str!("../../../../tests/compat/version-4-macs.cluster");
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("node.cluster");
        fs::write(&file, text).expect("written");
        let (mut cluster, at) = read(&file).expect("it can be read");
        viaduct_model::Admission::default().apply(&mut cluster);
        let copiers = cluster
            .nodes
            .values()
            .map(|it| [it.has_copied_mac, it.has_copied_prefix]);
        assert!(copiers.eq([[true; 2], [false; 2]]));
        let mut saved = CacheFile::new(&file);
        saved.write(&cluster, at, false).expect("written");
        assert_eq!(fs::read_to_string(&file).expect("text"), text);
    }

    #[test]
    fn version_5_is_written_only_with_egress_policies_on() {
        let text = include_str!("../../../../tests/compat/version-5.cluster");
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("node.cluster");
        fs::write(&file, text).expect("written");
        let (cluster, at) = read(&file).expect("it can be read");
        assert!(cluster.egress.is_watched);
        assert_eq!(cluster.egress.policies.len(), 1);
        let rewritten = |cluster: &Cluster| {
            let mut saved = CacheFile::new(&file);
            saved.write(cluster, at, false).expect("written");
            fs::read_to_string(&file).expect("text")
        };
        assert_eq!(rewritten(&cluster), text);
        assert!(rewritten(&Cluster::default()).starts_with(r#"{"Version":4}"#));
    }

    #[test]
    fn changes_are_appended_until_compaction() {
        let directory = tempfile::tempdir().expect("a folder");
        let file = directory.path().join("node.cluster");
        let mut saved = CacheFile::new(&file);
        let length = || fs::metadata(&file).expect("it is there").len();
        let (mut longest, mut shorter) = (0, 0);
        for round in 0..2_000_u32 {
            let first = u8::try_from(round % 100).expect("less than that");
            let cluster = with_pods(first..first + 100);
            saved.write(&cluster, now(), false).expect("written");
            shorter += u32::from(length() < longest);
            longest = longest.max(length());
            if round % 100 == 0 {
                assert_eq!(read(&file).expect("it can be read").0, cluster);
            }
        }
        assert!(longest < 4 * MIN_COMPACTION_BYTES as u64, "{longest}");
        assert!(shorter > 0);
    }

    #[test]
    fn partial_writes_are_ignored_and_corruption_is_detected() {
        let directory = tempfile::tempdir().expect("a folder");
        let file = directory.path().join("node.cluster");
        let mut saved = CacheFile::new(&file);
        saved
            .write(&with_pods(1..3), now(), false)
            .expect("written");
        saved
            .write(&with_pods(2..4), now(), false)
            .expect("written");
        let text = fs::read_to_string(&file).expect("text");
        let (cluster, at) = read(&file).expect("it can be read");
        assert_eq!(cluster, with_pods(2..4));
        assert!(at > 0);
        fs::write(&file, text.clone() + "{\"Pod\":[{\"names").expect("written");
        assert_eq!(read(&file).expect("it can be read").0, cluster);
        // An uncommitted update, as left by a crash or a full disk, is ignored.
        let more = "{\"Pod\":[{\"namespace\":\"shop\",\"name\":\"new\"},{}]}\n";
        fs::write(&file, text.clone() + more).expect("written");
        assert_eq!(read(&file).expect("it can be read").0, cluster);
        let cut = [
            text.as_bytes(),
            "{\"é".as_bytes().split_last().expect("text").1,
        ]
        .concat();
        fs::write(&file, cut).expect("written");
        assert_eq!(read(&file).expect("it can be read").0, cluster);
        // Damage before the last complete update makes the whole file unusable.
        let second = text.rfind("web-3").expect("it is new");
        let damaged = text[..second].to_owned() + "\0\n" + &text[second..];
        fs::write(&file, damaged).expect("written");
        assert_eq!(read(&file), None);
        fs::write(&file, text.clone() + "\0\n").expect("written");
        assert_eq!(read(&file).expect("it can be read").0, cluster);
        fs::write(&file, text.replacen("web-1", "web-1\"", 1)).expect("written");
        assert_eq!(read(&file), None);
        fs::write(&file, "{\"version\":1,\"nodes\":[]}").expect("written");
        assert_eq!(read(&file), None);
        // A deleted file is recreated.
        fs::remove_file(&file).expect("it was there");
        saved.write(&cluster, now(), false).expect("written");
        assert_eq!(read(&file).expect("it can be read").0, cluster);
    }
}
