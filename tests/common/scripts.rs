//! Runs the Python scripts in this directory: crafted packets, protocol clients and mock servers.

use super::{Namespace, Pod, Process};

/// The path of Debian's Python interpreter. The `python3` in `PATH` is not used, because it might
/// be a version manager's shim.
pub const PYTHON: &str = "/usr/bin/python3";

pub fn script(name: &str) -> String {
    format!("{}/tests/common/{name}", env!("CARGO_MANIFEST_DIR"))
}

impl Namespace {
    /// Starts a script in `tests/common` with its stdin piped, and waits until it prints "ready".
    pub fn start_script(&self, name: &str, words: &str) -> Process {
        let mut command = self.command(PYTHON);
        command.arg(script(name)).args(words.split_whitespace());
        let mut process = Process::start_with_input(command);
        assert_eq!(process.line(), "ready", "{name} {words}");
        process
    }
}

impl Pod {
    /// Sends an SCTP INIT. `crc` selects its CRC32c: `zero`, `right` or `wrong`. Returns the CRC
    /// that the receiver should see, in hex and in wire byte order.
    pub fn sctp(&self, source: &str, destination: &str, tag: u32, crc: &str) -> String {
        self.namespace
            .run(&format!(
                "{PYTHON} {} {source} {destination} {tag} {crc}",
                script("sctp.py")
            ))
            .trim()
            .to_owned()
    }
}
