//! Changes and restores sysctls under `/proc/sys/net`.
//!
//! The original values are persisted first, along with the identity of the network namespace. They
//! can therefore be restored after a crash, and only in that namespace.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::netns_id::NetnsId;
use serde::{Deserialize, Serialize};
use tracing::{debug, info, warn};
use viaduct_mounts::state_files;
use viaduct_mounts::sysctl::{read, write};

/// The maximum number of sysctls listed in one message.
const MAX_LISTED: usize = 4;

/// Desired sysctl values, keyed by path relative to `/proc/sys/net`.
pub(crate) type DesiredSysctls = BTreeMap<String, Cow<'static, str>>;

/// A sysctl's original value, and the value that Viaduct set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SysctlChange {
    was: String,
    set: String,
}

impl SysctlChange {
    /// Restores the original value of the sysctl `name`. Does nothing if the sysctl does not exist,
    /// or if another program has overwritten the value that Viaduct set.
    fn restore(&self, name: &str) {
        if read(name).ok().as_deref() != Some(self.set.as_str()) {
            return;
        }
        if let Err(error) = write(name, &self.was) {
            warn!(setting = name, value = self.was, %error, "cannot restore a sysctl");
        }
    }
}

/// The contents of the saved sysctls file.
#[derive(Debug, Serialize, Deserialize)]
struct SavedSysctls {
    place: NetnsId,
    changed: BTreeMap<String, SysctlChange>,
}

/// Where and when a saved sysctls file was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SysctlFileOrigin {
    /// The file is missing or unreadable.
    Missing,
    /// The file of saved sysctls was written in this network namespace during the current boot.
    /// This variant is also used for a file in the legacy format, which records neither the boot
    /// nor the namespace.
    Here,
    /// The file is from another network namespace.
    OtherNamespace,
    /// The file is from an earlier boot, so its values are obsolete.
    EarlierBoot,
}

/// Applies sysctls, and persists their original values in a file that outlives the process.
#[derive(Debug)]
pub(crate) struct SysctlStore {
    file: PathBuf,
    netns: NetnsId,
    changed: BTreeMap<String, SysctlChange>,
    saved: bool,
    cache: SysctlCache,
    /// The desired sysctl values that were passed to the last call of [`Self::apply`].
    previous: DesiredSysctls,
    /// Maps each interface name to the ifindex that the interface had when its sysctls were cached.
    links: HashMap<String, u32>,
}

/// A cache of sysctl values. The cache is needed because every sync checks all sysctls, and a node
/// with a hundred pods has a thousand of them.
#[derive(Debug, Default)]
struct SysctlCache(RefCell<HashMap<String, Option<String>>>);

impl SysctlCache {
    fn read(&self, name: &str) -> Option<String> {
        if let Some(value) = self.0.borrow().get(name) {
            return value.clone();
        }
        let value = read(name).ok();
        self.0.borrow_mut().insert(name.to_owned(), value.clone());
        value
    }
}

/// Reads a file of saved sysctls. Returns whether the file was written in the network namespace
/// `netns` during the current boot. Also returns the sysctl changes recorded in the file, if they
/// apply to `netns`.
fn load(file: &Path, netns: &NetnsId) -> (SysctlFileOrigin, BTreeMap<String, SysctlChange>) {
    let Ok(text) = fs::read(file) else {
        return (SysctlFileOrigin::Missing, BTreeMap::new());
    };
    if let Ok(SavedSysctls { place: of, changed }) = serde_json::from_slice(&text) {
        return if of.boot != netns.boot {
            (SysctlFileOrigin::EarlierBoot, BTreeMap::new())
        } else if of.namespace != netns.namespace {
            (SysctlFileOrigin::OtherNamespace, BTreeMap::new())
        } else {
            (SysctlFileOrigin::Here, changed)
        };
    }
    // The legacy format holds only the map of changes.
    serde_json::from_slice(&text).map_or((SysctlFileOrigin::Missing, BTreeMap::new()), |changed| {
        (SysctlFileOrigin::Here, changed)
    })
}

/// Returns the origin of `file`, which holds the saved sysctl values. The result distinguishes four
/// cases: the file is missing, it was written in the network namespace `netns`, it was written in
/// another namespace, or it was written during an earlier boot.
pub(crate) fn origin(file: &Path, netns: &NetnsId) -> SysctlFileOrigin {
    load(file, netns).0
}

/// Records in `file`, the file of saved sysctls, that an agent runs in the network namespace
/// `netns`. Call this function if the agent does not change any sysctls.
///
/// # Errors
///
/// Fails if the file cannot be written.
pub fn record_netns(file: &Path, netns: NetnsId) -> io::Result<()> {
    SysctlStore::load(file.to_owned(), netns).save()
}

impl SysctlStore {
    /// Loads the changes that a previous agent persisted for this network namespace.
    pub(crate) fn load(file: PathBuf, netns: NetnsId) -> Self {
        let (origin, changed) = load(&file, &netns);
        if origin == SysctlFileOrigin::OtherNamespace {
            warn!(
                file = %file.display(),
                "an agent with this node name changed sysctls in another network namespace; they \
                 are not restored"
            );
        }
        if origin == SysctlFileOrigin::Missing && file.exists() {
            warn!(
                file = %file.display(),
                "the saved sysctls are damaged: `viaduct cleanup` cannot restore their old values"
            );
        }
        Self {
            file,
            netns,
            changed,
            saved: false,
            cache: SysctlCache::default(),
            previous: DesiredSysctls::new(),
            links: HashMap::new(),
        }
    }

    /// Clears the cache, so that every sysctl is read again.
    pub(crate) fn clear_cache(&mut self) {
        self.cache = SysctlCache::default();
    }

    /// Evicts the cached sysctls of interfaces that were added, removed or recreated.
    pub(crate) fn update_links<'a>(&mut self, links: impl Iterator<Item = (&'a str, u32)>) {
        let links: HashMap<_, _> = links
            .map(|(name, index)| (name.to_owned(), index))
            .collect();
        let before = &self.links;
        // Per-interface names look like `ipv4/conf/INTERFACE/forwarding`. Other names match no link
        // and stay cached.
        self.cache.0.get_mut().retain(|name, _| {
            let interface = name.split('/').nth(2).unwrap_or_default();
            links.get(interface) == before.get(interface)
        });
        self.links = links;
    }

    /// Returns the value that a sysctl had before Viaduct changed it. If Viaduct has not changed
    /// the sysctl, returns the current value.
    pub(crate) fn original(&self, name: &str) -> Option<String> {
        let changed = self.changed.get(name).map(|changed| changed.was.clone());
        changed.or_else(|| self.cache.read(name))
    }

    /// Sets each sysctl whose value differs from `desired`, after persisting its original value.
    /// Restores the original value of each previously changed sysctl that is not in `desired`.
    /// Returns a message for each failure.
    pub(crate) fn apply(&mut self, desired: &DesiredSysctls) -> Vec<String> {
        let mut pending = Vec::new();
        let mut needs_save = !self.saved;
        for (name, value) in desired {
            // Skip sysctls that do not exist: IPv6 is disabled, or the interface was just removed.
            let Some(now) = self.cache.read(name).filter(|now| now != value) else {
                continue;
            };
            pending.push((name, &**value));
            let change = self.changed.entry(name.clone()).or_insert(SysctlChange {
                was: now,
                set: String::new(),
            });
            needs_save |= change.set != *value;
            change.set = value.to_string();
        }
        let before = self.changed.len();
        let seen = &mut self.cache;
        self.changed.retain(|name, changed| {
            if desired.contains_key(name) {
                return seen.read(name).is_some();
            }
            changed.restore(name);
            seen.0.get_mut().remove(name);
            false
        });
        // Evict the values about to be written, so that the next sync verifies them.
        for (name, _) in &pending {
            seen.0.get_mut().remove(*name);
        }
        let mut problems = Vec::new();
        if needs_save || before != self.changed.len() {
            // Pods need the sysctls more than `cleanup` needs their old values.
            let saved = self.save();
            self.saved = saved.is_ok();
            problems.extend(saved.err().map(|error| {
                format!(
                    "cannot write {}: {error}; `viaduct cleanup` may not restore the sysctls",
                    self.file.display()
                )
            }));
        }
        let repairs = pending.iter().any(|it| self.previous.contains_key(it.0));
        problems.extend(set_all(&pending, !repairs && !self.previous.is_empty()));
        self.previous.clone_from(desired);
        problems
    }

    /// Raises each numeric sysctl that is below its minimum. Returns a message for each failure.
    ///
    /// The original values are not saved, so these sysctls are never lowered again. They are
    /// host-wide limits, on which other programs may rely by then.
    pub(crate) fn raise(&mut self, minimums: &[(&str, usize)]) -> Vec<String> {
        let mut raised = Vec::new();
        for &(name, minimum) in minimums {
            if self.is_below(name, minimum) {
                // The next sync must see the current value, which another program may have raised.
                self.cache.0.get_mut().remove(name);
                raised.push((name.to_owned(), minimum.to_string()));
            }
        }
        let pending = raised.iter().map(|(name, value)| (name, value.as_str()));
        set_all(&pending.collect::<Vec<_>>(), false)
    }

    /// Returns whether the limit in the sysctl `name` is below `minimum`. A sysctl value of 0 means
    /// unlimited.
    fn is_below(&self, name: &str, minimum: usize) -> bool {
        let current = self.cache.read(name).and_then(|it| it.parse().ok());
        current.is_some_and(|it: usize| (1..minimum).contains(&it))
    }

    /// Restores the original value of every sysctl that Viaduct changed, unless another program has
    /// overwritten Viaduct's value. Then deletes the file of saved values.
    pub(crate) fn restore(&mut self) {
        for (name, changed) in std::mem::take(&mut self.changed) {
            changed.restore(&name);
        }
        let _ = fs::remove_file(&self.file);
    }

    fn save(&self) -> io::Result<()> {
        if let Some(directory) = self.file.parent() {
            fs::create_dir_all(directory)?;
        }
        let saved = SavedSysctls {
            place: self.netns.clone(),
            changed: self.changed.clone(),
        };
        state_files::replace(&self.file, &serde_json::to_vec(&saved)?, 0o644)
    }
}

/// Writes the sysctls, and logs them in one line. Returns one message per distinct error.
///
/// `routine` writes, such as those for a new pod, are logged at debug level.
fn set_all(pending: &[(&String, &str)], routine: bool) -> Vec<String> {
    let mut set = Vec::new();
    let mut failed: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, value) in pending {
        match write(name, value) {
            Ok(()) => set.push(dotted(name, value)),
            Err(error) => {
                let same = failed.entry(error.to_string()).or_default();
                same.push(dotted(name, value));
            }
        }
    }
    if !set.is_empty() {
        if routine {
            debug!(settings = abbreviate(&set), "set sysctls");
        } else {
            info!(settings = abbreviate(&set), "set sysctls");
        }
    }
    let problems = failed.into_iter().map(|(reason, settings)| {
        format!(
            "cannot set {}: {reason}; you can also set them on the host (sysctl -w)",
            abbreviate(&settings)
        )
    });
    problems.collect()
}

/// Formats an assignment in sysctl(8) syntax, where dots in interface names become slashes.
fn dotted(name: &str, value: &str) -> String {
    let name = name.split('/').map(|part| part.replace('.', "/"));
    let name: Vec<_> = name.collect();
    format!("net.{}={value}", name.join("."))
}

/// Joins the first few `settings` into one string, and appends the number of settings that were
/// left out.
fn abbreviate(settings: &[String]) -> String {
    let shown: BTreeSet<_> = settings
        .iter()
        .take(MAX_LISTED)
        .map(String::as_str)
        .collect();
    let shown: Vec<_> = shown.into_iter().collect();
    match settings.len().checked_sub(MAX_LISTED) {
        None | Some(0) => shown.join(", "),
        Some(more) => format!("{} and {more} more", shown.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recreated_interface_evicts_cached_sysctls() {
        let directory = tempfile::tempdir().unwrap();
        let mut settings =
            SysctlStore::load(directory.path().join("x"), NetnsId::in_current_boot(7));
        let names = ["ipv4/conf/a/forwarding", "ipv4/conf/b/forwarding"];
        settings.update_links([("a", 1), ("b", 2)].into_iter());
        for name in names {
            let seen = Some("as it was seen".to_owned());
            settings.cache.0.get_mut().insert(name.to_owned(), seen);
        }
        // Interface `b` was recreated.
        settings.update_links([("a", 1), ("b", 3)].into_iter());
        let seen = |settings: &SysctlStore| names.map(|name| settings.original(name).is_some());
        assert_eq!(seen(&settings), [true, false]);
        settings.clear_cache();
        assert_eq!(seen(&settings), [false; 2]);
    }

    #[test]
    fn changes_from_another_netns_or_boot_are_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("x.settings");
        let place = NetnsId::in_current_boot(7);
        assert_eq!(origin(&file, &place), SysctlFileOrigin::Missing);
        let mut settings = SysctlStore::load(file.clone(), place.clone());
        let changed = SysctlChange {
            was: "0".into(),
            set: "1".into(),
        };
        settings.changed.insert("no/such/setting".into(), changed);
        settings.save().unwrap();
        let of = |place: NetnsId| SysctlStore::load(file.clone(), place).changed.len();
        assert_eq!(origin(&file, &place), SysctlFileOrigin::Here);
        assert_eq!(of(place.clone()), 1);
        assert_eq!(
            origin(&file, &NetnsId::in_current_boot(8)),
            SysctlFileOrigin::OtherNamespace
        );
        assert_eq!(of(NetnsId::in_current_boot(8)), 0);
        let boot = NetnsId {
            boot: "another".into(),
            ..place
        };
        assert_eq!(origin(&file, &boot), SysctlFileOrigin::EarlierBoot);
        assert_eq!(of(boot), 0);
        fs::write(&file, "{").unwrap();
        assert_eq!(
            origin(&file, &NetnsId::in_current_boot(7)),
            SysctlFileOrigin::Missing
        );
        fs::write(&file, "{\"a/b\":{\"was\":\"0\",\"set\":\"1\"}}").unwrap();
        assert_eq!(
            origin(&file, &NetnsId::in_current_boot(7)),
            SysctlFileOrigin::Here
        );
    }

    #[test]
    fn a_failed_write_is_reported_and_retried() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("x.settings");
        let obstacle = file.with_extension("settings.new");
        fs::create_dir(&obstacle).unwrap();
        let mut settings = SysctlStore::load(file.clone(), NetnsId::in_current_boot(7));
        assert!(settings.apply(&DesiredSysctls::new())[0].contains("cannot write"));
        fs::remove_dir(&obstacle).unwrap();
        assert!(settings.apply(&DesiredSysctls::new()).is_empty());
        assert_eq!(
            origin(&file, &NetnsId::in_current_boot(7)),
            SysctlFileOrigin::Here
        );
    }

    /// Checks that a sysctl limit is written only if it is nonzero and below the required minimum.
    /// The test uses a sysctl that does not exist, so every attempted write is visible as a
    /// failure.
    #[test]
    fn limits_are_raised_but_never_lowered() {
        let directory = tempfile::tempdir().unwrap();
        let mut store = SysctlStore::load(directory.path().join("x"), NetnsId::in_current_boot(7));
        let name = "no/such/limit";
        for (current, is_written) in [("99", true), ("100", false), ("500", false), ("0", false)] {
            let cached = Some(current.to_owned());
            store.cache.0.get_mut().insert(name.to_owned(), cached);
            let failures = store.raise(&[(name, 100)]).concat();
            assert_eq!(failures.contains("limit=100"), is_written, "{current}");
            assert!(store.changed.is_empty(), "cleanup must not lower it");
        }
    }

    #[test]
    fn names_use_sysctl_syntax() {
        assert_eq!(
            dotted("ipv4/conf/eth0.5/rp_filter", "2"),
            "net.ipv4.conf.eth0/5.rp_filter=2"
        );
        let many: Vec<String> = (0..6).map(|n| n.to_string()).collect();
        assert_eq!(abbreviate(&many), "0, 1, 2, 3 and 2 more");
        assert_eq!(abbreviate(&many[..4]), "0, 1, 2, 3");
    }
}
