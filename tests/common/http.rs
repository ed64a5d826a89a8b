//! A minimal HTTP client.

use super::{Namespace, PYTHON, script, text};

impl Namespace {
    /// Sends a GET request from this namespace. Returns the status and body, or `None` if no
    /// response arrives. `query` holds the query parameters as `name=value` pairs.
    pub fn http(&self, url: &str, query: &[&str]) -> Option<(u16, String)> {
        let mut command = self.command(PYTHON);
        command.arg(script("get.py")).arg(url).args(query);
        let output = command.output().expect("python3 runs");
        eprint!("{}", text(&output.stderr));
        let stdout = text(&output.stdout);
        let (status, body) = stdout.split_once('\n')?;
        Some((status.parse().ok()?, body.to_owned()))
    }
}
