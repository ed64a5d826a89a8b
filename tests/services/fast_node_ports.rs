//! Tests `kubernetes.fast_node_ports`: the fast path opens external clients' connections, and the
//! agent hands those that last over to conntrack. The backend can tell which path has opened a
//! connection by its source port.

mod parity;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use viaduct_fib::FAST_PATH_SNAT_PORTS;

use crate::common::nat_cluster::{NODE, SERVICE, SERVICES};
use crate::common::{
    Namespace, PYTHON, Process, TestAttachMode, Topology, decode, run_ok, script, wait_for,
};
use crate::monitoring::metrics::{METRICS_CONFIG, scrape};

const KEY: &str = "fast_node_ports = true\n";
const TABLE_CAPACITY: usize = 4096;
/// Two client ports for which the fast path first tries the same source port.
const TWIN_PORTS: [u16; 2] = [2000, 2000 + 32_768 - 1024];

fn python(at: &Namespace, arguments: &[&str]) -> Process {
    let mut command = at.command(PYTHON);
    command.arg(script("node_ports.py")).args(arguments);
    Process::start_with_input(command)
}

struct Client(Process);

impl Client {
    fn new(at: &Namespace, address: &str) -> Self {
        Self(python(at, &[address, "30080"]))
    }

    fn run(&mut self, command: &str) -> String {
        self.0.write(&format!("{command}\n"));
        self.0.line()
    }

    fn must(&mut self, command: &str) {
        assert_eq!(self.run(command), "ok", "{command}");
    }

    /// Opens a connection by `path`, and returns the source port that the backend sees.
    fn open(&mut self, path: &str, port: u16) -> u16 {
        let reply = self.run(&format!("open {path} {port} 100"));
        reply.parse().unwrap_or_else(|_| panic!("{reply}"))
    }

    /// Returns the backend and the source port of each of `count` short connections.
    fn survey(&mut self, count: usize) -> Vec<(String, u16)> {
        let reply = self.run(&format!("survey {count}"));
        let parse = |it: &str| {
            let (name, port) = it.split_once(':')?;
            Some((name.to_owned(), port.parse().ok()?))
        };
        let all: Option<_> = reply.split(' ').map(parse).collect();
        all.unwrap_or_else(|| panic!("{reply}"))
    }
}

/// Builds a cluster whose Service has one backend, on the second node. Skips the test in the attach
/// modes without this feature.
fn cluster() -> Topology<3> {
    TestAttachMode::need_default();
    let cluster = Topology::nat(&format!("{SERVICES}{KEY}"));
    let servers = cluster
        .start_backends(|pod, name| pod.start_script("node_ports.py", &format!("serve {name}")));
    cluster.use_backends(&[&cluster.pods[2]]);
    cluster.with_servers(servers)
}

fn pin(cluster: &Topology<3>, map: &str) -> PathBuf {
    let pins = cluster.bed.pins().join(&cluster.agents[0].name);
    pins.join(format!("hooks-map-{map}"))
}

/// Restarts the first agent with a flow table that has room for [`TABLE_CAPACITY`] connections.
fn enlarge_flow_table(cluster: &mut Topology<3>) {
    cluster.agents[0].stop();
    std::fs::remove_file(pin(cluster, "flow_table-3")).expect("the table");
    let size = ("VIADUCT_TEST_MAP_ENTRIES".into(), "32768".into());
    cluster.agents[0].environment.push(size);
    cluster.agents[0].start();
}

/// Returns the number of connections that only the fast path knows.
fn table_size(cluster: &Topology<3>) -> usize {
    let mut dump = std::process::Command::new("bpftool");
    dump.args(["map", "dump", "pinned"]);
    let usage: serde_json::Value = decode(&run_ok(dump.arg(pin(cluster, "flow_usage-3"))));
    // `NODEPORT_SHARE`.
    decode(&usage[0]["value"]["shares"][4095]["entries"].to_string())
}

/// Lists the first node's conntrack entries for the NodePort.
fn conntrack(cluster: &Topology<3>, filter: &str) -> String {
    let list = format!("conntrack -L -p tcp --orig-port-dst 30080 {filter}");
    cluster.nodes[0].namespace.run(list.trim())
}

fn await_handover(cluster: &Topology<3>, client_port: u16) {
    let filter = format!("--orig-port-src {client_port} --state ESTABLISHED");
    let entry = || conntrack(cluster, &filter);
    wait_for("the hand-over", || {
        table_size(cluster) == 0 && entry().contains("ASSURED")
    });
    // The kernel's SNAT uses the same addresses.
    let own = [" dst=10.244.1.0 ", " dst=fd00:10:244:1:: "];
    assert!(own.iter().any(|it| entry().contains(it)), "{}", entry());
}

/// A pod's connections show which backend the kernel picks for each sequence number. The first
/// backend keeps its slot, so the slots are not in the order of the addresses.
#[test]
fn short_connections_skip_conntrack_and_get_the_kernels_backends() {
    let cluster = cluster();
    let [app, near, far] = &cluster.pods;
    cluster.use_backends(&[near, far]);
    for (node, service) in NODE.into_iter().zip(SERVICE) {
        let by_kernel = Client(python(&app.namespace, &[service, "80"])).survey(200);
        let mut client = Client::new(&cluster.outside, node);
        let names = |all: &[(String, u16)]| all.iter().map(|it| it.0.clone()).collect::<Vec<_>>();
        // The kernel opens all connections while the agent stalls.
        wait_for("a survey on the fast path", || {
            cluster.nodes[0].namespace.run("conntrack -F");
            let external = client.survey(200);
            assert_eq!(names(&external), names(&by_kernel), "{node}");
            let mut remote = external.iter().filter(|(name, _)| name == "far");
            remote.all(|(_, port)| FAST_PATH_SNAT_PORTS.contains(port))
        });
        let local = by_kernel.iter().filter(|(name, _)| name == "near").count();
        assert!((70..130).contains(&local), "{node}: {local}");
        let family = if node.contains(':') { "ipv6" } else { "ipv4" };
        let tracked = conntrack(&cluster, &format!("-f {family}")).lines().count();
        // A connection that has stalled for a second is handed over.
        assert!((local..local + 10).contains(&tracked), "{tracked}");
    }
    wait_for("an empty table", || table_size(&cluster) == 0);
}

#[test]
fn lasting_connections_move_to_conntrack_and_keep_their_ports() {
    let cluster = cluster();
    for node in NODE {
        let mut client = Client::new(&cluster.outside, node);
        let ports = TWIN_PORTS.map(|port| {
            let source_port = client.open("fast", port);
            await_handover(&cluster, port);
            source_port
        });
        assert_ne!(ports[0], ports[1], "{node}");
        client.must("echo 2000000");
        client.must("close client");
        wait_for("conntrack to see the end", || {
            conntrack(&cluster, "--state ESTABLISHED").is_empty()
        });
    }
}

/// A backend that closes first stays in TIME_WAIT, and would reject another client's SYN.
#[test]
fn ports_in_time_wait_are_not_reused() {
    let mut cluster = cluster();
    cluster.agents[0].reload(|it| format!("{it}\n{METRICS_CONFIG}"));
    cluster.agents[0].stop();
    cluster.agents[0].start();
    let mut client = Client::new(&cluster.outside, NODE[0]);
    let mut reuses_port = |first: &str, offset: u16| {
        let ports = TWIN_PORTS.map(|port| {
            let source_port = client.open("fast", port + offset);
            client.must(&format!("close {first}"));
            source_port
        });
        ports[0] == ports[1]
    };
    assert!(!reuses_port("server", 0));
    wait_for("the gauge", || {
        let series = "viaduct_table_entries{table=\"bpf/nodeport_holds\"}";
        let held = scrape(&cluster.nodes[0].namespace).get(series).cloned();
        held.is_some_and(|it| (2..1000).contains(&it.parse().expect("a number")))
    });
    // A slow connection is handed over, which reserves its port too.
    assert!((1..5).any(|offset| reuses_port("client", offset)));
}

#[test]
fn connections_outlive_the_agent_and_the_feature() {
    let mut cluster = cluster();
    let mut client = Client::new(&cluster.outside, NODE[0]);
    let handed_over = client.open("fast", TWIN_PORTS[0]);
    await_handover(&cluster, TWIN_PORTS[0]);
    let mut ports = 3000..;
    wait_for("a connection that the dead agent has left", || {
        client.open("fast", ports.next().expect("a port"));
        cluster.agents[0].kill();
        let is_left = table_size(&cluster) > 0;
        if !is_left {
            cluster.agents[0].start();
        }
        is_left
    });
    client.must("echo 2000000");
    wait_for("the lease to end", || {
        let ports = client.survey(2);
        !ports.iter().any(|it| FAST_PATH_SNAT_PORTS.contains(&it.1))
    });

    // The next agent learns from conntrack which ports are in use.
    cluster.agents[0].start();
    assert_ne!(client.open("fast", TWIN_PORTS[1]), handed_over);
    cluster.agents[0].kill();
    cluster.agents[0].edit_config(KEY, "");
    cluster.agents[0].start();
    wait_for("the table to go", || {
        !pin(&cluster, "nodeport_holds-1").exists()
    });
    client.must("echo 2000000");
    client.must("close client");
}

/// Stops the agent with a young connection, and starts each of `programs` in turn. `None` is this
/// build.
fn young_connections_survive(programs: &[Option<&str>]) {
    let mut cluster = cluster();
    let mut client = Client::new(&cluster.outside, NODE[0]);
    let mut port = 3000;
    for program in programs {
        wait_for("a connection that the agent has not handed over", || {
            port += 1;
            client.open("fast", port);
            cluster.agents[0].stop();
            let is_left = conntrack(&cluster, &format!("--orig-port-src {port}")).is_empty();
            if !is_left {
                cluster.agents[0].start();
            }
            is_left
        });
        cluster.agents[0].program = program.map(Into::into);
        cluster.agents[0].start();
        client.must("echo 100000");
    }
    await_handover(&cluster, port);
}

#[test]
fn young_connections_survive_a_restart() {
    young_connections_survive(&[None]);
}

#[test]
#[ignore = "needs the binary of release 301a4f9d: ./dev test mixed"]
fn young_connections_survive_upgrades_and_a_rollback() {
    let released = std::env::var("VIADUCT_RELEASED").expect("the released binary");
    young_connections_survive(&[Some(&released), None]);
}

/// Without the feature, netfilter sees each segment. It sees the tunnel's packets only under IPsec.
#[test]
fn default_node_ports_pass_netfilter_once() {
    let mut cluster = cluster();
    cluster.agents[0].stop();
    cluster.agents[0].edit_config(KEY, "");
    cluster.agents[0].start();
    let host = &cluster.nodes[0].namespace;
    host.run("nft add table inet test");
    for (hook, packets) in [
        ("forward", "tcp flags syn"),
        ("input", "udp dport 8472"),
        ("output", "udp dport 8472"),
    ] {
        host.run(&format!(
            "nft add chain inet test {hook} {{ type filter hook {hook} priority 0; }}"
        ));
        host.run(&format!("nft add counter inet test {hook}"));
        host.run(&format!(
            "nft add rule inet test {hook} {packets} counter name {hook}"
        ));
    }
    let mut client = Client::new(&cluster.outside, NODE[0]);
    let mut hooks_passed = || {
        client.survey(5);
        let reset = |hook| host.run(&format!("nft reset counter inet test {hook}"));
        ["forward", "input", "output"].map(|it| !reset(it).contains("packets 0 "))
    };
    wait_for("one pass", || hooks_passed() == [true, false, false]);
    host.run("ip xfrm policy add dst 203.0.113.1 dir out action block");
    wait_for("two passes", || hooks_passed() == [true; 3]);
}

/// The first large reply causes an ICMP error, which only conntrack can translate.
#[test]
fn path_mtu_discovery_works() {
    let mut cluster = cluster();
    let home = cluster.client_behind_small_mtu();
    let mut client = Client::new(&home, NODE[0]);
    let mut port = 2000;
    // A connection that stalls for a second is handed over before its first large reply.
    wait_for("an ICMP error before the hand-over", || {
        let reply = client.run(&format!("open fast {port} 500000"));
        assert!(reply.parse::<u16>().is_ok(), "{reply}");
        let (_, drops) = cluster.agents[0].command("drops");
        let is_counted = drops.contains("awaits-conntrack");
        if !is_counted {
            client.must("close client");
            cluster.pods[2].namespace.run("ip route flush cache");
            port += 1;
        }
        is_counted
    });
}

#[test]
fn backend_changes_and_source_ranges_apply() {
    let cluster = cluster();
    let [_, near, far] = &cluster.pods;
    let write_service = |extra: &str| {
        let service = format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: web, namespace: shop}}\n\
             spec: {{type: LoadBalancer, clusterIP: {}, {extra}ports: [{{name: tcp, port: 30080}}]}}\n\
             status: {{loadBalancer: {{ingress: [{{ip: 198.51.100.7}}]}}}}\n",
            SERVICE[0]
        );
        cluster.bed.manifest("service.yaml", &service);
    };
    write_service("");
    (cluster.outside).run("ip route add 198.51.100.7 via 192.0.2.1");
    let mut client = Client::new(&cluster.outside, "198.51.100.7");
    wait_for("the load-balancer IP", || client.run("knock") == "ok");
    client.open("fast", 2000);

    cluster.use_backends(&[near]);
    assert!(client.survey(5).iter().all(|(name, _)| name == "near"));
    cluster.use_backends(&[far]);
    client.open("fast", 2001);

    write_service("loadBalancerSourceRanges: [192.0.2.51/32], ");
    wait_for("the source ranges to apply", || {
        client.run("knock") == "TimeoutError"
    });
    client.must("echo 100");
}

/// The kernel drops these SYNs, or would not send their replies through the underlay.
#[test]
fn only_external_clients_get_a_connection() {
    let cluster = cluster();
    let mut client = Client::new(&cluster.outside, NODE[0]);
    let backend = &cluster.pods[2].namespace;
    backend.run("nft add table ip test");
    backend.run("nft add chain ip test input { type filter hook input priority 0; }");
    backend.run("nft add rule ip test input tcp flags syn drop");
    // Only the last SYN may leave an entry.
    wait_for("an entry", || {
        for source in [
            "0.1.2.3",
            "127.0.0.2",
            "224.1.2.3",
            NODE[0],
            "10.244.2.9",
            "203.0.113.1",
        ] {
            client.must(&format!("spoof {source}"));
        }
        table_size(&cluster) > 0
    });
    assert_eq!(table_size(&cluster), 1);
}

#[test]
fn stray_syns_break_no_connection() {
    let mut cluster = cluster();
    enlarge_flow_table(&mut cluster);
    let mut client = Client::new(&cluster.outside, NODE[0]);
    client.open("kernel", 2000);
    wait_for("an entry with that connection's tuple", || {
        client.must("syn 2000 1");
        table_size(&cluster) > 0
    });
    client.must("echo 100000");

    // Unanswered SYN-ACKs keep the entries. The kernel then opens this client's connections.
    cluster.outside.run("nft add table inet test");
    let chain = "nft add chain inet test input { type filter hook input priority 0; }";
    cluster.outside.run(chain);
    let unanswered = "nft add rule inet test input tcp dport 10000-19999 drop";
    cluster.outside.run(unanswered);
    client.open("fast", 2001);
    wait_for("a full quota", || {
        client.must("syn 10000 5000");
        table_size(&cluster) >= 1024
    });
    assert!(table_size(&cluster) < 2048);
    assert_eq!(client.survey(20).len(), 20);
    client.must("echo 100000");
    Client::new(&cluster.outside, NODE[1]).open("fast", 2002);
}

/// A scan from several addresses fills the whole table, despite the quota for each client.
#[test]
fn a_full_table_evicts_no_connection_and_gives_up_handshakes_early() {
    let mut cluster = cluster();
    enlarge_flow_table(&mut cluster);
    let mut client = Client::new(&cluster.outside, NODE[0]);
    let backend = &cluster.pods[2].namespace;
    backend.run("nft add table ip test");
    backend.run("nft add chain ip test input { type filter hook input priority 0; }");
    backend.run("nft add rule ip test input tcp flags syn @th,32,32 2000000 drop");
    let mut began = Instant::now();
    let mut ports = 2000..;
    wait_for("a full table", || {
        began = Instant::now();
        client.open("fast", ports.next().expect("a port"));
        for scanner in 1..=6 {
            client.must(&format!("scan 203.0.113.{scanner} 1000"));
        }
        table_size(&cluster) >= TABLE_CAPACITY - 1
    });
    assert_eq!(client.survey(20).len(), 20);
    client.must("echo 100000");

    wait_for("room in the table", || {
        table_size(&cluster) <= TABLE_CAPACITY / 2
    });
    // With a table that has room, a handshake may take 30 seconds.
    assert!(began.elapsed() < Duration::from_secs(25));
    client.open("fast", ports.next().expect("a port"));
    client.must("echo 100000");
}

#[test]
fn only_a_plausible_rst_ends_a_connection() {
    let cluster = cluster();
    let mut client = Client::new(&cluster.outside, NODE[0]);
    let mut port = 2000;
    wait_for("RSTs before the hand-over", || {
        port += 1;
        client.open("fast", port);
        client.run(&format!("rst {port}")) == "ok"
    });
    await_handover(&cluster, port);
    client.must("echo 100");

    // The client's kernel answers the SYN-ACKs with valid RSTs.
    client.must("syn 3000 50");
    wait_for("an empty table", || table_size(&cluster) == 0);
    assert_eq!(
        conntrack(&cluster, "--state ESTABLISHED").lines().count(),
        usize::from(port - 2000)
    );
}
