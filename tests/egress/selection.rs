//! The traffic that a policy selects, and the address that each kind of gateway gives it.

use serde_json::json;

use super::rig::{
    FLOATING, NAME, NODES, OUTSIDE, PATIENT, PORT, SPARE, await_gateways, await_source,
    await_sources, ensure, eventually, label, on_nodes, open, policy, source, start, with_ip,
    write_policy,
};
use super::witness::Witness;
use crate::common::{Container, Runtime, Topology, TopologyBuilder};

type Cluster = Topology<5, 3>;

const EXCLUDED: [&str; 2] = ["198.51.100.7", "fd00:51::7"];

#[test]
fn selected_traffic_has_the_egress_ip_and_other_traffic_does_not() {
    let hosts = TopologyBuilder::new();
    hosts.outside.ip(&[
        "route add local 198.51.100.0/24 dev lo",
        "route add local fd00:51::/64 dev lo",
    ]);
    let pods = [
        (1, "app"),
        (2, "local=app"),
        (3, "far=app"),
        (1, "other"),
        (2, "plain"),
    ];
    let mut cluster: Cluster = start(hosts, pods);
    let mut object = policy(&FLOATING.map(with_ip));
    object["spec"]["excludedCIDRs"] = json!(["198.51.100.0/24", "fd00:51::/64"]);
    cluster.bed.manifest("egress.yaml", &object.to_string());
    check_pool_ip(&cluster);
    check_services(&cluster);
    check_new_pods(&mut cluster);
    check_host_addresses(&cluster);
    check_uplink(&mut cluster);
}

fn check_pool_ip(cluster: &Cluster) {
    let [app, local, far, other, plain] = &cluster.pods;
    for pod in [app, local, far] {
        let from = &pod.namespace;
        await_sources("a selected pod", from, FLOATING);
        for (family, mut flow) in open(from).into_iter().enumerate() {
            let (name, to) = (&from.name, OUTSIDE[family]);
            let reply = flow.exchange([1 << 20; 2], PATIENT);
            assert!(reply.is_ok(), "1 MiB from {name} to {to}: {reply:?}");
            let full_size = [1422, 1402][family];
            eventually(&format!("a full-size ping from {name} to {to}"), || {
                let replies = from.ping_with(&["-M", "do"], to, 1, full_size);
                ensure(replies == 1, "no reply".to_owned())
            });
            let node = NODES[usize::from(pod.n) - 1][family];
            await_source("an excluded CIDR", from, EXCLUDED[family], node);
        }
    }
    await_sources("an unselected pod", &other.namespace, NODES[0]);
    await_sources("an unselected pod", &plain.namespace, NODES[1]);
    await_sources("the gateway's host", &cluster.nodes[1].namespace, NODES[1]);
    let _server = plain.namespace.serve("plain", &[PORT]);
    await_source("pod to pod", &app.namespace, &plain.v4(), &app.v4());
    await_source("pod to pod", &app.namespace, &plain.v6(), &app.v6());

    let gateway = cluster.bed.node_name(2);
    await_gateways(&cluster.bed, &cluster.agents[0], &[2, 2]);
    let (_, status) = cluster.agents[0].command("status");
    assert!(status.contains(&format!("served by {gateway}")), "{status}");
    for (to, ip) in OUTSIDE.into_iter().zip(FLOATING) {
        let command = format!("explain --from veth-app --to {to} --dport {PORT}");
        let (_, text) = cluster.agents[0].command(&command);
        for part in [NAME, gateway.as_str(), ip] {
            assert!(text.contains(part), "`{command}` lacks {part}: {text}");
        }
    }
}

/// Checks that no Service gets the egress IP, and that NodePorts work to and from selected pods.
fn check_services(cluster: &Cluster) {
    let [app, _, far, ..] = &cluster.pods;
    let _servers = [app, far].map(|it| it.namespace.serve("backend", &[PORT]));
    let services = [("near", 1, app), ("far", 2, far)].map(|(name, n, pod)| {
        format!(
            "---\napiVersion: v1\nkind: Service\nmetadata: {{name: {name}, namespace: shop}}\n\
             spec: {{type: LoadBalancer, clusterIPs: [10.96.0.{n}, 'fd00:96::{n}'], \
             ports: [{{port: 80, nodePort: 3008{n}}}]}}\n{}",
            cluster.bed.slices(name, "[{port: 8080}]", &[pod.backend()])
        )
    });
    cluster.bed.manifest("services.yaml", &services.concat());
    let (outside, gateway) = (&cluster.outside, &cluster.nodes[1].namespace);
    for family in [0, 1] {
        for (from, to, port) in [
            (outside, NODES[0][family], 30081),
            (outside, NODES[1][family], 30081),
            (&app.namespace, NODES[1][family], 30082),
            (gateway, ["10.96.0.1", "fd00:96::1"][family], 80),
        ] {
            eventually(&format!("{} to port {port} of {to}", from.name), || {
                let found = source(from, to, port);
                let detail = format!("the backend saw {found:?}");
                ensure(found.is_some_and(|it| it != FLOATING[family]), detail)
            });
        }
    }
    eventually("a Service on the pool's other address", || {
        let text = format!("{:?}", cluster.agents[1].services().services);
        let is_taken = FLOATING.iter().any(|it| text.contains(it));
        assert!(!is_taken, "a Service has the egress IP: {text}");
        ensure(text.contains(SPARE[0]), text)
    });
    await_sources("beside Services", &app.namespace, FLOATING);
}

/// Checks the first packets of new pods, and a pod that inherits a selected pod's addresses.
fn check_new_pods(cluster: &mut Cluster) {
    for (name, app, host, expected) in [
        ("new", "app", 50, FLOATING),
        ("again", "app", 51, FLOATING),
        ("heir", "other", 50, NODES[0]),
    ] {
        let pod = cluster.bed.namespace(name);
        let ips = [
            format!("10.244.1.{host}/32"),
            format!("fd00:10:244:1::{host}/128"),
        ];
        let runtime = Runtime::new(&cluster.agents[0]);
        let runtime = runtime.with(json!({ "runtimeConfig": { "ips": ips } }));
        let container = Container {
            arguments: format!("K8S_POD_NAMESPACE=shop;K8S_POD_NAME={name}"),
            ..Container::new(&pod)
        };
        // The pod sends before it has an interface, so its first routable packet is recorded.
        let witness = Witness::start(&cluster.outside, &[&pod], expected);
        let object = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": { "name": name, "namespace": "shop", "labels": { "app": app } },
            "spec": { "nodeName": cluster.bed.node_name(1) },
        });
        cluster.bed.manifest("new.yaml", &object.to_string());
        runtime.add(&container);
        witness.await_traffic(&format!("of the new pod {name}"));
        runtime.del(&container);
        witness.await_attempts(&format!("after the deletion of {name}"));
    }
}

/// Checks the gateways that use an address of their host.
fn check_host_addresses(cluster: &Cluster) {
    let (bed, [app, local, ..]) = (&cluster.bed, &cluster.pods);
    let expect = |what: &str, expected: [&str; 2]| {
        for pod in [app, local] {
            await_sources(what, &pod.namespace, expected);
        }
    };
    (cluster.nodes[1].namespace).run("ip address add 192.0.2.102/24 dev eth0");
    write_policy(bed, &[with_ip("192.0.2.102")]);
    expect("a secondary address", ["192.0.2.102", NODES[1][1]]);

    label(bed, 3, "edge");
    write_policy(bed, &[on_nodes("edge")]);
    expect("the default route's interface", NODES[2]);

    cluster.nodes[2].namespace.ip(&[
        "link add side0 up type veth peer name side1",
        "link set side1 up",
        "address add 203.0.113.3/32 dev side0",
        "address add fd00:113::3/128 dev side0 nodad",
    ]);
    cluster.outside.ip(&[
        "route add 203.0.113.3 via 192.0.2.3",
        "route add fd00:113::3 via fd00:99::3",
    ]);
    let mut gateway = on_nodes("edge");
    gateway["interface"] = "side0".into();
    write_policy(bed, &[gateway]);
    expect("a named interface", ["203.0.113.3", "fd00:113::3"]);
}

/// Checks a gateway whose second interface neither forwards nor has a route in the main table.
fn check_uplink(cluster: &mut Cluster) {
    let (router, server) = (
        cluster.bed.namespace("router"),
        ["198.18.9.9", "fd00:18:9::9"],
    );
    let gateway = &cluster.nodes[1].namespace;
    gateway.ip(&[
        &format!(
            "link add eth1 up type veth peer name eth0 netns {}",
            router.name
        ),
        "address add 198.18.1.2/24 dev eth1",
        "address add fd00:18:1::2/64 dev eth1 nodad",
    ]);
    router.ip(&[
        "link set eth0 up",
        "address add 198.18.1.1/24 dev eth0",
        "address add fd00:18:1::1/64 dev eth0 nodad",
        "address add 198.18.9.9/32 dev lo",
        "address add fd00:18:9::9/128 dev lo",
    ]);
    gateway.ip(&[
        "route add default via 198.18.1.1 table 100",
        "route add ::/0 via fd00:18:1::1 metric 4096",
        "rule add from 198.18.1.2 lookup 100",
    ]);
    let strict = || std::fs::write("/proc/sys/net/ipv4/conf/eth1/rp_filter", "1");
    gateway.enter(strict).expect("a sysctl");
    let _server = router.serve("router", &[PORT]);
    write_policy(&cluster.bed, &[with_ip("198.18.1.2")]);
    for pod in &cluster.pods[..2] {
        for (to, expected) in server.into_iter().zip(["198.18.1.2", "fd00:18:1::2"]) {
            await_source("through an uplink", &pod.namespace, to, expected);
        }
    }
}
