//! Tests that a lease bypasses no protection.

use std::io::Read;
use std::thread::sleep;
use std::time::{Duration, Instant};

use etherparse::TcpHeader;
use serde_json::json;
use socket2::{Domain, Protocol, Socket, Type};
use viaduct_encap::checksum::{fold, pseudo_header, sum};

use super::rig::Path::{Leased, Ordinary};
use super::rig::{
    PORT, Rig, TIMEOUT, addresses, bind, deliver, exchange, open, open_all, unused_port,
};
use crate::common::{Namespace, Pod, SMALL, TestAttachMode, TopologyBuilder, Transport, wait_for};

#[test]
fn spoofed_and_denied_packets_are_dropped() {
    let rig = Rig::new(TestAttachMode::FastPath, 1);
    let [_, twin, _, far] = &rig.cluster.pods;
    check_spoofing(&rig);
    check_stray_reset(&rig);
    check_revocation(&rig, ("twin", "Ingress"), twin, &rig.apps[1].namespace);
    check_revocation(&rig, ("app", "Egress"), far, &far.namespace);
}

/// `app` sends with the tuple of a flow for which the same worker holds `twin`'s lease.
fn check_spoofing(rig: &Rig) {
    let ([_, twin, _, far], own) = (&rig.cluster.pods, &rig.apps[0].namespace);
    let dropped = || -> u64 {
        let rows = rig.agent().drops().drops.into_iter();
        rows.filter(|it| it.reason.starts_with("spoofed"))
            .map(|it| it.packets)
            .sum()
    };
    for (source, to) in addresses(twin).iter().zip(addresses(far)) {
        // This resolves the gateway.
        exchange(&mut open(own, Transport::Udp, &to, PORT), SMALL);
        own.run(&format!("ip address add {source} dev lo nodad"));
        let port = unused_port();
        let [spoofer, owner] = rig
            .apps
            .each_ref()
            .map(|it| bind(&it.namespace, source, port));
        let receiver = bind(&far.namespace, &to, port);
        let send = || deliver(&owner, &receiver, b"genuine");
        wait_for("a lease", || rig.agent().count_memif(twin, send)[0][0] > 0);
        let before = dropped();
        for _ in 0..10 {
            spoofer.send_to(b"spoofed", (&*to, port)).unwrap();
            send();
        }
        wait_for("the drops", || dropped() == before + 10);
        send();
        own.run("ip address flush dev lo scope global");
    }
}

/// An RST outside the window leaves a leased connection open in the flow table. A longer message
/// shows that, because it needs a new lease, which a closed connection does not get.
fn check_stray_reset(rig: &Rig) {
    let [app, _, _, far] = &rig.cluster.pods;
    let mut flow = open(&rig.apps[0].namespace, Transport::Tcp, &far.v4(), PORT);
    rig.await_paths(app, &mut flow, [Leased; 2]);
    let ends = [flow.socket.peer_addr(), flow.socket.local_addr()];
    let [from, to] = ends.map(|it| it.unwrap().as_socket().unwrap());
    let mut reset = TcpHeader::new(from.port(), to.port(), 91, 0);
    reset.rst = true;
    let pseudo = pseudo_header(from.ip(), to.ip(), 6, TcpHeader::MIN_LEN);
    reset.checksum = !fold(pseudo + sum(&reset.to_bytes()));
    let raw = far
        .namespace
        .enter(|| Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::TCP)));
    let raw = raw.unwrap();
    // The client's own neighbour discovery can take the ordinary path meanwhile.
    let keeps_lease = (1..8).any(|round| {
        let [_, [ordinary, _]] = rig.agent().count_memif(app, || {
            raw.send_to(&reset.to_bytes(), &to.into()).unwrap();
            exchange(&mut flow, SMALL + 100 * round);
        });
        rig.await_paths(app, &mut flow, [Leased; 2]);
        ordinary == 0
    });
    assert!(keeps_lease, "the RST has ended the lease");
}

/// A new policy allows only [`PORT`]. A leased flow to another port must end when new flows do,
/// and not when its lease expires.
fn check_revocation(rig: &Rig, (selected, direction): (&str, &str), peer: &Pod, stack: &Namespace) {
    let (app, own) = (&rig.cluster.pods[0], &rig.apps[0].namespace);
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": { "name": selected, "namespace": "shop" },
        "spec": {
            "podSelector": { "matchLabels": { "app": selected } }, "policyTypes": [direction],
            direction.to_lowercase(): [{ "ports": [{ "port": PORT }, { "protocol": "UDP", "port": PORT }] }],
        },
    });
    let mut allowed = open_all(own, &addresses(peer), PORT);
    let receivers = [peer.v4(), peer.v4(), peer.v6()].map(|it| bind(stack, &it, unused_port()));
    let leased = addresses(app).map(|it| bind(own, &it, unused_port()));
    for (sender, receiver) in leased.iter().zip(&receivers[1..]) {
        let send = || deliver(sender, receiver, b"x");
        wait_for("a lease", || rig.agent().count_memif(app, send)[0][0] > 0);
    }
    rig.cluster
        .bed
        .manifest(&format!("{selected}.yaml"), &policy.to_string());
    let mut arrived = [0; 3];
    let is_enforced = (10_000..13_000).enumerate().any(|(round, port)| {
        let senders = [&bind(own, &app.v4(), port), &leased[0], &leased[1]];
        for ((sender, receiver), count) in senders.iter().zip(&receivers).zip(&mut arrived) {
            sender
                .send_to(b"x", receiver.local_addr().unwrap())
                .unwrap();
            receiver.set_nonblocking(true).unwrap();
            *count += std::iter::from_fn(|| receiver.recv(&mut [0]).ok()).count();
        }
        exchange(&mut allowed[round % 4], SMALL);
        sleep(Duration::from_millis(10));
        round > arrived[0] + 50
    });
    let [new, v4, v6] = arrived;
    assert!(
        is_enforced && v4.max(v6) < new + 10,
        "{direction}: {arrived:?}"
    );
    for flow in &mut allowed {
        rig.await_paths(app, flow, [Leased; 2]);
    }
}

#[test]
fn encryption_and_bandwidth_limits_hold() {
    let mut hosts = TopologyBuilder::new();
    hosts.encrypted = true;
    let rig = Rig::start(hosts, TestAttachMode::FastPath, 1, |name| match name {
        "twin" => json!({ "bandwidth": { "ingressRate": 2_000_000, "egressRate": 2_000_000 } }),
        _ => json!({}),
    });
    check_encryption(&rig);
    let twin = &rig.cluster.pods[1];
    let mut flow = open(&rig.apps[0].namespace, Transport::Tcp, &twin.v4(), PORT);
    // These bytes take a second, less the first burst.
    for lengths in [[250_000, SMALL], [SMALL, 250_000]] {
        let began = Instant::now();
        assert_eq!(flow.exchange(lengths, TIMEOUT).unwrap().server, "twin");
        assert!(began.elapsed() > Duration::from_millis(600), "{lengths:?}");
    }
    rig.await_paths(twin, &mut flow, [Ordinary; 2]);
}

fn check_encryption(rig: &Rig) {
    const ETH_P_ALL: u16 = 3;
    let ([app, _, _, far], own) = (&rig.cluster.pods, &rig.apps[0].namespace);
    let protocol = Protocol::from(i32::from(ETH_P_ALL.to_be()));
    let capture = || Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol));
    let mut wire = rig.cluster.nodes[0].switch.enter(capture).unwrap();
    rustix::net::sockopt::set_socket_recv_buffer_size_force(&wire, 64 << 20).unwrap();
    for mut flow in open_all(own, &addresses(far), PORT) {
        flow.tag = "private".into();
        rig.await_paths(app, &mut flow, [Leased, Ordinary]);
        exchange(&mut flow, 3000);
    }
    let mut public = open(own, Transport::Udp, "192.0.2.50", PORT);
    public.tag = "public".into();
    exchange(&mut public, SMALL);
    let (mut text, mut frame) = (String::new(), [0; 512]);
    while let Ok(length) = wire.read(&mut frame) {
        text += &String::from_utf8_lossy(&frame[..length]);
    }
    assert!(text.contains("public") && !text.contains("private"));
}
