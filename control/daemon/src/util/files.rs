//! Helpers for state files: paths, atomic replacement, moving damaged files aside, and ownership.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use viaduct_config::{Config, KubernetesConfig, RuntimeConfig};
pub(crate) use viaduct_mounts::state_files::replace;

/// The new content of state files, by path.
pub(crate) type StateFiles = BTreeMap<PathBuf, Arc<[u8]>>;

/// Returns the path of the file `NODE.EXTENSION`, which must survive a reboot. Without a configured
/// state directory, an agent with its own runtime directory writes nothing outside that.
pub(crate) fn state_path(config: &Config, extension: &str) -> PathBuf {
    let runtime = &config.runtime.directory;
    let directory: &Path = match (&config.kubernetes, &config.gossip) {
        (Some(KubernetesConfig::Servers { state, .. }), _) => state,
        (_, Some(gossip)) => &gossip.state,
        _ if *runtime == RuntimeConfig::default().directory => Path::new("/var/lib/viaduct"),
        _ => runtime,
    };
    directory.join(format!("{}.{extension}", config.node.name))
}

/// Returns `path` with `.suffix` appended.
pub(crate) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".");
    name.push(suffix);
    name.into()
}

/// Renames an unusable state file to `NAME.damaged`, and returns a message that describes the
/// outcome.
pub(crate) fn set_aside(path: &Path) -> String {
    let mut target = with_suffix(path, "damaged");
    // Only a file can replace a file.
    let mut number = 0;
    while target.exists() && (target.is_dir() || path.is_dir()) {
        number += 1;
        target = with_suffix(path, &format!("damaged.{number}"));
    }
    match fs::rename(path, &target) {
        Ok(()) => format!("moved to {}", target.display()),
        Err(error) => format!("it cannot be moved: {error}"),
    }
}

/// Checks whether `uid` is root or the user that runs this process.
pub(crate) fn is_trusted(uid: u32) -> bool {
    static OWN: LazyLock<Option<u32>> = LazyLock::new(own_uid);
    uid == 0 || Some(uid) == *OWN
}

/// Returns the real UID of this process.
fn own_uid() -> Option<u32> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let uids = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    uids.split_whitespace().next()?.parse().ok()
}
