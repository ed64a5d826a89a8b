//! Tests of `kubectl viaduct` with two agents and a fake kubectl, which runs commands in the
//! agents' network namespaces.

mod map;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};

use crate::common::{
    Namespace, Node, PYTHON, Pod, Process, TestAgent, Testbed, VtepAnnotation, script, wait_for,
};

/// Two nodes with their agents and pods, and a network namespace in which the kubectl plugin runs.
struct KubectlRig {
    // Fields drop in this order, because the agents' logs are in the testbed's directory.
    agents: [TestAgent; 2],
    nodes: [Node; 2],
    pods: [Vec<Pod>; 2],
    admin: Namespace,
    bed: Testbed,
}

impl KubectlRig {
    fn new(names: [&[&str]; 2], keys: &str) -> Self {
        let mut bed = Testbed::new();
        let nodes = [bed.node(1, 1), bed.node(2, 1)];
        nodes.iter().for_each(Node::add_default_routes);
        let mut pods = [Vec::new(), Vec::new()];
        for ((node, names), pods) in nodes.iter().zip(names).zip(&mut pods) {
            pods.extend(
                (2..)
                    .zip(names)
                    .map(|(host, name)| bed.pod(node, name, host)),
            );
        }
        let objects = [1, 2].map(|n| bed.dual_stack_node(n, VtepAnnotation::Viaduct));
        bed.manifest("nodes.yaml", &objects.join("---\n"));
        let agent = |of: usize| {
            let pods: Vec<&Pod> = pods[of].iter().collect();
            bed.service_agent_with(&nodes[of], &pods, keys)
        };
        let agents = [agent(0), agent(1)];
        agents[0].await_routes(&[2]);
        agents[1].await_routes(&[1]);
        let admin = bed.namespace("admin");
        let bin = bed.directory.path().join("bin");
        fs::create_dir(&bin).expect("a directory");
        let stand_in = format!("#!/bin/sh\nexec {PYTHON} {} \"$@\"\n", script("kubectl.py"));
        fs::write(bin.join("kubectl"), stand_in).expect("a script");
        fs::set_permissions(bin.join("kubectl"), fs::Permissions::from_mode(0o755))
            .expect("a program");
        symlink(env!("CARGO_BIN_EXE_viaduct"), bin.join("kubectl-viaduct")).expect("a link");
        Self {
            agents,
            nodes,
            pods,
            admin,
            bed,
        }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.bed.directory.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.file(name)).unwrap_or_default()
    }

    /// Returns the Pod object of Viaduct's DaemonSet on a node.
    fn daemonset_pod(node: &str, pod: &str, state: &Value) -> Value {
        json!({
            "metadata": { "name": pod },
            "spec": { "nodeName": node, "containers": [{ "name": "viaduct", "image": "viaduct:1" }] },
            "status": { "containerStatuses": [{ "name": "viaduct", "state": state }] },
        })
    }

    /// Writes the cluster state for the fake kubectl.
    ///
    /// The DaemonSet has the agents' pods, `viaduct-1` and `viaduct-2`, plus `others`.
    /// `exec_targets` describes further pods in which commands can run.
    fn write_world(&self, others: Vec<Value>, pods: &Value, exec_targets: &Value) {
        let mut daemons = others;
        let mut all = exec_targets.clone();
        for (n, (agent, node)) in (1..).zip(self.agents.iter().zip(&self.nodes)) {
            let pod = format!("viaduct-{n}");
            daemons.push(Self::daemonset_pod(
                &agent.name,
                &pod,
                &json!({ "running": {} }),
            ));
            all[pod] = json!({ "netns": node.namespace.name, "node": agent.name });
        }
        let world = json!({
            "program": env!("CARGO_BIN_EXE_viaduct"), "directory": self.bed.directory.path(),
            "manifests": self.bed.manifests(), "daemons": daemons, "pods": pods, "places": all,
        });
        fs::write(self.file("world"), world.to_string()).expect("written");
    }

    fn command(&self, args: &str) -> Command {
        let bin = self.file("bin");
        let plugin = bin.join("kubectl-viaduct");
        let mut command = self.admin.command(plugin.to_str().expect("a path"));
        let path = std::env::var("PATH").expect("a PATH");
        command
            .args(args.split_whitespace())
            .env("PATH", format!("{}:{path}", bin.display()))
            .env("KUBECTL_WORLD", self.file("world"));
        command
    }

    /// Runs the plugin and returns its exit code, and its stdout and stderr.
    fn call(&self, args: &str) -> (Option<i32>, String) {
        let output = self.command(args).output().expect("it runs");
        let text = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8(text).expect("text"))
    }

    /// Runs the plugin with `-o json` and returns its exit code and parsed output.
    fn call_json(&self, args: &str) -> (Option<i32>, Value) {
        let output = self
            .command(args)
            .args(["-o", "json"])
            .output()
            .expect("it runs");
        let error = String::from_utf8_lossy(&output.stderr);
        let reply = serde_json::from_slice(&output.stdout);
        (
            output.status.code(),
            reply.unwrap_or_else(|_| panic!("{args}: {error}")),
        )
    }
}

/// Returns the name and failure reason of each node that did not respond.
fn reasons(reply: &Value) -> Vec<(&str, &str)> {
    let all = reply["unresponsive"].as_array().expect("a list").iter();
    all.map(|it| {
        let text = |name: &str| it[name].as_str().expect("a text");
        (text("node"), text("reason"))
    })
    .collect()
}

/// Starts two nodes with one pod each, `shop/web` and `shop/far`. Also returns their Pod objects.
fn shop() -> (KubectlRig, Value) {
    let cluster = KubectlRig::new([&["web"], &["far"]], "policies = true\n");
    let pods = ["web", "far"]
        .iter()
        .zip(&cluster.pods)
        .zip(&cluster.agents);
    let pods = pods.map(|((name, pods), node)| {
        json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name, "namespace": "shop" },
            "spec": { "nodeName": node.name, "containers": [{ "name": "c" }] },
            "status": { "podIPs": [{ "ip": pods[0].v4() }] },
        })
    });
    let pods: Vec<Value> = pods.collect();
    let objects: Vec<_> = pods.iter().map(ToString::to_string).collect();
    cluster.bed.manifest("pods.yaml", &objects.join("\n---\n"));
    cluster.write_world(Vec::new(), &json!(pods), &json!({}));
    (cluster, json!(pods))
}

#[test]
fn commands_query_agents_and_merge_replies() {
    let (cluster, pods) = shop();
    // This check comes first, because it inspects every kubectl call so far. It restores the
    // cluster state that it changes.
    replies_are_merged_and_failed_nodes_are_named(&cluster, &pods);
    explain_queries_source_and_destination_nodes(&cluster);
}

fn replies_are_merged_and_failed_nodes_are_named(cluster: &KubectlRig, pods: &Value) {
    let running = json!({ "running": {} });
    let crashed = json!({ "waiting": { "reason": "CrashLoopBackOff" } });
    let others = vec![
        KubectlRig::daemonset_pod("x-dead", "dead", &crashed),
        KubectlRig::daemonset_pod("x-forbidden", "forbidden", &running),
        KubectlRig::daemonset_pod("x-hangs", "hangs", &running),
        KubectlRig::daemonset_pod("x-\u{1b}[2J", "babbles", &running),
        KubectlRig::daemonset_pod("x-hostile", "--kubeconfig=/dev/zero", &running),
        json!(["no pod"]),
    ];
    let exec_targets = json!({
        "forbidden": { "does": "forbid" }, "hangs": { "does": "hang" }, "babbles": { "does": "babble" },
    });
    cluster.write_world(others, pods, &exec_targets);
    let good = cluster.agents.each_ref().map(|it| it.name.clone());
    let bad = [
        ("x-\u{1b}[2J", "failed"),
        ("x-dead", "not-running"),
        ("x-forbidden", "forbidden"),
        ("x-hangs", "timeout"),
    ];
    // On a busy machine the healthy nodes can time out too, so retry.
    wait_for("only the two agents to respond", || {
        let (code, reply) = cluster.call_json("status --timeout 8 --context there");
        assert_eq!(code, Some(1), "{reply}");
        let nodes = reply["nodes"].as_array().expect("nodes").iter();
        let healthy = nodes.filter(|it| it["ready"] == true && it["peers"] == 1);
        healthy.map(|it| &it["node"]).eq(&good) && reasons(&reply) == bad
    });
    let calls = cluster.read("calls");
    let mut calls = calls.lines();
    assert!(calls.all(|it| it.starts_with("--context=there ")));
    await_hung_call_exit(cluster);

    // SIGINT also kills the running kubectl processes.
    let mut waits = Process::start(cluster.command("status"));
    wait_for("a call that hangs", || !cluster.read("hanging").is_empty());
    waits.signal("-INT");
    let (_, status) = waits.finish();
    assert_eq!(status.code(), Some(1));
    await_hung_call_exit(cluster);

    let dead = KubectlRig::daemonset_pod("x-dead", "dead", &crashed);
    cluster.write_world(vec![dead], pods, &json!({}));
    await_output(
        cluster,
        "status",
        1,
        "NOT READY: no response from 1 of 3 nodes\n",
    );
    await_output(
        cluster,
        "drops",
        1,
        "x-dead: its pod is not running (CrashLoopBackOff)",
    );
    cluster.write_world(Vec::new(), pods, &json!({}));
    await_output(cluster, "status", 0, "ready: all 2 nodes\n");
    await_output(cluster, "peers", 0, "all see each other: all 2 nodes\n");
    // Two address families in two directions.
    await_output(cluster, "doctor", 0, "\n4 of 4 paths between nodes work");
    check_flows_namespace_filter(cluster);
}

/// Checks that `--namespace` filters flows by the namespace of their pods, as it does for
/// `viaduct flows` on a node. The option does not select the namespace that Viaduct is installed
/// in.
fn check_flows_namespace_filter(cluster: &KubectlRig) {
    let [web, far] = [&cluster.pods[0][0], &cluster.pods[1][0]];
    let mut flows = Vec::new();
    wait_for("both nodes to have seen the pods talk", || {
        web.namespace.ping(&far.v4(), 1, 56);
        let (code, reply) = cluster.call_json("flows --namespace shop");
        assert_eq!(code, Some(0), "{reply}");
        flows.clone_from(reply["flows"].as_array().expect("flows"));
        let nodes: BTreeSet<_> = flows.iter().map(|it| it["node"].to_string()).collect();
        nodes.len() == 2
    });
    for flow in &flows {
        let ends = [&flow["from"], &flow["to"]];
        assert!(ends.iter().any(|it| it["namespace"] == "shop"), "{flow}");
    }
    let (_, all) = cluster.call_json("flows");
    assert!(all["flows"][0].is_object(), "{all}");
    for (words, code, text) in [
        ("flows -n shpo", 0, ": unknown namespace shpo"),
        (
            "flows --follow",
            1,
            "kubectl --namespace viaduct exec POD -- viaduct flows --follow",
        ),
        ("flows -o json", 0, "\"healthy\": true"),
        ("status --namespace shop", 2, "unexpected argument"),
    ] {
        let (ended, output) = cluster.call(words);
        assert!(
            ended == Some(code) && output.contains(text),
            "{words}: {output}"
        );
    }
}

/// Repeats a command until it prints `text` and exits with `code`. Retries are needed because nodes
/// are not always ready on a busy machine.
fn await_output(cluster: &KubectlRig, args: &str, code: i32, text: &str) {
    wait_for(&format!("{args} to print {text:?}"), || {
        let (ended, output) = cluster.call(args);
        let as_wanted = ended == Some(code) && output.contains(text);
        if !as_wanted {
            println!("{ended:?}: {output}");
        }
        as_wanted
    });
}

fn explain_queries_source_and_destination_nodes(cluster: &KubectlRig) {
    let [from, to] = cluster.agents.each_ref().map(|it| json!(it.name));
    await_output(
        cluster,
        "policy why far shop/web 80",
        0,
        "allowed: shop/far (",
    );
    let calls = cluster.read("calls");
    let last = calls.lines().last().expect("a call");
    assert!(
        last.contains("exec viaduct-2 "),
        "the second node has it: {last}"
    );
    let words = "--to shop/far --proto udp --dport 7";
    await_output(
        cluster,
        &format!("explain --from shop/web {words}"),
        0,
        ", the destination",
    );
    for sender in ["shop/web".to_owned(), cluster.pods[0][0].v4()] {
        let (_, reply) = cluster.call_json(&format!("explain --from {sender} {words}"));
        let arrives = &reply["arrives"];
        assert_eq!(
            (&reply["node"], &arrives["node"]),
            (&from, &to),
            "{reply:#}"
        );
        assert_eq!(reply["sent"]["verdict"], "sent", "{reply:#}");
        assert_eq!(arrives["explained"]["verdict"], "delivered", "{reply:#}");
        assert_eq!(arrives["explained"]["port"], 7, "{reply:#}");
    }
    for (words, why) in [
        ("policy why nobody shop/web 80", "there is no pod nobody"),
        ("policy why --all=x,y shop/web 80", "unexpected argument"),
        (
            "explain --from a,b --to shop/far",
            "neither an address nor a pod",
        ),
        (
            "explain --from 10.244.77.1 --to shop/far",
            "no node has a pod",
        ),
        ("status --node nowhere", "no Viaduct pod on node nowhere"),
    ] {
        let (code, output) = cluster.call(words);
        assert!(code > Some(0) && output.contains(why), "{words}: {output}");
    }
}

/// Waits until the process group of the hung kubectl call has exited.
fn await_hung_call_exit(cluster: &KubectlRig) {
    let process = cluster.read("hanging");
    assert!(!process.is_empty());
    let group = format!(" {process} ");
    wait_for("the hung call to exit", || {
        let all = fs::read_dir("/proc").expect("processes").flatten();
        let mut stats = all.filter_map(|it| fs::read_to_string(it.path().join("stat")).ok());
        // In `/proc/PID/stat`, the name is followed by the state, the parent's PID and the process
        // group.
        !stats.any(|it| {
            let fields = it.rsplit_once(") ").map_or("", |it| it.1);
            let group_of = fields.split(' ').nth(2).map(|it| format!(" {it} "));
            !fields.starts_with('Z') && group_of.as_ref() == Some(&group)
        })
    });
    fs::remove_file(cluster.file("hanging")).expect("it was there");
}

#[test]
fn connectivity_finds_faults_and_removes_test_pods() {
    let names: [&[&str]; 2] = [&["one", "two", "closed"], &["one", "two"]];
    let keys = "services = true\n[dns]\nupstreams = [\"192.0.2.250\"]\n";
    let cluster = KubectlRig::new(names, keys);
    let resolv = cluster.file("resolv.conf");
    let mut exec_targets = json!({});
    for (n, (pods, names)) in (1..).zip(cluster.pods.iter().zip(names)) {
        for (pod, name) in pods.iter().zip(names) {
            exec_targets[format!("{name}-{n}")] = json!({
                "netns": pod.namespace.name, "resolv": resolv, "daemon": format!("viaduct-{n}"),
                "addresses": [pod.v4(), pod.v6()], "host": [format!("192.0.2.{n}")],
            });
        }
    }
    cluster.write_world(Vec::new(), &json!([]), &exec_targets);
    // Drop large packets from the first node to the second.
    let first = &cluster.nodes[0];
    let (switch, port) = (&first.switch, &first.switch_port);
    switch.run("nft add table netdev broken");
    switch.run(&format!(
        "nft add chain netdev broken in {{ type filter hook ingress device {port} priority 0 ; }}"
    ));
    switch.run("nft add rule netdev broken in udp dport 8472 meta length > 1400 drop");
    let (code, reply) = cluster.call_json("connectivity");
    assert_eq!(code, Some(1));
    let checks = reply["checks"].as_array().expect("checks");
    let failed = checks.iter().filter(|it| it["failed"] != 0);
    let failed: Vec<_> = failed
        .map(|it| it["check"].as_str().expect("a name"))
        .collect();
    // `host-port` fails because these pods have no `hostPort` mapping.
    assert_eq!(failed, ["full-size", "host-port"], "{reply:#}");
    assert_eq!(checks.len(), 10, "all kinds were tried: {reply:#}");
    let short = checks
        .iter()
        .find(|it| it["check"] == "full-size")
        .expect("it is there");
    let [from, to] = cluster.agents.each_ref().map(|it| json!(it.name));
    for failure in short["failures"].as_array().expect("a list") {
        assert_eq!(
            (&failure["from"], &failure["to"]),
            (&from, &to),
            "{reply:#}"
        );
        assert_eq!(
            failure["text"],
            "packets of 1450 bytes are lost; those of 1350 arrive"
        );
    }
    let means = short["likely_cause"].as_str().expect("a text");
    assert!(means.contains("bytes too small"), "{means}");
    assert_cleaned_up(&cluster);

    // The test pods are also removed after SIGTERM.
    let mut waits = Process::start(cluster.command("connectivity"));
    wait_for("the test pods", || !cluster.read("servers").is_empty());
    waits.signal("-TERM");
    let (_, status) = waits.finish();
    assert_eq!(status.code(), Some(1));
    assert_cleaned_up(&cluster);
}

/// Asserts that the last kubectl call deleted the test namespace, and that no test server remains.
fn assert_cleaned_up(cluster: &KubectlRig) {
    let calls = cluster.read("calls");
    let last = calls.lines().last().expect("a call");
    assert!(
        last.starts_with("delete namespace viaduct-connectivity-"),
        "{calls}"
    );
    assert!(cluster.read("servers").is_empty());
}
