//! The file `NODE.left`, whose existence records that the node has left the cluster.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::identity::{IdentityError, io_error, write_atomically};

/// The file's content. Any other content has the same meaning, so damage cannot undo a departure.
const CONTENT: &str = "viaduct left 1\n";

/// The persisted decision of a node to leave the cluster.
#[derive(Debug)]
pub struct Departure(PathBuf);

impl Departure {
    /// Returns the departure file of `node` in the gossip state directory.
    pub fn new(directory: &Path, node: &str) -> Self {
        Self(directory.join(format!("{node}.left")))
    }

    /// Returns whether the node has left.
    pub fn is_recorded(&self) -> bool {
        self.0.exists()
    }

    pub(super) fn record(&self) -> Result<(), IdentityError> {
        write_atomically(&self.0, CONTENT.as_bytes())
    }

    pub(super) fn erase(&self) -> Result<(), IdentityError> {
        match fs::remove_file(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(io_error("remove", &self.0)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_is_read_and_written() {
        let fixture = include_str!("../../../tests/compat/version-1.left");
        let directory = tempfile::tempdir().expect("a directory");
        let departure = Departure::new(directory.path(), "a");
        let file = directory.path().join("a.left");
        fs::write(&file, fixture).expect("written");
        assert!(departure.is_recorded());
        departure.erase().expect("removed");
        assert!(!departure.is_recorded());
        departure.record().expect("written");
        assert_eq!(fs::read_to_string(file).expect("read"), fixture);
    }
}
