//! Packets that a router sends to a node which has no connection for them.

use std::net::UdpSocket;
use std::time::Duration;

use super::rig::{POOL, service};
use crate::common::{TopologyBuilder, Transport, socket_address, wait_for};

const IPS: [&str; 2] = ["203.0.113.7", "2001:db8:7::7"];

#[test]
fn unused_ports_do_not_loop_and_mtu_errors_reach_the_connection() {
    let mut hosts = TopologyBuilder::<2>::new();
    let client = hosts.bed.client_behind_small_mtu(&hosts.outside);
    // Connections enter at node 2, and ICMP at node 1.
    for command in [
        "sysctl -qw net.ipv6.conf.all.forwarding=1",
        "ip address add 2001:db8:1::1/64 dev home nodad",
        "ip route add 2001:db8:1::2 dev home mtu lock 1300",
        "ip route add 203.0.113.7 via 192.0.2.2",
        "ip route add 2001:db8:7::7 via fd00:99::2",
        "ip route add 203.0.113.7 via 192.0.2.1 table 9",
        "ip route add 2001:db8:7::7 via fd00:99::1 table 9",
        "ip -4 rule add ipproto 1 table 9",
        "ip -6 rule add ipproto 58 table 9",
    ] {
        hosts.outside.run(command);
    }
    client.run("ip address add 2001:db8:1::2/64 dev eth0 nodad");
    client.run("ip route add default via 2001:db8:1::1");
    service(&hosts.bed, "web", 7, "Local");
    let keys = POOL.replace("layer2", "route_table = 118\nlayer2");
    let cluster = hosts.start_with_keys([(2, "two")], &keys);
    let ([pod], bed) = (&cluster.pods, &cluster.bed);
    let _server = pod.namespace.serve("two", &[8080]);
    bed.manifest(
        "slices.yaml",
        &bed.slices("web", "[{port: 8080}]", &[pod.backend()]),
    );
    for ip in IPS {
        wait_for("the backend", || client.gets_reply(Transport::Tcp, ip, 80));
    }
    let dropped = || {
        let rows = cluster.agents[1].drops().drops.into_iter();
        rows.filter(|it| it.reason == "unused-port")
            .map(|it| it.packets)
            .sum::<u64>()
    };
    for ip in IPS {
        let flow = client.flow(Transport::Tcp, socket_address(ip, 80), 0);
        let reply = flow.and_then(|mut it| it.exchange([100, 8000], Duration::from_secs(20)));
        assert_eq!(reply.expect("a download").server, "two");

        let before = dropped();
        let send = || UdpSocket::bind("[::]:0")?.send_to(b"?", socket_address(ip, 81));
        client.enter(send).expect("sent");
        wait_for("the drop", || dropped() > before);
    }
}
