//! The workspace's other binaries. Cargo builds only `viaduct` for this package's tests.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use super::run_ok;

/// Returns the path of the CNI plugin.
pub fn plugin() -> &'static Path {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| built("viaduct-cni"))
}

/// Returns the path of the binary that `viaduct ingress run` executes.
pub fn ingress() -> &'static Path {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| built("viaduct-ingress"))
}

/// Returns the path of the binary `name`, in the same directory as `viaduct`. Builds the binary
/// first, unless the test runner has already built all binaries.
fn built(name: &str) -> PathBuf {
    let viaduct = Path::new(env!("CARGO_BIN_EXE_viaduct"));
    if std::env::var_os("VIADUCT_TEST_BUILT").is_none() {
        let mut build = Command::new(env!("CARGO"));
        // Cargo sets these for the test. ring's build script watches them, and would run again.
        let prefixes = ["CARGO_MANIFEST_", "CARGO_PKG_", "OUT_DIR"];
        for (variable, _) in std::env::vars_os() {
            let text = variable.to_string_lossy();
            if prefixes.iter().any(|it| text.starts_with(it)) {
                build.env_remove(&variable);
            }
        }
        // The same features as the tests have, so that no dependency is compiled again.
        build.args(["build", "--locked", "--workspace", "--examples"]);
        build.args(["--bin", name]);
        if viaduct.parent().is_some_and(|it| it.ends_with("release")) {
            build.arg("--release");
        }
        run_ok(build.current_dir(env!("CARGO_MANIFEST_DIR")));
    }
    viaduct.with_file_name(name)
}
