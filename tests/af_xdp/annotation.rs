//! Tests of the Pod annotation `viaduct/datapath`. Policies and Services are off.

use serde_json::{Value, json};

use crate::common::{
    AgentSetup, Container, LONG_HEARTBEAT, Namespace, Runtime, TestAgent, TestAttachMode, Testbed,
    TopologyBuilder, Transport, local_api_config, socket_address, wait_for,
};

const ALLOWED: &str = "[af_xdp]\nannotation_namespaces = ['shop']\n";
const PACKETS: u64 = 20;
/// The packets that the workers and the fast path receive from a pod on each datapath.
const WORKERS: [u64; 2] = [PACKETS, 0];
const FAST_PATH: [u64; 2] = [0, PACKETS];

fn setup(more: &str) -> AgentSetup<'_> {
    AgentSetup {
        attach_mode: Some(TestAttachMode::FastPath),
        workers: LONG_HEARTBEAT,
        more,
        ..AgentSetup::default()
    }
}

fn pod_object(namespace: &str, name: &str, datapath: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "namespace": namespace, "name": name, "uid": name, "labels": { "app": "annotated" },
            "annotations": { "viaduct/datapath": datapath },
        },
    })
}

/// Waits until a UDP flow from a pod to port 8080 of `to` takes the `expected` datapath.
fn await_datapath(
    agent: &TestAgent,
    (pod, interface): (&Namespace, &str),
    to: &str,
    expected: [u64; 2],
) {
    let counters = || {
        let mut interfaces = agent.interfaces().interfaces.into_iter();
        let endpoint = interfaces.find(|it| it.interface.as_deref() == Some(interface));
        let endpoint = endpoint.expect("the pod's interface");
        [
            endpoint.workers.rx_packets,
            endpoint.fast_path.forwarded.rx_packets,
        ]
    };
    let flow = pod.flow(Transport::Udp, socket_address(to, 8080), 0);
    let mut flow = flow.expect("a socket");
    wait_for(&format!("{expected:?} packets from {}", pod.name), || {
        let before = counters();
        (0..PACKETS).all(|_| flow.responder().is_some())
            && counters() == [0, 1].map(|it| before[it] + expected[it])
    });
}

/// Waits until the status and the log report `cause` for `pod`.
fn await_problem(agent: &TestAgent, pod: &str, cause: &str) {
    let text = format!("Pod {pod}: metadata.annotations[viaduct/datapath]: {cause}");
    wait_for(&text, || {
        agent.problems_text().contains(&text) && agent.log().contains(&text)
    });
}

#[test]
fn a_manifest_moves_a_running_pod_either_way() {
    let hosts = TopologyBuilder::<2>::new().without_pod_objects();
    let mut cluster = hosts.start([(1, "app"), (1, "other"), (2, "far")], &setup(ALLOWED));
    let ([app, other, far], [agent, _]) = (&cluster.pods, &mut cluster.agents);
    let [from_app, from_other] = [app, other].map(|it| (&it.namespace, &*it.interface));
    let (_server, to) = (far.namespace.serve("far", &[8080]), &far.v4());
    let annotate = |namespace: &str, value: &str| {
        let mut object = pod_object(namespace, "app", value);
        object["status"] = json!({ "podIP": app.v4() });
        cluster.bed.manifest("app.yaml", &object.to_string());
    };
    app.namespace.await_ping(to);
    let mut connection = app.namespace.connections(to, 8080, 1).remove(0);

    for (keys, value, default, chosen) in [
        ("", "af-xdp", FAST_PATH, WORKERS),
        ("enabled = true\n", "fast-path", WORKERS, FAST_PATH),
    ] {
        agent.stop();
        agent.edit_config(ALLOWED, &format!("{ALLOWED}{keys}"));
        agent.start();
        for (namespace, ignored, cause) in [
            ("shop", "afxdp", "the value is neither"),
            ("tools", value, "pods in this namespace may not"),
        ] {
            annotate(namespace, ignored);
            await_problem(agent, &format!("{namespace}/app"), cause);
            await_datapath(agent, from_app, to, default);
            let sent = agent.traffic(&app.interface).rx_packets;
            annotate("shop", value);
            await_datapath(agent, from_app, to, chosen);
            assert!(agent.traffic(&app.interface).rx_packets >= sent + PACKETS);
            assert!(!agent.log().contains("taking the pod down"));
            assert!(!agent.problems_text().contains("viaduct/datapath"));
            assert_eq!(connection.responder().as_deref(), Some("far"));
        }
        await_datapath(agent, from_other, to, default);
        cluster.bed.remove_manifest("app.yaml");
        await_datapath(agent, from_app, to, default);
    }
}

#[test]
fn an_annotation_without_effect_is_reported() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let directory = bed.manifests();
    let mut more = format!(
        "{ALLOWED}[kubernetes]\nmanifests = '{}'\n",
        directory.display()
    );
    let cases = [
        ("limit", "egress_rate = 10000000", "the pod has a bandwidth"),
        ("plain", "", "the fast path is off"),
    ];
    for ((name, keys, _), host) in cases.into_iter().zip(2..) {
        let pod = bed.pod(&node, name, host);
        let (interface, address) = (&pod.interface, pod.v4());
        let entry = format!(
            "[[pods]]\nname = '{name}'\nnamespace = 'shop'\ninterface = '{interface}'\n\
             addresses = ['{address}']\n{keys}\n"
        );
        more += &entry;
        let object = pod_object("shop", name, "af-xdp");
        bed.manifest(&format!("{name}.yaml"), &object.to_string());
    }
    let mut object = pod_object("shop", "host", "af-xdp");
    object["spec"] = json!({ "hostNetwork": true });
    object["status"] = json!({ "podIP": "192.0.2.1" });
    bed.manifest("host.yaml", &object.to_string());
    let setup = AgentSetup {
        attach_mode: Some(TestAttachMode::Tc),
        ..setup(&more)
    };
    let agent = bed.agent_with(&node, &[], &[], &setup);
    for (name, _, cause) in cases {
        await_problem(&agent, &format!("shop/{name}"), cause);
    }
    await_problem(&agent, "shop/host", "the pod uses the host");
    wait_for("the node to be ready", || agent.status().ready);
}

#[test]
fn an_api_servers_annotation_applies_and_outlasts_the_server() {
    annotate_containers(None);
}

#[test]
#[ignore = "needs the binary of release 301a4f9d: ./dev test mixed"]
fn a_rollback_keeps_annotated_pods_and_their_cache() {
    let released = std::env::var("VIADUCT_RELEASED").expect("the released binary");
    annotate_containers(Some(released));
}

/// Annotates containers through an API server, and restarts the agent without that server. Then
/// rolls back to the `released` binary, if there is one.
fn annotate_containers(released: Option<String>) {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let backend = bed.pod(&node, "backend", 200);
    let (_server, to) = (backend.namespace.serve("backend", &[8080]), &backend.v4());
    // The object `stale` is that of an earlier pod with the container's name.
    let cases = [
        ("app", "app", "af-xdp", WORKERS),
        ("typo", "typo", "AF_XDP", FAST_PATH),
        ("stale", "new", "af-xdp", FAST_PATH),
    ];
    let objects = json!({
        "nodes": [{ "metadata": { "name": bed.node_name(1) } }],
        "pods": cases.map(|(name, _, value, _)| {
            let mut pod = pod_object("shop", name, value);
            pod["spec"] = json!({ "nodeName": bed.node_name(1) });
            pod
        }),
    });
    let api_server = node.namespace.api_server(&objects);
    let kubernetes = local_api_config(bed.directory.path());
    let more = format!("{ALLOWED}{kubernetes}");
    let mut agent = bed.agent_with(&node, &[&backend], &[], &setup(&more));
    let pods = cases.map(|(name, uid, _, expected)| {
        let pod = bed.namespace(name);
        let added = Runtime::new(&agent).add(&Container {
            arguments: format!("K8S_POD_NAMESPACE=shop;K8S_POD_NAME={name};K8S_POD_UID={uid}"),
            ..Container::new(&pod)
        });
        let interface = added["interfaces"][0]["name"].as_str();
        (pod, interface.expect("an interface").to_owned(), expected)
    });
    let check = |agent: &TestAgent| {
        await_problem(agent, "shop/typo", "the value is neither");
        for (pod, interface, expected) in &pods {
            await_datapath(agent, (pod, interface.as_str()), to, *expected);
        }
    };
    check(&agent);
    let event = api_server.await_event(|it| it["regarding"]["kind"] == "Pod");
    assert_eq!(event["regarding"]["uid"], "typo");
    assert!(event["note"].to_string().contains("viaduct/datapath"));

    drop(api_server);
    agent.kill();
    agent.start();
    check(&agent);

    if released.is_some() {
        agent.stop();
        agent.program = released;
        agent.start();
        check(&agent);
        // Only the cache has the labels.
        assert!(agent.query("ports").to_string().contains("annotated"));
    }
}
