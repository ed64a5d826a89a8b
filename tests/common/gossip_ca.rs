//! A gossip CA, the certificates that it signs, and the keys of nodes that have not started yet.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use super::{CLUSTER, Node, Testbed};

/// Runs a CLI command that needs no agent. Returns whether it succeeded, and its output.
pub fn viaduct(args: &[&str]) -> (bool, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_viaduct"))
        .args(args)
        .output()
        .expect("viaduct runs");
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8_lossy(&printed).trim().to_owned();
    (output.status.success(), printed)
}

/// Runs a CLI command that must succeed, and returns its output.
pub fn viaduct_ok(args: &[&str]) -> String {
    let (succeeded, printed) = viaduct(args);
    assert!(succeeded, "{args:?}: {printed}");
    printed
}

/// A CA for the test cluster.
pub struct TestCa {
    /// The path of the private key file.
    key: String,
    public: String,
}

/// A node's name and public key.
pub struct CertSubject {
    pub name: String,
    pub key: String,
}

impl TestCa {
    pub fn new(bed: &Testbed, name: &str) -> Self {
        let key = bed.directory.path().join(name).display().to_string();
        let public = viaduct_ok(&["ca", "new", &key]);
        let (succeeded, _) = viaduct(&["ca", "new", &key]);
        assert!(!succeeded, "a key never replaces another");
        Self { key, public }
    }

    /// Returns the `[gossip]` table of a node that trusts this CA and has one seed peer.
    pub fn gossip_table(&self, bed: &Testbed, peer: u8) -> String {
        let trust = format!("trust = \"ca\"\nca_public_key = \"{}\"", self.public);
        bed.gossip_with_trust(peer, &trust)
    }

    /// Returns the `[gossip]` configuration table for a node that has no seed peers. The node holds
    /// the CA key and signs its own certificate.
    pub fn self_signing_table(&self, bed: &Testbed) -> String {
        let trust = format!("trust = \"ca\"\nca_key_file = \"{}\"", self.key);
        let table = bed.gossip_with_trust(0, &trust);
        let lines = table.lines().filter(|line| !line.starts_with("peers"));
        lines.flat_map(|line| [line, "\n"]).collect()
    }

    /// Signs and returns a node's certificate. `options` holds extra arguments, such as `--prefix`
    /// and `--address`.
    pub fn sign(&self, node: &CertSubject, options: &[&str]) -> String {
        let mut words = vec!["ca", "sign", "--key", &self.key];
        words.extend(["--cluster", CLUSTER.0]);
        words.extend(options);
        words.extend([&node.name[..], &node.key]);
        viaduct_ok(&words)
    }
}

impl Testbed {
    /// The directory in which nodes keep their keys and certificates.
    pub fn state(&self) -> PathBuf {
        self.directory.path().join("state")
    }

    /// The file from which a node reads its certificate.
    pub fn certificate(&self, node: &str) -> PathBuf {
        self.state().join(format!("{node}.cert"))
    }

    /// Returns a `[gossip]` table with one seed peer. The lines in `trust` replace the table's
    /// default `trust` line.
    pub fn gossip_with_trust(&self, peer: u8, trust: &str) -> String {
        let table = self.gossip(peer, CLUSTER);
        assert!(table.contains("trust = \"tofu\""));
        table.replace("trust = \"tofu\"", trust)
    }

    /// Returns the name and public key of a node whose agent has not started yet.
    pub fn identity(&self, node: &Node) -> CertSubject {
        let file = format!("identity-{}.toml", node.n);
        let file = self.directory.path().join(file);
        let text = format!(
            "[node]\nname = \"{}-{}\"\n[underlay]\ninterface = \"eth0\"\n{}\n[[networks]]\nname = \"default\"\n\
             vni = 1\npod_prefixes = [\"10.244.1.0/24\"]\ncluster_prefixes = [\"10.244.0.0/16\"]\n",
            self.id,
            node.n,
            self.gossip(1, CLUSTER),
        );
        fs::write(&file, text).expect("written");
        let printed = viaduct_ok(&["identity", "--config", &file.display().to_string()]);
        let (name, key) = printed.split_once(' ').expect("two words");
        let (name, key) = (name.to_owned(), key.to_owned());
        CertSubject { name, key }
    }
}
