//! The configurations and stored state of release a9f2b56 keep working.
//! compat/README.md describes the fixtures.

use std::fs;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use viaduct_config::{Config, HostDefaults};
use viaduct_gossip::{
    Certificate, Gossip, GossipOptions, RecordContent, SwimTimings, TrustPolicy, unix_seconds,
    update_claim_timestamps,
};

use crate::common::{AgentSetup, Node, Pod, TestAgent, Testbed, wait_for, write_key};

fn fixture(name: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    root.join("tests/compat/a9f2b56").join(name)
}

fn text(name: &str) -> String {
    let text = fs::read_to_string(fixture(name)).expect(name);
    if name.starts_with("config/") {
        super::config::convert(&text)
    } else {
        text
    }
}

fn binary(name: &str) -> Vec<u8> {
    let digits = text(&format!("{name}.hex")).replace('\n', "");
    HEXLOWER.decode(digits.as_bytes()).expect("hexadecimal")
}

/// Creates a state directory that holds the cluster key, the gossip records of node demo-a and the
/// identity of node demo-b. Returns the directory's path.
fn install_state(directory: &Path) -> PathBuf {
    write_key(&directory.join("gossip.key"), &"1f".repeat(32));
    let state = directory.join("state");
    fs::create_dir(&state).expect("a directory");
    // The file expires after 24 hours, so its time and checksum are replaced.
    let mut records = binary("demo-a.records");
    records[48..56].copy_from_slice(&unix_seconds().to_be_bytes());
    let checksum = digest(&SHA256, &records[48..]);
    records[16..48].copy_from_slice(checksum.as_ref());
    for (name, content) in [
        ("demo-a.records", records),
        (
            "demo-b.incarnation",
            text("demo-b.incarnation").into_bytes(),
        ),
        ("demo-b.key", binary("demo-b.key")),
        ("demo-b.claims", text("demo-b.claims").into_bytes()),
    ] {
        fs::write(state.join(name), content).expect(name);
    }
    state
}

/// Returns the `[gossip]` table of an example configuration, with its file paths changed to point
/// into the testbed, and its peers to today's default port.
fn gossip_table(bed: &Testbed, example: &str) -> String {
    let example = text(&format!("config/{example}.toml"));
    let (_, rest) = example.split_once("\n[gossip]\n").expect("[gossip]");
    let (keys, _) = rest.split_once("\n[").expect("another table");
    let directory = bed.directory.path().to_str().expect("a path");
    let keys = keys.replace(":7946", ":7950");
    format!("[gossip]\n{keys}\n").replace("/run/viaduct-demo", directory)
}

fn start(bed: &Testbed, node: &Node, pods: &[&Pod], name: &str, gossip: &str) -> TestAgent {
    let setup = AgentSetup {
        full_name: Some(name),
        more: gossip,
        ..AgentSetup::default()
    };
    bed.agent_with(node, pods, &[], &setup)
}

fn row(reply: &Value, list: &str, key: &str, name: &str) -> Value {
    let mut rows = reply[list].as_array().expect(list).iter();
    rows.find(|it| it[key] == name).expect(name).clone()
}

#[test]
fn example_configurations_keep_their_meaning() {
    let defaults = HostDefaults {
        node: None,
        interface: None,
    };
    let load = |path: &Path| Config::load(path, &defaults).unwrap_or_else(|it| panic!("{it}"));
    for letter in ['a', 'b', 'c'] {
        let file = tempfile::NamedTempFile::new().expect("a file");
        fs::write(&file, text(&format!("config/node-{letter}.toml"))).expect("written");
        let config = load(file.path());
        assert_eq!(config.node.name, format!("demo-{letter}"));
        let gossip = config.gossip.expect("[gossip]");
        assert_eq!(gossip.port, 7950);
        assert_eq!(gossip.peers[0].1, 7946);
    }

    // single-node.toml has every key as a comment. A route takes `node` or `vtep_mac`.
    let example = text("config/single-node.toml");
    let lines = example.lines().map(|line| match line.strip_prefix('#') {
        Some(key) if !key.starts_with(' ') && !key.starts_with("vtep_mac = \"02") => key,
        _ => line,
    });
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, lines.collect::<Vec<_>>().join("\n")).expect("written");
    let gossip = load(file.path()).gossip.expect("[gossip]");
    assert_eq!(gossip.port, 7946);
}

#[test]
fn stored_records_load_completely_and_are_verified() {
    let directory = tempfile::tempdir().expect("a directory");
    let state = install_state(directory.path());
    let nodes = |authority| {
        let gossip = Gossip::start(GossipOptions {
            node: "demo-a".to_owned(),
            port: 7950,
            cluster: "demo".to_owned(),
            key_file: directory.path().join("gossip.key"),
            state: state.clone(),
            peers: Vec::new(),
            detection: SwimTimings::default(),
            trust: TrustPolicy::Ca(authority),
            certificate: None,
            announcement: None,
            pods: None,
        });
        let nodes = gossip.expect("it starts").handle().nodes();
        nodes.borrow().clone()
    };
    let loaded = nodes(binary("authority.pub").try_into().expect("a key"));
    assert_eq!(loaded["demo-c"].record.content, RecordContent::Gone);
    let record = &loaded["demo-b"].record;
    let certificate = Certificate::from_text(&text("demo-b.cert")).expect("a certificate");
    assert_eq!(record.certificate, Some(certificate));
    let network = &record.networks()[0];
    assert_eq!((network.vni, network.port), (1, 8472));
    assert_eq!([network.mac, network.mac6], [[2, 0, 0, 0, 1, 2]; 2]);
    assert_eq!(network.prefixes.len(), 97);
    assert!(nodes([9; 32]).is_empty(), "records of another CA");

    let claim = (1, network.prefixes[0].prefix);
    let ages = update_claim_timestamps(&state, "demo-b", &[claim]).expect("claims");
    assert_eq!(ages[&claim], network.prefixes[0].since);
}

#[test]
fn routes_to_an_old_node_stay_until_it_is_upgraded() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 4].map(|n| bed.node(n, 1));
    let records = install_state(bed.directory.path()).join("demo-a.records");
    let (host, forwarding) = (&nodes[0].namespace, "net.ipv4.conf.eth0.forwarding");
    host.run(&format!("sysctl -qw {forwarding}=1"));
    let sysctls = bed.directory.path().join("demo-a.settings");
    fs::write(sysctls, text("demo-a.settings")).expect("written");
    let mut a = start(
        &bed,
        &nodes[0],
        &[],
        "demo-a",
        &gossip_table(&bed, "node-a"),
    );
    wait_for("the records to be rewritten", || {
        fs::read(&records).is_ok_and(|it| !it.starts_with(b"viaduct records1"))
    });
    a.stop();
    a.start();
    wait_for("the stored routes", || a.resolved_prefixes().len() == 97);
    let b = start(
        &bed,
        &nodes[1],
        &[],
        "demo-b",
        &gossip_table(&bed, "node-b"),
    );
    a.await_routes(&[2]);
    b.await_routes(&[1]);
    for agent in [&a, &b] {
        assert_eq!(agent.query("peers")["rejected_records"], json!({}));
    }

    a.stop();
    a.cleanup();
    assert_eq!(host.run(&format!("sysctl -n {forwarding}")).trim(), "0");
}

/// Returns an interface's RX and TX packet counts, each summed over all datapaths.
fn total(agent: &TestAgent, interface: &str) -> [u64; 2] {
    let interface = row(&agent.query("ports"), "interfaces", "name", interface);
    ["rx_packets", "tx_packets"].map(|it| interface["total"][it].as_u64().expect(it))
}

#[test]
fn old_configuration_forms_cluster_and_totals_count_every_packet() {
    let mut bed = Testbed::new();
    let nodes = [bed.node(1, 1), bed.node(2, 1)];
    let [web, far] = [bed.pod(&nodes[0], "web", 2), bed.pod(&nodes[1], "far", 2)];
    write_key(&bed.directory.path().join("gossip.key"), &"1f".repeat(32));
    let table = gossip_table(&bed, "node-a");
    let a = start(&bed, &nodes[0], &[&web], "demo-a", &table);
    let seed = table.replace("peers = ", "# peers = ");
    let b = start(&bed, &nodes[1], &[&far], "demo-b", &seed);
    a.await_routes(&[2]);
    b.await_routes(&[1]);

    wait_for("the pods to talk", || {
        web.namespace.ping(&far.v4(), 1, 56) == 1
    });
    // The fast path forwards the pod's pings, and the kernel those of the host.
    for (from, to, interfaces) in [
        (&web.namespace, far.v4(), &["veth-web", "underlay"][..]),
        (&nodes[0].namespace, web.v4(), &["veth-web"][..]),
        (&nodes[0].namespace, far.v4(), &["underlay"][..]),
    ] {
        from.await_ping(&to);
        let before: Vec<_> = interfaces.iter().map(|it| total(&a, it)).collect();
        assert_eq!(from.ping(&to, 40, 56), 40);
        for (interface, before) in interfaces.iter().zip(before) {
            let after = total(&a, interface);
            let grown = [after[0] - before[0], after[1] - before[1]];
            let once = grown.iter().all(|it| (40..80).contains(it));
            assert!(once, "{interface}, pings to {to}: {grown:?}");
        }
    }
}
