//! A state file that lists refused claims, so that a restart or a reboot does not decide them again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use viaduct_model::claim_list;
use viaduct_mounts::state_files;

/// The number of nodes that refuse a claim. One that has seen the order outranks all guesses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Votes {
    /// The nodes that had the other claim first, or have learned the order from one that did.
    pub seen: usize,
    /// The nodes that found both claims at their first start.
    pub guessed: usize,
}

/// The votes on each refusal, by the FNV-1a hash of its entry.
pub type RefusalVotes = BTreeMap<u64, Votes>;

/// A set of refused claims. The default has no file.
#[derive(Debug, Default)]
pub struct RefusalFile {
    path: Option<PathBuf>,
    claims: BTreeSet<String>,
}

impl RefusalFile {
    /// Reads the file. A missing or unusable file lists nothing.
    pub fn open(path: PathBuf) -> Self {
        let text = fs::read_to_string(&path).unwrap_or_default();
        Self {
            path: Some(path),
            claims: claim_list::decode(&text),
        }
    }

    /// Returns the listed claims.
    pub const fn claims(&self) -> &BTreeSet<String> {
        &self.claims
    }

    /// Replaces the claims, and writes the file if they have changed.
    pub fn replace(&mut self, claims: BTreeSet<String>) {
        if let Some(path) = self.path.as_ref().filter(|_| claims != self.claims) {
            // A failed write is reported in the status, and repeated.
            let _ = state_files::store(path, claim_list::encode(&claims).as_bytes(), 0o600);
        }
        self.claims = claims;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_of_the_refusals_is_read_and_written_whole() {
        let fixture = include_str!("../../../tests/compat/version-1.refused");
        let directory = tempfile::tempdir().expect("a directory");
        let [old, new] = ["old", "new"].map(|it| directory.path().join(it));
        fs::write(&old, fixture).expect("written");
        let file = RefusalFile::open(old.clone());
        assert!(
            file.claims
                .iter()
                .eq(["Service shop/big", "shop/web 192.0.2.100"])
        );
        RefusalFile::open(new.clone()).replace(file.claims);
        assert_eq!(fs::read_to_string(new).expect("saved"), fixture);
        fs::write(&old, fixture.replace("version 1", "version 2")).expect("written");
        assert!(RefusalFile::open(old).claims.is_empty());
    }
}
