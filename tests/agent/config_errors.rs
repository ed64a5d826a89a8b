//! Tests that the agent rejects a bad configuration with a clear message, and leaves the host
//! unchanged.

use std::fs;

use crate::common::{CLUSTER, Namespace, Testbed, write_key};

/// Runs `viaduct run` with a configuration that it must reject, and returns its stderr.
fn run_rejected(bed: &Testbed, namespace: &Namespace, pod: &str, extra_config: &str) -> String {
    let directory = bed.directory.path().join("other");
    let config = format!(
        "[node]\nname = \"other\"\n[underlay]\ninterface = \"eth0\"\n{extra_config}\n\
         [runtime]\ndirectory = \"{}\"\nbpffs = \"{}\"\n\
         [[networks]]\nname = \"default\"\nvni = 1\npod_prefixes = [\"10.244.1.0/24\"]\n\
         cluster_prefixes = [\"10.244.0.0/16\"]\n[[pods]]\ninterface = \"{pod}\"\naddresses = [\"10.244.1.2\"]\n",
        directory.display(),
        bed.pins().display(),
    );
    let file = bed.directory.path().join("refused.toml");
    fs::write(&file, config).expect("the configuration is written");
    let mut command = namespace.command("timeout");
    command
        .args(["60", env!("CARGO_BIN_EXE_viaduct"), "run", "--config"])
        .arg(&file);
    let output = command.output().expect("viaduct runs");
    assert_eq!(output.status.code(), Some(1), "refused");
    assert!(!directory.join("other.sock").exists() && !directory.join("other.lock").exists());
    assert!(!bed.pins().join("other").exists(), "no pins stay behind");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn xdp_program_count(namespace: &Namespace) -> usize {
    namespace.run("ip -d link show").matches("prog/xdp").count()
}

#[test]
fn rejected_config_names_the_cause_and_changes_nothing() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let _web = bed.pod(&a, "web", 2);
    let stderr = run_rejected(&bed, &a.namespace, "eth0", "");
    assert!(
        stderr.contains("refused.toml:15") && stderr.contains("the underlay's interface"),
        "{stderr}"
    );
    let stderr = run_rejected(&bed, &a.namespace, "veth-web", "[workers]\ncpus = [1000]");
    assert!(stderr.contains("CPU 1000"), "{stderr}");
    assert_eq!(xdp_program_count(&a.namespace), 0);
}

#[test]
fn gossip_without_a_valid_key_is_rejected() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let _web = bed.pod(&a, "web", 2);
    let table = bed.gossip(1, CLUSTER);
    let named = table.lines().find(|line| line.starts_with("key_file"));
    let key = named
        .and_then(|line| line.split('"').nth(1))
        .expect("its file")
        .to_owned();
    let key = std::path::Path::new(&key);
    for text in ["abc", ""] {
        write_key(key, text);
        let stderr = run_rejected(&bed, &a.namespace, "veth-web", &table);
        assert!(stderr.contains("64 hexadecimal digits"), "{stderr}");
    }
    std::fs::remove_file(key).expect("removed");
    let stderr = run_rejected(&bed, &a.namespace, "veth-web", &table);
    assert!(
        stderr.contains("cannot read the cluster's key from"),
        "{stderr}"
    );
}
