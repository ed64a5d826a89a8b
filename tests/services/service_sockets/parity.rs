//! Compares what each kind of socket observes with socket load balancing and with DNAT.

use std::io::{self, Read};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::time::Duration;

use nix::libc::{
    IPPROTO_ICMP, IPPROTO_ICMPV6, IPPROTO_MPTCP, IPPROTO_TCP, IPPROTO_UDP, IPPROTO_UDPLITE,
    MSG_FASTOPEN,
};
use nix::sys::socket::{setsockopt, sockopt::TcpFastOpenConnect};
use rustix::net::connect_unspec;
use socket2::{Domain, Socket, Type};

use super::rig::{MAPPED, SERVICE, backend, node, pod, services};
use crate::common::{Namespace, Testbed, run_ok};

/// The Service, and the backend that it maps to.
const TARGETS: [[&str; 2]; 3] = [
    [SERVICE[0], "10.1.0.2:8080"],
    [SERVICE[1], "[fd00:1::2]:8080"],
    [MAPPED, "[::ffff:10.1.0.2]:8080"],
];

/// The system calls with which a socket sends its first byte.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Opening {
    Connect,
    SendTo,
    FastOpen,
    FastOpenConnect,
    /// Only `connect`, for a protocol that has no server.
    Silent,
}

fn pod_with_dnat(bed: &mut Testbed, name: &str) -> Namespace {
    let pod = pod(bed, name);
    pod.ip(&[
        "route add 10.96.0.1 dev lo src 10.1.0.1",
        "route add fd00:96::1 dev lo src fd00:1::1",
    ]);
    let [v4, v6] = [false, true].map(|it| backend(2, it));
    run_ok(pod.command("nft").arg(format!(
        "table inet test {{ chain output {{ type nat hook output priority -100
             tcp dport 80 counter
             meta l4proto {{ tcp, udp }} ip daddr 10.96.0.1 dnat ip to {v4}
             meta l4proto {{ tcp, udp }} ip6 daddr fd00:96::1 dnat ip6 to {v6}
         }}; }}"
    )));
    // Fast Open needs no cookie, and root may open ping sockets.
    let sysctls = ["net.ipv4.tcp_fastopen=5", "net.ipv4.ping_group_range=0 0"];
    run_ok(pod.command("sysctl").args(sysctls));
    pod
}

/// Exchanges a byte, and disconnects. Returns the reply, its source and the socket's peer.
fn observe(mut socket: &Socket, opening: Opening, to: SocketAddr) -> io::Result<String> {
    let to = to.into();
    socket.set_read_timeout(Some(Duration::from_secs(30)))?;
    if opening == Opening::FastOpenConnect {
        setsockopt(socket, TcpFastOpenConnect, &true)?;
    }
    let sent = match opening {
        Opening::SendTo => socket.send_to(&[0], &to),
        Opening::FastOpen => socket.send_to_with_flags(&[0], &to, MSG_FASTOPEN),
        Opening::Silent => socket.connect(&to).map(|()| 0),
        _ => socket.connect(&to).and_then(|()| socket.send(&[0])),
    };
    let (mut reply, mut source) = ([0], None);
    if sent? > 0 {
        source = socket.peek_from(&mut [MaybeUninit::new(0)])?.1.as_socket();
        socket.read_exact(&mut reply)?;
    }
    let peer = socket.peer_addr().map(|it| it.as_socket());
    connect_unspec(socket)?;
    socket.take_error()?;
    Ok(format!("{reply:?} from {source:?}, peer {peer:?}"))
}

/// Connects one socket of each kind to the Service, to its backend, and to the Service again.
fn observe_all() -> Vec<String> {
    use Opening::{Connect, FastOpen, FastOpenConnect, SendTo, Silent};
    let mut observations = Vec::new();
    for target in TARGETS {
        let [service, direct] = target.map(|it| it.parse::<SocketAddr>().expect("an address"));
        let icmp = [IPPROTO_ICMP, IPPROTO_ICMPV6][usize::from(service.is_ipv6())];
        let streams = &[Connect, FastOpen, FastOpenConnect][..];
        for (kind, protocol, openings) in [
            (Type::STREAM, IPPROTO_TCP, streams),
            (Type::STREAM, IPPROTO_MPTCP, streams),
            (Type::DGRAM, IPPROTO_UDP, &[Connect, SendTo][..]),
            (Type::DGRAM, IPPROTO_UDPLITE, &[Silent][..]),
            (Type::DGRAM, icmp, &[Silent][..]),
            (Type::RAW, IPPROTO_TCP, &[Silent][..]),
            (Type::RAW, IPPROTO_UDP, &[Silent][..]),
        ] {
            for opening in openings {
                let socket = Socket::new(Domain::for_address(service), kind, Some(protocol.into()));
                // Recent kernels have no UDP-Lite.
                if socket.is_err() && protocol == IPPROTO_UDPLITE {
                    continue;
                }
                let socket = socket.expect("a socket");
                for to in [service, direct, service] {
                    let seen = observe(&socket, *opening, to);
                    let line = format!("{kind:?} {protocol}, {opening:?} to {to}: {seen:?}");
                    // Ping sockets refuse mapped addresses, and MPTCP's Fast Open needs Linux 6.2.
                    assert!(
                        seen.is_ok() || protocol == IPPROTO_MPTCP || *opening == Silent,
                        "{line}"
                    );
                    observations.push(line);
                }
            }
        }
    }
    observations
}

#[test]
fn no_kind_of_socket_can_tell_it_from_dnat() {
    let mut bed = Testbed::new();
    let pods = ["dnat", "balanced"].map(|name| pod_with_dnat(&mut bed, name));
    let _sockets = node(&bed, "a", &[&pods[1]], &services(&[2]));
    let [expected, actual] = pods.each_ref().map(|it| it.enter(observe_all));
    let differences: Vec<_> = expected
        .iter()
        .zip(&actual)
        .filter(|it| it.0 != it.1)
        .collect();
    assert!(differences.is_empty(), "{differences:#?}");
    let uses_dnat = pods.map(|it| !it.run("nft list ruleset").contains("packets 0 "));
    assert_eq!(uses_dnat, [true, false]);
}

#[test]
fn sockets_that_share_a_port_reach_one_backend() {
    let mut bed = Testbed::new();
    let pod = pod_with_dnat(&mut bed, "balanced");
    let _sockets = node(&bed, "a", &[&pod], &services(&[2]));
    let address = |text: &str| text.parse::<SocketAddr>().expect("an address").into();
    pod.enter(|| {
        for (source, shares_address) in [("0.0.0.0:7001", true), ("0.0.0.0:7002", false)] {
            let _connected = TARGETS[0].map(|target| {
                let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
                socket.set_reuse_address(shares_address).expect("an option");
                socket.set_reuse_port(!shares_address).expect("an option");
                socket.bind(&address(source)).expect("a shared port");
                socket.connect(&address(target)).expect(target);
                socket
            });
        }
    });
}
