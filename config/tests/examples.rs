//! The files in `examples/` are valid and agree with each other.
//!
//! `tests/manual/reference.rs` compares the keys and defaults of `single-node.toml` with the code.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use viaduct_config::{Config, HostDefaults, derive_vtep_mac};

fn examples() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples")
}

fn load(path: &Path) -> Config {
    Config::load(path, &HostDefaults::default()).unwrap_or_else(|errors| panic!("{errors}"))
}

fn toml_files(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(toml_files(&path));
        } else if path
            .extension()
            .is_some_and(|extension| extension == "toml")
        {
            files.push(path);
        }
    }
    files
}

#[test]
fn every_example_is_valid() {
    let files = toml_files(&examples());
    assert!(files.len() >= 4, "{files:?}");
    for file in files {
        load(&file);
    }
}

#[test]
fn three_node_example_forms_one_gossip_cluster() {
    let directory = examples().join("three-nodes");
    let nodes: Vec<Config> = ["a", "b", "c"]
        .iter()
        .map(|node| load(&directory.join(format!("node-{node}.toml"))))
        .collect();
    for (index, config) in nodes.iter().enumerate() {
        assert_eq!(config.node.name, format!("demo-{}", ["a", "b", "c"][index]));
        assert_eq!(config.pods.len(), 0, "they come by the CNI plugin");
        assert_eq!(config.routes.len(), 0, "they are learned");
        let gossip = config.gossip.as_ref().expect("gossip");
        let first = nodes[0].gossip.as_ref().expect("gossip");
        assert_eq!(
            (&gossip.cluster, &gossip.key_file),
            (&first.cluster, &first.key_file)
        );
        let [(host, 7950)] = &gossip.peers[..] else {
            panic!("{:?}", gossip.peers);
        };
        let peer: IpAddr = host.parse().expect("an address");
        assert_ne!(
            peer,
            IpAddr::from([192, 0, 2, 1 + u8::try_from(index).unwrap()])
        );
        assert_eq!(
            config.networks[0].cluster_prefixes,
            nodes[0].networks[0].cluster_prefixes
        );
    }
}

/// Checks that the example file `single-node.toml` is still valid after its optional keys are
/// uncommented. Keys that conflict with other keys in the file are left out.
#[test]
fn the_example_values_of_the_reference_are_valid() {
    let text = fs::read_to_string(examples().join("single-node.toml")).unwrap();
    let everything: Vec<&str> = text
        .lines()
        .map(|line| match line.strip_prefix('#') {
            Some(rest) if rest.starts_with(|c: char| c.is_ascii_lowercase() || c == '[') => rest,
            _ => line,
        })
        .filter(|line| {
            let instead = [
                "vtep_mac = \"02:00",
                "manifests",
                "service_prefixes",
                "ca_key_file",
                "namespace = ",
                "labels = { app = \"web\" }",
            ];
            !instead.iter().any(|key| line.starts_with(key))
        })
        .collect();
    let config = Config::parse(&everything.join("\n"), "reference");
    let config = config.unwrap_or_else(|it| panic!("{it}"));
    assert!(config.encryption.is_some());
    assert_eq!(config.networks[0].vtep_mac, derive_vtep_mac("node-a", 1));
    assert_eq!(config.workers.cpus, Some(vec![1]));
    assert_eq!(config.routes[0].prefixes.len(), 2);
    let balancer = config.load_balancer.expect("it is there");
    assert_eq!(balancer.pools[0].addresses.len(), 3);
    assert_eq!(config.pods[0].mac.unwrap().to_string(), "0a:58:0a:f4:01:02");
}
