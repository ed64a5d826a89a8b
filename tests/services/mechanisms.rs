//! Checks the mechanism that `viaduct explain` names against packet counters along the path.

use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use viaduct_api::explain::ExplainedDatapath;

use crate::common::nat_cluster::{NODE, SERVICE};
use crate::common::{Container, Namespace, Runtime, TestAttachMode, Topology, addresses, wait_for};
use crate::diagnostics::explain::explain;

const EXTERNAL: &str = "192.0.2.50";
const CLUSTER_TCP: Frontend = (SERVICE[0], "tcp", 80);
const CLUSTER_UDP: Frontend = (SERVICE[0], "udp", 80);
const NODE_TCP: Frontend = (NODE[0], "tcp", 30080);
const NODE_UDP: Frontend = (NODE[0], "udp", 30081);

type Frontend = (&'static str, &'static str, u16);

/// Starts a cluster whose backend is on the second node.
fn cluster(keys: &str) -> Topology<3> {
    TestAttachMode::need_default();
    let cluster = Topology::nat(&format!("services = true\n{keys}\n"));
    cluster.use_backends(&[&cluster.pods[2]]);
    cluster
}

/// Sends the first packet of a connection, and infers the mechanism from the counters that see it.
fn observe(cluster: &Topology<3>, client: &Namespace, to: Frontend) -> &'static str {
    let (address, protocol, port) = to;
    let to_frontend = format!("ip daddr {address} {protocol} dport {port}");
    let (node, backend) = (&cluster.nodes[0].namespace, &cluster.pods[2].namespace);
    let counters = [
        (backend, "input", format!("{protocol} dport 8080")),
        (client, "output", to_frontend.clone()),
        (node, "prerouting", to_frontend),
        (backend, "prerouting", format!("ip saddr {EXTERNAL}")),
    ];
    for (at, hook, matches) in &counters {
        at.run(&format!(
            "nft add table ip test ; \
             add chain ip test at_{hook} {{ type filter hook {hook} priority raw ; }} ; \
             flush chain ip test at_{hook} ; add rule ip test at_{hook} {matches} counter"
        ));
    }
    let to = SocketAddr::new(address.parse().expect("an address"), port);
    client.enter(|| match protocol {
        "tcp" => drop(TcpStream::connect_timeout(&to, Duration::from_secs(1))),
        _ => drop(UdpSocket::bind("0.0.0.0:0").and_then(|it| it.send_to(&[0], to))),
    });
    let counted = counters.map(|(at, hook, _)| {
        !(at.run(&format!("nft list chain ip test at_{hook}"))).contains("packets 0 ")
    });
    match counted {
        [false, ..] => "lost",
        [_, false, ..] => "socket-lb",
        [_, _, true, _] => "nftables",
        [.., true] => "dsr",
        _ if protocol == "udp" => "udp-flows",
        _ => "fast-node-ports",
    }
}

/// Waits until both `explain` and the counters show the mechanism `by`.
fn expect(cluster: &Topology<3>, (client, from): (&Namespace, &str), to: Frontend, by: &str) {
    let request = format!(
        "--from {from} --to {} --proto {} --dport {}",
        to.0, to.1, to.2
    );
    wait_for(&format!("{by} for {request}"), || {
        let reply = explain(&cluster.agents[0], &request);
        let (explained, observed) = (
            reply.service.expect("a Service"),
            observe(cluster, client, to),
        );
        println!(
            "observed {observed}; explained {:?}, {explained:?}",
            reply.datapath
        );
        (explained.served_by.as_str(), observed) == (by, by)
            && (reply.datapath == ExplainedDatapath::Kernel) == (by == "nftables")
    });
}

#[test]
fn explain_names_the_mechanism_that_serves_a_pod() {
    let mut cluster = cluster("");
    let namespace = cluster.bed.namespace("box");
    let added = Runtime::new(&cluster.agents[0]).add(&Container::new(&namespace));
    let ips = [addresses(&added).remove(0), cluster.pods[0].v4()];
    let (container, manual) = (
        (&namespace, &*ips[0]),
        (&cluster.pods[0].namespace, &*ips[1]),
    );
    expect(&cluster, container, CLUSTER_TCP, "socket-lb");
    expect(&cluster, container, CLUSTER_UDP, "udp-flows");
    expect(&cluster, container, NODE_UDP, "nftables");
    expect(&cluster, manual, CLUSTER_TCP, "nftables");
    (cluster.nodes[0].namespace).run(&format!("ip address add {}/32 dev lo", SERVICE[0]));
    expect(&cluster, container, CLUSTER_UDP, "nftables");
}

#[test]
fn explain_names_the_mechanism_that_serves_an_external_client() {
    for (keys, tcp, udp) in [
        ("", "nftables", "nftables"),
        ("fast_node_ports = true", "fast-node-ports", "nftables"),
        ("forwarding = 'dsr'", "dsr", "dsr"),
    ] {
        let cluster = cluster(keys);
        expect(&cluster, (&cluster.outside, EXTERNAL), NODE_TCP, tcp);
        expect(&cluster, (&cluster.outside, EXTERNAL), NODE_UDP, udp);
    }
}
