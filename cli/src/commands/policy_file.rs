//! Reads and validates the policy file that is passed to `viaduct policy check`.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, ensure};
use viaduct_kubernetes::ManifestCheck;

use crate::output::print::write_stderr;

/// Reads the network policies in `file`, and returns them as the manifest text that the agent
/// expects. Prints any warnings about the policies.
///
/// # Errors
/// Fails if the file cannot be read, or contains a rejected object or an invalid policy.
pub(super) fn read(file: &Path) -> anyhow::Result<String> {
    let path = file.display().to_string();
    let bytes = fs::read(file).with_context(|| format!("cannot read {path}"))?;
    let check = ManifestCheck::of(&path, &bytes);
    for warning in &check.warnings {
        write_stderr(&format!("warning: {warning}"));
    }
    ensure!(check.errors.is_empty(), "{}", check.errors.join("\n"));
    Ok(check.policies)
}
