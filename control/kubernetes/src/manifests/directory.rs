//! Polls a directory of manifest files, and merges their objects into one cluster state.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use viaduct_model::{Cluster, Problem};

use super::cache::{CachedKinds, ManifestCache};
use super::cluster_ips::{self, Assigned};
use super::content::{WRITE_TIMEOUT, age, read_complete};
use super::endpoint_slices::generate_slices;
use super::file::{FileContext, ManifestFile, suggests_policy};
use super::isolation::Isolation;
use super::kinds::{ManifestKind, SERVICE};
use super::reader::{self, ReadMode};
use super::service_claims::ServiceClaims;
use super::skipped::SkippedFiles;
use super::stamp::{Stamp, stamp};
use super::store::{Key, ManifestStore};
use super::text;
use super::tree::printable;
use super::writes::WriteWatch;
use crate::optional_api::OptionalApi;
use crate::refusals::RefusalFile;
use crate::state::ClusterState;

/// The maximum number of directory polls for which the objects of a deleted manifest file stay in
/// effect while a new file is still being written. The objects are kept because the new file might
/// be the deleted file under another name.
const MAX_RENAME_POLLS: u32 = 20;

/// A directory of manifest files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ManifestDirectory {
    /// The directory.
    pub path: PathBuf,
    /// The CIDRs from which ClusterIPs are assigned to Services that do not specify `clusterIP`.
    pub service_prefixes: Vec<IpNet>,
    /// The directory that caches the last valid version of each object across restarts.
    pub cache: Option<PathBuf>,
    /// The file that lists the objects over a size limit. It must survive a reboot. The Services
    /// that lost a port are listed beside it, with the extension `refused-ports`.
    pub refusals: Option<PathBuf>,
}

impl From<PathBuf> for ManifestDirectory {
    fn from(path: PathBuf) -> Self {
        Self {
            path,
            ..Self::default()
        }
    }
}

/// The node that uses the manifests, and whether that node needs Services and network policies.
#[derive(Debug)]
pub struct ManifestConsumer {
    /// The node's name.
    pub node: String,
    /// Whether the node load-balances Services.
    pub services: bool,
    /// Whether the node enforces network policies.
    pub policies: bool,
    /// The optional APIs that are enforced.
    pub apis: Vec<OptionalApi>,
}

/// A polled manifest directory and the objects read from it.
#[derive(Debug)]
pub struct Manifests {
    directory: ManifestDirectory,
    purpose: ManifestConsumer,
    cache: Option<ManifestCache>,
    files: BTreeMap<String, ManifestFile>,
    /// The path and change fingerprint of each file at the last successful poll, by file name.
    /// `None` before the first successful poll.
    seen: Option<BTreeMap<String, (PathBuf, Stamp)>>,
    /// The change fingerprint that each file had when it was last read, by file name.
    loaded: BTreeMap<String, Stamp>,
    /// The files that are still being written, and since when.
    incomplete: BTreeMap<String, Instant>,
    writes: WriteWatch,
    /// The number of polls for which the objects of deleted files have been kept, in case the files
    /// were only renamed.
    rename_polls: u32,
    /// Whether `files` is known to hold all objects that were previously in effect, including those
    /// from before the agent restarted.
    has_history: bool,
    /// Whether the restored files were read without a kind that this node enforces.
    lacks_kinds: bool,
    cluster_ips: Assigned,
    service_claims: ServiceClaims,
    skipped: SkippedFiles,
    /// The error from listing the directory.
    error: Option<String>,
}

impl Manifests {
    /// Restores the cache and reads the directory.
    pub fn open(directory: ManifestDirectory, purpose: ManifestConsumer) -> Self {
        let kinds = CachedKinds {
            lacks_cilium: !purpose.apis.contains(&OptionalApi::CiliumPolicies),
            has_egress: purpose.apis.contains(&OptionalApi::EgressPolicies),
        };
        let cache = directory
            .cache
            .clone()
            .map(|it| ManifestCache::new(it, kinds));
        let restored = cache
            .as_ref()
            .map(ManifestCache::restore)
            .unwrap_or_default();
        let refused = (directory.refusals.as_ref())
            .map(|it| RefusalFile::open(it.with_extension("refused-ports")));
        let cached = (restored.files.values()).flat_map(|it| &it.store.cluster.services);
        let service_claims = ServiceClaims::new(cached, refused.unwrap_or_default());
        let mut manifests = Self {
            directory,
            purpose,
            cache,
            files: restored.files,
            seen: None,
            loaded: BTreeMap::new(),
            incomplete: BTreeMap::new(),
            writes: WriteWatch::new(),
            rename_polls: 0,
            has_history: restored.is_complete && !restored.lacks_kinds,
            lacks_kinds: restored.lacks_kinds,
            cluster_ips: restored.cluster_ips,
            service_claims,
            skipped: SkippedFiles::default(),
            error: None,
        };
        manifests.poll();
        manifests
    }

    /// Polls the manifest directory. A modified file is read once it has stayed unchanged between
    /// two polls, and its writer has closed it. Returns whether [`Self::state`] might have changed.
    pub(crate) fn poll(&mut self) -> bool {
        self.writes.poll(&self.directory.path);
        let mut others = Vec::new();
        let found = list(&self.directory.path, &self.files, &mut others);
        let error = found.as_ref().err().map(ToString::to_string);
        let mut changed = error != self.error;
        self.error = error;
        let Ok(found) = found else {
            return changed;
        };
        let in_use: Vec<_> = found.values().map(|it| it.1).collect();
        changed |= self.skipped.poll(&self.directory.path, others, &in_use);
        let seen = self.seen.take().unwrap_or_else(|| found.clone());
        let mut vanished: Vec<String> = self.files.keys().cloned().collect();
        vanished.retain(|it| !found.contains_key(it));
        for (name, entry) in &found {
            if seen.get(name) == Some(entry) && self.loaded.get(name) != Some(&entry.1) {
                changed |= self.load(name, &entry.0, entry.1, &vanished);
            }
        }
        // A file that vanished may have been renamed to one that is not read yet.
        let has_unread = found.keys().any(|it| !self.files.contains_key(it));
        if has_unread && !vanished.is_empty() && self.rename_polls < MAX_RENAME_POLLS {
            self.rename_polls += 1;
        } else {
            self.rename_polls = 0;
            changed |= !vanished.is_empty();
            self.files.retain(|it, _| found.contains_key(it));
        }
        self.loaded.retain(|it, _| found.contains_key(it));
        self.incomplete.retain(|it, _| found.contains_key(it));
        self.seen = Some(found);
        self.has_history = true;
        changed
    }

    /// Reads one manifest file. Returns whether the merged cluster state may have changed.
    fn load(&mut self, name: &str, path: &Path, stamp: Stamp, vanished: &[String]) -> bool {
        let purpose = &self.purpose;
        // Policies and Services may select the pods of any node.
        let node = (!purpose.policies && !purpose.services).then_some(&*purpose.node);
        let mode = ReadMode::Validate(&purpose.apis);
        let has_history = self.has_history || (self.files.contains_key(name) && !self.lacks_kinds);
        let since = self.incomplete.remove(name);
        let waited = since.map_or(Duration::ZERO, |it| it.elapsed());
        // A file server's clock may be wrong, so a last good version waits for the whole timeout.
        let is_overdue = waited >= WRITE_TIMEOUT || !has_history && age(path) >= WRITE_TIMEOUT;
        let read = read_complete(path, stamp, self.writes.take(path), is_overdue);
        let bytes = if let Some(bytes) = read.transpose() {
            bytes
        } else {
            (self.incomplete).insert(name.to_owned(), since.unwrap_or_else(Instant::now));
            if has_history && waited < WRITE_TIMEOUT {
                return false;
            }
            Err(io::Error::other("it is still being written"))
        };
        let reading = bytes.map(|it| reader::read(&text::decode(&it), node, mode));
        let is_valid =
            (reading.as_ref()).is_ok_and(|it| it.rejections.is_empty() && it.damage.is_empty());
        let known = self.files.remove(name);
        let context = FileContext {
            path: &self.path_of(name),
            name,
            enforces: purpose.policies,
            has_history,
        };
        let inherits = known.is_none() && !is_valid;
        let mut file = known.unwrap_or_default();
        for old_name in vanished.iter().filter(|_| inherits) {
            if let Some(old) = self.files.get_mut(old_name) {
                file.inherit(old);
            }
        }
        let changed = match reading {
            Ok(reading) => {
                file.update(reading, context);
                self.loaded.insert(name.to_owned(), stamp);
                true
            }
            // Every poll tries again.
            Err(error) => {
                let reported = file.errors.clone();
                file.fail(&error.to_string(), context);
                self.loaded.remove(name);
                file.errors != reported
            }
        };
        self.files.insert(name.to_owned(), file);
        if let Some(cache) = self.cache.as_mut().filter(|_| changed) {
            cache.stale.insert(name.to_owned());
        }
        changed
    }

    fn path_of(&self, name: &str) -> String {
        let name = if name.contains(char::is_control) {
            printable(name)
        } else {
            name.to_owned()
        };
        self.directory.path.join(name).display().to_string()
    }

    /// Merges the objects of all manifest files into one cluster state. If two files define the
    /// same object, the definition in the first file is used.
    pub fn state(&mut self) -> ClusterState {
        let (mut all, mut errors, mut problems) =
            (ManifestStore::default(), Vec::new(), Vec::new());
        let mut origins = BTreeMap::<Key, String>::new();
        let paths: Vec<_> = self.files.keys().map(|it| self.path_of(it)).collect();
        for (file, path) in self.files.values_mut().zip(&paths) {
            errors.extend_from_slice(&file.errors);
            problems.extend_from_slice(&file.problems);
            for (key, line) in file.store.lines.clone() {
                let location = format!("{path}:{line}");
                if let Some(first) = origins.get(&key) {
                    problems.extend(duplicate(key, location, first));
                } else {
                    all.copy(&key, &mut file.store);
                    origins.insert(key, location);
                }
            }
        }
        if self.purpose.services {
            let prefixes = &self.directory.service_prefixes;
            let mut found = cluster_ips::assign(&mut all, prefixes, &mut self.cluster_ips);
            found.extend(self.service_claims.resolve(&mut all.cluster.services));
            for mut problem in found {
                let key = (SERVICE.name, problem.object.name.clone());
                problem.location = origins.get(&key).cloned();
                problems.push(problem);
            }
        }
        let mut cluster = all.cluster;
        generate_slices(&mut cluster, &all.selectors);
        let isolates_all = self.purpose.policies && !self.has_history;
        // The stand-in of an egress policy may select a rejected Pod too, so it comes first.
        let isolations = self.files.values().flat_map(|it| &it.isolations);
        let (egress, others): (Vec<_>, Vec<_>) =
            isolations.partition(|it| matches!(it.1, Isolation::Egress(_)));
        for (name, isolation) in egress {
            isolation.apply(name, &Cluster::default(), &mut cluster);
        }
        // The cache may be that of an agent with another configuration.
        OptionalApi::remove_others(&self.purpose.apis, &mut cluster);
        let valid = cluster.clone();
        for (name, isolation) in others {
            if isolation.applies(self.purpose.policies) {
                isolation.apply(name, &valid, &mut cluster);
            }
        }
        if isolates_all {
            Isolation::Everything.apply("directory", &valid, &mut cluster);
        }
        // The isolations add stand-ins of any API.
        OptionalApi::remove_others(&self.purpose.apis, &mut cluster);
        if let Some(error) = &self.error {
            let effect = if isolates_all {
                Isolation::Everything.effect()
            } else {
                "any objects last read from it stay in effect".to_owned()
            };
            let directory = self.directory.path.display();
            errors.insert(0, format!("cannot read {directory}: {error}; {effect}"));
        }
        problems.extend_from_slice(&self.skipped.problems);
        // `status` lists only the first problems.
        problems.sort_by_key(|it| !it.object.kind.ends_with("NetworkPolicy"));
        ClusterState {
            cluster: Arc::new(cluster),
            synced: true,
            problems: errors,
            object_problems: problems.into(),
            ..ClusterState::default()
        }
    }

    /// Repeats the last [`Self::save`] if it failed.
    pub(crate) fn retry_save(&mut self) {
        if self.cache.as_ref().is_some_and(|it| it.is_failing) {
            self.save();
        }
    }

    /// Writes the state that [`Self::state`] last returned to the cache.
    pub fn save(&mut self) {
        if let Some(cache) = self.cache.as_mut().filter(|_| self.has_history) {
            cache.save(&self.files, &self.cluster_ips);
        }
    }
}

fn duplicate((kind, name): Key, location: String, first: &str) -> Option<Problem> {
    let mut problem = Problem::new(
        ManifestKind::named(kind)?.reference(name),
        "",
        format!("also defined at {first}"),
        "this definition is ignored",
        "rename or remove one of them",
    );
    problem.location = Some(location);
    Some(problem)
}

/// Lists the manifest files in `directory`, by name. Skips names that start with a dot, such as the
/// internal files of a Kubernetes volume. Adds the skipped entries to `others`.
fn list(
    directory: &Path,
    known: &BTreeMap<String, ManifestFile>,
    others: &mut Vec<PathBuf>,
) -> io::Result<BTreeMap<String, (PathBuf, Stamp)>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let (name, path) = (
            entry.file_name().to_string_lossy().into_owned(),
            entry.path(),
        );
        let extension = path.extension().and_then(OsStr::to_str);
        if !name.starts_with('.') && matches!(extension, Some("yaml" | "yml" | "json")) {
            let metadata = fs::metadata(&path).ok();
            // A subdirectory is skipped, unless it seems to have taken the place of a file.
            let is_directory = metadata.as_ref().is_some_and(Metadata::is_dir);
            if !is_directory || known.contains_key(&name) || suggests_policy(&name) {
                found.insert(name, (path, metadata.as_ref().map(stamp)));
                continue;
            }
        }
        others.push(path);
    }
    Ok(found)
}
