//! Tests that the agent maintains its nftables table over netlink: without the `nft` program, in
//! place, and for any interface name.

use std::fs;

use serde_json::{Value, json};
use viaduct_api::drops::DropVerdict;

use crate::common::nftables::{path_with_fake_nft, path_without_nft, rewrites};
use crate::common::{
    AgentSetup, Namespace, Node, PYTHON, Pod, Server, TestAgent, Testbed, VtepAnnotation,
    address_echo_server, clsact, observed_source, probe_addresses, run_ok, wait_for,
};

/// The last bytes of the external clients' addresses in 192.0.2.0/24.
const CLIENTS: std::ops::Range<u8> = 200..220;

/// Connects to the NodePort from each address in the arguments, and prints the backend's address.
const QUERY_BACKENDS: &str = "
import socket, sys
for source in sys.argv[1:]:
    with socket.create_connection(('192.0.2.1', 30080), 30, (source, 0)) as connection:
        print(connection.makefile().readline().split()[0])
";

/// One node with Services, policies and masquerading, and an external host. Socket load balancing
/// is off, so nftables handles every Service.
struct Site {
    agent: TestAgent,
    node: Node,
    /// `veth-web` and `veth-db` run address echo servers. `veth-job` is a client.
    pods: [Pod; 3],
    outside: Namespace,
    _servers: [Server; 2],
    bed: Testbed,
}

impl Site {
    fn start(mut bed: Testbed, environment: &[(&str, &str)]) -> Self {
        let node = bed.node(1, 1);
        let outside = bed.node(50, 1).namespace;
        let pods = [("web", 2), ("db", 3), ("job", 4)].map(|(name, n)| bed.pod(&node, name, n));
        let [web, db, job] = &pods;
        let servers = [web, db].map(|pod| address_echo_server(&pod.namespace));
        let objects = [
            bed.dual_stack_node(1, VtepAnnotation::Viaduct),
            bed.pod_object(web, "web"),
            bed.pod_object(db, "db"),
            bed.pod_object(job, "job"),
        ];
        bed.manifest("cluster.yaml", &objects.concat());
        let more = format!(
            "[kubernetes]\nmanifests = \"{}\"\n\
             services = true\nsocket_lb = false\npolicies = true\n",
            bed.manifests().display()
        );
        let setup = AgentSetup {
            workers: "count = 1",
            kernel_fallback: "masquerade = true",
            more: &more,
            environment,
            ..AgentSetup::default()
        };
        let agent = bed.agent_with(&node, &pods.each_ref(), &[], &setup);
        node.add_default_routes();
        // An agent still updates its nftables table after it starts. A reload waits for that.
        agent.reload(|text| text);
        Self {
            agent,
            node,
            pods,
            outside,
            _servers: servers,
            bed,
        }
    }

    /// Waits until the table's listing contains `text`, or until it does not.
    fn await_table(&self, text: &str, present: bool) {
        wait_for(&format!("{text} in the table: {present}"), || {
            let table = self.node.namespace.run("nft list table inet viaduct");
            table.contains(text) == present
        });
    }

    /// Returns the table's first line, whose handle changes when the table is created anew.
    fn table_handle(&self) -> String {
        let ruleset = self.node.namespace.run("nft --handle -t list ruleset");
        ruleset.lines().next().expect("a table").to_owned()
    }

    /// Returns the lines of the table's chains and set declarations, sorted and without comments.
    fn outline(&self) -> Vec<String> {
        let ruleset = self.node.namespace.run("nft -s -t list ruleset");
        let lines = ruleset.lines().filter_map(|line| line.split('#').next());
        let mut lines: Vec<_> = lines.map(|line| line.trim().to_owned()).collect();
        lines.sort();
        lines
    }

    /// Adds a chain to the table, and waits until the agent has removed it.
    fn tamper(&self) {
        let host = &self.node.namespace;
        host.run("nft add chain inet viaduct foreign_chain");
        self.await_table("foreign_chain", false);
    }

    /// Writes `NAME.yaml`: a Service with the fields of `spec`, and its EndpointSlice. Waits until
    /// the table has the last backend.
    fn apply_service(&self, name: &str, spec: &Value, backends: &[String]) {
        let service = json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": { "name": name, "namespace": "shop" },
            "spec": spec,
            "status": { "loadBalancer": { "ingress": load_balancer_ingress(spec) } },
        });
        let endpoints = backends.iter().map(|it| json!({ "addresses": [it] }));
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {
                "name": name, "namespace": "shop",
                "labels": { "kubernetes.io/service-name": name },
            },
            "addressType": "IPv4",
            "ports": [{ "port": 8080 }],
            "endpoints": endpoints.collect::<Vec<_>>(),
        });
        let objects = format!("---\n{service}\n---\n{slice}\n");
        self.bed.manifest(&format!("{name}.yaml"), &objects);
        let last = backends.last().expect("a backend");
        self.await_table(&format!("{last} . 8080"), true);
    }

    /// Writes `policy.yaml`, which limits the ingress and egress of `veth-job` to `peers`.
    fn isolate_job(&self, peers: &Value) {
        let ports = json!([{ "port": 8080 }, { "port": 9000, "endPort": 9100 }]);
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": { "name": "job", "namespace": "shop" },
            "spec": {
                "podSelector": { "matchLabels": { "app": "job" } },
                "policyTypes": ["Ingress", "Egress"],
                "ingress": [{ "from": peers, "ports": ports }],
                "egress": [{ "to": peers, "ports": ports }],
            },
        });
        self.bed.manifest("policy.yaml", &policy.to_string());
    }

    /// Creates the Service `cart` with session affinity, and connects to it from each external
    /// client. Returns each client's backend.
    fn open_sessions(&self) -> String {
        for n in CLIENTS {
            let command = format!("ip address add 192.0.2.{n}/24 dev eth0");
            self.outside.run(&command);
        }
        let spec = json!({
            "type": "NodePort", "clusterIP": "10.96.0.10", "sessionAffinity": "ClientIP",
            "ports": [{ "port": 80, "nodePort": 30080 }],
        });
        let [web, db, _] = &self.pods;
        self.apply_service("cart", &spec, &[web.v4(), db.v4()]);
        wait_for("the NodePort", || {
            probe_addresses(&self.outside, "192.0.2.1", 30080).is_some()
        });
        self.backends_of_clients()
    }

    /// Returns each external client's backend, one per line. Without affinity, two calls agree with
    /// a probability of one in a million.
    fn backends_of_clients(&self) -> String {
        let mut python = self.outside.command(PYTHON);
        python.args(["-c", QUERY_BACKENDS]);
        run_ok(python.args(CLIENTS.map(|n| format!("192.0.2.{n}"))))
    }
}

/// Returns `status.loadBalancer.ingress` for a Service with this spec.
fn load_balancer_ingress(spec: &Value) -> Value {
    if spec["type"] == "LoadBalancer" {
        json!([{ "ip": "198.51.100.1" }])
    } else {
        json!([])
    }
}

/// Checks each feature that uses the table, with `path` as the `PATH` of the agent and of cleanup.
fn assert_features_work(bed: Testbed, path: &str) {
    let mut site = Site::start(bed, &[("PATH", path)]);
    let [web, db, job] = &site.pods;
    let spec = json!({ "clusterIP": "10.96.0.10", "ports": [{ "port": 80 }] });
    site.apply_service("web", &spec, &[web.v4()]);
    let backend = || probe_addresses(&job.namespace, "10.96.0.10", 80).map(|(server, _)| server);
    wait_for("the Service", || backend() == Some(web.v4()));

    let _server = address_echo_server(&site.outside);
    let source = observed_source(&job.namespace, "192.0.2.50", 8080);
    assert_eq!(source, "192.0.2.1", "masqueraded");

    let reaches_db = || probe_addresses(&job.namespace, &db.v4(), 8080).is_some();
    wait_for("the pod without a policy", reaches_db);
    site.isolate_job(&json!([{ "podSelector": { "matchLabels": { "app": "web" } } }]));
    wait_for("the policy", || !reaches_db());
    wait_for("the deny counter", || {
        site.agent.drops().drops.iter().any(|it| {
            it.verdict == DropVerdict::Policy
                && it.reason == "egress"
                && it.pod.as_deref() == Some("shop/veth-job")
                && it.packets > 0
        })
    });

    site.tamper();
    wait_for("the Service after the repair", || {
        backend() == Some(web.v4())
    });

    let fallback = || site.agent.status().kernel_fallback.expect("the fallback");
    wait_for("a note on the host's firewall", || {
        let notes = fallback().notes;
        notes.iter().any(|it| it.contains("the host's firewall"))
    });
    let problems = fallback().problems;
    assert!(!problems.concat().contains("nft"), "{problems:?}");
    wait_for("readiness", || site.agent.status().ready);

    site.agent.stop();
    let host = &site.node.namespace;
    let mut cleanup = host.command(env!("CARGO_BIN_EXE_viaduct"));
    cleanup.args(["cleanup", "--config"]).arg(site.agent.file());
    run_ok(cleanup.env("PATH", path));
    assert_eq!(host.run("nft list tables"), "");
}

/// `nft` 1.0.6 crashes if any table on the host has a set that a newer `nft` wrote.
#[test]
fn everything_works_with_a_crashing_nft() {
    let bed = Testbed::new();
    let path = path_with_fake_nft(&bed, "ulimit -c 0; kill -SEGV $$");
    assert_features_work(bed, &path);
}

#[test]
fn everything_works_without_nft() {
    let bed = Testbed::new();
    let path = path_without_nft(&bed);
    assert_features_work(bed, &path);
}

/// Checks that changes which add or remove chains and sets neither rewrite the table nor end
/// another Service's sessions, and that deleted objects leave no chain or set behind.
#[test]
fn routine_changes_are_made_in_place() {
    let site = Site::start(Testbed::new(), &[]);
    let (outline, handle) = (site.outline(), site.table_handle());
    let writes = rewrites(&site.agent);
    let sessions = site.open_sessions();
    let assert_undisturbed = |change: &str| {
        assert_eq!(site.table_handle(), handle, "{change}");
        assert_eq!(site.backends_of_clients(), sessions, "{change}");
    };

    let mut spec = json!({ "clusterIP": "10.96.9.9", "ports": [{ "port": 80 }] });
    // Each count has its own addresses, so that the table shows when the change has been applied.
    let backends = |count: u8| -> Vec<String> {
        let hosts = 1..=count;
        hosts.map(|n| format!("10.244.8.{count}{n}")).collect()
    };
    for count in [1, 3, 2, 7] {
        site.apply_service("other", &spec, &backends(count));
    }
    assert_undisturbed("scaling");

    spec["type"] = json!("LoadBalancer");
    spec["allocateLoadBalancerNodePorts"] = json!(false);
    spec["loadBalancerSourceRanges"] = json!(["203.0.113.0/25"]);
    site.apply_service("other", &spec, &backends(4));
    site.await_table("203.0.113.0/25", true);
    assert_undisturbed("source ranges");

    site.isolate_job(&json!([
        { "podSelector": { "matchLabels": { "app": "web" } } },
        { "ipBlock": { "cidr": "203.0.113.128/25" } },
    ]));
    site.await_table("203.0.113.128/25", true);
    assert_undisturbed("a policy");

    // Each prefix length has its own set of permitted VXLAN sources.
    let bed = &site.bed;
    let node = bed.node_object(2, &["10.244.2.0/26"], VtepAnnotation::Viaduct);
    bed.manifest("node.yaml", &node);
    site.await_table("192.0.2.2 . ", true);
    assert_undisturbed("a node");

    for (file, text) in [
        ("other.yaml", "203.0.113.0/25"),
        ("policy.yaml", "203.0.113.128/25"),
        ("node.yaml", "192.0.2.2 . "),
    ] {
        bed.remove_manifest(file);
        site.await_table(text, false);
    }
    assert_undisturbed("deletions");

    bed.remove_manifest("cart.yaml");
    let mut last = Vec::new();
    wait_for("the chains and sets of the start", || {
        let current = site.outline();
        if current != last {
            let extra: Vec<_> = current.iter().filter(|it| !outline.contains(it)).collect();
            println!("lines that were not there at the start: {extra:#?}");
            last = current;
        }
        last == outline
    });
    assert_eq!(site.table_handle(), handle);
    assert_eq!(rewrites(&site.agent), writes);
}

#[test]
fn session_affinity_survives_repairs_and_restarts() {
    let mut site = Site::start(Testbed::new(), &[]);
    let sessions = site.open_sessions();
    site.tamper();
    assert_eq!(site.backends_of_clients(), sessions, "after a repair");

    site.agent.stop();
    site.agent.start();
    wait_for("the new agent's table", || rewrites(&site.agent) > 0);
    for pod in &site.pods {
        site.node.namespace.await_ping(&pod.v4());
    }
    assert_eq!(site.backends_of_clients(), sessions, "after a restart");
}

/// Returns the number of IPv4 packets from pods that the table has dropped for their source.
fn spoofed_packets(host: &Namespace) -> u64 {
    let chain = host.run("nft list chain inet viaduct othersip");
    let (_, counter) = chain.split_once("counter packets ").expect("a counter");
    let packets = counter.split(' ').next().and_then(|it| it.parse().ok());
    packets.expect("a number")
}

/// These names are valid in Linux. In an `nft` script they would be a syntax error or a wildcard.
#[test]
fn unusual_interface_names_are_matched_exactly() {
    const HOST: &str = "10.244.1.0";
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let host = &node.namespace;
    let names = ["a\"b", "a\\b*", "veth-*", "abcdefghijklmn*", "a,b}"];
    let pods = [2, 3, 4, 5, 6].map(|n| bed.pod(&node, &format!("p{n}"), n));
    // The agent does not manage this interface, which `veth-*` would match as a wildcard.
    let unmanaged = bed.pod(&node, "other", 9);
    let [added, configured @ ..] = pods.each_ref();
    let mut agent = bed.agent(&node, &configured, &[], "count = 1");
    let writes = rewrites(&agent);
    for (pod, name) in pods.iter().zip(names) {
        host.run(&format!("ip link set {} down", pod.interface));
        host.run(&format!("ip link set {} name {name} up", pod.interface));
    }
    let (name, address) = (names[0], added.v4());
    agent.assert_command(&format!("pod add --interface {name} --address {address}"));
    wait_for("the new names in the table", || {
        let table = host.run("nft list table inet viaduct");
        table.matches(" : jump pods").count() == names.len() && !table.contains("veth-p")
    });
    for pod in &pods {
        wait_for("a route", || host.run("ip route").contains(&pod.v4()));
        host.await_ping(&pod.v4());
    }
    assert_eq!(rewrites(&agent), writes);

    // Without the agent and its eBPF programs, only the table checks the source addresses.
    agent.stop();
    for pin in fs::read_dir(bed.pins().join(&agent.name)).expect("pins") {
        fs::remove_file(pin.expect("a pin").path()).expect("it can be removed");
    }
    if clsact() {
        for name in names {
            // This fails if the interface has no filter.
            let words = ["filter", "del", "dev", name, "ingress"];
            host.command("tc").args(words).output().expect("tc runs");
        }
    }
    unmanaged.add_host_routes(&node);
    let listener = host.listen_udp(&[HOST]);
    let send = |pod: &Pod, interface: &str, source: &str, payload: &str| {
        let (own, gateway) = (pod.namespace.mac("eth0"), host.mac(interface));
        let frame = format!("frame eth0 {own} {gateway} {source} {HOST} {payload}");
        pod.namespace.forge(&frame);
    };
    // Each pod uses the next pod's address, and then its own.
    let victims = pods.iter().cycle().skip(1);
    for ((pod, name), victim) in pods.iter().zip(names).zip(victims) {
        let before = spoofed_packets(host);
        wait_for(
            &format!("a spoofed packet from {name} to be dropped"),
            || {
                send(pod, name, &victim.v4(), "spoofed");
                spoofed_packets(host) > before
            },
        );
        send(pod, name, &pod.v4(), "valid");
        let others = listener.await_payloads(&["valid".to_owned()]);
        assert!(others.is_empty(), "{name}: {others:?}");
    }
    send(&unmanaged, &unmanaged.interface, &unmanaged.v4(), "valid");
    listener.await_payloads(&["valid".to_owned()]);
}
