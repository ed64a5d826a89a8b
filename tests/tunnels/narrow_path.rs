//! Tests the kernel's traffic on a path between nodes that is narrower than their NICs, and that
//! drops fragments.

use std::time::Duration;

use crate::common::{AgentSetup, Namespace, SMALL, TopologyBuilder, Transport, wait_for};

/// Uploads through a NodePort before any pod has sent a large packet. `keys` are lines for
/// `[kubernetes]`.
fn check_uploads(keys: &str, encrypted: bool) {
    let mut hosts = TopologyBuilder::<2>::new();
    hosts.encrypted = encrypted;
    let client = hosts.bed.node(60, 1).namespace;
    let router = &hosts.outside;
    router.run("sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.send_redirects=0");
    router.run("sysctl -qw net.ipv4.conf.eth0.send_redirects=0");
    for node in &hosts.nodes {
        let (host, other) = (&node.namespace, 3 - node.n);
        router.run(&format!(
            "ip route add 192.0.2.{other} dev eth0 mtu lock 1440"
        ));
        host.run(&format!("ip route add 192.0.2.{other} via 192.0.2.50"));
        host.run("nft add table ip path");
        host.run("nft add chain ip path in { type filter hook prerouting priority -450 ; }");
        host.run("nft add rule ip path in iifname eth0 ip frag-off & 0x3fff != 0 drop");
    }
    let more = &format!("services = true\n{keys}");
    let mut cluster = hosts.start(
        [(2, "far")],
        &AgentSetup {
            more,
            ..AgentSetup::default()
        },
    );
    let ([far], bed) = (&cluster.pods, &cluster.bed);
    let service = "{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop}, spec: \
                   {clusterIPs: [10.96.0.10, 'fd00:96::10'], ports: [{port: 80, nodePort: 30080}]}}\n";
    let slices = bed.slices("web", "[{port: 8080}]", &[far.backend()]);
    bed.manifest("service.yaml", &(service.to_owned() + &slices));
    let _server = far.namespace.serve("far", &[8080]);
    let upload = |from: &Namespace, to: &str, length, seconds| {
        let mut flow = from.flow(Transport::Tcp, to.parse().expect("an address"), 0)?;
        flow.exchange([length, SMALL], Duration::from_secs(seconds))
    };
    let frontends = ["192.0.2.1:30080", "[fd00:99::1]:30080"];
    for to in frontends {
        wait_for("the Service", || {
            let source = upload(&client, to, SMALL, 1).map(|it| it.source.ip().to_string());
            source.is_ok_and(|it| it.ends_with("60") == keys.contains("dsr"))
        });
        upload(&client, to, 300_000, 30).expect(to);
        upload(&cluster.nodes[0].namespace, to, 300_000, 30).expect("from the node");
    }
    if !encrypted {
        cluster.agents[0].kill();
        let newcomer = cluster.bed.node(61, 1).namespace;
        for to in frontends {
            upload(&newcomer, to, 300_000, 30).expect("without the agent");
        }
    }
}

#[test]
fn node_port_uploads_pass_with_snat() {
    check_uploads("socket_lb = false", false);
}

#[test]
fn node_port_uploads_pass_with_direct_server_return() {
    check_uploads("forwarding = 'dsr'", false);
}

#[test]
fn node_port_uploads_pass_with_encryption() {
    check_uploads("", true);
}
