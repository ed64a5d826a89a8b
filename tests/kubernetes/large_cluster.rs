//! Measures the agent's latency, memory and CPU time in a large cluster, against a simulated API
//! server.

use std::fs;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::common::{
    AgentSetup, Container, Node, Process, Runtime, TestAgent, Testbed, addresses, local_api_config,
    rounds, wait_for,
};

const NODES: usize = 5_000;
/// The number of nodes used when only Services are measured. This is enough nodes for 100,000 pods.
const FEW_NODES: usize = 500;
const PODS: usize = 100_000;
const SERVICES: usize = 10_000;
const POLICIES: usize = 2_000;
/// The number of pods created per minute. The same number is deleted per minute.
const CHURN: u32 = 1_000;

/// Returns a size or a number of repetitions. A smoke run has a hundredth of it.
fn scaled(size: usize) -> usize {
    rounds(size / 100, size)
}

/// Returns a duration in seconds. A smoke run waits for one.
fn pause(seconds: u32) -> u32 {
    rounds(1, seconds)
}

fn sleep(seconds: u32) {
    std::thread::sleep(Duration::from_secs(pause(seconds).into()));
}

/// Converts CPU clock ticks of 10 ms to seconds.
fn seconds(ticks: u64) -> f64 {
    Duration::from_millis(ticks * 10).as_secs_f64()
}

/// Configures the agent to watch the simulated API server. `keys` is added to `[kubernetes]`.
fn use_api_server(bed: &Testbed, agent: &TestAgent, keys: &str) {
    let mut config = fs::read_to_string(agent.file()).expect("its configuration");
    for (before, after) in [
        ("10.244.1.0/24", "100.64.0.0/24"),
        ("10.244.0.0/16", "100.64.0.0/10"),
    ] {
        config = config.replace(before, after);
    }
    let kubernetes = local_api_config(bed.directory.path()) + keys + "\n";
    fs::write(agent.file(), config + &kubernetes).expect("written");
}

fn measure(keys: &str, nodes: usize, has_services: bool) {
    let [nodes, pods, services, policies] = [nodes, PODS, SERVICES, POLICIES].map(scaled);
    let mut bed = Testbed::new();
    let (node, _gateway) = (bed.node(1, 1), bed.node(2, 1));
    node.namespace
        .run("ip route add 10.128.0.0/9 via 192.0.2.2");
    let setup = AgentSetup {
        // Matches deploy/daemonset.yaml.
        environment: &[("MALLOC_ARENA_MAX", "1")],
        ..AgentSetup::default()
    };
    let mut agent = bed.agent_with(&node, &[], &[], &setup);
    agent.stop();
    let sizes =
        format!("--nodes {nodes} --pods {pods} --services {services} --policies {policies}");
    let mut api = node.namespace.generated_api_server(&agent.name, &sizes);
    use_api_server(&bed, &agent, keys);

    let begin = Instant::now();
    agent.start();
    println!(
        "{keys}, {nodes} nodes: responds after {:.1} s",
        begin.elapsed().as_secs_f64()
    );
    wait_for("all nodes", || agent.status().routes + 1 >= nodes);
    println!("all nodes after {:.1} s", begin.elapsed().as_secs_f64());
    if has_services {
        wait_for("all services", || {
            agent.services().services.len() >= services
        });
        println!(
            "all services after {:.1} s, and {} s of CPU time",
            begin.elapsed().as_secs_f64(),
            seconds(agent.cpu_ticks())
        );
    }
    let memory = |kind: &str| agent.memory(kind) / 1024;
    let report = |what: &str, before: u64| {
        let ticks = agent.cpu_ticks();
        println!(
            "{what}: {} MB at most, {} MB now ({} heap and stacks, {} files, {} shared); {} s of CPU time",
            memory("VmHWM"),
            memory("VmRSS"),
            memory("RssAnon"),
            memory("RssFile"),
            memory("RssShmem"),
            seconds(ticks - before),
        );
        ticks
    };
    // Wait for the work that follows startup: persisting the state and scanning the pods.
    sleep(30);
    let ticks = report("start", 0);
    sleep(20);
    let before = ticks;
    let ticks = report("20 s without changes", ticks);
    let idle = seconds(ticks - before) / f64::from(pause(20));
    for problem in agent.status().problems {
        println!("problem: {}", problem.text);
    }
    api.write(&format!("churn {} {}\n", CHURN * pause(60) / 60, pause(60)));
    assert_eq!(api.line(), "done");
    report(&format!("{CHURN} pods come and go in a minute"), ticks);
    if has_services {
        measure_endpoint_latency(&node, &mut api, &agent, idle);
        if !keys.contains("policies = false") {
            measure_policy_latency(&node, &mut api);
        }
        measure_throughput_under_churn(&mut bed, &agent, &mut api, idle);
    }
}

/// Measures how 1,000 endpoint changes per second affect TCP throughput between two local pods.
///
/// The API server shares the machine, so it also generates the changes in the baseline runs,
/// without sending them to the agent.
fn measure_throughput_under_churn(
    bed: &mut Testbed,
    agent: &TestAgent,
    api: &mut Process,
    idle: f64,
) {
    const CHANGES: u32 = 1_000;
    let duration = pause(10);
    let runtime = Runtime::new(agent);
    let [(from, _), (to, at)] = ["from", "to"].map(|name| {
        let inside = bed.namespace(name);
        let result = runtime.add(&Container::new(&inside));
        (inside, addresses(&result).remove(0))
    });
    let _server = to.spawn("iperf3 -s");
    sleep(1);
    let mut medians = [Vec::new(), Vec::new()];
    for _ in 0..3 {
        for (path, rates) in [" /nobody", ""].into_iter().zip(&mut medians) {
            let ticks = agent.cpu_ticks();
            api.write(&format!("storm {} {duration}{path}\n", CHANGES * duration));
            let output = from.run(&format!("iperf3 -J -t {duration} -c {at}"));
            assert_eq!(api.line(), "done");
            let report: Value = serde_json::from_str(&output).expect("JSON");
            let bits = report["end"]["sum_received"]["bits_per_second"].as_f64();
            rates.push(bits.expect("a rate") / 1e9);
            println!(
                "{CHANGES} endpoints change in a second, {}: {:.2} Gbit/s between pods, {:.2} cores for the agent",
                if path.is_empty() {
                    "sent to the agent"
                } else {
                    "not sent to the agent"
                },
                rates.last().expect("one"),
                seconds(agent.cpu_ticks() - ticks) / f64::from(duration) - idle,
            );
        }
    }
    let [without, with] = medians.map(|mut rates| {
        rates.sort_by(f64::total_cmp);
        rates[1]
    });
    println!("{:.2} of the rate without changes", with / without);
}

/// Starts `nft monitor` for new `objects`, and waits until it has read the table and subscribed.
fn nft_monitor(node: &Node, objects: &str) -> Process {
    let mut command = node.namespace.command("nft");
    command.args(["monitor", "new", objects]);
    let monitor = Process::start_with_input(command);
    // `NETLINK_NETFILTER`, the port ID, and the group `NFNLGRP_NFTABLES`.
    let subscription = ["12", &monitor.id().to_string(), "00000040"];
    wait_for("nft monitor", || {
        let sockets = node.namespace.run("cat /proc/net/netlink");
        (sockets.lines()).any(|it| it.split_whitespace().skip(1).take(3).eq(subscription))
    });
    monitor
}

/// Measures how long a changed policy rule takes to appear in nftables. The policy selects a local
/// pod.
fn measure_policy_latency(node: &Node, api: &mut Process) {
    let changes = scaled(200);
    let mut monitor = nft_monitor(node, "rules");
    let mut times = Vec::new();
    for port in 20_000..20_000 + changes {
        let written = Instant::now();
        api.write(&format!("policy {port}\n"));
        assert_eq!(api.line(), "done");
        while !monitor.line().contains(&port.to_string()) {}
        times.push(written.elapsed());
    }
    times.sort();
    println!(
        "a policy changes, {changes} times: the kernel enforces it after {} ms (median), {} ms (99 of 100)",
        times[changes / 2].as_millis(),
        times[changes * 99 / 100].as_millis(),
    );
}

/// Measures how long a Service's new endpoint takes to appear in nftables, and the CPU time per
/// change.
///
/// `idle` is the agent's CPU use without changes, in cores, and is subtracted.
fn measure_endpoint_latency(node: &Node, api: &mut Process, agent: &TestAgent, idle: f64) {
    let changes = scaled(500);
    let mut monitor = nft_monitor(node, "elements");
    let (begin, ticks) = (Instant::now(), agent.cpu_ticks());
    let mut times = Vec::new();
    for change in 0..changes {
        let written = Instant::now();
        // A pod of another service, on another node.
        let service = change * 17 % scaled(SERVICES);
        api.write(&format!(
            "endpoint {service} {}\n",
            (service * 10 + scaled(5000)) % scaled(PODS)
        ));
        let addresses = api.line();
        let (service, pod) = addresses.split_once(' ').expect("two addresses");
        loop {
            let line = monitor.line();
            if line.contains("backends {") && line.contains(service) && line.contains(pod) {
                break;
            }
        }
        times.push(written.elapsed());
    }
    let whole = begin.elapsed().as_secs_f64();
    let own = seconds(agent.cpu_ticks() - ticks) - idle * whole;
    times.sort();
    println!(
        "one endpoint changes, {changes} times: the kernel has it after {} ms (median), {} ms (99 of 100); {:.2} ms of CPU time each",
        times[changes / 2].as_millis(),
        times[changes * 99 / 100].as_millis(),
        own * 1000.0 / f64::from(u32::try_from(changes).expect("few")),
    );
}

#[test]
#[ignore = "a measurement: ./dev bench objects"]
fn nodes_alone() {
    measure("", NODES, false);
}

#[test]
#[ignore = "a measurement: ./dev bench objects"]
fn services_and_policies() {
    measure("services = true", NODES, true);
}

#[test]
#[ignore = "a measurement: ./dev bench objects"]
fn services_alone() {
    measure("services = true\npolicies = false", FEW_NODES, true);
}
