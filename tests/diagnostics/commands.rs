//! Tests of the CLI against agents that are running, not ready, dead or absent, and with closed
//! output pipes.

use std::fs;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use viaduct_api::drops::DropVerdict;
use viaduct_api::peers::{PeerSource, PeerState};

use crate::common::{
    self, AgentSetup, LONG_HEARTBEAT, TestAgent, TestAttachMode, Testbed, vtep_mac, wait_for,
};

const VIADUCT: &str = env!("CARGO_BIN_EXE_viaduct");

/// Builds a CLI command that talks to the agents whose runtime directory is `directory`.
fn cli(args: &str, directory: &Path) -> Command {
    let mut command = Command::new(VIADUCT);
    command
        .args(args.split_whitespace())
        .arg("--directory")
        .arg(directory)
        .stdin(Stdio::null());
    command
}

/// Runs a command, and returns its exit code and combined output.
fn run_cli(mut command: Command) -> (Option<i32>, String) {
    let Output {
        status,
        stdout,
        stderr,
    } = command.output().expect("viaduct runs");
    let printed = [stdout, stderr].concat();
    (
        status.code(),
        String::from_utf8_lossy(&printed).into_owned(),
    )
}

/// Returns a pipe whose read end is closed.
fn closed_pipe() -> Stdio {
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    writer.into()
}

/// Starts an agent with one pod and one route.
fn start_agent(bed: &mut Testbed) -> TestAgent {
    let node = bed.node(1, 1);
    let pod = bed.pod(&node, "web", 2);
    bed.agent(&node, &[&pod], &[(2, &vtep_mac(2))], LONG_HEARTBEAT)
}

#[test]
fn status_starts_with_readiness_and_its_reason() {
    let mut bed = Testbed::new();
    let agent = start_agent(&mut bed);
    let directory = bed.directory.path().to_owned();
    let status = || run_cli(cli("status", &directory));
    let (code, text) = status();
    assert_eq!(code, Some(0), "{text}");
    assert!(text.starts_with("ready\n"), "{text}");
    assert!(
        text.lines().all(|line| line.chars().count() <= 100),
        "{text}"
    );
    let node = common::Namespace {
        name: format!("{}-n1", bed.id),
    };
    node.run("ip link set eth0 down");
    wait_for("the underlay to be down", || !agent.status().ready);
    let (code, text) = status();
    assert_eq!(code, Some(1), "{text}");
    let first = text.lines().next().unwrap_or_default();
    assert!(first.starts_with("NOT READY: the underlay eth0 "), "{text}");
    assert!(first.contains("it is down"), "{text}");
    // `-o json` has the same exit code. `--alive`, for supervisors, checks only that the agent
    // responds.
    assert_eq!(run_cli(cli("status -o json", &directory)).0, Some(1));
    assert_eq!(run_cli(cli("status --alive", &directory)).0, Some(0));
    let problems = agent.status().problems;
    assert_eq!(problems[0].subject, "underlay", "{problems:?}");
    assert!(problems[0].not_ready, "{problems:?}");
    node.run("ip link set eth0 up");
    wait_for("the agent to be ready", || status().0 == Some(0));
    // A problem that does not affect readiness is shown too.
    node.run("ip link set veth-web down");
    wait_for("the pod to be down", || {
        status().1.contains("web (veth-web)")
    });
    assert_eq!(status().0, Some(0));
}

/// Each kind of problem is reported with a suggested fix. The commands that these messages mention,
/// such as `peers`, work even if `[gossip]` is not configured.
#[test]
fn problems_include_a_remedy() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let pod = bed.pod(&node, "web", 2);
    // Neither the API server nor the peer node exists.
    let kubeconfig = bed.directory.path().join("kubeconfig");
    let text = "apiVersion: v1\nkind: Config\ncurrent-context: c\nclusters: [{name: c, cluster: {server: 'http://127.0.0.1:6443'}}]\n\
         users: [{name: c, user: {}}]\ncontexts: [{name: c, context: {cluster: c, user: c}}]\n";
    fs::write(&kubeconfig, text).expect("written");
    let more = format!(
        "[kubernetes]\nkubeconfig = \"{}\"\nstate = \"{}\"\n",
        kubeconfig.display(),
        bed.directory.path().display()
    );
    let setup = AgentSetup {
        more: &more,
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&node, &[&pod], &[(2, &vtep_mac(2))], &setup);
    let await_remedy = |subject: &str, remedy: &str| {
        wait_for(&format!("a problem of {subject} with {remedy:?}"), || {
            agent.status().problems.iter().any(|it| {
                let fix = it.fix.as_deref().unwrap_or_default();
                it.subject == subject && fix.contains(remedy)
            })
        });
    };
    await_remedy("route", "ping 192.0.2.2");
    await_remedy("kubernetes", "check that an API server is running");
    // The neighbour alternates between FAILED and INCOMPLETE, and only FAILED has this remedy.
    wait_for("`peers` to show the remedy", || {
        let (succeeded, text) = agent.command("peers");
        assert!(succeeded && text.contains("has no [gossip]"), "{text}");
        text.contains("unreachable") && text.contains("ping 192.0.2.2")
    });
    let peers = agent.peers();
    assert_eq!(peers.source, PeerSource::Routes);
    assert_eq!(peers.peers[0].state, PeerState::ThisNode);
    assert_eq!(peers.peers[1].address.as_deref(), Some("192.0.2.2"));
    let host = &node.namespace;
    host.run("ip link set veth-web down");
    await_remedy("pod", "ip link set veth-web up");
    host.run("ip link set eth0 down");
    await_remedy("underlay", "ip link set eth0 up");
    for command in ["interfaces", "routes"] {
        let (_, text) = agent.command(command);
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(
            text.contains("to fix it: bring it up (ip link set "),
            "{command}: {text}"
        );
    }
}

#[test]
fn missing_agent_error_lists_available_agents() {
    let mut bed = Testbed::new();
    let directory = bed.directory.path().to_owned();
    let none = directory.join("none");
    let assert_no_agent = |words: &str, directory: &Path, expected: &[&str]| {
        let (code, text) = run_cli(cli(words, directory));
        assert_eq!(code, Some(3), "{words}: {text}");
        for expected in expected {
            assert!(text.contains(expected), "{words}: {expected}: {text}");
        }
    };
    assert_no_agent(
        "status",
        &none,
        &[
            "no such directory",
            &none.display().to_string(),
            "Start it: systemctl start viaduct",
        ],
    );
    assert_no_agent("routes --node a", &none, &["no such directory"]);
    assert_no_agent(
        "interfaces",
        &directory,
        &["no control socket found", "--directory"],
    );
    let mut agent = start_agent(&mut bed);
    let name = agent.name.clone();
    // Leave a stale socket, as a killed agent does.
    drop(UnixListener::bind(directory.join("dead.sock")).expect("a socket"));
    for words in [
        "status",
        "interfaces",
        "routes",
        "drops",
        "forget x",
        "pod del x",
    ] {
        let words = format!("{words} --node typo");
        assert_no_agent(&words, &directory, &["typo.sock", &name, "dead"]);
    }
    assert_no_agent("status --node dead", &directory, &["cleanup --node dead"]);
    let (code, text) = run_cli(cli("status", &directory));
    assert_eq!(code, Some(0), "the one that lives needs no --node: {text}");
    // The agent waits for a pod whose interface does not exist yet, and the command reports that.
    let (code, text) = run_cli(cli(
        "pod add --interface nope --address 10.244.1.9",
        &directory,
    ));
    assert_eq!(code, Some(0), "{text}");
    assert!(
        text.starts_with("done; but nope (nope) is not connected yet: "),
        "{text}"
    );
    assert!(text.contains("does not exist"), "{text}");
    assert_eq!(
        run_cli(cli("pod del nope", &directory)),
        (Some(0), "done\n".to_owned())
    );
    // Rejected and unknown commands have other exit codes than a missing agent.
    assert_eq!(run_cli(cli("forget nobody", &directory)).0, Some(1));
    assert_eq!(run_cli(cli("pod del nobody", &directory)).0, Some(1));
    assert_eq!(run_cli(cli("status --node a/b", &directory)).0, Some(1));
    assert_eq!(run_cli(cli("stats", &directory)).0, Some(2));
    agent.kill();
    assert_no_agent("status", &directory, &["has stopped and left"]);
    assert_no_agent(
        &format!("drops --node {name}"),
        &directory,
        &[&format!("cleanup --node {name}")],
    );
}

#[test]
fn closed_stdout_is_not_an_error() {
    let mut bed = Testbed::new();
    let agent = start_agent(&mut bed);
    let directory = bed.directory.path().to_owned();
    let without_reader = |mut command: Command, expected: i32| {
        let output = command
            .stdout(closed_pipe())
            .output()
            .expect("viaduct runs");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(
            output.status.code(),
            Some(expected),
            "{command:?}: {stderr}"
        );
        assert_eq!(stderr, "", "{command:?}");
        // A closed stderr is not an error either.
        let status = command.stdout(closed_pipe()).stderr(closed_pipe()).status();
        assert_eq!(
            status.expect("viaduct runs").code(),
            Some(expected),
            "{command:?}"
        );
    };
    let queries = [
        "status",
        "interfaces",
        "routes",
        "drops",
        "routes 10.244.2.1",
    ];
    for words in queries {
        without_reader(cli(words, &directory), 0);
        without_reader(cli(&format!("{words} -o json"), &directory), 0);
    }
    let plain = |words: &str| {
        let mut command = Command::new(VIADUCT);
        command.args(words.split_whitespace());
        command
    };
    for words in ["--help", "status --help", "--version", "key new"] {
        without_reader(plain(words), 0);
    }
    let node = common::Namespace {
        name: format!("{}-n1", bed.id),
    };
    let mut generate = node.command(VIADUCT);
    let words = "pktgen --interface eth0 --gateway 02:00:00:00:00:09 --destination 192.0.2.9 --rate 100 --duration 0.05";
    generate.args(words.split_whitespace());
    without_reader(generate, 0);
    // Failing commands keep their exit codes.
    let failing = |mut command: Command, expected: i32| {
        let status = command.stdout(closed_pipe()).stderr(closed_pipe()).status();
        assert_eq!(
            status.expect("viaduct runs").code(),
            Some(expected),
            "{command:?}"
        );
    };
    failing(cli("status --node typo", &directory), 3);
    failing(plain("no-such-command"), 2);
    failing(plain("check --config /no/such/file"), 1);
    drop(agent);
}

#[test]
fn agent_survives_closed_log_pipe() {
    let mut bed = Testbed::new();
    let mut agent = start_agent(&mut bed);
    let directory = bed.directory.path().to_owned();
    agent.stop();
    let node = common::Namespace {
        name: format!("{}-n1", bed.id),
    };
    let mut command = node.command(VIADUCT);
    command
        .args(["run", "--config"])
        .arg(&agent.file)
        .env("RUST_LOG", "debug")
        .stdin(Stdio::null())
        .stdout(closed_pipe())
        .stderr(closed_pipe());
    let mut child = command.spawn().expect("viaduct runs");
    wait_for("the agent to be ready", || {
        run_cli(cli("status", &directory)).0 == Some(0)
    });
    common::run_ok(Command::new("kill").args(["-TERM", &child.id().to_string()]));
    wait_for("the agent to stop", || {
        child.try_wait().expect("a child").is_some()
    });
    assert!(child.wait().expect("a child").success());
}

/// Starts an agent that gossips with node 1 and also claims `prefix`.
fn agent_claiming(bed: &Testbed, node: &common::Node, prefix: &str) -> TestAgent {
    let mut agent = bed.gossiping_agent(node, &[], 1);
    agent.stop();
    agent.edit_config(
        "pod_prefixes = [",
        &format!("pod_prefixes = [\"{prefix}\", "),
    );
    agent.start();
    agent
}

/// Checks that a node is not ready if it loses a prefix conflict, which means that its peers route
/// one of its prefixes to another node. `viaduct status` must report the conflict, together with
/// the command that resolves it.
#[test]
fn losing_prefix_conflict_makes_node_not_ready() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let mut older = agent_claiming(&bed, &nodes[0], "10.244.77.0/24");
    let older_claim = "claimed 10.244.77.0/24 first";
    let second = std::time::SystemTime::now();
    wait_for(
        "the next second, which makes the other claim a later one",
        || second.elapsed().is_ok_and(|passed| passed.as_secs() >= 2),
    );
    let newer = agent_claiming(&bed, &nodes[1], "10.244.77.0/25");
    let directory = bed.directory.path();
    let status = || run_cli(cli(&format!("status --node {}", newer.name), directory));
    wait_for("the later claim to be rejected", || {
        let (code, text) = status();
        let unwrapped = text.split_whitespace().collect::<Vec<_>>().join(" ");
        code == Some(1) && text.starts_with("NOT READY: ") && unwrapped.contains(older_claim)
    });
    let problems = newer.status().problems;
    // A stalled worker, or a peer that is not yet a live member, is listed first.
    let mut serious = problems.iter().filter(|it| it.not_ready);
    assert!(serious.any(|it| it.subject == "prefix"), "{problems:?}");
    assert!(!newer.status().ready);
    // Kill the other node. Its claim stands until it is forgotten or has been unreachable for long
    // enough.
    older.kill();
    let forget = format!("viaduct forget {}", older.name);
    wait_for("the suggested fix, or the claim to expire", || {
        let (code, text) = status();
        code == Some(0) || text.contains(&format!("To fix it: {forget}"))
    });
    let words = forget.replacen("viaduct ", "", 1);
    let (_, text) = run_cli(cli(&format!("{words} --node {}", newer.name), directory));
    wait_for("the node to be ready", || status().0 == Some(0));
    assert!(!text.contains("panic"), "{text}");
}

/// `viaduct drops` lists and explains two kinds of drops: packets that the kernel drops before they
/// reach a worker's AF_XDP socket, and packets that eBPF programs drop.
#[test]
fn drops_lists_socket_and_ebpf_drops() {
    overflow_stalled_worker(TestAttachMode::AfXdp, DropVerdict::Kernel);
    overflow_stalled_worker(TestAttachMode::FastPath, DropVerdict::Ebpf);
}

/// Overflows the receive queue of a stalled worker, and asserts that the excess packets are
/// reported with `verdict`.
fn overflow_stalled_worker(attach_mode: TestAttachMode, verdict: DropVerdict) {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let pod = bed.pod(&node, "web", 2);
    let setup = AgentSetup {
        workers: "count = 1\nheartbeat_timeout_ms = 60000",
        attach_mode: Some(attach_mode),
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&node, &[&pod], &[(2, &vtep_mac(2))], &setup);
    let rows = |verdict: DropVerdict| {
        let mut rows = agent.drops().drops;
        // nftables drops the pod's multicast reports until the eBPF program is attached.
        rows.retain(|row| row.verdict == verdict && row.reason != "multicast");
        rows
    };
    let spoofed = || {
        rows(DropVerdict::Xdp)
            .iter()
            .any(|row| row.reason == "spoofed")
    };
    assert!(
        rows(verdict).is_empty() && !spoofed(),
        "{:?}",
        agent.drops()
    );
    let stuck = agent.stall_thread("worker-0");
    let gateway = node.namespace.run("ip -brief link show veth-web");
    let gateway = gateway.split_whitespace().nth(2).expect("its MAC");
    let mut generate = pod.namespace.command(VIADUCT);
    // Long enough to overflow the ring even if the sender stalls.
    let words = format!(
        "pktgen --interface eth0 --gateway {gateway} --destination 10.244.2.9 --engine af-xdp --rate 20000 --duration 4"
    );
    common::run_ok(generate.args(words.split_whitespace()));
    // Ping the host from a spoofed source address.
    pod.namespace.run("ip address add 10.9.9.9/32 dev eth0");
    pod.namespace
        .ping_with(&["-I", "10.9.9.9"], "192.0.2.1", 1, 56);
    drop(stuck);
    wait_for("drops in front of the worker", || !rows(verdict).is_empty());
    let row = &rows(verdict)[0];
    assert_eq!(row.interface, "veth-web", "{row:?}");
    wait_for("the drop by the pod's eBPF program", spoofed);
    let (code, text) = run_cli(cli("drops", bed.directory.path()));
    assert_eq!(code, Some(0));
    assert!(
        text.contains("spoofed") && text.contains("had a spoofed source"),
        "{text}"
    );
    assert!(text.contains(&format!(" {verdict}  ")), "{text}");
}

#[test]
fn unpersisted_command_is_a_problem_until_written() {
    let mut bed = Testbed::new();
    let agent = start_agent(&mut bed);
    let directory = bed.directory.path();
    // A directory at its path keeps the temporary file from being created.
    let blocker = directory.join(format!("{}.commands.new", agent.name));
    fs::create_dir(&blocker).expect("a directory");
    agent.assert_command(&format!(
        "route add 10.244.9.0/24 --vtep 192.0.2.9 --vtep-mac {}",
        vtep_mac(9)
    ));
    let status = agent.status();
    let text = format!("{:?}", status.problems);
    assert!(text.contains("lost at the next restart"), "{text}");
    assert!(status.ready, "the node stays ready");
    fs::remove_dir(&blocker).expect("empty");
    wait_for("the route to be persisted", || {
        !agent.problems_text().contains("lost at the next restart")
    });
    let file = directory.join(format!("{}.commands", agent.name));
    let text = fs::read_to_string(file).expect("it is there");
    assert!(text.contains("10.244.9.0/24"), "{text}");
}
