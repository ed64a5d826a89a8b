//! Runs headless Chromium.

use std::fs;
use std::path::Path;

use super::{Namespace, needs, run_ok};

impl Namespace {
    /// Loads `url` in Chromium and returns Chromium's stdout. The browser profile is stored under
    /// `home`. All browser processes have exited when this function returns.
    pub fn browser(&self, home: &Path, options: &[&str], url: &str) -> String {
        needs::programs("chromium");
        fs::create_dir_all(home).expect("a directory");
        let mut command = self.command("unshare");
        command.args(["--pid", "--fork", "--kill-child", "--mount-proc"]);
        // The browser leaves processes behind. They die with PID 1 of the PID namespace.
        command.args([
            "sh",
            "-c",
            "timeout -k 5 120 chromium \"$@\"; exit $?",
            "sh",
        ]);
        command.args([
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--no-proxy-server",
        ]);
        let profile = home.join("profile");
        command.arg(format!("--user-data-dir={}", profile.display()));
        command.args(options).arg(url);
        run_ok(command.env("HOME", home))
    }
}
