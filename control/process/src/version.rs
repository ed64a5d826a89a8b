//! The version and the commit of this build.
//!
//! `main` passes the commit at run time, so that a new commit recompiles only the binary's crate.

use std::sync::OnceLock;

/// The version of this release.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Records the commit of this build. An empty string means that the commit is unknown.
pub fn set_commit(commit: &'static str) {
    let _ = COMMIT.set(commit);
}

/// Returns the commit of this build, if it is known.
pub fn commit() -> Option<&'static str> {
    COMMIT.get().copied().filter(|it| !it.is_empty())
}

/// Formats a version and its commit, as in `0.2.0 (1a2b3c4d)`.
pub fn describe(version: &str, commit: Option<&str>) -> String {
    commit.map_or_else(|| version.to_owned(), |it| format!("{version} ({it})"))
}
