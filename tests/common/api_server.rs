//! Starts mock API servers in a namespace. They listen on 127.0.0.1:6443 by default.

use std::fs;
use std::path::Path;

use serde_json::Value;
use tempfile::NamedTempFile;

use super::watchdog::prefix;
use super::{Namespace, PYTHON, Process, script, wait_for};

/// A mock API server that stores a test's objects and records Events.
pub struct ApiServer {
    process: Process,
    events: NamedTempFile,
}

impl ApiServer {
    /// Creates or patches `objects`, which maps resource names such as `nodes` to lists.
    pub fn apply(&mut self, objects: &Value) {
        self.process.write(&format!("{objects}\n"));
        assert_eq!(self.process.line(), "done", "{objects}");
    }

    /// Returns the Events so far, in their order.
    pub fn events(&self) -> Vec<Value> {
        let text = fs::read_to_string(&self.events).expect("a file");
        // The last line may be incomplete.
        text.lines()
            .map_while(|it| serde_json::from_str(it).ok())
            .collect()
    }

    /// Waits for the first Event that is `wanted`.
    pub fn await_event(&self, wanted: impl Fn(&Value) -> bool) -> Value {
        wait_for("an Event", || self.events().iter().any(&wanted));
        self.events().into_iter().find(wanted).expect("an Event")
    }
}

impl Namespace {
    /// Serves a generated cluster whose first Node is `own`. See `api.py` for the `options`.
    pub fn generated_api_server(&self, own: &str, options: &str) -> Process {
        self.start_script("api.py", &format!("--own {own} {options}"))
    }

    /// Starts a server with the `objects` of [`ApiServer::apply`].
    pub fn api_server(&self, objects: &Value) -> ApiServer {
        self.api_server_at("127.0.0.1", objects)
    }

    /// Like [`api_server`](Self::api_server), at another address.
    pub fn api_server_at(&self, address: &str, objects: &Value) -> ApiServer {
        let events = NamedTempFile::with_prefix(prefix()).expect("a file");
        let mut command = self.command(PYTHON);
        command
            .args([&script("mock_api.py"), address])
            .arg(events.path());
        let process = Process::start_with_input(command);
        let mut server = ApiServer { process, events };
        server.apply(objects);
        server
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
