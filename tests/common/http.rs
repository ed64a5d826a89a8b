//! A minimal HTTP client.

use super::{Namespace, text};

impl Namespace {
    /// Sends a GET request from this namespace. Returns the status and body, or `None` if no
    /// response arrives. `query` holds the query parameters as `name=value` pairs.
    pub fn http(&self, url: &str, query: &[&str]) -> Option<(u16, String)> {
        let mut arguments = vec!["--max-time", "20", "--get", url];
        arguments.extend(query.iter().flat_map(|it| ["--data-urlencode", it]));
        self.curl(&arguments)
    }

    /// Runs curl, and returns the status and body, or `None` if curl fails.
    pub fn curl(&self, arguments: &[&str]) -> Option<(u16, String)> {
        let mut command = self.command("curl");
        command.args("--silent --show-error --noproxy * --max-time 60".split(' '));
        command
            .args(["--write-out", "\n%{http_code}"])
            .args(arguments);
        let output = command.output().expect("curl runs");
        eprint!("{}", text(&output.stderr));
        let stdout = text(&output.stdout);
        let (body, status) = stdout.rsplit_once('\n')?;
        let status = status.parse().ok().filter(|_| output.status.success());
        Some((status?, body.to_owned()))
    }
}
