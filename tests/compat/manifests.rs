//! A node with manifest files, load-balancer leases and encryption restarts on a release's state.

use std::fs;
use std::os::unix::fs::symlink;

use super::agent::CompatAgent;
use super::fixtures::Release;
use super::gossip::{assert_records_reproduced, round_trip};
use super::json::{array, assert_kept, string};
use super::restart::{
    assert_cleanup_restores, assert_gossip_node_reports, install_gossip_state, install_sysctls,
};
use crate::common::{bpftool, wait_for};

/// Creates node-g with a manifest file that is damaged, so that its cached version is used.
fn prepare(release: &Release) -> CompatAgent {
    let agent = CompatAgent::prepare(release, "node-g");
    let directory = agent.bed.directory.path().join("manifests");
    fs::create_dir(&directory).expect("a directory");
    fs::write(directory.join("shop.yaml"), "kind: [").expect("written");
    agent
}

pub(super) fn node(release: &Release) {
    let mut agent = prepare(release);
    for extension in ["leases", "wireguard"] {
        agent.install(
            extension,
            release.text(&format!("node-g/node-g.{extension}")),
        );
    }
    // The route that a command added comes from the copy in bpffs, which has the file's content.
    let copy = release.json("node-g/bpffs-commands.json");
    assert_eq!(copy["0"], release.text("node-g/node-g.commands"));
    let directory = agent.bed.pins().join("_node-g");
    fs::create_dir_all(agent.bed.pins().join("node-g")).expect("a pin directory");
    fs::create_dir(&directory).expect("a directory in bpffs");
    symlink(string(&copy["0"]), directory.join("0")).expect("a link");
    let incarnation = install_gossip_state(release, &agent);
    let originals = install_sysctls(release, &agent);

    agent.start();
    assert_gossip_node_reports(release, &agent, incarnation);
    let own_key = release.text("node-g/public-key.txt");
    assert_eq!(
        agent.query("status")["encryption"]["public_key"],
        own_key.trim()
    );
    let peer_key = |peers: &serde_json::Value| {
        let peer = array(&peers["peers"])
            .iter()
            .find(|it| it["node"] == "node-h");
        peer.expect("the peer")["encryption"]["public_key"].clone()
    };
    let recorded = peer_key(&release.json("node-g/reports.json")["peers"]);
    wait_for("the peer's key", || {
        peer_key(&agent.query("peers")) == recorded
    });
    assert_cleanup_restores(&mut agent, &originals);

    if release.has("node-g/datagrams.txt") {
        let (.., records) = round_trip(release, "node-g", "node-g/datagrams.txt");
        assert_eq!(assert_records_reproduced(release, &records).len(), 2);
    }
}

/// The agent reuses a pinned map by its name, so a name must keep its layout.
pub(super) fn pinned_maps(release: &Release) {
    let mut agent = prepare(release);
    let pins = agent.bed.pins().join("node-g");
    let recorded = release.json("pinned-maps.json");
    let check = |is_dsr: bool| {
        let maps = recorded.as_object().expect("maps").iter();
        // `services::service_sockets` tests the removal of these maps.
        let removed = ["answers", "chosen", "clients"].map(|it| format!("sockets-map-{it}-1"));
        let maps = maps.filter(|(name, _)| !removed.contains(name));
        for (name, layout) in maps.filter(|(name, _)| name.starts_with("dsr-") == is_dsr) {
            let pin = pins.join(name);
            wait_for(name, || pin.exists());
            let map = bpftool(&["map", "show", "pinned", &pin.display().to_string()]);
            assert_kept(name, layout, &map.expect("a map"));
        }
    };
    agent.start();
    check(false);
    agent.remove();
    // DSR and fast NodePorts exclude each other.
    let file = agent.directory().join("viaduct.toml");
    let text = fs::read_to_string(&file).expect("the configuration");
    let text = text.replace("fast_node_ports = true", "forwarding = 'dsr'");
    fs::write(file, text).expect("written");
    agent.start();
    check(true);
}
