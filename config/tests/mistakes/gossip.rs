//! Tests of the `[gossip]` and `[[delegations]]` tables.

use super::errors;

/// Returns the errors for a file that contains only this `[gossip]` table.
fn gossip_errors(table: &str) -> String {
    errors(&format!("[gossip]\n{table}")).to_string()
}

#[test]
fn missing_and_invalid_keys_are_reported() {
    let all = gossip_errors(
        "peers = ['10.0.0.2', '10.0.0.2:x', '10.0.0.2:0', ':7950', 'a b:1', '[10.0.0.2]:1', '2001:db8::2', '[2001:db8::2]:7', 'node-c.example:7950', '']\nport = 0\nstate = 'here'",
    );
    for part in [
        "`cluster` is missing",
        "`key_file` is missing",
        "\"10.0.0.2:x\" is not a peer address",
        "\"10.0.0.2:0\" is not a peer address",
        "\":7950\" is not a peer address",
        "\"a b:1\" is not a peer address",
        "\"[10.0.0.2]:1\" is not a peer address",
        "\"\" is not a peer address",
        "`port` cannot be 0",
        "\"here\" is not an absolute path",
    ] {
        assert!(all.contains(part), "{part}: {all}");
    }
    for sound in ["\"10.0.0.2\"", "db8", "node-c"] {
        assert!(
            !all.contains(&format!("{sound} is not a peer address")),
            "{all}"
        );
    }
    assert!(
        gossip_errors("probe_timeout_ms = 600")
            .contains("more than half the probe interval of 1000 ms")
    );
    assert!(gossip_errors("probe_interval_ms = 49").contains("give 50 to 60000"));
    assert!(gossip_errors("suspicion_ms = 600001").contains("give 50 to 600000"));
    let sound =
        gossip_errors("probe_interval_ms = 200\nprobe_timeout_ms = 100\nsuspicion_ms = 400");
    assert!(!sound.contains("_ms"), "{sound}");
    let sound = gossip_errors("probe_interval_ms = 200");
    assert!(!sound.contains("_ms"), "{sound}");
    assert!(gossip_errors("cluster = 'Mine'").contains("Mine"));
    assert!(gossip_errors("colour = 1").contains("unknown key `colour`"));
}

#[test]
fn trust_mode_is_required_and_validated() {
    assert!(gossip_errors("port = 1").contains("`trust` is missing"));
    assert!(gossip_errors("trust = 'all'").contains("all"));
    let missing = gossip_errors("trust = 'ca'");
    assert!(missing.contains("`ca_public_key` is missing"), "{missing}");
    let needless = gossip_errors("trust = 'configured'\nca_public_key = '00'");
    assert!(
        needless.contains("is for trust = \"ca\" only"),
        "{needless}"
    );
    let key = gossip_errors("trust = 'ca'\nca_public_key = '00'");
    assert!(key.contains("\"00\" is not a public key"), "{key}");
    let both = gossip_errors("trust = 'ca'\nca_public_key = '00'\nca_key_file = '/key'");
    assert!(both.contains("remove this, or `ca_key_file`"), "{both}");
    let relative = gossip_errors("trust = 'ca'\nca_key_file = 'key'");
    assert!(relative.contains("\"key\""), "{relative}");
    let nodes = gossip_errors(
        "trust = 'configured'\n[[gossip.nodes]]\nname = 'a'\n[[gossip.nodes]]\nname = 'a'\nallowed_prefixes = ['10.0.0.1/8']",
    );
    for part in [
        "`key` is missing",
        "node \"a\"",
        "10.0.0.1/8 has host bits set",
    ] {
        assert!(nodes.contains(part), "{part}: {nodes}");
    }
}

#[test]
fn delegation_must_be_inside_a_local_pod_prefix() {
    let errors_for = |table: &str, gossip: &str| {
        let network = "[[networks]]\nname = 'n'\nvni = 1\npod_prefixes = ['10.244.1.0/24']\ncluster_prefixes = ['10.244.0.0/16']\n";
        errors(&format!("{gossip}{network}[[delegations]]\n{table}")).to_string()
    };
    let gossip = "[gossip]\n";
    for (table, why) in [
        (
            "prefix = '10.244.1.0/24'\nnode = 'b'",
            "is not a smaller subnet of this node's pod_prefixes",
        ),
        (
            "prefix = '10.244.2.7/32'\nnode = 'b'",
            "is not a smaller subnet of this node's pod_prefixes",
        ),
        ("node = 'b'", "`prefix` is missing"),
        ("prefix = '10.244.1.7/32'", "`node` is missing"),
        ("prefix = '10.244.1.7/32'\nnode = 'B'", "\"B\""),
    ] {
        let all = errors_for(table, gossip);
        assert!(all.contains(why), "{why}: {all}");
    }
    let alone = errors_for("prefix = '10.244.1.7/32'\nnode = 'b'", "");
    assert!(
        alone.contains("delegations are advertised by gossip"),
        "{alone}"
    );
}
