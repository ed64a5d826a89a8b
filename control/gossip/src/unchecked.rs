//! The file `NODE.unchecked`, whose existence records that the node has a prefix that it has not
//! yet compared with its peers' prefixes.

use std::io;
use std::path::{Path, PathBuf};

use viaduct_mounts::state_files;

/// The file's content. Any other content has the same meaning.
const CONTENT: &str = "viaduct unchecked 1\n";

pub(super) fn path(directory: &Path, node: &str) -> PathBuf {
    directory.join(format!("{node}.unchecked"))
}

pub(super) fn record(directory: &Path, node: &str) -> io::Result<()> {
    state_files::replace(&path(directory, node), CONTENT.as_bytes(), 0o600)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use crate::update_claim_timestamps;

    #[test]
    fn only_new_addresses_are_unchecked() {
        let fixture = include_str!("../../../tests/compat/version-1.unchecked");
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("a.unchecked");
        for (prefix, is_new) in [
            ("10.244.1.0/24", true),
            ("10.244.1.0/24", false),
            ("10.244.1.0/25", false),
            ("10.244.0.0/21", true),
        ] {
            let claim = (1, prefix.parse().expect("a prefix"));
            update_claim_timestamps(directory.path(), "a", &[claim]).expect("written");
            let text = fs::read_to_string(&file).ok();
            assert_eq!(text.as_deref(), is_new.then_some(fixture), "{prefix}");
            let _ = fs::remove_file(&file);
        }
    }
}
