//! Checks that no state is lost or leaked, no matter when a container, the agent or the CNI plugin
//! exits.

use std::fs;

use serde_json::json;
use viaduct_api::interfaces::InterfaceState;

use crate::common::{
    AgentSetup, Container, LONG_HEARTBEAT, Runtime, Testbed, addresses, assert_no_container_state,
    one_agent, one_agent_with, plugin, two_agents, wait_for,
};

#[test]
fn restarted_agent_restores_its_containers() {
    let mut bed = Testbed::new();
    let [(node, mut agent), (_, other)] = two_agents(&mut bed);
    let runtime = Runtime::new(&agent);
    let insides: Vec<_> = (0..3).map(|n| bed.namespace(&format!("c{n}"))).collect();
    let containers: Vec<_> = insides.iter().map(Container::new).collect();
    let results: Vec<_> = containers.iter().map(|it| runtime.add(it)).collect();
    let far = bed.namespace("far");
    let there = addresses(&Runtime::new(&other).add(&Container::new(&far)));
    for kill in [true, false] {
        if kill {
            agent.kill();
        } else {
            agent.stop();
        }
        let (code, why) = runtime
            .call(
                "ADD",
                &Container {
                    id: "x".into(),
                    ..containers[0].clone()
                },
            )
            .failed();
        assert!(code == 11 && why.contains("is not running"), "{code} {why}");
        agent.start();
        for ((inside, container), result) in insides.iter().zip(&containers).zip(&results) {
            runtime
                .with(json!({ "prevResult": result }))
                .call("CHECK", container)
                .ok();
            assert_eq!(inside.ping(&there[0], 3, 56), 3);
        }
    }
    // Simulate a reboot, after which no containers exist.
    agent.stop();
    for inside in &insides {
        inside.run("ip link del eth0");
    }
    let file = bed
        .directory
        .path()
        .join(format!("{}.commands", agent.name));
    let text = fs::read_to_string(&file).expect("the checkpoint");
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("a boot");
    let other_boot = text
        .lines()
        .next()
        .expect("a line")
        .replace(boot.trim(), "another");
    fs::write(
        &file,
        format!("{other_boot}\n{:016x}\n", fnv(other_boot.as_bytes())),
    )
    .expect("written");
    agent.start();
    assert_no_container_state(&node);
    runtime.add(&containers[0]);
    runtime.del(&containers[0]);
}

fn fnv(bytes: &[u8]) -> u64 {
    let step = |sum: u64, byte: &u8| (sum ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}

/// Checks that nothing leaks if the agent is killed during a CNI ADD or DEL. Each round of the test
/// kills the agent after a different delay.
#[test]
fn agent_killed_during_add_or_del_leaks_nothing() {
    let mut bed = Testbed::new();
    let (node, mut agent) = one_agent(&mut bed);
    let runtime = Runtime::new(&agent);
    let insides: Vec<_> = (0..6).map(|n| bed.namespace(&format!("c{n}"))).collect();
    let containers: Vec<_> = insides.iter().map(Container::new).collect();
    for round in 0..6 {
        let verb = if round % 2 == 0 { "ADD" } else { "DEL" };
        let calls: Vec<_> = containers
            .iter()
            .map(|it| runtime.start(plugin(), verb, it))
            .collect();
        std::thread::sleep(std::time::Duration::from_millis(round * 15));
        agent.kill();
        let done: Vec<_> = calls
            .into_iter()
            .map(|call| Runtime::finish(call).success)
            .collect();
        agent.start();
        for (inside, done) in insides.iter().zip(done) {
            // A call that reported success must have taken effect.
            if done {
                let connected = inside.run("ip -o link").contains("eth0");
                assert_eq!(connected, verb == "ADD", "{verb} in round {round}");
            }
        }
    }
    for container in &containers {
        runtime.del(container);
    }
    assert_no_container_state(&node);
    for (inside, container) in insides.iter().zip(&containers) {
        runtime.add(container);
        assert_eq!(inside.ping("169.254.1.1", 1, 56), 1);
        runtime.del(container);
    }
}

#[test]
fn add_waits_for_a_restarting_agent() {
    let mut bed = Testbed::new();
    let (node, mut agent) = one_agent(&mut bed);
    let mut runtime = Runtime::new(&agent);
    runtime.waits = true;
    let inside = bed.namespace("c");
    agent.kill();
    let add = runtime.start(plugin(), "ADD", &Container::new(&inside));
    agent.start();
    let result = Runtime::finish(add).ok();
    node.namespace.await_ping(&addresses(&result)[0]);
}

/// The plugin completes a DEL by itself while the agent has no control socket. The agent may have
/// restored the container by then.
#[test]
fn container_deleted_during_the_start_is_released_at_once() {
    let mut bed = Testbed::new();
    let (node, mut agent) = one_agent(&mut bed);
    let container = Container::new(&bed.namespace("c"));
    let result = Runtime::new(&agent).add(&container);
    let interface = result["interfaces"][0]["name"].as_str().expect("a name");
    let delete = format!("ip link delete {interface}");
    let log = agent.directory.join(format!("{}.log", agent.name));
    agent.stop();
    fs::remove_file(&log).expect("a log");
    std::thread::scope(|scope| {
        scope.spawn(|| agent.start());
        wait_for("the container to be restored", || {
            fs::read_to_string(&log).is_ok_and(|it| it.contains("restored pods"))
        });
        node.namespace.run(&delete);
    });
    // `wait_for` gives up before the grace period of other containers ends.
    wait_for("the release", || agent.interfaces().interfaces.len() == 1);
    assert_eq!(agent.problems_text(), "[]");
}

#[test]
fn gc_keeps_valid_attachments_and_status_reports_readiness() {
    let mut bed = Testbed::new();
    // 10.244.1.2 to .6.
    let setup = AgentSetup {
        workers: &format!("{LONG_HEARTBEAT}\nmax_pods = 16\n[containers]\ncool_down_s = 3600"),
        ..AgentSetup::default()
    };
    let (node, agent) = one_agent_with(&mut bed, &setup);
    let runtime = Runtime::new(&agent);
    let insides: Vec<_> = (0..3).map(|n| bed.namespace(&format!("c{n}"))).collect();
    let containers: Vec<_> = insides.iter().map(Container::new).collect();
    let mut given: Vec<_> = containers
        .iter()
        .flat_map(|it| addresses(&runtime.add(it)))
        .collect();
    let others = runtime.with(json!({ "name": "others" }));
    let valid = json!([{ "containerID": containers[1].id, "ifname": "eth0" }]);
    let no_container = Container::none();
    assert_eq!(
        runtime.call("GC", &no_container).failed().0,
        7,
        "without a list everything would go"
    );
    others
        .with(json!({ "cni.dev/valid-attachments": [] }))
        .call("GC", &no_container)
        .ok();
    assert_eq!(
        insides[0].ping("169.254.1.1", 1, 56),
        1,
        "another network's containers stay"
    );
    runtime
        .with(json!({ "cni.dev/valid-attachments": valid }))
        .call("GC", &no_container)
        .ok();
    let connected = insides
        .iter()
        .map(|it| it.run("ip -o link").contains("eth0"));
    assert_eq!(connected.collect::<Vec<_>>(), [false, true, false]);
    runtime.call("STATUS", &no_container).ok();
    // No address is reused during the one-hour cool-down.
    for _ in 0..3 {
        given.extend(addresses(&runtime.add(&containers[0])));
        runtime.del(&containers[0]);
    }
    let all = given.len();
    given.sort();
    given.dedup();
    assert_eq!(given.len(), all);
    node.namespace.run("ip link set eth0 down");
    wait_for("the underlay to be down", || {
        runtime.call("STATUS", &no_container).json["code"] == 51
    });
}

#[test]
fn fifty_concurrent_adds_and_dels_succeed() {
    let mut bed = Testbed::new();
    let setup = AgentSetup {
        workers: &format!("{LONG_HEARTBEAT}\nmax_pods = 64"),
        ..AgentSetup::default()
    };
    let (node, mut agent) = one_agent_with(&mut bed, &setup);
    let runtime = Runtime::new(&agent);
    let insides: Vec<_> = (0..50).map(|n| bed.namespace(&format!("c{n}"))).collect();
    let containers: Vec<_> = insides.iter().map(Container::new).collect();
    let at_once = |verb| {
        let calls: Vec<_> = containers
            .iter()
            .map(|it| runtime.start(plugin(), verb, it))
            .collect();
        calls
            .into_iter()
            .map(|call| Runtime::finish(call).ok())
            .collect::<Vec<_>>()
    };
    let results = at_once("ADD");
    let mut all: Vec<_> = results.iter().flat_map(addresses).collect();
    assert_eq!(insides[0].ping(&all[98], 1, 56), 1);
    all.sort();
    all.dedup();
    assert_eq!(all.len(), 100, "each has its own");
    agent.kill();
    agent.start();
    let mut down = agent.interfaces().interfaces;
    down.retain(|interface| interface.state != InterfaceState::Up);
    assert!(down.is_empty(), "{down:?}");
    for ((inside, container), result) in insides.iter().zip(&containers).zip(&results) {
        let checking = runtime.with(json!({ "prevResult": result }));
        checking.call("CHECK", container).ok();
        assert_eq!(inside.ping("169.254.1.1", 1, 56), 1);
    }
    at_once("DEL");
    assert_no_container_state(&node);
}

/// Checks that CNI ADD fails but DEL succeeds when the agent cannot write its checkpoint file. The
/// test simulates a full disk.
#[test]
fn checkpoint_write_failure_fails_add_but_not_del() {
    let mut bed = Testbed::new();
    let (node, agent) = one_agent(&mut bed);
    let runtime = Runtime::new(&agent);
    let [existing, new] = ["a", "b"].map(|name| bed.namespace(name));
    let [existing, new] = [&existing, &new].map(Container::new);
    let result = runtime.add(&existing);
    // A directory at its path keeps the temporary file from being created.
    let file = format!("{}.commands", agent.name);
    let blocker = agent.directory.join(format!("{file}.new"));
    fs::create_dir(&blocker).expect("a directory");
    let (code, why) = runtime.call("ADD", &new).failed();
    assert!(code == 11 && why.contains("cannot write"), "{code} {why}");
    let checking = runtime.with(json!({ "prevResult": result }));
    checking.call("CHECK", &existing).ok();
    runtime.del(&existing);
    assert_no_container_state(&node);
    fs::remove_dir(&blocker).expect("empty");
    wait_for("the removal to be persisted", || {
        let text = fs::read_to_string(agent.directory.join(&file));
        !text.unwrap_or_default().contains(&existing.id)
    });
    runtime.add(&new);
    runtime.del(&new);
}

/// Checks that repeatedly adding and deleting a container leaks nothing. `VIADUCT_CYCLES` sets the
/// number of cycles, which is 500 by default.
#[test]
fn container_churn_leaks_nothing() {
    let mut bed = Testbed::new();
    let setup = AgentSetup {
        workers: &format!("{LONG_HEARTBEAT}\nmax_pods = 16\n[containers]\ncool_down_s = 0"),
        ..AgentSetup::default()
    };
    let (node, agent) = one_agent_with(&mut bed, &setup);
    let runtime = Runtime::new(&agent);
    let inside = bed.namespace("c");
    let container = Container::new(&inside);
    let cycles =
        std::env::var("VIADUCT_CYCLES").map_or(500, |text| text.parse().expect("a number"));
    let cycle = || {
        runtime.add(&container);
        runtime.del(&container);
    };
    let files = || {
        fs::read_dir(format!("/proc/{}/fd", agent.pid()))
            .expect("it runs")
            .count()
    };
    cycle();
    assert_no_container_state(&node);
    let before = files();
    (0..cycles).for_each(|_| cycle());
    assert_no_container_state(&node);
    wait_for("no file to stay open", || files() <= before);
    let interfaces = agent.interfaces().interfaces;
    let up = interfaces
        .iter()
        .filter(|interface| interface.state == InterfaceState::Up);
    assert_eq!(up.count(), 1);
    agent.assert_no_frame_leaks();
}
