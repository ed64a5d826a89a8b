//! Tests of adding and removing pods and routes while the agent runs.

use std::io::Write;
use std::process::Stdio;

use viaduct_api::interfaces::{Interface, InterfaceState, TrafficCounters};
use viaduct_api::routes::Source;

use crate::common::{AgentSetup, Node, TestAgent, TestAttachMode, Testbed, vtep_mac, wait_for};

/// Returns the rows of the agent's `ports`, retrying until all workers have a recent heartbeat.
/// Retries are needed because a worker's ports are reported as "down" while that worker waits for a
/// CPU.
fn interfaces_of(agent: &TestAgent) -> Vec<Interface> {
    let mut interfaces = Vec::new();
    wait_for("a fresh heartbeat", || {
        interfaces = agent.interfaces().interfaces;
        let mut reasons = interfaces
            .iter()
            .filter_map(|interface| interface.reason.as_ref());
        !reasons.any(|it| it.contains("has not responded for"))
    });
    interfaces
}

/// Returns the state of a pod interface, or `None` if the agent does not know it.
fn interface_state(agent: &TestAgent, name: &str) -> Option<InterfaceState> {
    let interface = interfaces_of(agent)
        .into_iter()
        .find(|interface| interface.name == name);
    interface.map(|interface| interface.state)
}

fn port_add_command(name: &str, address: &str) -> String {
    format!("pod add --interface veth-{name} --address {address}")
}

#[test]
fn idle_worker_with_long_heartbeat_timeout_accepts_new_pod() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let web = bed.pod(&node, "web", 2);
    let setup = AgentSetup {
        workers: "count = 1\nheartbeat_timeout_ms = 60000",
        attach_mode: Some(TestAttachMode::AfXdp),
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&node, &[], &[], &setup);
    // The control thread gives nothing to a worker whose heartbeat is two seconds old.
    wait_for("three idle seconds with a fresh heartbeat", || {
        (0..10).all(|_| {
            std::thread::sleep(std::time::Duration::from_millis(300));
            let age = agent.status().workers[0].heartbeat_age_ms;
            age.expect("a heartbeat") < 2000
        })
    });
    let (ok, output) = agent.command(&port_add_command("web", &web.v4()));
    assert!(ok, "{output}");
    assert_eq!(
        interface_state(&agent, "veth-web"),
        Some(InterfaceState::Up),
        "{:?}",
        agent.interfaces()
    );
}

#[test]
fn pod_and_route_changes_do_not_disturb_other_traffic() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let (web, far) = (bed.pod(&a, "web", 2), bed.pod(&b, "far", 2));
    let (app, two) = (bed.pod(&a, "app", 3), bed.pod(&a, "two", 4));
    let ra = bed.agent(&a, &[&web], &[(2, &vtep_mac(2))], "count = 1");
    let rb = bed.agent(&b, &[&far], &[(1, &vtep_mac(1))], "count = 1");
    let stream = web.udp_stream(&far, &far.v4(), 5005, 1_000);
    let before = stream.lost();

    // Add a pod.
    assert_eq!(app.namespace.ping(&far.v4(), 1, 56), 0, "not yet");
    // An ARP resolution that has sent its last probe drops the packets queued behind it.
    app.namespace.run("ip neighbour flush dev eth0");
    let (ok, output) = ra.command(&format!(
        "{} --address {}",
        port_add_command("app", &app.v4()),
        app.v6()
    ));
    assert!(ok, "{output}");
    assert_eq!(interface_state(&ra, "veth-app"), Some(InterfaceState::Up));
    for address in [far.v4(), far.v6(), web.v4()] {
        assert_eq!(app.namespace.ping(&address, 3, 56), 3, "{address}");
    }
    assert!(ra.traffic("veth-app").rx_packets >= 9, "by the worker");
    // Remove the pod, and add it again under another name.
    let (ok, output) = ra.command("pod del veth-app");
    assert!(ok, "{output}");
    assert_eq!(interface_state(&ra, "veth-app"), None);
    assert!(!a.namespace.run("ip link show veth-app").contains("xdp"));
    assert!(!a.namespace.run("ip route").contains("veth-app"));
    let (ok, output) = ra.command(&format!(
        "{} --name again",
        port_add_command("app", &app.v4())
    ));
    assert!(ok, "{output}");
    assert_eq!(app.namespace.ping(&far.v4(), 3, 56), 3);
    assert!(ra.traffic("again").rx_packets < 9, "counted anew");

    // Add and delete a route to a node that does not exist.
    let (ok, output) = ra.command(&format!(
        "route add 10.244.7.0/24 --vtep 192.0.2.7 --vtep-mac {}",
        vtep_mac(7)
    ));
    assert!(ok, "{output}");
    assert!(
        a.namespace
            .run("ip route")
            .contains("10.244.7.0/24 via 10.244.7.0")
    );
    assert_eq!(ra.routes().routes.len(), 3);
    let (ok, output) = ra.command("route del 10.244.7.0/24");
    assert!(ok, "{output}");
    assert!(!a.namespace.run("ip route").contains("10.244.7.0"));

    // A reload adds a pod from the file, and keeps the pod that was added by command.
    ra.reload(|text| {
        text + &format!(
            "[[pods]]\ninterface = \"veth-two\"\naddresses = [\"{}\"]\n",
            two.v4()
        )
    });
    assert_eq!(
        interface_state(&ra, "veth-two"),
        Some(InterfaceState::Up),
        "{}",
        ra.log()
    );
    assert_eq!(interface_state(&ra, "again"), Some(InterfaceState::Up));
    assert_eq!(two.namespace.ping(&app.v4(), 3, 56), 3);
    // A pod's interface vanishes.
    a.namespace.run("ip link delete veth-two");
    wait_for("the pod to be down", || {
        interface_state(&ra, "veth-two") == Some(InterfaceState::Down)
    });

    stream.await_progress();
    assert_eq!(stream.lost(), before, "other traffic has no loss");
    drop(stream);
    ra.assert_balanced();
    rb.assert_balanced();
}

#[test]
fn invalid_changes_are_rejected_without_effect() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let web = bed.pod(&a, "web", 2);
    let _app = bed.pod(&a, "app", 3);
    let agent = bed.agent(&a, &[&web], &[(2, &vtep_mac(2))], "count = 1");
    // The totals include the kernel's own neighbour discovery.
    let list_interfaces = || {
        let mut interfaces = interfaces_of(&agent);
        for interface in &mut interfaces {
            interface.total = TrafficCounters::default();
        }
        interfaces
    };
    // The VTEP does not exist, so ARP for it alternates between pending and failed.
    let list_routes = || {
        let mut reply = agent.routes();
        for route in &mut reply.routes {
            route.reason = None;
            route.fix = None;
        }
        reply
    };
    let interfaces = list_interfaces();
    let listed = list_routes();
    let mac = vtep_mac(3);
    for (args, part) in [
        (port_add_command("web", "10.244.1.9"), "already"),
        (
            port_add_command("app", "10.244.1.2"),
            "10.244.1.2 is already used",
        ),
        (
            port_add_command("app", "10.244.9.9"),
            "outside the network's pod_prefixes",
        ),
        (port_add_command("app", "nonsense"), "not an IP address"),
        (port_add_command("app\"\n[[x]]", "10.244.1.3"), ""),
        ("pod del veth-web".into(), "is in"),
        ("pod del nobody".into(), "there is no nobody"),
        (
            format!("route add 10.244.2.0/24 --vtep 192.0.2.3 --vtep-mac {mac}"),
            "10.244.2.0/24",
        ),
        (
            format!("route add 10.99.0.0/24 --vtep 192.0.2.3 --vtep-mac {mac}"),
            "cluster_prefixes",
        ),
        (
            "route add 10.244.3.0/24 --vtep 192.0.2.3".into(),
            "vtep_mac",
        ),
        ("route add 10.244.3.0/24 --vtep 192.0.2.3".into(), "--peer"),
        ("route del 10.244.2.0/24".into(), "is in"),
        ("route del 10.244.4.0/24".into(), "there is no"),
    ] {
        let (ok, output) = agent.command(&args);
        assert!(!ok && output.contains(part), "{args}: {output}");
    }
    agent.reload(|text| text.replace("count = 1", "count = 2"));
    assert!(
        agent.log().contains("[workers] has changed"),
        "{}",
        agent.log()
    );
    agent.reload(|text| text.replace("count = 2", "count = 1") + "nonsense\n");
    assert!(
        agent.log().contains("cannot reload the configuration"),
        "{}",
        agent.log()
    );
    assert_eq!(list_interfaces(), interfaces);
    assert_eq!(list_routes(), listed);
    // A pod whose interface does not exist yet is attached when the interface appears.
    let (ok, output) = agent.command(&port_add_command("late", "10.244.1.77"));
    assert!(ok, "{output}");
    assert_eq!(
        interface_state(&agent, "veth-late"),
        Some(InterfaceState::Down)
    );
    let late = bed.pod(&a, "late", 77);
    wait_for("the late pod", || {
        interface_state(&agent, "veth-late") == Some(InterfaceState::Up)
    });
    late.namespace.await_ping(&web.v4());
    assert_eq!(late.namespace.ping(&web.v4(), 3, 56), 3);
}

const PORTS_PER_ROUND: u32 = 10;

fn name(n: u32) -> String {
    format!("veth-c{n}")
}

/// Makes the interfaces that [`churn`] needs.
fn make_interfaces(node: &Node) {
    let pair = |n| {
        let name = name(n);
        format!(
            "link add {name} mtu 1450 type veth peer name {name}p mtu 1450\nlink set {name} up\nlink set {name}p up\n"
        )
    };
    let make: String = (0..PORTS_PER_ROUND).map(pair).collect();
    let mut ip = node.namespace.command("ip");
    let mut ip = ip
        .args(["-batch", "-"])
        .stdin(Stdio::piped())
        .spawn()
        .expect("ip runs");
    ip.stdin
        .take()
        .expect("piped")
        .write_all(make.as_bytes())
        .expect("written");
    assert!(ip.wait().expect("a child").success());
}

/// Adds and then removes `PORTS_PER_ROUND` pod interfaces in each of `rounds` rounds.
fn churn(agent: &TestAgent, rounds: u32) {
    for round in 0..rounds {
        for n in 0..PORTS_PER_ROUND {
            let (ok, output) = agent.command(&port_add_command(
                &format!("c{n}"),
                &format!("10.244.1.{}", 100 + n),
            ));
            assert!(ok, "round {round}: {output}");
        }
        for n in 0..PORTS_PER_ROUND {
            assert_eq!(
                interface_state(agent, &name(n)),
                Some(InterfaceState::Up),
                "round {round}: {}",
                agent.log()
            );
            let (ok, output) = agent.command(&format!("pod del {}", name(n)));
            assert!(ok, "round {round}: {output}");
        }
    }
}

/// Returns two counts of UMEM frames: the free frames, and the sum of the free frames and the
/// frames in rings.
fn frames(agent: &TestAgent) -> (u64, u64) {
    // A worker publishes these counts just before it sleeps. Two sleeps ensure that they cover a
    // whole new iteration.
    let sleeps = || agent.status().workers[0].sleeps;
    let before = sleeps();
    wait_for("the worker to sleep twice", || sleeps() >= before + 2);
    let worker = &agent.status().workers[0];
    (worker.free_frames, worker.free_frames + worker.ring_frames)
}

/// Adds and removes 100 pod interfaces under traffic, and does so `times` times. Asserts that no
/// UMEM frame leaks.
fn assert_no_frame_leak(times: u32) {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let (web, far) = (bed.pod(&a, "web", 2), bed.pod(&b, "far", 2));
    let ra = bed.agent(&a, &[&web], &[(2, &vtep_mac(2))], "count = 1");
    let _rb = bed.agent(&b, &[&far], &[(1, &vtep_mac(1))], "count = 1");
    let (free, all) = frames(&ra);
    make_interfaces(&a);
    for _ in 0..times {
        // Each batch gets a new stream, because a stream's lifetime is limited.
        let stream = web.udp_stream(&far, &far.v4(), 5005, 1_000);
        let lost = stream.lost();
        churn(&ra, 100 / PORTS_PER_ROUND);
        stream.await_progress();
        assert_eq!(stream.lost(), lost, "other traffic has no loss");
    }
    let after = frames(&ra);
    assert_eq!(after.1, all, "the UMEM is whole");
    // A fill ring is refilled only when it lacks at least 32 frames.
    assert!(
        after.0.abs_diff(free) < 64,
        "{free} free frames, then {}",
        after.0
    );
}

#[test]
fn five_hundred_ports_come_and_go_under_traffic() {
    assert_no_frame_leak(5);
}

#[test]
#[ignore = "20 minutes: ./dev test --ignored live_updates"]
fn ten_thousand_ports_come_and_go_under_traffic() {
    assert_no_frame_leak(100);
}

/// Pods and routes added by command are restored after a crash and after a clean stop.
#[test]
fn pods_and_routes_added_by_command_survive_restart() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let (web, far) = (bed.pod(&a, "web", 2), bed.pod(&b, "far", 2));
    let app = bed.pod(&a, "app", 3);
    let mut ra = bed.agent(&a, &[&web], &[], "count = 1");
    let _rb = bed.agent(&b, &[&far], &[(1, &vtep_mac(1))], "count = 1");
    for args in [
        format!(
            "{} --address {}",
            port_add_command("app", &app.v4()),
            app.v6()
        ),
        format!(
            "route add 10.244.2.0/24 --vtep 192.0.2.2 --vtep-mac {}",
            vtep_mac(2)
        ),
        format!(
            "route add fd00:10:244:2::/64 --vtep 192.0.2.2 --vtep-mac {}",
            vtep_mac(2)
        ),
        port_add_command("gone", "10.244.1.44"),
    ] {
        let (ok, output) = ra.command(&args);
        assert!(ok, "{args}: {output}");
    }
    for dies in [true, false] {
        if dies {
            ra.kill();
        } else {
            ra.stop();
        }
        ra.start();
        wait_for("the pod", || {
            interface_state(&ra, "veth-app") == Some(InterfaceState::Up)
        });
        assert_eq!(
            interface_state(&ra, "veth-gone"),
            Some(InterfaceState::Down)
        );
        for address in [far.v4(), far.v6(), web.v4()] {
            wait_for("the route", || app.namespace.ping(&address, 1, 56) == 1);
            assert_eq!(app.namespace.ping(&address, 3, 56), 3, "{address}");
        }
        assert!(ra.traffic("veth-app").rx_packets > 0, "by the worker");
        let log = ra.log();
        assert!(log.contains("restored pods and routes"), "{log}");
        let removed = log.lines().find(|line| {
            line.contains("removed") && [&app.v4(), &app.v6()].iter().any(|a| line.contains(*a))
        });
        assert_eq!(removed, None);
        let routes = ra.routes().routes;
        let added = routes
            .iter()
            .filter(|it| it.source == Some(Source::Command));
        assert_eq!(added.count(), 2, "{routes:?}");
    }
    // The agent still watches for a restored pod's missing interface, and the pod can be removed.
    let _gone = bed.pod(&a, "gone", 44);
    wait_for("the late pod", || {
        interface_state(&ra, "veth-gone") == Some(InterfaceState::Up)
    });
    let (ok, output) = ra.command("pod del veth-gone");
    assert!(ok, "{output}");

    // A damaged file is moved aside, and the copy in the kernel is used. Cleanup removes both.
    ra.stop();
    let file = ra.directory.join(format!("{}.commands", ra.name));
    let text = std::fs::read_to_string(&file).expect("its commands");
    std::fs::write(&file, &text[..text.len() / 2]).expect("written");
    ra.start();
    wait_for("the added pod", || {
        interface_state(&ra, "veth-app") == Some(InterfaceState::Up)
    });
    assert_eq!(interface_state(&ra, "veth-gone"), None);
    wait_for("the file's pod", || {
        interface_state(&ra, "veth-web") == Some(InterfaceState::Up)
    });
    assert!(ra.log().contains("is damaged"), "{}", ra.log());
    let aside = ra.directory.join(format!("{}.commands.damaged", ra.name));
    assert!(aside.exists());
    ra.stop();
    assert!(file.exists());
    ra.cleanup();
    assert!(!file.exists());
}

/// Checks that the agent rejects `route add` commands that conflict with existing routes. Two VTEPs
/// cannot share a MAC, and one VTEP cannot have two MACs, regardless of where the routes come from.
#[test]
fn conflicting_commands_are_rejected() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let web = bed.pod(&a, "web", 2);
    let agent = bed.agent(&a, &[&web], &[(2, &vtep_mac(2))], "count = 1");
    let add = |prefix: &str, vtep: &str, mac: &str| {
        agent.command(&format!(
            "route add {prefix} --vtep {vtep} --vtep-mac {mac}"
        ))
    };
    let (ok, output) = add("10.244.7.0/24", "192.0.2.7", "02:00:00:00:00:77");
    assert!(ok, "{output}");
    for (vtep, mac, why) in [
        (
            "192.0.2.8",
            "02:00:00:00:00:77",
            "a MAC belongs to one VTEP",
        ),
        ("192.0.2.7", "02:00:00:00:00:78", "a VTEP has one MAC"),
        ("192.0.2.8", &vtep_mac(1), "own VTEP MAC"),
        ("192.0.2.1", "02:00:00:00:00:78", "this node's own"),
        (
            "10.244.3.3",
            "02:00:00:00:00:78",
            "inside the cluster prefix",
        ),
    ] {
        let (ok, output) = add("10.244.8.0/24", vtep, mac);
        assert!(!ok && output.contains(why), "{vtep} {mac}: {output}");
    }
    let (ok, output) = agent.command("pod add --interface veth-x --address 10.244.1.2");
    assert!(
        !ok && output.contains("used in line") && output.contains(".toml"),
        "{output}"
    );
    let (ok, output) = add("10.244.7.0/24", "192.0.2.9", "02:00:00:00:00:79");
    assert!(!ok && output.contains("used by a command"), "{output}");
    // The state is stable: the agent does not keep rewriting a kernel entry.
    let added = || agent.status().kernel_fallback.map(|it| it.added);
    std::thread::sleep(std::time::Duration::from_secs(1));
    let before = added();
    std::thread::sleep(std::time::Duration::from_secs(2));
    assert_eq!(added(), before);
}
