//! Tests of syntax errors, unknown keys, wrong types, and the tables about the node itself.

use super::{MistakeCase, check, errors};

#[test]
fn syntax_keys_and_types() {
    check(&[
        MistakeCase(1, "[node]", "[node", &["not valid TOML", "unclosed table"]),
        MistakeCase(
            2,
            "\"node-a\"",
            "\"node-a",
            &["not valid TOML", "correct it"],
        ),
        MistakeCase(
            3,
            "[underlay]",
            "[underlya]",
            &["unknown key `underlya`", "did you mean `underlay`?"],
        ),
        MistakeCase(
            4,
            "interface",
            "Interfaces",
            &["unknown key `Interfaces`", "did you mean `interface`?"],
        ),
        MistakeCase(9, "max_pods", "max-pods", &["did you mean `max_pods`?"]),
        MistakeCase(
            9,
            "max_pods",
            "colour",
            &[
                "unknown key `colour`",
                "use one of:",
                "heartbeat_timeout_ms",
            ],
        ),
        MistakeCase(3, "[underlay]", "[node]", &["duplicate key"]),
        MistakeCase(5, "address", "interface", &["duplicate key"]),
        MistakeCase(
            2,
            "\"node-a\"",
            "7",
            &["found integer `7`", "string in double quotes"],
        ),
        MistakeCase(
            7,
            "2",
            "\"2\"",
            &["found string \"2\"", "whole number", "without quotes"],
        ),
        MistakeCase(7, "2", "2.5", &["floating point `2.5`", "whole number"]),
        MistakeCase(7, "2", "99999999999999999999", &["whole number below 2^63"]),
        MistakeCase(
            16,
            "[\"10.244.0.0/16\", \"fd00:1::/32\"]",
            "\"10.0.0.0/8\"",
            &["a list in square brackets"],
        ),
    ]);
    let single_brackets = errors("[pods]\ninterface = 'x'").to_string();
    assert!(
        single_brackets.contains("test.toml:1:1: ") && single_brackets.contains("[[pods]]"),
        "{single_brackets}"
    );
    let not_a_table = errors("node = 'a'").to_string();
    assert!(
        not_a_table.contains("test.toml:1:8: ") && not_a_table.contains("a table is needed"),
        "{not_a_table}"
    );
}

#[test]
fn node_and_underlay() {
    let long = format!("\"{}\"", "a".repeat(64));
    check(&[
        MistakeCase(
            2,
            "node-a",
            "Node_A",
            &["not a node name", "lower-case", "RFC 1123"],
        ),
        MistakeCase(2, "node-a", "", &["not a node name"]),
        MistakeCase(2, "node-a", "a..b", &["not a node name"]),
        MistakeCase(2, "node-a", "-a", &["not a node name"]),
        MistakeCase(2, "node-a", "a-", &["not a node name"]),
        MistakeCase(2, "\"node-a\"", &long, &["1 to 63"]),
        MistakeCase(4, "eth0", "", &["not an interface name", "1 to 15 bytes"]),
        MistakeCase(4, "eth0", "sixteen-bytes-ab", &["not an interface name"]),
        MistakeCase(4, "eth0", "a/b", &["not an interface name"]),
        MistakeCase(4, "eth0", "a b", &["not an interface name"]),
        MistakeCase(4, "eth0", "..", &["not an interface name"]),
        MistakeCase(5, "192.0.2.1", "192.0.2", &["not an IP address"]),
        MistakeCase(
            5,
            "192.0.2.1",
            "2001:db8::1",
            &["as `address6`", "IPv4 address"],
        ),
        MistakeCase(5, "192.0.2.1", "0.0.0.0", &["unspecified"]),
        MistakeCase(5, "192.0.2.1", "127.0.0.1", &["loopback"]),
        MistakeCase(5, "192.0.2.1", "239.0.0.1", &["multicast"]),
        MistakeCase(5, "192.0.2.1", "255.255.255.255", &["broadcast"]),
        MistakeCase(
            5,
            "address = \"192.0.2.1\"",
            "xdp = \"nativ\"",
            &["native, generic", "did you mean `native`?"],
        ),
        MistakeCase(
            5,
            "address = \"192.0.2.1\"",
            "queues = 0",
            &["`queues` cannot be 0", "1 to 1024"],
        ),
        MistakeCase(
            5,
            "address = \"192.0.2.1\"",
            "hook = \"tcx\"",
            &["`hook` cannot be \"tcx\"", "tc, xdp"],
        ),
        MistakeCase(
            5,
            "address = \"192.0.2.1\"",
            "queues = 4\nhook = \"tc\"",
            &["`queues` applies only to XDP", "`hook` is \"tc\""],
        ),
    ]);
}

#[test]
fn native_routing() {
    let address = "address = \"192.0.2.1\"";
    check(&[
        MistakeCase(
            5,
            address,
            "big_tcp = true\n[ebpf]\nfast_path = false",
            &["fast path"],
        ),
        MistakeCase(5, address, "routing = \"native\"", &["vxlan, auto"]),
        MistakeCase(
            5,
            address,
            "routing = \"auto\"\n[ebpf]\nfast_path = false",
            &["needs the fast path"],
        ),
    ]);
    let text = crate::VALID
        .replacen(address, "routing = \"auto\"", 1)
        .replacen("vni = 1", "vni = 1\ndscp = \"10\"", 1);
    let errors = viaduct_config::Config::parse(&text, "node.toml").unwrap_err();
    assert!(errors.to_string().contains("no outer header"), "{errors}");
}

#[test]
fn workers_and_runtime() {
    let deep = format!("/{}", "d".repeat(100));
    check(&[
        MistakeCase(7, "2", "0", &["`count` cannot be 0", "1 to 64"]),
        MistakeCase(7, "2", "65", &["1 to 64"]),
        MistakeCase(7, "2", "-1", &["`count` cannot be -1"]),
        MistakeCase(
            8,
            "[0, 1]",
            "[0]",
            &["1 CPUs for 2 workers", "one for each"],
        ),
        MistakeCase(8, "[0, 1]", "[1, 1]", &["CPU 1 is already used in line 8"]),
        MistakeCase(
            8,
            "[0, 1]",
            "[0, -1]",
            &["`cpus` cannot be -1", "0 to 1023"],
        ),
        MistakeCase(
            8,
            "cpus = [0, 1]",
            "polling = \"lazy\"",
            &["`polling`", "adaptive, busy"],
        ),
        MistakeCase(
            8,
            "cpus = [0, 1]",
            "batch_delay_us = 1001",
            &["`batch_delay_us`", "0 to 1000"],
        ),
        MistakeCase(9, "3", "1025", &["`max_pods`", "1 to 1024"]),
        MistakeCase(
            9,
            "max_pods = 3",
            "flow_cache = -1",
            &["`flow_cache`", "0 to 4194304"],
        ),
        MistakeCase(
            9,
            "max_pods = 3",
            "heartbeat_timeout_ms = 99",
            &["100 to 60000"],
        ),
        MistakeCase(
            11,
            "/run/viaduct",
            "run",
            &["\"run\" is not an absolute path", "slash"],
        ),
        MistakeCase(
            11,
            "directory = \"/run/viaduct\"",
            "bpffs = \"\"",
            &["not an absolute path"],
        ),
        MistakeCase(
            11,
            "/run/viaduct",
            &deep,
            &["control socket", "113 bytes", "limit of 107", "shorter"],
        ),
    ]);
}
