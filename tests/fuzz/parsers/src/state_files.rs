//! The agent's checkpoint, its saved sysctls and its load-balancer leases.

use std::fs;

use viaduct_cni::hash::fnv1a;
use viaduct_config::RuntimeConfig;
use viaduct_reconciler::{NetnsId, record_netns};

use crate::included::checkpoint::{Checkpoint, CheckpointData};
use crate::included::lease_file;
use crate::{NODE, Scratch, config};

/// Returns the boot and the network namespace in which the corpus was written.
fn netns() -> NetnsId {
    NetnsId {
        boot: "00000000-0000-4000-8000-000000000001".to_owned(),
        namespace: 90,
    }
}

/// Reads `NODE.commands`. An input without a newline gets a correct checksum. Asserts that a
/// rejected file is moved aside, and that an accepted one survives a rewrite and the file's loss.
pub(crate) fn check_commands(data: &[u8]) -> bool {
    let scratch = Scratch::new();
    let runtime = RuntimeConfig {
        directory: scratch.path(""),
        bpffs: scratch.path("bpffs"),
    };
    fs::create_dir_all(runtime.pin_directory(NODE)).expect("a directory");
    let checkpoint = Checkpoint::new(&runtime, NODE);
    let mut text = data.to_vec();
    if !data.contains(&b'\n') {
        text.extend(format!("\n{:016x}\n", fnv1a(data)).into_bytes());
    }
    fs::write(&checkpoint.path, text).expect("written");
    let (restored, notice) = checkpoint.read(&netns());
    if notice.is_some() {
        assert_eq!(restored, CheckpointData::default());
        assert!(!checkpoint.path.exists(), "the damaged file is in place");
        return false;
    }
    config::check_entries(restored.commands.iter().map(|it| &it.entry));
    let written = checkpoint.write(restored.clone(), &netns());
    written.expect("written");
    assert_eq!(checkpoint.read(&netns()), (restored.clone(), None));
    // An empty checkpoint has no file.
    if fs::remove_file(&checkpoint.path).is_ok() {
        assert_eq!(checkpoint.read(&netns()).0, restored);
    }
    true
}

/// Reads and rewrites `NODE.settings`, which changes no sysctl. Asserts that the new file names
/// this network namespace, and that a second rewrite leaves it unchanged.
pub(crate) fn check_settings(data: &[u8]) -> bool {
    let scratch = Scratch::new();
    let file = scratch.write("node.settings", data);
    let rewrite = || -> serde_json::Value {
        record_netns(&file, netns()).expect("written");
        serde_json::from_slice(&fs::read(&file).expect("readable")).expect("JSON")
    };
    let saved = rewrite();
    assert_eq!(saved["place"], serde_json::json!(netns()));
    assert_eq!(rewrite(), saved);
    let changed = saved["changed"].as_object().expect("a map");
    !changed.is_empty()
}

/// Reads `NODE.leases`. Asserts that the leases survive a rewrite.
pub(crate) fn check_leases(data: &[u8]) -> bool {
    let scratch = Scratch::new();
    let file = scratch.write("node.leases", data);
    let Ok(ledger) = lease_file::read(&file) else {
        return false;
    };
    scratch.write("node.leases", &lease_file::encode(&ledger));
    assert_eq!(lease_file::read(&file).expect("valid"), ledger);
    true
}
