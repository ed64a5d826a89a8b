//! The configuration file, and the pods and routes that commands add to it.

use std::sync::LazyLock;

use viaduct_config::{Config, ConfigEntry};

/// The configuration against which added pods and routes are validated.
static BASE: LazyLock<Config> = LazyLock::new(|| {
    let text = "node.name = 'node-a'\nunderlay.interface = 'eth0'\nworkers.max_pods = 8\n\
        [kubernetes]\nservices = true\n\
        [[networks]]\nname = 'default'\nvni = 1\n\
        cluster_prefixes = ['10.244.0.0/16', 'fd00:10:244::/48']\n\
        [[networks]]\nname = 'storage'\nvni = 2\nport = 4789\n\
        pod_prefixes = ['10.245.1.0/24']\ncluster_prefixes = ['10.245.0.0/16']\n";
    Config::parse(text, "node.toml").expect("valid")
});

/// Parses a configuration file. Asserts that a rejection has errors, each on a line of the file.
pub(crate) fn check(data: &[u8]) -> bool {
    let text = String::from_utf8_lossy(data);
    let Err(errors) = Config::parse(&text, "node.toml") else {
        return true;
    };
    assert!(errors.iter().next().is_some());
    let lines = 1..=text.split('\n').count();
    for error in &errors {
        let position = error.position.expect("a position");
        assert!(lines.contains(&position.line), "{error}");
    }
    false
}

/// Adds pods and routes to a configuration. Asserts that a rejected entry changes nothing.
pub(crate) fn check_entries<'a>(entries: impl IntoIterator<Item = &'a ConfigEntry>) {
    let mut config = BASE.clone();
    for entry in entries {
        let before = config.clone();
        if config.add(entry).is_err() {
            assert_eq!(config, before);
        }
    }
}
