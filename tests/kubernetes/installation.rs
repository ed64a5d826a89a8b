//! Tests that an installation that goes wrong reports the cause and the fix.

use std::process::Command;

use serde_json::{Value, json};

use crate::common::{
    AgentSetup, Container, Process, Runtime, TestAgent, Testbed, local_api_config, one_agent,
    one_agent_with, pod_prefixes, run_ok, wait_for,
};

const VIADUCT: &str = env!("CARGO_BIN_EXE_viaduct");

/// Returns a stopped agent that uses an API server on its node's loopback interface.
fn stopped_agent(bed: &mut Testbed, keys: &str) -> TestAgent {
    let more = local_api_config(bed.directory.path()) + keys;
    let setup = AgentSetup {
        more: &more,
        ..AgentSetup::default()
    };
    let (_, mut agent) = one_agent_with(bed, &setup);
    agent.stop();
    agent
}

#[test]
fn a_waiting_agent_gives_its_reason_to_status_and_the_plugin() {
    let mut bed = Testbed::new();
    let agent = stopped_agent(&mut bed, "");
    agent.edit_config("pod_prefixes =", "#pod_prefixes =");
    let container = Container::new(&bed.namespace("c"));
    let mut run = agent.namespace.command(VIADUCT);
    run.args(["run", "--config"]).arg(agent.file());
    let waiting = Process::start(run);
    let await_reason = |words: &str| {
        wait_for(words, || {
            let (is_healthy, output) = agent.command("status");
            !is_healthy && output.contains(words) && !output.contains("systemctl")
        });
        let (code, why) = Runtime::new(&agent).call("ADD", &container).failed();
        assert!(code == 11 && why.contains(words), "{code} {why}");
    };
    await_reason("chart value apiServers");
    let _server = agent
        .namespace
        .api_server(&json!({ "nodes": [{ "metadata": { "name": agent.name } }] }));
    await_reason("--allocate-node-cidrs");
    waiting.signal("-KILL");
    wait_for("the reason to expire", || {
        !agent.command("status").1.contains("is starting")
    });
}

#[test]
fn an_uncalled_plugin_and_a_running_kube_proxy_are_reported() {
    let mut bed = Testbed::new();
    let mut agent = stopped_agent(&mut bed, "services = true\n");
    let pod = |name: &str, host_network: bool, status: Value| {
        json!({
            "metadata": { "name": name, "namespace": "kube-system" },
            "spec": { "nodeName": agent.name, "hostNetwork": host_network },
            "status": status,
        })
    };
    let pods = [
        pod("coredns", false, json!({ "phase": "Pending" })),
        pod(
            "kube-proxy-x7k2p",
            true,
            json!({ "phase": "Running", "podIP": "192.0.2.1" }),
        ),
    ];
    let node =
        json!({ "metadata": { "name": agent.name }, "spec": { "podCIDRs": pod_prefixes(1) } });
    let _server = agent
        .namespace
        .api_server(&json!({ "nodes": [node], "pods": pods }));
    agent.start();
    wait_for("both problems", || {
        let (is_healthy, output) = agent.command("doctor");
        !is_healthy && output.contains("cni.binDir") && output.contains("{disabled: true}")
    });
    Runtime::new(&agent).add(&Container::new(&bed.namespace("c")));
    assert!(!agent.problems_text().contains("cni.binDir"));
}

#[test]
fn the_version_and_the_commit_are_shown() {
    let mut bed = Testbed::new();
    let (_, agent) = one_agent(&mut bed);
    let status = agent.status();
    assert_eq!(status.version, env!("CARGO_PKG_VERSION"));
    // A source archive has no commit.
    let commit = status
        .commit
        .map(|it| format!(" ({it})"))
        .unwrap_or_default();
    let version = format!("{}{commit}", status.version);
    for argument in ["--version", "version"] {
        let output = run_ok(Command::new(VIADUCT).arg(argument));
        assert_eq!(output, format!("viaduct {version}\n"));
    }
    assert!(agent.command("status").1.contains(&version));
}
