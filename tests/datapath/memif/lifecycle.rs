//! Tests of a memif port's life: its annotation, its clients, agent restarts and the pod's deletion.

use std::fs;

use serde_json::json;
use viaduct_router::memif::ClientOptions;

use super::rig::Path::Leased;
use super::rig::{MEMIF_PORTS, PORT, Rig, addresses, exchange, open, open_all};
use crate::common::{
    Container, Namespace, Runtime, SMALL, TestAgent, TestAttachMode, TopologyBuilder, Transport,
    wait_for,
};

#[test]
fn a_port_follows_its_client_its_agent_and_its_pod() {
    let hosts = TopologyBuilder::<1>::new();
    hosts.nodes[0].namespace.run("ip link set eth0 mtu 9000");
    let mut rig = Rig::start(hosts, TestAttachMode::FastPath, 2, |_| json!({}));
    check_jumbo_frames(&rig);
    check_reconnection(&mut rig);
    check_restarts(&mut rig);
    check_requests(&mut rig);
    check_reserved_ports(&rig);
    check_lost_namespace(&mut rig);
    check_removal(&mut rig);
}

fn listens(pod: &Namespace) -> bool {
    let sockets = pod.enter(|| fs::read_to_string("/proc/thread-self/net/unix"));
    sockets.unwrap().contains("@viaduct/memif")
}

/// Asserts which server gets new flows to a memif port of `app`.
#[track_caller]
fn assert_server(rig: &Rig<1>, server: &str) {
    let [app, _, near, _] = &rig.cluster.pods;
    for mut flow in open_all(&near.namespace, &addresses(app), PORT) {
        assert_eq!(exchange(&mut flow, 3000).server, server);
    }
}

fn check_jumbo_frames(rig: &Rig<1>) {
    let [app, twin, near, _] = &rig.cluster.pods;
    for peer in [twin, near] {
        let mut flow = open(&rig.apps[0].namespace, Transport::Udp, &peer.v4(), PORT);
        wait_for("a leased jumbo frame", || {
            let [leased, _] = rig.agent().count_memif(app, || {
                (0..5).for_each(|_| drop(exchange(&mut flow, 8900)));
            });
            leased[0] == 5
        });
    }
}

/// A neighbour's leased flow moves to `eth0` and back.
fn check_reconnection(rig: &mut Rig<1>) {
    let app = &rig.cluster.pods[0];
    let mut flow = open(&rig.apps[1].namespace, Transport::Udp, &app.v4(), PORT);
    for queues in [4, 1] {
        rig.await_paths(app, &mut flow, [Leased; 2]);
        rig.apps[0].disconnect();
        app.namespace.await_no_memif_tap();
        assert_server(rig, "eth0");
        assert_eq!(exchange(&mut flow, SMALL).server, "eth0");
        rig.apps[0].connect(&ClientOptions {
            queues,
            ..ClientOptions::default()
        });
        assert_server(rig, "app");
    }
    let host = &rig.agent().namespace;
    host.run(&format!("ip link set {} down", app.interface));
    host.run(&format!("ip link set {} up", app.interface));
    rig.await_paths(app, &mut flow, [Leased; 2]);
    host.await_ping(&app.v6());
}

/// An idle TCP connection between two applications outlasts the agent.
fn check_restarts(rig: &mut Rig<1>) {
    let app = &rig.cluster.pods[0];
    let mut flow = open(&rig.apps[1].namespace, Transport::Tcp, &app.v6(), PORT);
    rig.await_paths(app, &mut flow, [Leased; 2]);
    for stop in [TestAgent::kill, TestAgent::stop] {
        // The pod's kernel would answer a late segment with a reset.
        wait_for("the last acknowledgement", || {
            !rig.apps[0].namespace.run("ss -Hti").contains("unacked")
        });
        stop(&mut rig.cluster.agents[0]);
        app.namespace.await_no_memif_tap();
        assert_server(rig, "eth0");
        rig.cluster.agents[0].start();
        for it in &mut rig.apps {
            it.connect(&ClientOptions::default());
        }
        assert_server(rig, "app");
        rig.await_paths(app, &mut flow, [Leased; 2]);
    }
}

/// An invalid annotation and one outside the allowed namespaces are reported, and open no socket.
fn check_requests(rig: &mut Rig<1>) {
    let guest = rig.cluster.bed.namespace("guest");
    let (agent, bed) = (rig.agent(), &rig.cluster.bed);
    let object = format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: guest, namespace: tools, \
         annotations: {{viaduct/memif-ports: '{MEMIF_PORTS}'}}}}\n"
    );
    bed.manifest("guest.yaml", &object);
    bed.request_memif("near", "udp:9-1");
    Runtime::new(agent).add(&Container {
        arguments: "K8S_POD_NAMESPACE=tools;K8S_POD_NAME=guest".into(),
        ..Container::new(&guest)
    });
    for (name, pod) in [
        ("tools/guest", &guest),
        ("shop/veth-near", &rig.cluster.pods[2].namespace),
    ] {
        let text = format!("Pod {name}: metadata.annotations[viaduct/memif-ports]");
        wait_for(&text, || agent.problems_text().contains(&text));
        assert!(!listens(pod));
    }
    assert_server(rig, "app");
}

/// The reserved ports follow the annotation, and the pod's own stay.
fn check_reserved_ports(rig: &Rig<1>) {
    const SYSCTL: &str = "net.ipv4.ip_local_reserved_ports";
    let (bed, pod) = (&rig.cluster.bed, &rig.cluster.pods[3].namespace);
    let objects = fs::read_to_string(bed.manifests().join("pods.yaml")).unwrap();
    let await_reserved = |ports: &str| {
        wait_for(&format!("the reserved ports {ports}"), || {
            pod.run(&format!("sysctl -n {SYSCTL}")).trim() == ports
        });
    };
    pod.run(&format!("sysctl -w {SYSCTL}=40005"));
    for ports in ["40000-40009", "40003-40020"] {
        bed.request_memif("far", &format!("udp:{ports}"));
        await_reserved(ports);
        bed.manifest("pods.yaml", &objects);
    }
    await_reserved("40005");
}

/// A port must not keep a namespace alive that is deleted without a CNI call.
fn check_lost_namespace(rig: &mut Rig<1>) {
    let pod = rig.cluster.bed.namespace("lost");
    let added = Runtime::new(rig.agent()).add(&Container {
        arguments: "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=lost;MEMIF_PORTS=udp:9".into(),
        ..Container::new(&pod)
    });
    wait_for("the socket", || listens(&pod));
    let host = &rig.agent().namespace;
    host.run(&format!("ip netns delete {}", pod.name));
    let veth = added["interfaces"][0]["name"].as_str().unwrap();
    wait_for("the veth to go", || !host.has_interface(veth));
}

/// Deletes `twin` and removes the annotation of `app`, while both have clients.
fn check_removal(rig: &mut Rig<1>) {
    rig.apps[1].disconnect();
    let ([app, twin, ..], agent, bed) = (&rig.cluster.pods, rig.agent(), &rig.cluster.bed);
    let client = twin.namespace.memif_client(&ClientOptions::default());
    let resources = || {
        let process = format!("/proc/{}", agent.pid());
        let maps = fs::read_to_string(format!("{process}/maps")).unwrap();
        let threads = fs::read_dir(format!("{process}/task")).unwrap().flatten();
        let names = threads.filter_map(|it| fs::read_to_string(it.path().join("comm")).ok());
        [maps, names.collect()].map(|it| it.contains("memif"))
    };
    assert_eq!(resources(), [true; 2]);
    Runtime::new(agent).del(&Container::new(&twin.namespace));
    wait_for("the disconnection", || !client.is_connected());
    let objects = fs::read_to_string(bed.manifests().join("pods.yaml")).unwrap();
    bed.manifest(
        "pods.yaml",
        &objects.replace("viaduct/memif-ports", "other"),
    );
    for pod in [app, twin] {
        pod.namespace.await_no_memif_tap();
        wait_for("the socket to close", || !listens(&pod.namespace));
    }
    wait_for("the regions and threads to go", || {
        resources() == [false; 2]
    });
    assert_eq!(app.namespace.run("tc filter show dev eth0 ingress"), "");
    assert_server(rig, "eth0");
}
