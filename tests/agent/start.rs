//! Tests agent startup. If a resource is missing at startup, the agent reports it, watches for it,
//! and uses it once it appears. The agent does the same at run time.

use std::fmt::Write;
use std::fs;

use viaduct_api::interfaces::{Hook, InterfaceState};

use crate::common::nftables::hold_first_write;
use crate::common::{
    AgentSetup, LONG_HEARTBEAT, Node, NodePair, PYTHON, Process, TestAgent, TestAttachMode,
    Testbed, clsact, script, vtep_mac, wait_for,
};

fn underlay_problem(agent: &TestAgent) -> String {
    agent.status().underlay.problem.unwrap_or_default()
}

/// Returns the reason why a pod is down, or an empty string.
fn pod_problem(agent: &TestAgent, name: &str) -> String {
    agent.interface(name).reason.unwrap_or_default()
}

fn is_up(agent: &TestAgent, name: &str) -> bool {
    agent.interface(name).state == InterfaceState::Up
}

#[test]
fn agent_starts_before_the_underlay_is_usable() {
    let mut pair = NodePair::new(&AgentSetup::default());
    let streams = pair.streams();
    let host = pair.nodes[0].namespace.clone();
    pair.agents[0].stop();

    // Start with an underlay that has no address, then with no underlay interface.
    host.run("ip address flush dev eth0");
    pair.agents[0].start();
    assert!(underlay_problem(&pair.agents[0]).contains("no address"));
    assert!(!pair.agents[0].status().ready);
    wait_for("the pod without an underlay", || {
        is_up(&pair.agents[0], "veth-web")
    });
    pair.agents[0].stop();
    host.run("ip link delete eth0");
    pair.agents[0].start();
    assert!(underlay_problem(&pair.agents[0]).contains("no such interface"));
    pair.nodes[0].plug();
    wait_for("the kernel's device to be back", || {
        host.run("ip -o link show type vxlan").contains("viaduct.1")
    });
    pair.await_agent_forwarding(&streams);
    assert_eq!(underlay_problem(&pair.agents[0]), "");

    // Start with the underlay down.
    pair.agents[0].stop();
    host.run("ip link set eth0 down");
    pair.agents[0].start();
    assert_eq!(underlay_problem(&pair.agents[0]), "it is down");
    host.run("ip link set eth0 up");
    // The kernel removed the IPv6 addresses when the link went down.
    host.run("ip address replace fd00:99::1/64 dev eth0 nodad");
    pair.await_agent_forwarding(&streams);
}

#[test]
fn a_missing_pod_does_not_affect_others() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let [web, dns, big] =
        [("web", 2), ("dns", 3), ("big", 4)].map(|(name, host)| bed.pod(&a, name, host));
    a.namespace.run("ip link delete veth-dns");
    a.namespace.run("ip link set veth-big mtu 9300");
    let agent = bed.agent_with(&a, &[&dns, &big, &web], &[], &xdp_setup());
    assert!(is_up(&agent, "veth-web") && is_up(&agent, "veth-big"));
    assert!(pod_problem(&agent, "veth-dns").contains("does not exist"));
    dns.plug(&a);
    wait_for("all pods to be up", || {
        ["veth-web", "veth-dns", "veth-big"]
            .iter()
            .all(|name| is_up(&agent, name))
    });
    // The new interface gets its gateway address and route after it is reported as up.
    web.namespace.await_ping(&dns.v4());
    assert_eq!(web.namespace.ping(&dns.v4(), 3, 56), 3);
}

#[test]
fn af_xdp_mode_starts_with_an_mtu_too_large_for_the_workers() {
    let mut pair = NodePair::new(&AgentSetup {
        attach_mode: Some(TestAttachMode::AfXdp),
        ..AgentSetup::default()
    });
    let streams = pair.streams();
    pair.agents[0].stop();
    pair.nodes[0].namespace.run("ip link set eth0 mtu 9300");
    pair.agents[0].start();
    assert_eq!(underlay_problem(&pair.agents[0]), "");
    pair.await_agent_forwarding(&streams);
}

/// Returns a setup with one worker in AF_XDP mode.
fn xdp_setup() -> AgentSetup<'static> {
    AgentSetup {
        workers: LONG_HEARTBEAT,
        attach_mode: Some(TestAttachMode::AfXdp),
        ..AgentSetup::default()
    }
}

/// An agent's tc programs stay attached after the agent stops. A new agent with a different node
/// name reports those programs, and does not use the device until they are removed.
#[test]
fn another_agents_tc_programs_are_reported_and_waited_out() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let web = bed.pod(&a, "web", 2);
    let fast_path_setup = || AgentSetup {
        attach_mode: Some(TestAttachMode::FastPath),
        // The kernel fallback is also tagged with the node name, so the second agent would reject
        // it.
        kernel_fallback: "enabled = false",
        ..AgentSetup::default()
    };
    let mut owner = bed.agent_with(&a, &[&web], &[], &fast_path_setup());
    owner.stop();
    let setup = AgentSetup {
        name: Some("successor"),
        ..fast_path_setup()
    };
    let agent = bed.agent_with(&a, &[&web], &[(2, &vtep_mac(2))], &setup);
    let fix = format!("viaduct cleanup --node {}", owner.name);
    assert!(
        underlay_problem(&agent).contains(&fix),
        "{}",
        underlay_problem(&agent)
    );
    assert!(pod_problem(&agent, "veth-web").contains(&fix));
    let pins = bed.pins().join(&owner.name);
    for pin in fs::read_dir(pins).into_iter().flatten() {
        fs::remove_file(pin.expect("a pin").path()).expect("unpinned");
    }
    // The underlay has a clsact filter only if tcx links are not in use.
    let filtered = ["veth-web", "eth0"];
    for interface in &filtered[..if clsact() { 2 } else { 1 }] {
        a.namespace
            .run(&format!("tc qdisc del dev {interface} clsact"));
    }
    wait_for("its own programs", || {
        underlay_problem(&agent).is_empty() && is_up(&agent, "veth-web")
    });
}

#[test]
fn foreign_xdp_program_is_reported_and_leaves_the_underlay_at_tc() {
    let mut pair = NodePair::new(&AgentSetup {
        attach_mode: Some(TestAttachMode::AfXdp),
        ..AgentSetup::default()
    });
    let streams = pair.streams();
    pair.agents[0].stop();
    let host = &pair.nodes[0].namespace;
    let mut foreign = host.spawn(&format!("{PYTHON} {} eth0 pass", script("xdp.py")));
    assert_eq!(foreign.line(), "ready");
    pair.agents[0].start();
    let device = pair.agents[0].status().underlay.device.expect("attached");
    assert_eq!(device.hook, Hook::Tc);
    assert!(
        device
            .reason
            .is_some_and(|it| it.contains("another XDP program"))
    );
    pair.await_agent_forwarding(&streams);
}

#[test]
fn receive_queues_without_a_worker_are_reported() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 2);
    let web = bed.pod(&a, "web", 2);
    let setup = AgentSetup {
        workers: "count = 1",
        underlay: "queues = 1",
        // The tc programs get the other queue's packets.
        kernel_fallback: "on_exit = 'fail-closed'",
        attach_mode: Some(TestAttachMode::AfXdp),
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&a, &[&web], &[], &setup);
    let reason = agent.status().underlay.device.and_then(|it| it.reason);
    assert!(reason.is_some_and(|it| it.contains("1 of its 2 queues")));
    assert_eq!(underlay_problem(&agent), "");
}

#[test]
fn renamed_interfaces_are_followed() {
    let mut pair = NodePair::new(&AgentSetup::default());
    let streams = pair.streams();
    let host = pair.nodes[0].namespace.clone();
    host.run("ip link set veth-web name ens-web0");
    host.run("ip link set eth0 name ens0");
    pair.await_agent_forwarding(&streams);
    let agent = &pair.agents[0];
    wait_for("the names", || {
        agent.interfaces().interfaces.get(1).is_some_and(|pod| {
            pod.interface.as_deref() == Some("ens-web0")
                && pod.renamed_from.as_deref() == Some("veth-web")
        })
    });
    assert_eq!(underlay_problem(agent), "");
    wait_for("no problem", || {
        let fallback = agent.status().kernel_fallback;
        fallback.is_some_and(|it| it.problems.is_empty())
    });
    // The kernel fallback uses the new names too.
    wait_for("the firewall to know the new names", || {
        let guard = host.run("nft list table inet viaduct");
        guard.contains("ens-web0") && !guard.contains("veth-web")
    });
    pair.agents[0].kill();
    pair.await_agentless_forwarding(&streams);

    // A restarted agent looks for the configured names.
    pair.agents[0].start();
    assert!(underlay_problem(&pair.agents[0]).contains("no such interface"));
    let pod = pair.agents[0].interface("veth-web");
    assert!(pod.reason.expect("a reason").contains("does not exist"));
    assert!(pod.fix.expect("a fix").contains("if veth-web was renamed"));
    host.run("ip link set ens-web0 name veth-web");
    host.run("ip link set ens0 name eth0");
    pair.await_agent_forwarding(&streams);
}

/// Starts an agent whose startup blocks at its first write of the nftables table. Returns the
/// agent, and a guard that lets the write proceed when it is dropped.
fn start_held(node: &Node, agent: &TestAgent) -> (Process, Process) {
    // The shell waits for a line, so that the hold is in place before the agent runs.
    let mut command = node.namespace.command("sh");
    command.args(["-c", "read line; exec \"$@\"", "sh"]);
    command.args([env!("CARGO_BIN_EXE_viaduct"), "run", "--config"]);
    command.arg(agent.file());
    let mut process = Process::start_with_input(command);
    let hold = hold_first_write(process.id(), || process.write("\n"));
    (process, hold)
}

/// Checks that SIGTERM makes an agent exit while its startup is blocked, and that the agent leaves
/// nothing behind, although its write of the nftables table proceeds after the signal.
#[test]
fn sigterm_during_startup_exits_cleanly() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let web = bed.pod(&a, "web", 2);
    let mut agent = bed.agent(&a, &[&web], &[(2, &vtep_mac(2))], "count = 1");
    agent.stop();
    agent.cleanup();
    let before = network_snapshot(&a);
    let (mut process, hold) = start_held(&a, &agent);
    process.signal("-TERM");
    drop(hold);
    process.wait_exit("the start to end");
    let (output, code) = process.finish();
    assert!(code.success() && !output.contains("ready"), "{output}");
    assert_eq!(network_snapshot(&a), before);
    assert!(!bed.pins().exists());
    let left = fs::read_dir(bed.directory.path())
        .expect("a directory")
        .flatten();
    let left: Vec<_> = left
        .map(|entry| entry.file_name().into_string().expect("a name"))
        .collect();
    assert!(
        !left
            .iter()
            .any(|name| name.contains(".sock") || name.contains(".lock")),
        "{left:?}"
    );
}

/// SIGHUP during startup does not kill the agent, which goes on to apply the changed configuration.
#[test]
fn sighup_during_startup_reloads_the_config() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let web = bed.pod(&a, "web", 2);
    let late = bed.pod(&a, "late", 3);
    let mut agent = bed.agent(&a, &[&web], &[(2, &vtep_mac(2))], "count = 1");
    agent.stop();
    let (mut process, hold) = start_held(&a, &agent);
    let text = fs::read_to_string(agent.file()).expect("its configuration");
    let pod = format!(
        "\n[[pods]]\ninterface = \"{}\"\naddresses = [\"{}\"]\n",
        late.interface,
        late.v4()
    );
    fs::write(agent.file(), text + &pod).expect("its configuration");
    process.signal("-HUP");
    drop(hold);
    assert_eq!(process.line(), "ready");
    wait_for("the pod of the changed file", || {
        let mut interfaces = agent.interfaces().interfaces.into_iter();
        interfaces
            .any(|interface| interface.name == "veth-late" && interface.state == InterfaceState::Up)
    });
    process.signal("-TERM");
    process.wait_exit("the agent to stop");
}

/// Returns the network state of a node that startup may change.
fn network_snapshot(node: &Node) -> String {
    let commands = [
        "ip -d link show",
        "ip address show",
        "ip route show",
        "ip -6 route show",
        "nft -s list ruleset",
        "sysctl net.ipv4.conf.eth0.forwarding net.ipv4.conf.veth-web.proxy_arp",
    ];
    commands
        .iter()
        .map(|words| node.namespace.run(words))
        .collect()
}

/// Checks that the agent does not pick a virtual IP as the node's address, because a virtual IP
/// moves between hosts.
#[test]
fn virtual_addresses_are_not_taken_for_the_nodes_own() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let web = bed.pod(&a, "web", 2);
    let host = a.namespace.clone();
    host.run("ip address flush dev eth0 scope global");
    // This order results when a virtual IP is configured before the subnet address.
    for address in ["192.0.2.200/32", "192.0.2.1/24", "192.0.2.201/24"] {
        host.run(&format!("ip address add {address} dev eth0"));
    }
    for address in [
        "fd00:99::dead/128 nodad",
        "fd00:99::5/64 nodad preferred_lft 0 valid_lft 3600",
        "fd00:99::1/64 nodad",
    ] {
        host.run(&format!("ip address add {address} dev eth0"));
    }
    let agent = bed.agent(&a, &[&web], &[(2, &vtep_mac(2))], "count = 1");
    let own = || {
        let addresses = agent.status().underlay.addresses;
        addresses
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
    };
    let chosen = ["192.0.2.1", "fd00:99::1"];
    assert_eq!(own(), chosen);
    for address in ["192.0.2.200/32", "fd00:99::dead/128"] {
        host.run(&format!("ip address delete {address} dev eth0"));
        host.run(&format!("ip address add {address} dev eth0 nodad"));
    }
    // The agent falls back to another address while the node's own is missing, and then switches
    // back.
    host.run("ip address delete fd00:99::1/64 dev eth0");
    wait_for("another address", || {
        own().iter().any(|it| it == "fd00:99::dead")
    });
    host.run("ip address add fd00:99::1/64 dev eth0 nodad");
    wait_for("the node's own", || own() == chosen);
}

/// Checks the reason that the agent logs when it falls back to tc on a veth. The veth
/// driver supports native XDP, so the log must blame the veth's queue count and not the driver.
#[test]
fn the_fallback_to_tc_logs_its_reason() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 2);
    let web = bed.pod(&a, "web", 2);
    a.namespace.run("ethtool -L eth0 rx 1");
    let setup = AgentSetup {
        underlay: "xdp = 'native'",
        ..xdp_setup()
    };
    let agent = bed.agent_with(&a, &[&web], &[], &setup);
    let log = agent.log();
    let line = log
        .lines()
        .find(|line| line.contains("tc instead of XDP"))
        .unwrap_or_else(|| panic!("{log}"));
    assert!(
        line.contains("fewer receive queues")
            && line.contains("eth0")
            && !line.contains("no native"),
        "{line}"
    );
}

/// When file descriptors run out, the remaining pods use the kernel fallback, and the agent still
/// serves commands.
#[test]
fn commands_are_served_when_file_descriptors_run_out() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let web = bed.pod(&a, "web", 2);
    let setup = AgentSetup {
        workers: &format!("{LONG_HEARTBEAT}\nmax_pods = 64"),
        // tc mode needs too few file descriptors for this test.
        attach_mode: Some(TestAttachMode::AfXdp),
        ..AgentSetup::default()
    };
    let mut agent = bed.agent_with(&a, &[&web], &[(2, &vtep_mac(2))], &setup);
    let open = agent.open_files();
    agent.stop();
    let mut text = fs::read_to_string(agent.file()).expect("its configuration");
    for n in 10..50 {
        a.namespace
            .run(&format!("ip link add veth-{n} type veth peer name p{n}"));
        a.namespace.run(&format!("ip link set veth-{n} up"));
        let _ = writeln!(
            text,
            "[[pods]]\ninterface = \"veth-{n}\"\naddresses = [\"10.244.1.{n}\"]"
        );
    }
    fs::write(agent.file(), text).expect("its configuration");
    // The limit covers the descriptors reserved for commands, and some of the pods.
    agent.limit_files(open + 60);
    agent.start();
    let pods = agent.interfaces().interfaces.into_iter().skip(1);
    let reasons = pods.map(|interface| interface.reason.unwrap_or_default());
    let (down, up): (Vec<_>, Vec<_>) = reasons.partition(|reason| !reason.is_empty());
    assert!(up.len() > 5 && down.len() > 5, "{down:?}");
    assert!(
        down.iter().all(|reason| reason.contains("RLIMIT_NOFILE")),
        "{down:?}"
    );
    for n in 10..15 {
        agent.assert_command(&format!(
            "route add 10.244.{n}.0/24 --vtep 192.0.2.{n} --vtep-mac {}",
            vtep_mac(n)
        ));
    }
    agent.reload(|text| text.replace("veth-49", "veth-48x"));
    assert!(agent.log().contains("reloaded the configuration"));
}

/// If the state directory is read-only or full, the agent logs the problem. The agent still starts,
/// provided that it already has its key.
#[test]
fn unwritable_state_directory_does_not_prevent_a_start() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let web = bed.pod(&a, "web", 2);
    let mut agent = bed.gossiping_agent(&a, &[&web], 2);
    agent.stop();
    let state = bed.directory.path().join("state").display().to_string();
    let read_only = format!("mount --bind {state} {state}\nmount -o remount,ro,bind {state}");
    let full = format!(
        "kept=$(mktemp -d)\nmount --bind {state} $kept\nmount -t tmpfs -o size=64k none {state}\ncp $kept/* {state}\n\
         umount $kept\nrmdir $kept\ndd if=/dev/zero of={state}/filler bs=4k 2>/dev/null || true"
    );
    for (mounts, why) in [(&read_only, "Read-only"), (&full, "is full")] {
        agent.mount(mounts);
        agent.start();
        wait_for("the pod", || is_up(&agent, "veth-web"));
        assert_eq!(agent.peers().peers[0].node, agent.name);
        let log = agent.log();
        let logged = log
            .lines()
            .any(|line| line.contains("cannot write in") && line.contains(why));
        assert!(logged, "{log}");
        assert!(
            log.contains("cannot persist this node's incarnation number"),
            "{log}"
        );
        agent.stop();
    }
}
