//! Tests of the HTTP metrics and health endpoints. They must agree with the CLI, and no client may
//! block another.

use std::collections::BTreeMap;
use std::fs;
use std::process::Stdio;

use viaduct_api::interfaces::{Interfaces, TrafficCounters};

use crate::common::{
    AgentSetup, Namespace, NodePair, Process, TestAgent, Testbed, needs, vtep_mac, wait_for,
};

const METRICS_ADDRESS: &str = "127.0.0.1:7951";
pub(crate) const METRICS_CONFIG: &str = "[metrics]\nlisten = [\"127.0.0.1:7951\"]\n";

fn http_get(from: &Namespace, path: &str) -> (u16, String) {
    let response = from.http(&format!("http://{METRICS_ADDRESS}{path}"), &[]);
    response.expect("a response")
}

/// Waits until `/readyz` succeeds. The endpoint succeeds only if a worker heartbeat is recent and
/// the HTTP listener is open. The agent opens that listener only after startup.
pub(super) fn await_ready(node: &Namespace) {
    wait_for("the agent to be ready", || {
        node.http(&format!("http://{METRICS_ADDRESS}/readyz"), &[])
            == Some((200, "ok\n".to_owned()))
    });
}

/// The value of each series, keyed by its name and labels.
type ScrapedSeries = BTreeMap<String, String>;

pub(crate) fn scrape(from: &Namespace) -> ScrapedSeries {
    let (status, text) = http_get(from, "/metrics");
    assert_eq!(status, 200, "{text}");
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let value = |line: &str| {
        let (series, value) = line.rsplit_once(' ').expect("a value");
        (series.to_owned(), value.to_owned())
    };
    lines.map(value).collect()
}

/// Sums the series whose name and labels contain all of `words`.
pub(super) fn sum(scraped: &ScrapedSeries, words: &[&str]) -> u64 {
    let found = scraped.iter();
    let found = found.filter(|(series, _)| words.iter().all(|word| series.contains(word)));
    found
        .map(|(_, count)| count.parse::<u64>().expect("a count"))
        .sum()
}

/// Selects one of an interface's counters.
type Counter = fn(TrafficCounters) -> u64;

/// The traffic counters. Each entry holds the direction and the unit as they appear in the metrics,
/// and a function that selects the counter.
const COUNTERS: [(&str, &str, Counter); 4] = [
    ("receive", "packets", |it| it.rx_packets),
    ("receive", "bytes", |it| it.rx_bytes),
    ("transmit", "packets", |it| it.tx_packets),
    ("transmit", "bytes", |it| it.tx_bytes),
];

/// Sums one counter of `viaduct interfaces` over all pods if `is_pod` is true, and otherwise reads it
/// for the underlay. Returns the totals as `[fast path, workers]`.
fn interface_totals(interfaces: &Interfaces, counter: Counter, is_pod: bool) -> [u64; 2] {
    let interfaces = interfaces.interfaces.iter();
    let mut sums = [0, 0];
    for interface in interfaces.filter(|interface| (interface.name != "underlay") == is_pod) {
        sums[0] += counter(interface.fast_path.forwarded);
        sums[1] += counter(interface.workers);
    }
    sums
}

/// Returns whether the packet and byte metrics equal the counters of `viaduct interfaces`, for each
/// direction and datapath.
fn metrics_match_ports(node: &Namespace, agent: &TestAgent) -> bool {
    let (scraped, interfaces) = (scrape(node), agent.interfaces());
    let mut all = true;
    for (port, is_pod) in [("underlay", false), ("pods", true)] {
        for (direction, unit, counter) in COUNTERS {
            let wanted = interface_totals(&interfaces, counter, is_pod);
            for (datapath, wanted) in ["hooks", "workers"].iter().zip(wanted) {
                let series = format!(
                    "viaduct_{unit}_total{{direction=\"{direction}\",port=\"{port}\",tier=\"{datapath}\"}}"
                );
                all &= scraped.get(&series) == Some(&wanted.to_string());
            }
        }
    }
    all
}

#[test]
fn traffic_counters_are_accurate() {
    let pair = NodePair::new(&AgentSetup {
        more: METRICS_CONFIG,
        ..AgentSetup::default()
    });
    for node in &pair.nodes {
        await_ready(&node.namespace);
    }
    // This check comes first, because its lower bounds must not count other pod traffic.
    counters_match_ports_command(&pair);
    kernel_and_fast_path_packets_are_counted_separately(&pair);
}

fn counters_match_ports_command(pair: &NodePair) {
    let [web, far] = &pair.pods;
    let (node, agent) = (&pair.nodes[0].namespace, &pair.agents[0]);
    assert_eq!(web.namespace.ping(&far.v4(), 5, 56), 5);
    // Some packets may still be in flight.
    wait_for("the same counts", || metrics_match_ports(node, agent));
    let scraped = scrape(node);
    let traffic = agent.traffic("veth-web");
    for (direction, packets) in [
        ("receive", traffic.rx_packets),
        ("transmit", traffic.tx_packets),
    ] {
        let words = ["viaduct_pod_packets_total", direction, "veth-web"];
        let of_pod = sum(&scraped, &words);
        assert!(of_pod >= 5, "{direction}: {scraped:?}");
        assert!(of_pod <= packets);
    }
    wait_for("readiness", || scrape(node)["viaduct_ready"] == "1");
    assert_eq!(scraped["viaduct_routes{state=\"resolved\"}"], "2");
    assert!(sum(&scraped, &["process_resident_memory_bytes"]) > 1_000_000);
    assert!(scraped.contains_key("viaduct_worker_cpu_seconds_total{worker=\"0\"}"));
}

/// Checks that the metrics count kernel and fast-path packets separately. Traffic between a host
/// and remote pods uses the kernel fallback, so it counts as `kernel`. Before Linux 7.3, GRO packets
/// on the fast path also cross the kernel's VXLAN device, but must not count as `kernel`.
fn kernel_and_fast_path_packets_are_counted_separately(pair: &NodePair) {
    let [web, far] = &pair.pods;
    let of_kernel = |node: usize, name: &str, direction: &str| {
        let scraped = scrape(&pair.nodes[node].namespace);
        sum(&scraped, &[name, direction, "tier=\"kernel\""])
    };
    assert_eq!(pair.nodes[0].namespace.ping(&far.v4(), 3, 56), 3);
    for direction in ["transmit", "receive"] {
        wait_for("the kernel's packets", || {
            of_kernel(0, "viaduct_packets_total", direction) >= 3
        });
    }
    let before = of_kernel(1, "viaduct_bytes_total", "receive");
    web.tcp(far, &far.v4(), 4_000_000);
    let bytes = || {
        let scraped = scrape(&pair.nodes[1].namespace);
        sum(&scraped, &["viaduct_bytes_total", "receive", "underlay"])
    };
    wait_for("the received bytes", || bytes() > 4_000_000);
    let more = of_kernel(1, "viaduct_bytes_total", "receive") - before;
    assert!(more < 1_000_000, "{more} bytes");
}

#[test]
fn counters_survive_pod_removal_and_names_are_escaped() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let (web, app) = (bed.pod(&a, "web", 2), bed.pod(&a, "app", 3));
    let setup = AgentSetup {
        more: METRICS_CONFIG,
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&a, &[&web], &[(2, &vtep_mac(2))], &setup);
    await_ready(&a.namespace);
    let command = |args: &str| {
        let (ok, output) = agent.command(args);
        assert!(ok, "{output}");
    };
    let (v4, v6) = (app.v4(), app.v6());
    let add = format!("pod add --interface veth-app --name a\"b\\c --address {v4} --address {v6}");
    let all = ["viaduct_packets_total", "port=\"pods\""];
    let own = ["viaduct_pod_packets_total", "pod=\"a\\\"b\\\\c\""];
    let mut before = [0, 0];
    for _ in 0..3 {
        command(&add);
        wait_for("the pod", || app.namespace.ping(&web.v4(), 1, 56) == 1);
        wait_for("its packets", || {
            let scraped = scrape(&a.namespace);
            let now = [sum(&scraped, &all), sum(&scraped, &own)];
            let has_more = now[0] > before[0] && now[1] > before[1];
            // A pod's series are absent while it is removed, and then resume from their old values.
            assert!(now[0] >= before[0] && (now[1] == 0 || now[1] >= before[1]));
            if has_more {
                before = now;
            }
            has_more
        });
        command("pod del a\"b\\c");
        wait_for("the same counts", || {
            metrics_match_ports(&a.namespace, &agent)
        });
    }
    command(&add);
    let (_, text) = http_get(&a.namespace, "/metrics");
    check_with_promtool(&bed, &text);
}

/// Validates metrics text with `promtool check metrics`.
fn check_with_promtool(bed: &Testbed, text: &str) {
    let file = bed.directory.path().join("metrics.txt");
    fs::write(&file, text).expect("written");
    let mut command = needs::command("promtool");
    command.args(["check", "metrics"]);
    command.stdin(Stdio::from(fs::File::open(file).expect("it is there")));
    let output = command
        .output()
        .expect("promtool runs: ./dev setup installs it");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && stderr.is_empty(),
        "{stderr}\n{text}"
    );
}

#[test]
fn hung_worker_fails_readiness_but_not_liveness() {
    let pair = NodePair::new(&AgentSetup {
        more: METRICS_CONFIG,
        ..AgentSetup::default()
    });
    let (node, agent) = (&pair.nodes[0].namespace, &pair.agents[0]);
    await_ready(node);
    assert_eq!(http_get(node, "/other").0, 404);
    let stuck = agent.stall_thread("worker-0");
    wait_for("the agent not to be ready", || {
        http_get(node, "/readyz").0 == 503
    });
    let (_, why) = http_get(node, "/readyz");
    assert!(why.starts_with("worker 0 has not responded"), "{why}");
    assert_eq!(http_get(node, "/healthz").0, 200);
    wait_for("the metrics to report the worker", || {
        let scraped = scrape(node);
        scraped["viaduct_ready"] == "0"
            && scraped["viaduct_worker_up{worker=\"0\"}"] == "0"
            && scraped["viaduct_problems{subject=\"worker\"}"] == "1"
    });
    drop(stuck);
    wait_for("the agent to be ready", || {
        http_get(node, "/readyz").0 == 200
    });
}

/// Checks that the liveness probe fails while the agent's control thread hangs. The HTTP server can
/// report the hang because it has its own thread. A supervisor restarts the agent if the hang
/// persists.
#[test]
fn hung_control_thread_fails_liveness() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let web = bed.pod(&a, "web", 2);
    let more = format!("{METRICS_CONFIG}per_pod = false\n");
    let setup = AgentSetup {
        more: &more,
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&a, &[&web], &[], &setup);
    let node = &a.namespace;
    await_ready(node);
    let scraped = scrape(node);
    let is_pods = |series: &&String| series.starts_with("viaduct_pod_");
    assert_eq!(scraped.keys().find(is_pods), None);
    assert!(scraped.keys().any(|it| it.contains("port=\"pods\"")));
    assert_eq!(http_get(node, "/healthz"), (200, "ok\n".to_owned()));
    let stuck = agent.stall_thread("viaduct");
    wait_for("the agent not to be alive", || {
        http_get(node, "/healthz").0 == 503
    });
    for path in ["/healthz", "/readyz"] {
        let (status, why) = http_get(node, path);
        assert_eq!(status, 503, "{why}");
        assert!(
            why.starts_with("the control thread has not responded for "),
            "{why}"
        );
    }
    drop(stuck);
    wait_for("the agent to be alive", || {
        http_get(node, "/healthz").0 == 200
    });
}

#[test]
fn idle_clients_block_no_scrape_and_time_out() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let setup = AgentSetup {
        more: METRICS_CONFIG,
        ..AgentSetup::default()
    };
    let _agent = bed.agent_with(&a, &[], &[], &setup);
    await_ready(&a.namespace);
    let idle_client = || {
        let mut command = a.namespace.command("socat");
        command.args(["-u", &format!("TCP4:{METRICS_ADDRESS}"), "-"]);
        Process::start(command)
    };
    let mut clients: Vec<_> = (0..100).map(|_| idle_client()).collect();
    // All clients have connected once those beyond the connection limit are evicted.
    wait_for("most clients to be evicted", || {
        let ended = clients
            .iter_mut()
            .filter_map(|it| it.has_exited().then_some(()));
        ended.count() >= 68
    });
    assert_eq!(http_get(&a.namespace, "/metrics").0, 200);
    for client in &mut clients {
        client.wait_exit("an idle client to time out");
    }
}

#[test]
fn address_in_use_is_reported_but_not_fatal() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let setup = AgentSetup {
        more: METRICS_CONFIG,
        ..AgentSetup::default()
    };
    let other = a
        .namespace
        .spawn("socat -u TCP4-LISTEN:7951,bind=127.0.0.1,fork STDOUT");
    wait_for("another program to bind the port", || {
        a.namespace.run("ss -Hltn").contains(METRICS_ADDRESS)
    });
    let agent = bed.agent_with(&a, &[], &[], &setup);
    wait_for("the address to be reported", || {
        let text = "cannot serve metrics at 127.0.0.1:7951: Address already in use";
        let problems = agent.status().problems;
        problems.iter().any(|it| it.text.contains(text))
    });
    wait_for("readiness", || agent.status().ready);
    drop(other);
    wait_for("the port", || {
        a.namespace
            .http(&format!("http://{METRICS_ADDRESS}/healthz"), &[])
            == Some((200, "ok\n".to_owned()))
    });
    wait_for("no problem", || {
        let problems = agent.status().problems;
        problems
            .iter()
            .all(|it| it.subject != "metrics" && !it.text.contains("metrics"))
    });
}
