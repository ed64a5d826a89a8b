//! An agent starts on the state files of a release, with no peer and no API server to ask.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;

use ring::digest::{SHA256, digest};
use serde::Serialize;
use serde_json::{Value, json};
use viaduct_gossip::{unix_seconds, update_claim_timestamps};
use viaduct_kubernetes::{
    ApiServerConfig, DesiredStatus, ObjectSource, OptionalApi, WatchOptions, watch,
};

use super::agent::{CompatAgent, open};
use super::fixtures::Release;
use super::json::{array, assert_kept, parse, string};
use crate::common::wait_for;

pub(super) fn node(release: &Release, name: &'static str) {
    let mut agent = CompatAgent::prepare(release, name);
    let text = |extension: &str| release.text(&format!("{name}/{name}.{extension}"));
    agent.install("commands", text("commands"));
    let ahead = install_gossip_state(release, &agent);
    let commands = checkpoint(&text("commands"));
    let reports = release.json(&format!("{name}/reports.json"));
    create_interfaces(
        &mut agent,
        &commands,
        array(&reports["interfaces"]["interfaces"]),
    );
    let originals = install_sysctls(release, &agent);

    agent.start();
    assert_gossip_node_reports(release, &agent, ahead);
    wait_for("every interface to be attached", || {
        let reply = agent.query("interfaces");
        let ports = array(&reply["interfaces"]);
        ports.iter().all(|port| port["state"] != "down")
    });
    assert_checkpoint_rewritten(&agent, &commands);
    let certificate = fs::read_to_string(agent.file("cert")).expect("a certificate");
    assert_eq!(certificate, text("cert"), "the certificate was reissued");
    assert_cleanup_restores(&mut agent, &originals);

    // The agent falls back to the previous `.commands` when the last one is damaged.
    if release.has(&format!("{name}/{name}.commands.before")) {
        agent.install("commands", b"damaged");
        agent.install("commands.before", text("commands.before"));
        let before = checkpoint(&text("commands.before"));
        // The agent keeps only the containers whose interface exists.
        for command in array(&before["commands"]) {
            let interface = command["container"]["attached"]["host_interface"].as_str();
            if let Some(name) = interface.filter(|it| agent.host.interface(&[], it).is_empty()) {
                agent.host.run(&format!("ip link add {name} type veth"));
            }
        }
        agent.start();
        assert_checkpoint_rewritten(&agent, &before);
    }
}

/// Installs `.claims`, `.records` and `.incarnation`. Returns the stored incarnation.
pub(super) fn install_gossip_state(release: &Release, agent: &CompatAgent) -> u64 {
    let fixture = |extension: &str| format!("{0}/{0}.{extension}", agent.name);
    agent.install("claims", release.text(&fixture("claims")));
    agent.install("records", written_now(release.binary(&fixture("records"))));
    // The agent takes the later of the clock and the file, so the file has to be ahead to count.
    let (text, ahead) = (release.text(&fixture("incarnation")), unix_seconds() + 3600);
    agent.install("incarnation", text.replace(text.trim(), &ahead.to_string()));
    ahead
}

/// Checks the recorded reports, the claims, and that the node has advanced its `incarnation`.
pub(super) fn assert_gossip_node_reports(release: &Release, agent: &CompatAgent, incarnation: u64) {
    let name = agent.name;
    let reports = release.json(&format!("{name}/reports.json"));
    for (words, recorded) in reports.as_object().expect("reports") {
        agent.assert_reports(words, recorded);
    }
    let peers = agent.query("peers");
    let own = array(&peers["peers"]).iter().find(|it| it["node"] == name);
    assert_eq!(
        own.expect("the node itself")["incarnation"],
        incarnation + 1
    );
    assert_claims_kept(agent, &release.text(&format!("{name}/{name}.claims")));
}

pub(super) fn assert_cleanup_restores(agent: &mut CompatAgent, sysctls: &[(String, String)]) {
    agent.remove();
    for (path, original) in sysctls {
        let value = agent.host.run(&format!("cat {path}"));
        assert_eq!(value.trim(), original, "{path} after cleanup");
    }
}

/// Sets the timestamp in the header of a `.records` file to the current time, because the file
/// expires after 24 hours.
fn written_now(mut file: Vec<u8>) -> Vec<u8> {
    // 16 bytes of magic, the SHA-256 of the rest, the time, the records.
    assert_eq!(&file[16..48], digest(&SHA256, &file[48..]).as_ref());
    file[48..56].copy_from_slice(&unix_seconds().to_be_bytes());
    let sum = digest(&SHA256, &file[48..]);
    file[16..48].copy_from_slice(sum.as_ref());
    file
}

/// Parses the agent's `.commands` checkpoint file, which holds a line of JSON followed by a
/// checksum of that line.
fn checkpoint(text: &str) -> Value {
    parse(text.lines().next().expect("a line"))
}

/// Recreates the pod interfaces. The agent recognises them by name and MAC.
fn create_interfaces(agent: &mut CompatAgent, commands: &Value, reported: &[Value]) {
    let ports = array(&commands["commands"]).iter();
    for (n, port) in ports.filter(|it| it["device"].is_object()).enumerate() {
        let pod = agent.bed.namespace(&format!("pod{n}"));
        let name = string(&port["entry"]["port"]["interface"]);
        let mac = string(&port["device"]["mac"]);
        let mtu = port["container"]["attached"]["mtu"].as_u64();
        let mtu = mtu.unwrap_or(1450);
        agent.host.run(&format!(
            "ip link add {name} address {mac} mtu {mtu} up type veth peer name eth0 mtu {mtu} netns {}",
            pod.name
        ));
        let row = reported.iter().find(|it| it["interface"] == name);
        let pod_mac = string(&row.expect("a reported port")["mac"]);
        pod.run(&format!("ip link set eth0 address {pod_mac} up"));
    }
}

/// Installs `.settings`, and sets the sysctls to the values that the release had set. The original
/// values then exist only in that file. Returns each sysctl's path and original value.
pub(super) fn install_sysctls(release: &Release, agent: &CompatAgent) -> Vec<(String, String)> {
    let mut settings = release.json(&format!("{0}/{0}.settings", agent.name));
    let cookie = viaduct_router::netns_cookie_of(open(&agent.host));
    settings["place"]["namespace"] = cookie.expect("a namespace cookie").into();
    agent.install("settings", settings.to_string());
    let mut originals = Vec::new();
    for (name, change) in settings["changed"].as_object().expect("sysctls") {
        // The agent's own devices do not exist yet, and older kernels lack some sysctls.
        let path = format!("/proc/sys/net/{name}");
        let exists = agent.host.command("test").args(["-e", &path]).status();
        if exists.expect("test runs").success() {
            let set = string(&change["set"]);
            agent.host.run(&format!("sysctl -qw net/{name}={set}"));
            originals.push((path, string(&change["was"]).to_owned()));
        }
    }
    assert!(!originals.is_empty());
    originals
}

/// Makes the agent rewrite its `.commands` file, and compares the file with `recorded`. This covers
/// the stored fields that no CLI report shows.
fn assert_checkpoint_rewritten(agent: &CompatAgent, recorded: &Value) {
    agent.query("route add 10.244.200.0/24 --network default --vtep 192.0.2.200 --peer node-z");
    let mut written = checkpoint(&fs::read_to_string(agent.file("commands")).expect("a file"));
    let added = written["commands"].as_array_mut().and_then(Vec::pop);
    assert_eq!(added.expect("a route")["entry"]["route"]["node"], "node-z");
    assert_kept(".commands", recorded, &written);
}

/// Checks that each prefix claim keeps its recorded timestamp. The timestamp decides which node
/// wins when two claim the same prefix.
fn assert_claims_kept(agent: &CompatAgent, recorded: &str) {
    let claim = |line: &str| {
        let mut words = line.split(' ');
        let key = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
        Some((key, words.next()?.parse().ok()?))
    };
    let recorded: Option<BTreeMap<_, u64>> = recorded.lines().map(claim).collect();
    let recorded = recorded.expect("lines of VNI, prefix and time");
    let prefixes: Vec<_> = recorded.keys().copied().collect();
    let loaded = update_claim_timestamps(&agent.directory(), agent.name, &prefixes);
    assert_eq!(loaded.expect("claims"), recorded);
}

/// Loads the `.cluster` cache file as the agent does. Compares each loaded object with the last
/// line that the file has for that object.
pub(super) fn cluster_cache(release: &Release, name: &str) {
    let file = format!("{name}/{name}.cluster");
    let directory = tempfile::tempdir().expect("a directory");
    let saved = directory.path().join("node.cluster");
    fs::copy(release.path(&file), &saved).expect("a copy");
    // Without its kubeconfig the watcher connects nowhere.
    let servers = ApiServerConfig {
        urls: Vec::new(),
        kubeconfig: Some(directory.path().join("missing")),
    };
    let options = WatchOptions {
        node: name.to_owned(),
        source: ObjectSource::Servers {
            servers,
            cache_file: Some(saved),
        },
        services: true,
        policies: true,
        web: None,
        counters: Arc::default(),
        peer_votes: tokio::sync::watch::Sender::default(),
        all_pods: false,
        apis: OptionalApi::ALL.into(),
    };
    let (_own, own) = tokio::sync::watch::channel(DesiredStatus::default());
    let state = watch(options, own).expect("a watcher").borrow().clone();
    let cluster = &state.cluster;
    let loaded = json!({
        "At": state.stale_since,
        "Node": by_name(&cluster.nodes),
        "Pod": by_name(&cluster.pods),
        "Namespace": by_name(&cluster.namespaces),
        "Service": by_name(&cluster.services),
        "EndpointSlice": by_name(&cluster.slices),
        "NetworkPolicy": by_name(&cluster.policies),
        "ClusterNetworkPolicy": by_name(&cluster.cluster_policies),
        "CiliumPolicy": by_name(&cluster.cilium.namespaced),
        "CiliumClusterwide": by_name(&cluster.cilium.clusterwide),
        "CiliumCidrGroup": by_name(&cluster.cilium.cidr_groups),
        "CiliumWatched": cluster.cilium.is_watched,
        "EgressPolicy": by_name(&cluster.egress.policies),
        "EgressWatched": cluster.egress.is_watched,
    });

    // A deleted object is null in the file, and must be absent from `loaded`.
    let mut recorded = json!({});
    for line in release.text(&file).lines().skip(1).map(parse) {
        for (kind, entry) in line.as_object().expect("a line") {
            match entry.as_array() {
                // The watcher does not expose these. The unit tests of the cache read them.
                Some(_) if kind == "ResourceVersion" => {}
                Some(pair) => recorded[kind][pair[0].to_string()] = pair[1].clone(),
                None => recorded[kind] = entry.clone(),
            }
        }
    }
    assert_kept(".cluster", &recorded, &loaded);
}

fn by_name<'a, K: Serialize + 'a, V: Serialize + 'a>(
    objects: impl IntoIterator<Item = (&'a K, &'a Arc<V>)>,
) -> Value {
    let entry = |(name, object)| (json!(name).to_string(), json!(object));
    objects.into_iter().map(entry).collect()
}
