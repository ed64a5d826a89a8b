//! Tests which gossip nodes are trusted, and which prefixes they may advertise.

use std::fs;
use std::path::Path;

use crate::common::{AgentSetup, CertSubject, Node, TestAgent, TestCa, Testbed, wait_for};

/// Asserts that `viaduct check` rejects a configuration file with a message that contains `why`.
fn assert_check_fails(node: &Node, file: &Path, why: &str) {
    let output = node
        .namespace
        .command(env!("CARGO_BIN_EXE_viaduct"))
        .args(["check", "--config"])
        .arg(file)
        .output()
        .expect("it runs");
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text).into_owned();
    assert!(
        !output.status.success() && text.contains(why),
        "{why}: {text}"
    );
}

/// Waits until the agent has rejected gossip records for `reason` and for no other reason. Asserts
/// that `viaduct peers` explains the reason with the text `meaning`.
fn await_rejected_records(agent: &TestAgent, reason: &str, meaning: &str) {
    let counts = || agent.peers().rejected_records;
    wait_for(reason, || {
        counts().get(reason).is_some_and(|count| *count > 0)
    });
    assert_eq!(counts().len(), 1, "{:?}", counts());
    let (succeeded, text) = agent.command("peers");
    let line = |line: &str| line.contains(reason) && line.contains(meaning);
    assert!(succeeded && text.lines().any(line), "{text}");
}

#[test]
fn ca_signed_nodes_are_trusted_for_their_certified_prefixes() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    let authority = TestCa::new(&bed, "authority.key");
    let ids = [0, 1].map(|n: usize| bed.identity(&nodes[n]));
    let sign = |node: &CertSubject, options: &[&str]| {
        fs::write(bed.certificate(&node.name), authority.sign(node, options)).expect("written");
    };
    sign(&ids[0], &[]);
    sign(&ids[1], &["--prefix", "10.244.2.0/24"]);
    let table = authority.gossip_table(&bed, 1);
    let setup = AgentSetup {
        more: &table,
        ..AgentSetup::default()
    };
    let first = bed.agent_with(&nodes[0], &[], &[], &setup);
    let mut second = bed.agent_with(&nodes[1], &[], &[], &setup);
    // The third node has the cluster key but no certificate, and trusts every node.
    let third = bed.gossiping_agent(&nodes[2], &[], 1);
    wait_for("the certified prefix", || {
        first.resolved_prefixes() == ["10.244.2.0/24"]
    });
    second.await_routes(&[1]);
    third.await_routes(&[1, 2]);
    await_rejected_records(&first, "no-certificate", "It has no certificate");
    assert_eq!(first.resolved_prefixes(), ["10.244.2.0/24"]);
    wait_for("the rejection", || {
        let (_, output) = first.command("routes fd00:10:244:2::7");
        output.contains("outside the prefixes allowed for")
    });
    // A damaged certificate is rejected on reload too.
    let own = bed.certificate(&ids[1].name);
    fs::write(&own, "zz").expect("written");
    second.signal("-HUP");
    wait_for("the error in the log", || {
        second
            .log()
            .contains("cannot reload the node's certificate")
    });
    assert_eq!(first.resolved_prefixes(), ["10.244.2.0/24"]);
    // A newer certificate for both IP families takes effect without a restart.
    let both = [
        "--prefix",
        "10.244.2.0/24",
        "--prefix",
        "fd00:10:244:2::/64",
    ];
    sign(&ids[1], &both);
    second.signal("-HUP");
    wait_for("the new certificate's prefixes", || {
        let mut prefixes = first.resolved_prefixes();
        prefixes.sort();
        prefixes == ["10.244.2.0/24", "fd00:10:244:2::/64"]
    });
    assert_eq!(first.peer_state(&third.name), "", "the peer is unknown");
    assert!(first.log().contains("no certificate from the cluster's CA"));

    // `viaduct check`, like startup, rejects a foreign, damaged or missing certificate.
    second.stop();
    let file = bed.directory.path().join(format!("{}.toml", second.name));
    let check = |node: &Node, why: &str| assert_check_fails(node, &file, why);
    let valid = fs::read(&own).expect("there");
    fs::copy(bed.certificate(&ids[0].name), &own).expect("copied");
    check(&nodes[1], "was issued for a different node or key");
    fs::write(&own, "zz").expect("written");
    check(&nodes[1], "it is not a valid certificate");
    fs::remove_file(&own).expect("removed");
    check(&nodes[1], "cannot read");
    let other = TestCa::new(&bed, "other.key");
    fs::write(&own, other.sign(&ids[1], &[])).expect("written");
    check(&nodes[1], "was not signed by the configured CA");
    fs::write(&own, valid).expect("written");
    second.start();
    second.await_routes(&[1]);
}

#[test]
fn only_configured_nodes_are_trusted() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    let ids = [0, 1].map(|n: usize| bed.identity(&nodes[n]));
    let mut trust = "trust = \"configured\"".to_owned();
    trust +=
        "\nallowed_prefixes = [\"10.244.0.0/23\", \"fd00:10:244:1::/64\", \"fd00:10:244:2::/64\"]";
    let mut table = bed.gossip_with_trust(1, &trust);
    let node = |CertSubject { name, key }: CertSubject| {
        format!("[[gossip.nodes]]\nname = \"{name}\"\nkey = \"{key}\"\n")
    };
    table.extend(ids.map(node));
    let setup = AgentSetup {
        more: &table,
        ..AgentSetup::default()
    };
    let first = bed.agent_with(&nodes[0], &[], &[], &setup);
    let second = bed.agent_with(&nodes[1], &[], &[], &setup);
    let third = bed.gossiping_agent(&nodes[2], &[], 1);
    second.await_routes(&[1]);
    third.await_routes(&[1, 2]);
    wait_for("the allowed prefix", || {
        first.resolved_prefixes() == ["fd00:10:244:2::/64"]
    });
    await_rejected_records(&first, "unknown-node", "is not listed in [[gossip.nodes]]");
    let log = first.log();
    assert!(
        log.contains("its node is not listed in [[gossip.nodes]]"),
        "{log}"
    );
    assert_eq!(first.peer_state(&third.name), "");
    wait_for("the rejection", || {
        let (_, output) = first.command("routes 10.244.2.7");
        output.contains("outside allowed_prefixes")
    });
}
