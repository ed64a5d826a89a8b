//! A browser, as people have it.

use std::fs;
use std::path::Path;

use super::{Namespace, must};

impl Namespace {
    /// What a browser here writes of a page. It has these options and a folder of its own, and is gone with all that it has started when this
    /// returns.
    pub fn browser(&self, home: &Path, options: &[&str], url: &str) -> String {
        fs::create_dir_all(home).expect("a folder");
        let mut command = self.command("unshare");
        command.args(["--pid", "--fork", "--kill-child", "--mount-proc"]);
        // The first process ends all others, and the browser starts some that would stay.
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
        must(command.env("HOME", home))
    }
}
