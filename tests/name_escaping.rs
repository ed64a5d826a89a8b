//! Tests that user-supplied names cannot inject anything into nftables scripts, the log or command
//! output.

use std::fs;
use std::process::Command;

use crate::common::{AgentSetup, TestAgent, Testbed, VtepAnnotation, wait_for};

/// The first word of a fake output line. A malicious name in the test tries to inject that line
/// into the output.
const FORGED: &str = "FORGED";

fn assert_inert(text: &str) {
    assert!(text.contains(FORGED), "the name is missing: {text}");
    let injected = |line: &str| line.trim_start_matches("<3>").starts_with(FORGED);
    assert!(!text.lines().any(injected), "{text}");
    assert!(!text.contains(['\r', '\u{1b}', '\u{2028}']), "{text:?}");
}

/// Returns the reason why the pod with this interface is down, or an empty string.
fn pod_problem(agent: &TestAgent, interface: &str) -> String {
    let mut ports = agent.ports().ports.into_iter();
    let port = ports.find(|it| it.interface.as_deref() == Some(interface));
    port.and_then(|it| it.reason).unwrap_or_default()
}

#[test]
fn interface_names_match_exactly_or_are_refused_alone() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let host = &node.namespace;
    // As a wildcard, `veth-*` would match all three.
    let pods = [("*", 2), ("a,b}", 3), ("web", 4)].map(|(name, n)| {
        let mut pod = bed.pod(&node, &format!("p{n}"), n);
        host.run(&format!("ip link set {} down", pod.interface));
        host.run(&format!(
            "ip link set {} name veth-{name} up",
            pod.interface
        ));
        pod.interface = format!("veth-{name}");
        pod
    });
    let agent = bed.agent(&node, &pods.each_ref(), &[], "count = 1");
    let table_has = |text: &str| {
        let listing = host.command("nft").args(["list", "ruleset"]).output();
        String::from_utf8_lossy(&listing.expect("nft runs").stdout).contains(text)
    };
    let has_route = |address: &str| host.run("ip route").contains(address);
    let reaches = |address: &str| has_route(address) && host.ping(address, 1, 56) == 1;
    for pod in &pods {
        wait_for(&pod.interface, || reaches(&pod.v4()));
        assert!(table_has(&format!("\"{}\" . {}", pod.interface, pod.v4())));
    }

    let (added, error) = agent.command("port add --interface a\"b --address 10.244.1.9");
    assert!(!added && error.contains("double quote"), "{error}");

    // A rename bypasses that check.
    host.run("ip link set veth-web down");
    host.run("ip link set veth-web name a\"b up");
    wait_for("the pod to be refused", || {
        pod_problem(&agent, "a\"b").contains("double quote")
    });
    host.run("nft delete table inet viaduct");
    wait_for("the table", || table_has("\"veth-*\" : jump pods"));
    wait_for("readiness", || agent.status().ready);
    assert!(!has_route("10.244.1.4"));

    host.run("ip link set a\"b down");
    host.run("ip link set a\"b name w* up");
    wait_for("the pod to return", || reaches("10.244.1.4"));

    // This deletes elements, without a rewrite of the table.
    let rewrites = || agent.log().matches("wrote the nftables table").count();
    let before = rewrites();
    host.run("ip link set w* down");
    host.run("ip link set w* name veth-web up");
    wait_for("the new name", || table_has("\"veth-web\" : jump pods"));
    assert!(!table_has("w*"));
    assert_eq!(rewrites(), before, "{}", agent.log());
}

#[test]
fn a_name_adds_no_line_to_the_log() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("a\nFORGED\r\u{1b}[2J\u{2028}");
    fs::write(&file, "[nonsense]").expect("a file");
    for format in ["text", "json", "journald"] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_viaduct"));
        command
            .args(["run", "--log", format, "--config"])
            .arg(&file);
        let output = command.output().expect("viaduct runs");
        assert_inert(&String::from_utf8_lossy(&output.stderr));
    }
}

#[test]
fn names_of_objects_add_no_line_to_any_output() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let (web, db) = (bed.pod(&node, "web", 2), bed.pod(&node, "db", 3));
    bed.manifest(
        "node.yaml",
        &bed.dual_stack_node(1, VtepAnnotation::Viaduct),
    );
    let more = format!(
        "[kubernetes]\nmanifests = \"{}\"\nservices = true\n",
        bed.manifests().display()
    );
    let setup = AgentSetup {
        workers: "count = 1",
        more: &more,
        ..AgentSetup::default()
    };
    let name = r#""a\nFORGED\r\e[2J""#;
    let objects = format!(
        "apiVersion: v1\nkind: Pod\n\
         metadata: {{name: {name}, namespace: shop, labels: {{{name}: x, \"k\\n  FORGED\": y}}}}\n\
         status: {{podIPs: [{{ip: {}}}]}}\n{}---\n\
         apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
         metadata: {{name: closed, namespace: shop}}\nspec: {{podSelector: {{}}}}\n",
        web.v4(),
        bed.pod_object(&db, "db"),
    );
    bed.manifest("objects.yaml", &objects);
    // The name of a file that cannot be parsed reaches the status.
    bed.manifest("b\nFORGED.yaml", "{");
    let agent = bed.agent_with(&node, &[&web, &db], &[], &setup);
    for command in [
        "status",
        "explain --from 10.244.1.2 --to 10.244.1.3",
        "policy why 10.244.1.2 10.244.1.3 80",
    ] {
        wait_for(command, || agent.command(command).1.contains(FORGED));
        let (_, text) = agent.command(command);
        assert_inert(&text);
        assert!(!text.contains("\n  FORGED"), "{text}");
    }
    // The error for an unknown key names it.
    agent.reload(|config| config + "\"c\\nFORGED\" = 1\n");
    assert_inert(&agent.log());
}
