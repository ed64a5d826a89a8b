//! Upgrades running nodes from the release that `./dev test mixed` builds.

use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use viaduct_api::interfaces::InterfaceState;
use viaduct_gossip::STALE_AFTER;

use super::config::convert;
use crate::common::{
    AgentSetup, CLUSTER, Node, NodePair, Pod, SERVICE, SystemdMachine, TestAgent, Testbed,
    VtepAnnotation, pod_prefixes, run_ok, vtep_mac, wait_for,
};
use crate::pods::bandwidth_limits::assert_capped;
use crate::tooling::package::build_package;

/// Returns a Service with `far` as its backend, and a policy that denies pings to both pods.
fn objects(bed: &Testbed, [app, far]: &[Pod; 2]) -> String {
    let nodes = [1, 2].map(|n| bed.dual_stack_node(n, VtepAnnotation::Viaduct));
    let (service, backend, node) = (SERVICE[0], far.v4(), bed.node_name(2));
    let rest = format!(
        "---
apiVersion: v1
kind: Service
metadata: {{name: web, namespace: shop}}
spec: {{clusterIP: {service}, ports: [{{name: a, port: 80}}, {{name: b, port: 81, nodePort: 30080}}, {{name: c, protocol: UDP, port: 82}}]}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {{name: web, namespace: shop, labels: {{kubernetes.io/service-name: web}}}}
addressType: IPv4
ports: [{{name: a, port: 8080}}, {{name: b, port: 8081}}, {{name: c, protocol: UDP, port: 8082}}]
endpoints: [{{addresses: [{backend}], nodeName: {node}}}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{name: tcp, namespace: shop}}
spec:
  podSelector: {{}}
  ingress: [{{ports: [{{port: 8000, endPort: 8100}}, {{protocol: UDP, port: 8000, endPort: 8100}}]}}]
"
    );
    nodes.join("---\n") + &bed.pod_object(app, "app") + &bed.pod_object(far, "web") + &rest
}

/// Returns whether a request to the Service gets a reply from the Service's address.
fn service_replies(client: &UdpSocket, backend: &UdpSocket) -> bool {
    let frontend = SocketAddr::new(SERVICE[0].parse().expect("an address"), 82);
    let sent = match client.peer_addr() {
        Ok(_) => client.send(&[0]),
        Err(_) => client.send_to(&[0], frontend),
    };
    let request = sent.and_then(|_| backend.recv_from(&mut [0]));
    let reply = request.and_then(|(_, source)| backend.send_to(&[0], source));
    reply
        .and_then(|_| client.recv_from(&mut [0]))
        .is_ok_and(|(_, source)| source == frontend)
}

#[test]
#[ignore = "needs the binary of release 301a4f9d: ./dev test mixed"]
fn a_node_of_the_release_keeps_its_service_and_policy_connections() {
    assert_upgrade_keeps_connections("", "");
}

/// With these keys, the release has native XDP programs that steer and decapsulate.
#[test]
#[ignore = "needs the binary of release 301a4f9d: ./dev test mixed"]
fn a_node_with_xsk_pods_or_an_xdp_underlay_keeps_its_connections() {
    let (xsk, xdp) = ("pods = 'xsk'", "hook = 'xdp'");
    for (ebpf, underlay) in [(xsk, ""), ("", xdp), (xsk, xdp)] {
        assert_upgrade_keeps_connections(ebpf, underlay);
    }
}

/// Without the kernel fallback, the release gives a limited pod an XDP program and an IFB device.
#[test]
#[ignore = "needs the binary of release 301a4f9d: ./dev test mixed"]
fn a_limited_pod_without_the_fallback_keeps_its_connections_and_its_limit() {
    let released = std::env::var("VIADUCT_RELEASED").expect("the released binary");
    let mut pair = NodePair::new(&AgentSetup {
        kernel_fallback: "enabled = false",
        program: Some(&released),
        ..AgentSetup::default()
    });
    let [web, far] = &pair.pods;
    web.add_host_routes(&pair.nodes[0]);
    far.add_host_routes(&pair.nodes[1]);
    let limits = "[[pods]]\negress_rate = 20000000\ningress_rate = 20000000";
    pair.agents[0].reload(|it| it.replace("[[pods]]", limits));
    web.namespace.await_ping(&far.v4());
    let streams = pair.streams();
    pair.await_agent_forwarding(&streams);
    pair.agents[0].stop();
    pair.agents[0].program = None;
    pair.agents[0].start();
    pair.await_agent_forwarding(&streams);
    drop(streams);
    assert_capped(&web.namespace, &far.namespace, &far.v4());
    assert_capped(&far.namespace, &web.namespace, &web.v4());
    let host = &pair.nodes[0].namespace;
    assert_eq!(
        host.run("ip link show type ifb")
            .matches("viaductb")
            .count(),
        0
    );
    assert!(!host.run("ip link show veth-web").contains("xdp"));
}

fn assert_upgrade_keeps_connections(ebpf: &str, underlay: &str) {
    let released = std::env::var("VIADUCT_RELEASED").expect("the released binary");
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let pods = [bed.pod(&nodes[0], "app", 2), bed.pod(&nodes[1], "far", 2)];
    let [app, far] = &pods;
    let outside = Pod {
        namespace: bed.node(50, 1).namespace,
        interface: String::new(),
        ..*app
    };
    bed.manifest("all.yaml", &objects(&bed, &pods));
    let setup = AgentSetup {
        more: &format!(
            "[kubernetes]\nmanifests = '{}'\nservices = true\npolicies = true\n",
            bed.manifests().display()
        ),
        program: Some(&released),
        ebpf,
        underlay,
        ..AgentSetup::default()
    };
    let mut agents = [0, 1].map(|it| bed.agent_with(&nodes[it], &[&pods[it]], &[], &setup));
    nodes.iter().for_each(Node::add_default_routes);
    let streams = [
        app.tcp_stream(far, &far.v4(), 8001),
        far.tcp_stream(app, &app.v6(), 8002),
        app.udp_stream(far, &far.v4(), 8000, 100),
        app.tcp_stream_via((SERVICE[0], 80), far, 8080),
        outside.tcp_stream_via(("192.0.2.1", 30080), far, 8081),
    ];
    let [connected, unconnected, backend] = [(app, 0), (app, 0), (far, 8082)].map(|(pod, port)| {
        let socket = pod.namespace.enter(|| UdpSocket::bind(("0.0.0.0", port)));
        let socket = socket.expect("a socket");
        let timeout = Some(Duration::from_secs(10));
        socket.set_read_timeout(timeout).expect("a timeout");
        socket
    });
    connected.connect((SERVICE[0], 82)).expect("a route");
    let check = || {
        assert!(service_replies(&connected, &backend));
        assert!(service_replies(&unconnected, &backend));
        for stream in &streams {
            stream.await_progress();
        }
        assert_eq!(app.namespace.ping(&far.v4(), 1, 56), 0);
    };
    check();
    for agent in &mut agents {
        agent.stop();
        check();
        agent.program = None;
        agent.start();
        wait_for("the pod to be attached", || {
            agent
                .interfaces()
                .interfaces
                .iter()
                .any(|it| it.state == InterfaceState::Kernel)
        });
        check();
    }
    assert_eq!(streams[2].lost(), 0);
}

/// Packages the released programs with the release's own scripts. Returns the package's path.
fn build_released_deb(directory: &Path) -> String {
    let released = std::env::var("VIADUCT_RELEASED").expect("the released binary");
    let script = r#"git -C "$0" archive 301a4f9d deploy examples LICENSE-MIT | tar -x &&
        DPKG_DEB_COMPRESSOR_TYPE=none deploy/debian/build.sh "${1%/*}" ."#;
    let mut shell = Command::new("sh");
    shell.args(["-c", script, env!("CARGO_MANIFEST_DIR"), &released]);
    run_ok(shell.current_dir(directory)).trim().to_owned()
}

#[test]
#[ignore = "needs the binary of release 301a4f9d: ./dev test mixed"]
fn dpkg_upgrades_the_release_under_traffic() {
    let mut bed = Testbed::new();
    let [node, peer] = [1, 2].map(|n| bed.node(n, 1));
    let [app, far] = [bed.pod(&node, "app", 2), bed.pod(&peer, "far", 2)];
    let _peer = bed.agent(&peer, &[&far], &[(1, &vtep_mac(1))], "");
    let machine = SystemdMachine::start(&bed, node);
    let directory = bed.directory.path();
    machine.copy(build_released_deb(directory).as_ref(), "/root/old.deb");
    machine.copy(&build_package(directory), "/root/new.deb");
    let configure = |text: &str| {
        let file = directory.join("machine.toml");
        fs::write(&file, text).expect("a file");
        machine.copy(&file, "/etc/viaduct/viaduct.toml");
    };
    let config = format!(
        "[underlay]\ninterface = 'eth0'\n[workers]\nmax_ports = 16\n[slow_path]\nmasquerade = true\n\
         [[networks]]\nname = 'default'\nvni = 1\nvtep_mac = '{}'\n\
         pod_prefixes = ['10.244.1.0/24']\ncluster_prefixes = ['10.244.0.0/16']\n\
         [[pods]]\ninterface = '{}'\naddresses = ['{}']\n\
         [[routes]]\nprefixes = ['10.244.2.0/24']\nvtep = '192.0.2.2'\nvtep_mac = '{}'\n",
        vtep_mac(1),
        app.interface,
        app.v4(),
        vtep_mac(2),
    );
    machine.run("dpkg --install /root/old.deb");
    configure(&config);
    machine.run("systemctl start viaduct");
    app.namespace.await_ping(&far.v4());
    let streams = [
        app.tcp_stream(&far, &far.v4(), 8001),
        far.tcp_stream(&app, &app.v4(), 8002),
        app.udp_stream(&far, &far.v4(), 8000, 100),
    ];
    let check = || {
        for stream in &streams {
            stream.await_progress();
        }
    };
    check();

    let released = machine.unit_property("MainPID");
    assert!(!machine.succeeds("dpkg --install /root/new.deb"));
    assert_eq!(machine.unit_property("MainPID"), released);
    check();
    configure(&convert(&config));
    machine.run("dpkg --configure viaduct");
    assert_ne!(machine.unit_property("MainPID"), released);
    wait_for("the new agent to be ready", || {
        machine.unit_property("StatusText") == "ready"
    });
    assert!(machine.run("viaduct status").starts_with("ready\n"));
    check();
    assert_eq!(streams[2].lost(), 0);
}

/// The release gives a prefix of a stale node to a live one that claims it.
#[test]
#[ignore = "needs the binary of release 301a4f9d: ./dev test mixed"]
fn a_dead_node_keeps_only_the_prefixes_that_it_had_at_the_upgrade() {
    let released = std::env::var("VIADUCT_RELEASED").expect("the released binary");
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3, 4].map(|n| bed.node(n, 1));
    let setup = AgentSetup {
        more: &bed.gossip(1, CLUSTER),
        program: Some(&released),
        ..AgentSetup::default()
    };
    let [mut observer, mut dead, mut successor] =
        [0, 1, 2].map(|n| bed.agent_with(&nodes[n], &[], &[], &setup));
    let [taken, kept] = pod_prefixes(2);
    let claim = |agent: &mut TestAgent, prefix: &str| {
        agent.stop();
        agent.edit_config("pod_prefixes = [", &format!("pod_prefixes = ['{prefix}', "));
        agent.start();
    };
    let routes_via = |agent: &TestAgent, prefix: &str, n: u8| {
        let mut routes = agent.routes().routes.into_iter();
        routes.any(|it| it.prefix == prefix && it.vtep == format!("192.0.2.{n}"))
    };
    observer.await_routes(&[2, 3]);
    dead.kill();
    sleep(STALE_AFTER);
    claim(&mut successor, &taken);
    wait_for("the takeover", || routes_via(&observer, &taken, 3));
    // The release writes its cache 2 seconds after a change.
    sleep(Duration::from_secs(5));
    for agent in [&mut observer, &mut successor] {
        agent.stop();
        agent.program = None;
        agent.start();
    }
    assert!(routes_via(&observer, &taken, 3));
    wait_for("the successor to be ready", || successor.status().ready);

    let mut newcomer = bed.gossiping_agent(&nodes[3], &[], 1);
    wait_for("the new node's route", || routes_via(&newcomer, &taken, 3));
    claim(&mut newcomer, &kept);
    let fix = format!("viaduct forget {}", dead.name);
    wait_for("the new node to lose", || {
        let (is_ready, text) = newcomer.command("status");
        !is_ready && text.contains(&fix)
    });
    assert!(routes_via(&observer, &kept, 2) && routes_via(&observer, &taken, 3));
    observer.assert_command(&format!("forget {}", dead.name));
    wait_for("the new node to get the prefix", || {
        newcomer.status().ready && routes_via(&observer, &kept, 4)
    });
}
