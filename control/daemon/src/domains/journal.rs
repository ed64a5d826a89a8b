//! The file `NODE.domains`, by which learned addresses survive a crash of the agent.
//!
//! Its first line is `{"version":1}`. Each other line is a JSON array of a namespace, a pod, a
//! domain name, an address and its expiry in Unix seconds. Lines are appended without a sync,
//! because a reboot ends the pods too.
//!
//! An address that counts for only one policy has that policy as a sixth item, in a line of the form
//! `{"version":2,"entry":[...]}`. Lines have their own versions, because an agent discards a file
//! with another header, but skips an unknown line. A rollback thus keeps the other addresses, and
//! widens no rule.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::ops::DerefMut;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use viaduct_ir::{NameScope, ResolvedName};
use viaduct_model::ObjectName;
use viaduct_mounts::state_files;
use viaduct_policy::domains::LearnedAddress;

use crate::util::files::set_aside;

const HEADER: &str = "{\"version\":1}\n";
const SCOPED_VERSION: u32 = 2;
/// The number of outdated lines that are always tolerated.
const SLACK: usize = 1000;

pub(super) type Record = (ObjectName, LearnedAddress);

pub(super) fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |it| it.as_secs())
}

pub(super) struct Journal {
    path: PathBuf,
    /// `None` until the first rewrite. An error lasts until the next one.
    file: Option<io::Result<File>>,
    lines: usize,
    /// Whether the file has addresses that must not be restored.
    pub(super) is_outdated: bool,
    /// The lines that have been appended during the current rewrite.
    appended: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct Line(
    Arc<str>,
    Arc<str>,
    Arc<str>,
    IpAddr,
    u64,
    #[serde(default, skip_serializing_if = "Option::is_none")] Option<Arc<str>>,
);

#[derive(Serialize, Deserialize)]
struct VersionedLine {
    version: u32,
    entry: Line,
}

fn encode(records: &[Record]) -> String {
    let lines = records.iter().cloned().map(|(pod, it)| {
        let policy = match it.name.scope {
            NameScope::Policy(policy) => Some(policy),
            NameScope::All | NameScope::Cilium => None,
        };
        let line = Line(
            pod.namespace,
            pod.name,
            it.name.name,
            it.address,
            it.expires,
            policy,
        );
        let text = if line.5.is_some() {
            serde_json::to_string(&VersionedLine {
                version: SCOPED_VERSION,
                entry: line,
            })
        } else {
            serde_json::to_string(&line)
        };
        text.unwrap_or_default() + "\n"
    });
    lines.collect()
}

fn decode(line: &str) -> Option<Record> {
    let Line(namespace, pod, name, address, expires, policy) =
        serde_json::from_str(line).ok().or_else(|| {
            let VersionedLine { version, entry } = serde_json::from_str(line).ok()?;
            (version == SCOPED_VERSION).then_some(entry)
        })?;
    let pod = ObjectName {
        namespace,
        name: pod,
    };
    let scope = policy.map_or(NameScope::All, NameScope::Policy);
    let learned = LearnedAddress {
        name: ResolvedName { name, scope },
        address,
        expires,
    };
    Some((pod, learned))
}

/// Replaces the file at `path` with `records`. Records can be appended to the journal meanwhile,
/// because `lock` is called only to add those, and the journal then stays locked.
pub(super) fn rewrite<L: DerefMut<Target: AsMut<Journal>>>(
    path: &Path,
    records: &[Record],
    lock: impl Fn() -> L,
) {
    let mut locked = None;
    let file = state_files::replace_with(path, 0o600, |file| {
        file.write_all(HEADER.as_bytes())?;
        for chunk in records.chunks(SLACK) {
            file.write_all(encode(chunk).as_bytes())?;
        }
        let appended = locked.insert(lock()).as_mut().appended.take();
        file.write_all(appended.unwrap_or_default().as_bytes())
    });
    let mut locked = locked.unwrap_or_else(lock);
    let journal = locked.as_mut();
    (journal.file, journal.appended) = (Some(file), None);
}

impl Journal {
    pub(super) const fn new(path: PathBuf) -> Self {
        Self {
            path,
            file: None,
            lines: 0,
            is_outdated: false,
            appended: None,
        }
    }

    /// Returns the previous agent's records, and the time until which it ran.
    pub(super) fn read(&self) -> (Vec<Record>, u64) {
        let bytes = match fs::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Default::default(),
            read => read.unwrap_or_default(),
        };
        let (text, path) = (String::from_utf8_lossy(&bytes), self.path.display());
        let mut lines = text.lines().map(str::trim);
        if lines.next() != Some(HEADER.trim()) {
            let outcome = set_aside(&self.path);
            tracing::warn!("{path} is unusable ({outcome}); pods must resolve their names again");
            return Default::default();
        }
        let records: Vec<_> = lines.filter(|it| !it.is_empty()).map(decode).collect();
        if records.contains(&None) {
            tracing::warn!("{path} has damaged lines; pods must resolve those names again");
        }
        let modified = fs::metadata(&self.path).and_then(|it| it.modified());
        let records = records.into_iter().flatten().collect();
        (records, modified.map_or(0, unix_seconds))
    }

    pub(super) fn remove(&self) {
        let _ = fs::remove_file(&self.path);
    }

    pub(super) fn append(&mut self, records: &[Record]) {
        let text = encode(records);
        self.lines += records.len();
        if let Some(appended) = &mut self.appended {
            appended.push_str(&text);
        }
        if let Some(Ok(file)) = &mut self.file
            && let Err(error) = file.write_all(text.as_bytes())
        {
            self.file = Some(Err(error));
        }
    }

    /// Records that the agent runs. If the file is incomplete, or has far more than `count` lines,
    /// begins a rewrite, and returns the path for [`rewrite`].
    pub(super) fn check(&mut self, count: usize) -> Option<PathBuf> {
        if let Some(Ok(file)) = &self.file
            && self.lines <= 2 * count + SLACK
            && !self.is_outdated
            && self.path.exists()
        {
            let _ = file.set_modified(SystemTime::now());
            return None;
        }
        self.is_outdated = false;
        (self.lines, self.appended) = (count, Some(String::new()));
        Some(self.path.clone())
    }

    pub(super) fn problem(&self) -> Option<String> {
        let error = self.file.as_ref()?.as_ref().err()?;
        Some(format!(
            "cannot write {}: {error}; a restart would forget the addresses of domain names",
            self.path.display()
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;
    use crate::util::files::with_suffix;

    const FIXTURE: &str = include_str!("../../../../tests/compat/version-1.domains");

    #[test]
    fn an_address_keeps_its_policy() {
        let text = include_str!("../../../../tests/compat/version-1-scoped.domains");
        let records: Vec<_> = text.lines().filter_map(decode).collect();
        assert_eq!(
            records[0].1.name.scope,
            NameScope::Policy("shop/web".into())
        );
        let text = include_str!("../../../../tests/compat/version-2.domains");
        assert_eq!(HEADER.to_owned() + &encode(&records), text);
        assert!(text.lines().filter_map(decode).eq(records));
        assert_eq!(text.replace(":2,", ":3,").lines().find_map(decode), None);
    }

    #[test]
    fn version_1_survives_a_cut_line_and_a_rewrite() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut journal = Journal::new(directory.path().join("a.domains"));
        fs::write(&journal.path, format!("{FIXTURE}[\"shop\",\"we")).expect("a file");
        let (records, _) = journal.read();
        let path = journal.check(1).expect("a rewrite");
        journal.append(&records[1..]);
        let shared = Mutex::new(Box::new(journal));
        rewrite(&path, &records[..1], || shared.lock().expect("a lock"));
        let journal = shared.into_inner().expect("a lock");
        assert_eq!(fs::read_to_string(&journal.path).expect("a file"), FIXTURE);

        fs::write(&journal.path, FIXTURE.replace(":1}", ":2}")).expect("a file");
        assert_eq!(journal.read().0, []);
        assert!(with_suffix(&journal.path, "damaged").exists());
    }
}
