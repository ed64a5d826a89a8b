//! Tests of tunnels that pods run themselves. The pod's kernel relies on checksum offload for the
//! inner packets, but there is no hardware to complete those checksums.

use std::net::UdpSocket;
use std::time::Duration;

use crate::common::nat_cluster::{SERVICE, SERVICES};
use crate::common::{
    AgentSetup, LONG_HEARTBEAT, Namespace, NodePair, Pod, TestAttachMode, Topology,
};

/// Creates a device in a pod with the `ip link add` arguments `args`. The device gets the addresses
/// `172.30.SUBNET.N` and `fd00:30:SUBNET::N`.
fn add_device(pod: &Pod, name: &str, args: &str, subnet: u8, n: u8) {
    let inside = &pod.namespace;
    inside.run(&format!("ip link add {name} mtu 1380 {args}"));
    inside.run(&format!("ip address add 172.30.{subnet}.{n}/24 dev {name}"));
    inside.run(&format!(
        "ip address add fd00:30:{subnet}::{n}/64 dev {name} nodad"
    ));
    inside.run(&format!("ip link set {name} up"));
}

/// Returns whether the kernel can create a device with these `ip link add` arguments.
fn supports_device(namespace: &Namespace, args: &str) -> bool {
    let mut ip = namespace.command("ip");
    let args = format!("link add probe0 {args}");
    let made = ip.args(args.split_whitespace()).output();
    let made = made.expect("ip runs").status.success();
    if made {
        namespace.run("ip link delete probe0");
    }
    made
}

/// Creates both ends of a tunnel between two pods. Returns `false` if the kernel lacks the device
/// type.
///
/// `link_args` builds the `ip link add` arguments from the local and the remote address.
fn create_tunnel(
    pods: &[Pod; 2],
    name: &str,
    subnet: u8,
    link_args: impl Fn(&str, &str) -> String,
) -> bool {
    let [web, far] = pods;
    let six = link_args("", "").contains("v6") || name.ends_with('6');
    let address = |pod: &Pod| if six { pod.v6() } else { pod.v4() };
    if !supports_device(&web.namespace, &link_args(&address(web), &address(far))) {
        return false;
    }
    add_device(
        web,
        name,
        &link_args(&address(web), &address(far)),
        subnet,
        1,
    );
    add_device(
        far,
        name,
        &link_args(&address(far), &address(web)),
        subnet,
        2,
    );
    true
}

/// Sends TCP through a tunnel over IPv4 and IPv6, and asserts that the workers completed checksums.
fn assert_tunnel_works(pair: &NodePair, subnet: u8) {
    let [web, far] = &pair.pods;
    let before = checksums_finished(pair);
    web.tcp(far, &format!("172.30.{subnet}.2"), 100_000);
    web.tcp(far, &format!("fd00:30:{subnet}::2"), 100_000);
    assert!(checksums_finished(pair) > before, "by workers");
}

fn checksums_finished(pair: &NodePair) -> u64 {
    let workers = pair.agents[0].status().workers;
    workers.iter().map(|it| it.checksums_finished).sum()
}

/// Builds a tunnel device's `ip link add` arguments from its local and remote address.
type TunnelArgs = fn(&str, &str) -> String;

#[test]
fn tcp_passes_inside_pods_own_tunnels() {
    let pair = NodePair::new(&AgentSetup {
        workers: LONG_HEARTBEAT,
        ..AgentSetup::default()
    });
    let pods = &pair.pods;
    let tunnels: [(&str, TunnelArgs); 8] = [
        ("vx4", |a, b| {
            format!("type vxlan id 42 local {a} remote {b} dstport 4789 dev eth0")
        }),
        ("vx6", |a, b| {
            format!("type vxlan id 43 local {a} remote {b} dstport 14789 dev eth0 udp6zerocsumrx")
        }),
        ("vu4", |a, b| {
            format!("type vxlan id 44 local {a} remote {b} dstport 4790 dev eth0 noudpcsum")
        }),
        ("gn4", |_, b| format!("type geneve id 45 remote {b}")),
        ("gt4", |a, b| {
            format!("type gretap local {a} remote {b} key 7")
        }),
        ("gr4", |a, b| format!("type gre local {a} remote {b}")),
        ("ip4", |a, b| {
            format!("type ipip local {a} remote {b} mode any")
        }),
        ("gt6", |a, b| format!("type ip6gretap local {a} remote {b}")),
    ];
    let mut tested = Vec::new();
    for (subnet, (name, link_args)) in (1u8..).zip(tunnels) {
        if create_tunnel(pods, name, subnet, link_args) {
            assert_tunnel_works(&pair, subnet);
            tested.push(name);
        } else {
            println!("this kernel has no such device: {name}");
        }
    }
    assert!(tested.len() >= 3, "{tested:?}");

    // Nest one tunnel in another: the first device is the underlay of the second.
    let [web, far] = pods;
    for (pod, own, other, n) in [
        (web, "172.30.1.1", "172.30.1.2", 1),
        (far, "172.30.1.2", "172.30.1.1", 2),
    ] {
        let words = format!("type vxlan id 50 local {own} remote {other} dstport 8473 dev vx4");
        pod.namespace
            .run(&format!("ip link add vx9 mtu 1300 {words}"));
        pod.namespace
            .run(&format!("ip address add 172.30.9.{n}/24 dev vx9"));
        pod.namespace
            .run(&format!("ip address add fd00:30:9::{n}/64 dev vx9 nodad"));
        pod.namespace.run("ip link set vx9 up");
    }
    assert_tunnel_works(&pair, 9);
}

/// A ping has no offloaded checksum, so the tunnel leaves its own partial. With a fixed source port,
/// the next packets belong to the same flow.
#[test]
fn pings_do_not_hide_a_tunnel_from_the_workers() {
    let pair = NodePair::new(&AgentSetup {
        workers: LONG_HEARTBEAT,
        attach_mode: Some(TestAttachMode::AfXdp),
        ..AgentSetup::default()
    });
    let [web, far] = &pair.pods;
    for (subnet, name) in [(1, "vx4"), (2, "vx6")] {
        assert!(create_tunnel(&pair.pods, name, subnet, |a, b| {
            let ports = format!("dstport 478{subnet} srcport 40000 40001");
            format!("type vxlan id {subnet} local {a} remote {b} {ports} udpcsum")
        }));
        let address = format!("172.30.{subnet}.2");
        web.namespace.await_ping(&address);
        assert_eq!(web.namespace.ping(&address, 16, 56), 16);
        let before = checksums_finished(&pair);
        let echo = web.udp(far, &address, &[20; 50]);
        assert_eq!((echo.answered, echo.lost), (50, 0));
        assert!(checksums_finished(&pair) >= before + 49, "by workers");
    }
}

/// Linux's NAT corrupts a tunnel's own UDP checksum if an inner one is offloaded, so there is none.
#[test]
fn a_tunnel_reaches_a_service() {
    for mode in [TestAttachMode::FastPath, TestAttachMode::AfXdp] {
        let cluster = Topology::nat_with(&AgentSetup {
            workers: LONG_HEARTBEAT,
            attach_mode: Some(mode),
            more: SERVICES,
            ..AgentSetup::default()
        });
        let [client, _, server] = &cluster.pods;
        cluster.use_backends(&[server]);
        let vxlan = "address 02:00:00:00:00:42 type vxlan id 1 srcport 40000 40001 noudpcsum";
        let to_service = format!("{vxlan} remote {} dstport 80", SERVICE[0]);
        add_device(client, "vx", &to_service, 1, 1);
        add_device(server, "vx", &format!("{vxlan} dstport 8080"), 1, 2);
        (server.namespace).run("ip link set vx address 02:00:00:00:00:43");
        (client.namespace).run("ip neigh add 172.30.1.2 lladdr 02:00:00:00:00:43 dev vx");
        let bind = |pod: &Pod| {
            pod.namespace
                .enter(|| UdpSocket::bind("0.0.0.0:5000"))
                .unwrap()
        };
        let (from, to) = (bind(client), bind(server));
        to.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        for number in 0..200 {
            from.send_to(&[number; 100], "172.30.1.2:5000").unwrap();
            let mut received = [0; 100];
            assert!(
                to.recv(&mut received).is_ok(),
                "{mode:?} has lost datagram {number}"
            );
            assert_eq!(received, [number; 100]);
        }
    }
}
