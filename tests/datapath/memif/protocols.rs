//! Tests of the protocols and granted prefixes that an annotation can name.

use std::io::Read;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use viaduct_router::memif::ClientOptions;

use super::rig::{PORT, Rig, addresses, exchange, open};
use crate::common::{Namespace, Pod, SMALL, TestAttachMode, Transport, socket_address, wait_for};

const GRE: u8 = 47;
const ESP: u8 = 50;
const L2TP: u8 = 115;
const SCTP: u8 = 132;
const SCTP_PORT: u16 = 38412;
const GRANTED: [&str; 2] = ["10.8.0.2", "fd08::2"];
/// Addresses that are routed to `app` without a grant.
const ROUTED: [&str; 2] = ["10.8.1.2", "fd08:1::2"];

/// A network stack, and its address of each family.
type End<'a> = (&'a Namespace, [String; 2]);

fn own(pod: &Pod) -> End<'_> {
    (&pod.namespace, addresses(pod))
}

fn add_addresses<'a>(stack: &'a Namespace, [v4, v6]: [&str; 2]) -> End<'a> {
    stack.ip(&[
        &format!("address add {v4} dev lo"),
        &format!("address add {v6} dev lo nodad"),
    ]);
    (stack, [v4, v6].map(Into::into))
}

#[test]
fn they_reach_the_client_under_its_policies_on_a_default_node() {
    check(TestAttachMode::FastPath);
}

#[test]
fn they_reach_the_client_under_its_policies_in_af_xdp_mode() {
    check(TestAttachMode::AfXdp);
}

fn check(mode: TestAttachMode) {
    let mut rig: Rig = Rig::new(mode, 1);
    let grant = "[[source_grants]]\npods = ['shop/veth-app']\n\
                 prefixes = ['10.8.0.0/24', 'fd08::/64']\n";
    rig.agent().reload(|it| it + "\n" + grant);
    rig.isolate_app();
    rig.annotate_app(&format!(
        "udp:4000-4999,sctp:{SCTP_PORT},icmp,esp,proto:{L2TP},granted"
    ));
    rig.apps[0].connect(&ClientOptions::default());
    let ([app, twin, near, far], stack) = (&rig.cluster.pods, &rig.apps[0].namespace);
    rig.agent().namespace.ip(&[
        &format!("route add 10.8.0.0/16 via {}", app.v4()),
        &format!("route add fd08::/16 via {}", app.v6()),
    ]);
    let (client, granted) = ((stack, addresses(app)), add_addresses(stack, GRANTED));
    let listed = [
        (&client, own(far), SCTP),
        (&client, own(far), ESP),
        (&client, own(near), L2TP),
        (&granted, own(near), GRE),
    ];

    for to in addresses(far) {
        exchange(&mut open(stack, Transport::Udp, &to, PORT), SMALL);
    }
    for (end, peer, protocol) in &listed {
        assert_eq!(
            arrivals(peer, end, *protocol, SCTP_PORT, SMALL),
            0,
            "{protocol}"
        );
        assert_eq!(
            arrivals(end, peer, *protocol, SCTP_PORT, SMALL),
            0,
            "{protocol}"
        );
    }
    rig.cluster.bed.remove_manifest("policy.yaml");
    for (end, peer, protocol) in &listed {
        await_arrivals(peer, end, *protocol, SCTP_PORT);
        await_arrivals(end, peer, *protocol, SCTP_PORT);
    }
    for to in addresses(far) {
        stack.await_ping(&to);
    }

    // The pod's kernel keeps everything else.
    await_arrivals(&own(far), &own(app), SCTP, SCTP_PORT + 1);
    await_arrivals(&own(far), &own(app), GRE, 0);
    await_arrivals(&own(near), &add_addresses(&app.namespace, ROUTED), GRE, 0);

    for source in [ROUTED, addresses(twin).each_ref().map(String::as_str)] {
        let spoofer = add_addresses(stack, source);
        assert_eq!(arrivals(&spoofer, &own(near), ESP, 0, SMALL), 0);
    }
    let (_, text) = (rig.agent()).command(&format!(
        "explain --from shop/veth-near --to shop/veth-app --proto sctp --dport {SCTP_PORT}"
    ));
    assert!(text.contains("memif client receives it"), "{text}");
}

/// Waits until whole packets arrive, and then fragmented ones.
#[track_caller]
fn await_arrivals(from: &End<'_>, to: &End<'_>, protocol: u8, port: u16) {
    for length in [SMALL, 3000] {
        let what = format!(
            "{length} bytes of {protocol} from {:?} to {:?}",
            from.1, to.1
        );
        wait_for(&what, || arrivals(from, to, protocol, port, length) == 2);
    }
}

/// Sends a packet of each family, with `port` at both ends. Returns the number that arrive.
fn arrivals(from: &End<'_>, to: &End<'_>, protocol: u8, port: u16, length: usize) -> usize {
    let mut payload = [port.to_be_bytes(); 2].concat();
    payload.resize(length, b'x');
    let arrives = |family: &usize| {
        let [sender, receiver] = [from, to].map(|(stack, addresses)| {
            raw_socket(stack, socket_address(&addresses[*family], 0), protocol)
        });
        let destination = socket_address(&to.1[*family], 0);
        sender.send_to(&payload, &destination.into()).unwrap();
        let mut buffer = [0; 4000];
        let length = (&receiver).read(&mut buffer);
        length.is_ok_and(|it| buffer[..it].ends_with(&payload))
    };
    (0..2).filter(arrives).count()
}

fn raw_socket(stack: &Namespace, address: SocketAddr, protocol: u8) -> Socket {
    let protocol = Protocol::from(i32::from(protocol));
    let socket =
        stack.enter(|| Socket::new(Domain::for_address(address), Type::RAW, Some(protocol)));
    let socket = socket.unwrap();
    socket.bind(&address.into()).unwrap();
    (socket.set_read_timeout(Some(Duration::from_millis(150)))).unwrap();
    socket
}
