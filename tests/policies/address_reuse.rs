//! Tests that a pod's flows end with it, and with nothing else.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use crate::common::nat_cluster::{SERVICE, SERVICES};
use crate::common::{AgentSetup, Namespace, Topology, wait_for};

fn socket(at: &Namespace, port: u16) -> UdpSocket {
    let socket = at
        .enter(|| UdpSocket::bind(("::", port)))
        .expect("a socket");
    (socket.set_read_timeout(Some(Duration::from_millis(100)))).expect("a timeout");
    socket
}

/// A flow that a pod has opened, and on which only the server keeps sending.
#[derive(Debug)]
struct Subscription<'a> {
    client: UdpSocket,
    server: &'a UdpSocket,
    /// The client's address after NAT.
    source: SocketAddr,
}

impl<'a> Subscription<'a> {
    fn open(pod: &Namespace, to: (&str, u16), server: &'a UdpSocket) -> Self {
        let (client, mut source) = (socket(pod, 0), None);
        let tag = client
            .local_addr()
            .expect("an address")
            .port()
            .to_be_bytes();
        wait_for(&format!("a request to {to:?}"), || {
            client.send_to(&tag, to).expect("a datagram");
            let mut data = [0; 2];
            let mut requests =
                std::iter::from_fn(|| Some((server.recv_from(&mut data).ok()?.1, data)));
            source = requests.find(|it| it.1 == tag).map(|it| it.0);
            source.is_some()
        });
        let source = source.expect("a request");
        Self {
            client,
            server,
            source,
        }
    }

    fn delivers(&self, tag: u8) -> bool {
        self.server
            .send_to(&[tag], self.source)
            .expect("a datagram");
        let mut data = [0];
        std::iter::from_fn(|| self.client.recv(&mut data).ok().map(|_| data)).any(|it| it == [tag])
    }
}

/// Starts isolated pods, and a Service with session affinity.
fn cluster() -> Topology<3> {
    let cluster = Topology::nat_with(&AgentSetup {
        more: &format!("{SERVICES}policies = true\n"),
        kernel_fallback: "masquerade = true",
        ..AgentSetup::default()
    });
    cluster.use_backends(&[&cluster.pods[2]]);
    let service = std::fs::read_to_string(cluster.bed.manifests().join("service.yaml"));
    let sticky =
        (service.expect("a file")).replace("spec: {", "spec: {sessionAffinity: ClientIP, ");
    cluster.bed.manifest("service.yaml", &sticky);
    cluster.allow_only_port(8080);
    for node in &cluster.nodes {
        (node.namespace).run("sysctl -qw net.netfilter.nf_conntrack_udp_timeout=900");
    }
    cluster
}

#[test]
fn a_new_pod_inherits_nothing_with_its_address() {
    let mut cluster = cluster();
    let ([app, near, far], node) = (&cluster.pods, &cluster.nodes[0]);
    let (agent, host) = (&mut cluster.agents[0], &node.namespace);
    let [local, remote, outside] =
        [&near.namespace, &far.namespace, &cluster.outside].map(|it| socket(it, 8080));
    let sticky_clients = || {
        ["sticky", "sticky6"].map(|it| {
            host.run(&format!("nft list map inet viaduct {it}"))
                .matches("expires")
                .count()
        })
    };
    let has_entries = || {
        let entries = host.run("cat /proc/net/nf_conntrack");
        entries.contains(&format!("src={} ", app.v4()))
    };
    let bystanders = SERVICE.map(|it| Subscription::open(&near.namespace, (it, 80), &remote));
    for is_agent_down in [false, true] {
        let flows = [
            (&*near.v4(), 8080, &local),
            (&far.v6(), 8080, &remote),
            (SERVICE[0], 80, &remote),
            (SERVICE[1], 80, &remote),
            ("192.0.2.50", 8080, &outside),
            ("fd00:99::50", 8080, &outside),
        ]
        .map(|(to, port, server)| Subscription::open(&app.namespace, (to, port), server));
        // The pod is this entry's server.
        host.await_ping(&app.v4());
        if !is_agent_down {
            // A pod that is attached again keeps its flows.
            agent.kill();
            agent.start();
        }
        for flow in &flows {
            wait_for(&format!("a reply on {flow:?}"), || flow.delivers(1));
        }
        assert_eq!((sticky_clients(), has_entries()), ([2, 2], true));

        if is_agent_down {
            agent.kill();
        }
        host.run(&format!("ip link delete {}", app.interface));
        wait_for("the end of the pod's entries", || {
            is_agent_down || !has_entries()
        });
        // Packets to the unused address must not revive the flows.
        assert!(!flows.iter().any(|it| it.delivers(2)));
        // The sockets stand for those of a new pod that uses the same ports.
        app.plug(node);
        if is_agent_down {
            agent.start();
        }
        for (family, address) in [(4, app.v4()), (6, app.v6())] {
            let route = format!("ip -{family} route show {address}");
            wait_for("the route", || !host.run(&route).is_empty());
            host.await_ping(&address);
        }
        for flow in &flows {
            assert!(!flow.delivers(2), "{flow:?}, agent down: {is_agent_down}");
        }
        assert_eq!(sticky_clients(), [1, 1]);
        wait_for("another pod's replies", || {
            bystanders.iter().all(|it| it.delivers(3))
        });
    }
}

#[test]
fn a_pod_that_is_replaced_without_the_agent_and_its_table_inherits_nothing() {
    let mut cluster = cluster();
    let ([app, near, _], node) = (&cluster.pods, &cluster.nodes[0]);
    let (agent, host) = (&mut cluster.agents[0], &node.namespace);
    let server = socket(&cluster.outside, 8080);
    let [ended, kept] =
        [app, near].map(|pod| Subscription::open(&pod.namespace, ("192.0.2.50", 8080), &server));
    wait_for("replies", || ended.delivers(1) && kept.delivers(1));
    agent.kill();
    host.run("nft flush ruleset");
    host.run(&format!("ip link delete {}", app.interface));
    app.plug(node);
    agent.start();
    let route = format!("ip route show {}", app.v4());
    wait_for("the route", || !host.run(&route).is_empty());
    host.await_ping(&app.v4());
    wait_for("another pod's reply", || kept.delivers(2));
    assert!(!ended.delivers(2));
}

/// The server's packets keep the ended flow's entry alive, while no policy denies them.
#[test]
fn a_new_pod_is_not_the_client_of_an_ended_flow() {
    let cluster = Topology::nat_with(&AgentSetup {
        more: &format!("{SERVICES}policies = true\n"),
        ..AgentSetup::default()
    });
    let ([app, _, far], node) = (&cluster.pods, &cluster.nodes[0]);
    let server = socket(&far.namespace, 8080);
    let flow = Subscription::open(&app.namespace, (&far.v4(), 8080), &server);
    // A sweep would remove the entry within seconds.
    let _sweeper = cluster.agents[0].stall_thread("flows");
    (node.namespace).run(&format!("ip link delete {}", app.interface));
    app.plug(node);
    let route = format!("ip route show {}", app.v4());
    wait_for("the new pod", || {
        flow.delivers(1) && !node.namespace.run(&route).is_empty()
    });
    wait_for("a datagram", || flow.delivers(2));
    cluster.allow_only_port(8080);
    wait_for("the denial", || (3..9).all(|tag| !flow.delivers(tag)));
}
