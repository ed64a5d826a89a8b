//! Sets `VIADUCT_COMMIT` to the commit that is being built, unless the environment names it.

use std::path::Path;
use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

/// Returns the checked-out commit. A source archive inside another repository has none.
fn checked_out() -> Option<String> {
    Path::new(".git").exists().then_some(())?;
    // A commit moves the branch, and only the reflog shows that.
    for name in ["HEAD", "logs/HEAD"] {
        let path = git(&["rev-parse", "--git-path", name])?;
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=8", "HEAD"])
}

fn main() {
    println!("cargo::rerun-if-env-changed=VIADUCT_COMMIT");
    let commit = std::env::var("VIADUCT_COMMIT").ok().or_else(checked_out);
    let commit = commit.unwrap_or_default();
    println!("cargo::rustc-env=VIADUCT_COMMIT={commit}");
}
