//! Tests of the plugin without an agent: invalid input, versions and error codes. The workspace's
//! tests/pods/cni.rs covers the rest.

use std::io::Write;
use std::process::{Command, Stdio};

use proptest::prelude::*;
use serde_json::{Value, json};

/// Runs the plugin, and returns whether it succeeded and its JSON output.
fn call(verb: &str, environment: &[(&str, &str)], input: &[u8]) -> (bool, Value) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_viaduct-cni"));
    command.env_clear().env("NETCONFPATH", "/nonexistent");
    // ADD waits for an agent.
    command.env("VIADUCT_TEST_TIMER_DIVISOR", "30000");
    if !verb.is_empty() {
        command.env("CNI_COMMAND", verb);
    }
    let mut child = command
        .envs(environment.iter().copied())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the plugin starts");
    // The plugin may fail before it has read all input.
    let _ = child.stdin.take().expect("piped").write_all(input);
    let output = child.wait_with_output().expect("it ends");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(errors.is_empty(), "{errors}");
    let response = match &output.stdout[..] {
        [] => Value::Null,
        text => serde_json::from_slice(text).expect("JSON and nothing else"),
    };
    (output.status.success(), response)
}

const GOOD: [(&str, &str); 3] = [
    ("CNI_CONTAINERID", "c1"),
    ("CNI_IFNAME", "eth0"),
    ("CNI_NETNS", "/proc/self/ns/net"),
];

fn config(version: &str) -> Value {
    json!({ "cniVersion": version, "name": "pods", "type": "viaduct-cni", "directory": "/nonexistent" })
}

fn expect_error(verb: &str, environment: &[(&str, &str)], input: &Value) -> (u64, String) {
    let (done, response) = call(verb, environment, input.to_string().as_bytes());
    assert!(!done, "{verb} {input}");
    let message = response["msg"].as_str().expect("a message").to_owned();
    assert!(message.len() > 20, "a person understands: {message}");
    (response["code"].as_u64().expect("a code"), message)
}

#[test]
fn version_command_accepts_any_cni_version() {
    for version in ["0.1.0", "1.0.0", "1.1.0", "9.9.9"] {
        let request = json!({ "cniVersion": version }).to_string();
        let (done, response) = call("VERSION", &[], request.as_bytes());
        assert!(done);
        let supported = json!(["0.3.1", "0.4.0", "1.0.0", "1.1.0"]);
        assert_eq!(
            response,
            json!({ "cniVersion": version, "supportedVersions": supported })
        );
    }
}

#[test]
fn commands_require_their_minimum_cni_version() {
    let since = [
        ("ADD", 0),
        ("DEL", 0),
        ("CHECK", 1),
        ("GC", 3),
        ("STATUS", 3),
    ];
    for (verb, first) in since {
        for (index, version) in ["0.3.1", "0.4.0", "1.0.0", "1.1.0"].into_iter().enumerate() {
            let mut input = config(version);
            input["cni.dev/valid-attachments"] = json!([]);
            if verb == "DEL" {
                let reply = call(verb, &GOOD, input.to_string().as_bytes());
                assert_eq!(reply, (true, Value::Null), "DEL needs no agent");
                continue;
            }
            let (code, message) = expect_error(verb, &GOOD, &input);
            // Without an agent, STATUS returns "not available" and the others "try again later".
            let absent = if verb == "STATUS" { 50 } else { 11 };
            let wanted = if index < first { 1 } else { absent };
            assert_eq!(code, wanted, "{verb} {version}: {message}");
            let (_, response) = call(verb, &GOOD, input.to_string().as_bytes());
            assert_eq!(response["cniVersion"], version);
        }
        assert_eq!(expect_error(verb, &GOOD, &config("0.2.0")).0, 1);
        assert_eq!(expect_error(verb, &GOOD, &config("")).0, 1);
    }
}

#[test]
fn gc_accepts_null_attachments_but_requires_the_key() {
    let mut input = config("1.1.0");
    assert_eq!(expect_error("GC", &GOOD, &input).0, 7);
    input["cni.dev/valid-attachments"] = Value::Null;
    assert_eq!(
        expect_error("GC", &GOOD, &input).0,
        11,
        "there is no router"
    );
}

#[test]
fn the_environment_is_checked() {
    for (verb, needed) in [("ADD", 3), ("CHECK", 3), ("DEL", 2)] {
        for missing in &GOOD[..needed] {
            let without: Vec<_> = GOOD.into_iter().filter(|it| it != missing).collect();
            let (code, message) = expect_error(verb, &without, &config("1.1.0"));
            assert!(code == 4 && message.contains(missing.0), "{verb} {message}");
        }
    }
    for (name, value) in [
        ("CNI_CONTAINERID", "../x"),
        ("CNI_CONTAINERID", "-x"),
        ("CNI_IFNAME", "a/b"),
        ("CNI_IFNAME", ".."),
        ("CNI_IFNAME", "sixteen-bytes-16"),
        ("CNI_ARGS", "K8S_POD_NAME"),
        ("CNI_ARGS", "IP=10.244.1"),
    ] {
        let with = [&GOOD[..], &[(name, value)]].concat();
        let (code, message) = expect_error("ADD", &with, &config("1.1.0"));
        assert!(
            code == 4 && message.contains(name),
            "{name}={value}: {message}"
        );
    }
    assert_eq!(expect_error("", &GOOD, &config("1.1.0")).0, 4);
    assert_eq!(expect_error("FETCH", &GOOD, &config("1.1.0")).0, 4);
    let gone = [GOOD[0], GOOD[1], ("CNI_NETNS", "/nonexistent")];
    assert_eq!(expect_error("ADD", &gone, &config("1.1.0")).0, 3);
}

#[test]
fn the_configuration_is_checked() {
    for input in ["", "{", "[]x", "\u{0}"] {
        let (done, response) = call("ADD", &GOOD, input.as_bytes());
        assert!(!done && response["code"] == 6, "{input:?} {response}");
    }
    let port = |mapping: Value| json!({ "portMappings": [mapping] });
    for (key, value, code) in [
        ("name", json!("a b"), 7),
        ("name", json!(null), 7),
        ("name", json!(7), 6),
        ("node", json!("../x"), 7),
        ("ipam", json!({ "type": "../x" }), 7),
        ("ipam", json!({ "type": "nobody" }), 7),
        ("runtimeConfig", json!({ "ips": ["x"] }), 7),
        ("runtimeConfig", json!({ "infinibandGUID": "x" }), 2),
        (
            "runtimeConfig",
            port(json!({ "hostPort": 70_000, "containerPort": 1 })),
            6,
        ),
        (
            "runtimeConfig",
            port(json!({ "hostPort": 7, "containerPort": 1, "protocol": "x" })),
            6,
        ),
    ] {
        let mut input = config("1.1.0");
        input[key] = value;
        assert_eq!(expect_error("ADD", &GOOD, &input).0, code, "{input}");
    }
    let code = expect_error("GC", &GOOD, &config("1.1.0")).0;
    assert_eq!(code, 7, "without a list everything would go");
    // DEL ignores unsupported capabilities.
    let mut input = config("1.1.0");
    input["runtimeConfig"] = json!({ "infinibandGUID": "x" });
    assert!(call("DEL", &GOOD, input.to_string().as_bytes()).0);
}

#[test]
fn requested_addresses_are_validated_before_ipam_runs() {
    let mut input = config("1.1.0");
    input["runtimeConfig"] = json!({ "ips": ["x"] });
    let without_ipam = call("ADD", &GOOD, input.to_string().as_bytes());
    // An attempt to run this missing plugin would give a different error.
    input["ipam"] = json!({ "type": "nobody" });
    assert_eq!(
        call("ADD", &GOOD, input.to_string().as_bytes()),
        without_ipam
    );
}

#[test]
fn unusable_ipam_result_is_released() {
    // The IPAM plugin logs each command, and prints the variable `RESULT`.
    let directory = tempfile::tempdir().expect("a directory");
    let log = directory.path().join("ipam.log");
    let script = r#"printf '#!/bin/sh\necho $CNI_COMMAND >>"$0.log"\necho "$RESULT"\n' >ipam"#;
    // A shell writes the file. A descriptor opened here could leak into another test's child
    // process, and executing the file would then fail with ETXTBSY.
    let written = Command::new("sh")
        .args(["-c", &format!("{script} && chmod +x ipam")])
        .current_dir(directory.path())
        .status();
    assert!(written.expect("sh starts").success());
    let path = directory.path().to_str().expect("text");
    let mut input = config("1.0.0");
    input["ipam"] = json!({ "type": "ipam" });
    for result in [
        "not JSON",
        r#"{"ips": []}"#,
        r#"{"ips": [{"address": "10.244.1.2/24"}, {"address": "x"}]}"#,
    ] {
        let environment = [&GOOD[..], &[("CNI_PATH", path), ("RESULT", result)]].concat();
        assert_eq!(expect_error("ADD", &environment, &input).0, 7, "{result}");
        let commands = std::fs::read_to_string(&log).expect("the IPAM plugin ran");
        assert_eq!(commands, "ADD\nDEL\n", "{result}");
        std::fs::remove_file(&log).expect("removed");
    }
}

/// A plugin receives only its own configuration, so it must read the runtime's configuration files
/// to see the chain.
#[test]
fn chained_bandwidth_plugin_is_rejected_only_if_it_may_get_a_limit() {
    let directory = tempfile::tempdir().expect("a folder");
    let path = directory.path().to_str().expect("text");
    let with = [&GOOD[..], &[("NETCONFPATH", path)]].concat();
    let add = |name: &str, plugins: [&Value; 2], rate: u32| {
        let list = json!({ "cniVersion": "1.0.0", "name": name, "plugins": plugins });
        let file = directory.path().join("10-pods.conflist");
        std::fs::write(file, list.to_string()).expect("written");
        let mut input = config("1.0.0");
        input["runtimeConfig"] = json!({ "bandwidth": { "egressRate": rate } });
        expect_error("ADD", &with, &input)
    };
    let viaduct = json!({ "type": "viaduct-cni", "capabilities": { "bandwidth": true } });
    let uninformed = json!({ "type": "viaduct-cni" });
    let bandwidth = json!({ "type": "bandwidth", "capabilities": { "bandwidth": true } });
    let fixed = json!({ "type": "bandwidth", "egressRate": 1_000_000, "egressBurst": 100_000 });
    let tuning = json!({ "type": "tuning" });
    for (plugins, rate) in [
        ([&viaduct, &bandwidth], 1_000_000),
        ([&viaduct, &fixed], 0),
        ([&uninformed, &bandwidth], 0),
    ] {
        let (code, message) = add("pods", plugins, rate);
        assert!(
            code == 7 && message.contains("the capability \"bandwidth\""),
            "{plugins:?}: {code} {message}"
        );
    }
    // These pass the check, and fail only because there is no agent.
    assert_eq!(add("pods", [&viaduct, &bandwidth], 0).0, 11);
    assert_eq!(add("pods", [&viaduct, &tuning], 1_000_000).0, 11);
    assert_eq!(add("others", [&viaduct, &fixed], 0).0, 11);
}

#[test]
fn accepts_capitalized_keys_from_containerd() {
    let add_with = |capability: &str, value: Value| {
        let mut input = config("1.0.0");
        input["runtimeConfig"] = json!({ capability: value });
        expect_error("ADD", &GOOD, &input).0
    };
    let port = |port: u32, host: &str| {
        let mapping =
            json!({ "HostPort": port, "ContainerPort": 80, "Protocol": "udp", "HostIP": host });
        add_with("portMappings", json!([mapping]))
    };
    let rate = |rate: Value| add_with("bandwidth", json!({ "IngressRate": rate }));
    // Valid values fail only because there is no agent. Invalid values show that each key is
    // parsed.
    assert_eq!(
        [port(8080, ""), port(8080, "::1"), rate(json!(1_000_000))],
        [11; 3]
    );
    assert_eq!(
        [port(70_000, ""), port(8080, "x"), rate(json!("x"))],
        [6; 3]
    );
}

/// Generates arbitrary JSON, a few levels deep.
fn any_json() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        ".{0,12}".prop_map(Value::from),
    ];
    leaf.prop_recursive(3, 24, 6, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::btree_map("[a-zA-Z]{1,8}", inner, 0..4).prop_map(|map| json!(map)),
        ]
    })
}

const KEYS: &[&str] = &[
    "cniVersion",
    "name",
    "network",
    "node",
    "mtu",
    "runtimeConfig",
    "ipam",
    "dns",
    "prevResult",
    "cni.dev/valid-attachments",
];

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    /// Checks that the plugin never crashes when one of its configuration keys is set to an
    /// arbitrary JSON value. Each invocation must end in a CNI error or a successful DEL.
    #[test]
    fn arbitrary_values_never_crash_the_plugin(
        key in prop::sample::select(KEYS),
        value in any_json(),
        verb in prop::sample::select(vec!["ADD", "DEL", "CHECK", "GC", "STATUS"]),
    ) {
        let mut input = config("1.1.0");
        input[key] = value;
        let (done, said) = call(verb, &GOOD, input.to_string().as_bytes());
        let is_error = said["code"].is_u64() && said["msg"].is_string();
        prop_assert!(if done { verb == "DEL" } else { is_error }, "{}", said);
    }
}
