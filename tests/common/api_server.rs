//! Starts mock API servers in a namespace. They listen on 127.0.0.1:6443 by default.

use std::fs;
use std::path::Path;

use super::{Namespace, Process};

impl Namespace {
    /// Serves a generated cluster whose first Node is `own`. See `api.py` for the `options`.
    pub fn generated_api_server(&self, own: &str, options: &str) -> Process {
        self.start_script("api.py", &format!("--own {own} {options}"))
    }

    /// Serves fixed `objects`. The process prints the Events that it receives.
    pub fn fixed_api_server(&self, objects: &serde_json::Value) -> Process {
        let file = tempfile::NamedTempFile::new().expect("a file");
        fs::write(&file, objects.to_string()).expect("written");
        self.start_script("fixed_api.py", &file.path().to_string_lossy())
    }
}

/// Writes a kubeconfig for an API server on localhost. Returns a `[kubernetes]` configuration table
/// that makes the agent use this kubeconfig and persist the cluster state.
pub fn local_api_config(directory: &Path) -> String {
    let kubeconfig = directory.join("kubeconfig");
    let text = "apiVersion: v1\nkind: Config\ncurrent-context: c\nclusters: [{name: c, cluster: {server: 'http://127.0.0.1:6443'}}]\n\
                users: [{name: c, user: {}}]\ncontexts: [{name: c, context: {cluster: c, user: c}}]\n";
    fs::write(&kubeconfig, text).expect("written");
    format!(
        "[kubernetes]\nkubeconfig = \"{}\"\nstate = \"{}\"\n",
        kubeconfig.display(),
        directory.display()
    )
}
