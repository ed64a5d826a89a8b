//! Tests changes to gossip peers and allowed prefixes while the agent runs.

use std::fs;
use std::time::Duration;

use crate::common::{Testbed, wait_for};

/// Checks that a node can start while its gossip peer's host name does not resolve, and joins the
/// cluster once the name resolves.
#[test]
fn peer_name_may_resolve_after_startup() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let first = bed.gossiping_agent(&nodes[0], &[], 1);
    let mut second = bed.gossiping_agent(&nodes[1], &[], 2);
    second.stop();
    let hosts = bed.directory.path().join("hosts");
    fs::write(&hosts, "127.0.0.1 localhost\n").expect("written");
    let file = second.file.clone();
    let text = fs::read_to_string(&file).expect("its configuration");
    let named = text.replace("192.0.2.2:7950", "first.example:7950");
    assert_ne!(named, text);
    fs::write(&file, named).expect("written");
    second.hosts = Some(hosts.clone());
    second.start();
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(second.resolved_prefixes(), [""; 0]);
    // Write in place, because the file itself is bind-mounted.
    fs::write(&hosts, "192.0.2.1 first.example\n").expect("written");
    second.await_routes(&[1]);
    first.await_routes(&[2]);
}

/// A reload applies new `peers` and `allowed_prefixes`. An invalid file changes nothing.
#[test]
fn peers_and_allowed_prefixes_are_reloaded() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let first = bed.gossiping_agent(&nodes[0], &[], 1);
    // The configured peer, node 7, does not exist.
    let second = bed.gossiping_agent(&nodes[1], &[], 7);
    let peers_line = |host: &str| format!("peers = [\"{host}:7950\"]");
    let wrong = [
        (
            peers_line("192.0.2.1").replace(":7950", ":0"),
            "is not a peer address",
        ),
        (
            peers_line("192.0.2.1") + "\nprobe_interval_ms = 400",
            "[gossip] has changed",
        ),
        (
            peers_line("192.0.2.1") + "\nallowed_prefixes = [\"10.244.1.1/24\"]",
            "host bits set",
        ),
    ];
    for (number, (text, why)) in (1..).zip(wrong) {
        let mut valid = String::new();
        second.reload(|before| {
            assert!(before.contains(&peers_line("192.0.2.7")), "{before}");
            valid.clone_from(&before);
            before.replace(&peers_line("192.0.2.7"), &text)
        });
        let log = second.log();
        let refusals = log.matches("cannot reload the configuration");
        assert_eq!(refusals.count(), number, "{log}");
        assert!(log.contains(why), "{why}: {log}");
        fs::write(&second.file, valid).expect("written");
    }
    // The agent contacts its peers every second, so it would have joined by now if it had accepted
    // one of these files.
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(second.resolved_prefixes(), [""; 0]);
    second.reload(|before| before.replace(&peers_line("192.0.2.7"), &peers_line("192.0.2.1")));
    second.await_routes(&[1]);
    first.await_routes(&[2]);

    let allowed = "\nallowed_prefixes = [\"10.244.0.0/16\"]";
    second.reload(|before| {
        before.replace(
            &peers_line("192.0.2.1"),
            &(peers_line("192.0.2.1") + allowed),
        )
    });
    wait_for("the disallowed prefix to be withdrawn", || {
        second.resolved_prefixes() == ["10.244.1.0/24"]
    });
    let log = second.log();
    assert!(log.contains("it lies outside allowed_prefixes"), "{log}");
    second.reload(|before| before.replace(allowed, ""));
    second.await_routes(&[1]);
    wait_for("a responsive peer", || {
        second.peer_state(&first.name) == "answers"
    });
}

/// Checks that a reload changes nothing if the new configuration would make the node's gossip
/// record too large for its peers to accept.
#[test]
fn config_too_large_to_advertise_changes_nothing() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let pod = bed.pod(&nodes[0], "web", 2);
    let first = bed.gossiping_agent(&nodes[0], &[&pod], 1);
    let second = bed.gossiping_agent(&nodes[1], &[], 1);
    second.await_routes(&[1]);
    let delegations = (0..4000).map(|n| {
        let node = "n".repeat(60);
        format!("[[delegations]]\nprefix = \"fd00:10:244:1::1:{n:x}/128\"\nnode = \"{node}\"\n")
    });
    let delegations = delegations.collect::<String>();
    first.reload(|text| {
        let pods = text.find("[[pods]]").expect("a pod");
        let rest = text.find("[gossip]").expect("gossip");
        text[..pods].to_owned() + &text[rest..] + &delegations
    });
    let log = first.log();
    assert!(log.contains("announce fewer prefixes"), "{log}");
    let interfaces = first.interfaces().interfaces;
    assert!(
        interfaces.iter().any(|it| it.name == pod.interface),
        "{interfaces:?}"
    );
    second.await_routes(&[1]);
}
