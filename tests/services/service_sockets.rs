//! Tests socket load balancing: which backend a socket reaches, and which peer address it sees.

mod parity;
mod rig;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use socket2::{Domain, Socket, Type};
use viaduct_ir::NoBackendAction;
use viaduct_router::{SocketLb, SocketLbOptions, remove_attachments};

use self::rig::{
    MAPPED, SERVICE, await_detached, backend, backend_number, connect, connections, cookie,
    in_netns, is_load_balanced, node, node_with, options, pod, probe_tcp, services, services_with,
    start_prober, udp_socket_for,
};
use crate::common::{self, Testbed};

#[test]
fn processes_reach_a_backend_and_see_the_service() {
    let mut bed = Testbed::new();
    let pod = pod(&mut bed, "pod");
    let _sockets = node(&bed, "a", &[&pod], &services(&[2]));
    in_netns(&pod, || {
        for service in [SERVICE[0], SERVICE[1], MAPPED] {
            let at: SocketAddr = service.parse().expect("an address");
            let mut stream = connect(service).expect("a connection");
            assert_eq!(
                (backend_number(&mut stream), stream.peer_addr().ok()),
                (2, Some(at))
            );
            // UDP is left to NAT, and the pod has no route to the Service's address.
            let socket = udp_socket_for(service);
            assert!(socket.send_to(&[0], service).is_err() && socket.connect(service).is_err());
            // A socket that connects directly to a backend sees the backend's address.
            let direct = backend(1, at.is_ipv6() && service != MAPPED);
            let stream = TcpStream::connect(direct).expect("a direct connection");
            assert_eq!(stream.peer_addr().ok(), Some(direct));
        }
    });
}

#[test]
fn services_without_backends_are_left_to_nftables() {
    let mut bed = Testbed::new();
    let pod = pod(&mut bed, "pod");
    let mut sockets = node(&bed, "a", &[&pod], &services(&[]));
    assert!(!is_load_balanced(&pod));
    sockets.set(&services_with(&[], NoBackendAction::Dropped));
    assert!(!is_load_balanced(&pod));
    sockets.set(&services(&[1]));
    assert!(is_load_balanced(&pod));
}

#[test]
fn backend_changes_keep_connections_and_leave_no_gap() {
    let mut bed = Testbed::new();
    let pod = pod(&mut bed, "pod");
    let mut sockets = node(&bed, "a", &[&pod], &services(&[1]));
    let mut first = in_netns(&pod, || connect(SERVICE[0]).expect("a connection"));
    assert_eq!(backend_number(&mut first), 1);
    let changes = sockets.set(&services(&[2]));
    assert_eq!(changes.written, 4);
    assert_eq!(in_netns(&pod, || probe_tcp(SERVICE[0])), 2);
    assert_eq!(backend_number(&mut first), 1);
    assert_eq!(sockets.set(&services(&[2])).written, 0);

    let prober = start_prober(&pod);
    let start = Instant::now();
    for n in (1..=3).cycle() {
        sockets.set(&services(&[n, n % 3 + 1]));
        let seconds = start.elapsed().as_secs();
        if seconds >= 3 && prober.has_reached(101) {
            break;
        }
        assert!(seconds < 60, "timed out: 101 replies");
    }
    assert!(prober.finish() > 100);
    assert_eq!(sockets.problems(), Vec::<String>::new());
}

#[test]
fn connections_are_spread_over_all_backends() {
    let mut bed = Testbed::new();
    let pod = pod(&mut bed, "pod");
    let _sockets = node(&bed, "a", &[&pod], &services(&[1, 2, 3]));
    let mut counts = BTreeMap::new();
    in_netns(&pod, || {
        for _ in 0..600 {
            *counts.entry(probe_tcp(SERVICE[1])).or_insert(0) += 1;
        }
    });
    assert_eq!(counts.len(), 3);
    // The mean is 200, and the range is ten standard deviations.
    let even = counts.values().all(|count| (85..315).contains(count));
    assert!(even, "{counts:?}");
}

#[test]
fn least_connections_balances_and_counts_until_close() {
    let mut bed = Testbed::new();
    let pod = pod(&mut bed, "pod");
    let balanced = SocketLbOptions {
        least_connections: true,
        ..options(&bed, "a")
    };
    let mut sockets = node_with(&balanced, &[&pod], &services(&[1]));
    assert_eq!(sockets.problems(), Vec::<String>::new());
    let open = |count| -> Vec<TcpStream> {
        let connects = || (0..count).map(|_| connect(SERVICE[0]).expect("a connection"));
        in_netns(&pod, || connects().collect())
    };
    let busy = open(41);
    sockets.set(&services(&[1, 2, 3]));
    let others = open(40);
    let [one, two, three] = connections(&sockets);
    assert_eq!((one, two + three), (41, 40));
    assert!(two.abs_diff(three) < 30, "{two} and {three}");

    // The counts survive a reload of the programs. Loading without `least_connections` discards
    // them.
    let mut sockets = node_with(&balanced, &[&pod], &services(&[2]));
    drop(others);
    common::wait_for("the count of the others", || {
        connections(&sockets) == [41, 0, 0]
    });

    // The counts stay right for every kind of socket, however it is closed.
    let socket = |kind, protocol: i32| {
        let made = in_netns(&pod, || {
            Socket::new(Domain::IPV4, kind, Some(protocol.into()))
        });
        made.expect("a socket")
    };
    let service = SERVICE[0].parse::<SocketAddr>().expect("an address").into();
    let one = socket(Type::STREAM, nix::libc::IPPROTO_TCP);
    pod.run("ip address add 10.1.0.4/32 dev lo");
    sockets.set(&services(&[4]));
    one.connect(&service).expect_err("no listener");
    assert_eq!(sockets.connections().expect("the count").len(), 1);
    sockets.set(&services(&[3]));
    one.connect(&service).expect("it may try again");
    one.connect(&service).expect_err("it is connected");
    assert_eq!(connections(&sockets), [41, 0, 1]);
    let process = pod.spawn("socat -u TCP:10.96.0.1:80 STDOUT");
    let several = socket(Type::STREAM, nix::libc::IPPROTO_MPTCP);
    several.connect(&service).expect("a connection");
    common::wait_for("the process", || connections(&sockets) == [41, 0, 3]);
    drop((busy, one, process, several));
    common::wait_for("the end of all", || connections(&sockets) == [0; 3]);

    drop(node(&bed, "a", &[&pod], &services(&[1])));
    assert_eq!(remove_attachments(&balanced.pins).ok(), Some(4));
}

/// Imitates the pins of release 0.3.0's programs for UDP.
#[test]
fn a_previous_agents_unused_links_and_maps_are_removed() {
    let mut bed = Testbed::new();
    let pod = pod(&mut bed, "pod");
    drop(node(&bed, "a", &[&pod], &services(&[1])));
    let pin = |name: &str| options(&bed, "a").pins.join(format!("sockets-{name}"));
    let unused = [
        ("link-connect4", "link-sendmsg4"),
        ("map-peers-1", "map-answers-1"),
    ];
    for (used, unused) in unused {
        std::fs::hard_link(pin(used), pin(unused)).expect("a pin");
    }
    let _sockets = node(&bed, "a", &[&pod], &services(&[1]));
    for (used, unused) in unused {
        assert!(pin(used).exists() && !pin(unused).exists(), "{unused}");
    }
    assert!(is_load_balanced(&pod));
}

#[test]
fn each_node_load_balances_only_its_own_pods() {
    let mut bed = Testbed::new();
    let [one, two, other] = ["one", "two", "other"].map(|name| pod(&mut bed, name));
    let mut a = node(&bed, "a", &[&one], &services(&[1]));
    let _b = node(&bed, "b", &[&two], &services(&[2]));
    assert_eq!(in_netns(&one, || probe_tcp(SERVICE[0])), 1);
    assert_eq!(in_netns(&two, || probe_tcp(SERVICE[0])), 2);
    assert!(!is_load_balanced(&other));
    a.set_namespaces([cookie(&other)]).expect("there is room");
    assert!(is_load_balanced(&other) && !is_load_balanced(&one));
}

#[test]
fn load_balancing_outlives_its_loader_and_reloads_without_a_gap() {
    let mut bed = Testbed::new();
    let pod = pod(&mut bed, "pod");
    let at: SocketAddr = SERVICE[0].parse().expect("an address");
    drop(node(&bed, "a", &[&pod], &services(&[1])));
    let mut stream = in_netns(&pod, || connect(SERVICE[0]).expect("a connection"));

    let prober = start_prober(&pod);
    // An instance that fails before it attaches changes nothing.
    drop(SocketLb::load(&options(&bed, "a")).expect("they are loaded"));
    let successor = node(&bed, "a", &[&pod], &services(&[1, 2]));
    let others = node(&bed, "a", &[&pod], &services(&[2]));
    assert!(prober.finish() > 0);
    assert_eq!(in_netns(&pod, || probe_tcp(SERVICE[0])), 2);
    // The per-socket state from the first instance is still in use.
    assert_eq!(
        (backend_number(&mut stream), stream.peer_addr().ok()),
        (1, Some(at))
    );
    drop((successor, others));
    assert!(is_load_balanced(&pod));

    // `connect` and `getpeername` in each family. No program sees the datagrams.
    assert_eq!(remove_attachments(&options(&bed, "a").pins).ok(), Some(4));
    await_detached(&pod);
    assert!(!bed.pins().exists());
    assert_eq!(backend_number(&mut stream), 1);
}

#[test]
fn removal_leaves_no_programs_or_pins() {
    let mut bed = Testbed::new();
    let pod = pod(&mut bed, "pod");
    let sockets = SocketLb::load(&options(&bed, "a")).expect("they are loaded");
    drop(sockets);
    assert!(!bed.pins().exists());
    let sockets = node(&bed, "a", &[&pod], &services(&[1]));
    assert!(is_load_balanced(&pod));
    let pins = options(&bed, "a").pins;
    SocketLb::remove(&pins).expect("pins can be removed");
    drop(sockets);
    await_detached(&pod);
    assert!(!bed.pins().exists());
}

#[test]
fn services_beyond_map_capacity_fall_back_to_nftables() {
    let mut bed = Testbed::new();
    let pod = pod(&mut bed, "pod");
    let few = SocketLbOptions {
        services: 4,
        backends: 4,
        ..options(&bed, "a")
    };
    let mut sockets = SocketLb::load(&few).expect("they are loaded");
    sockets
        .set_namespaces([cookie(&pod)])
        .expect("there is room");
    sockets.attach().expect("they are attached");
    // Each of the four backend groups needs three slots.
    let changes = sockets.set(&services(&[1, 2, 3]));
    assert_eq!((changes.written, changes.overflowed), (1, 3));
    let problems = sockets.problems().join("\n");
    assert!(problems.contains("3 Service addresses"), "{problems}");
    assert!(
        problems.contains("the BPF map backends is full"),
        "{problems}"
    );
    assert_eq!(sockets.set(&services(&[1])).overflowed, 3);
    // The old backends' slots are freed after a second.
    thread::sleep(Duration::from_millis(1100));
    sockets.repair();
    assert_eq!(sockets.problems(), Vec::<String>::new());
    assert_eq!(in_netns(&pod, || SERVICE.map(probe_tcp)), [1, 1]);
}

/// Prints the `connect` rate to a plain address and to a Service.
#[test]
#[ignore = "measures"]
fn connects_per_second() {
    const CONNECTS: u32 = 200_000;
    let mut bed = Testbed::new();
    let pod = pod(&mut bed, "pod");
    let per_second = |to: SocketAddr| {
        let any = IpAddr::from([0; 4]);
        let socket = in_netns(&pod, || UdpSocket::bind((any, 0)).expect("a port"));
        let start = Instant::now();
        for _ in 0..CONNECTS {
            socket.connect(to).expect("UDP connects");
        }
        f64::from(CONNECTS) / start.elapsed().as_secs_f64()
    };
    let tcp_per_second = |to: &str| {
        let start = Instant::now();
        in_netns(&pod, || (0..5000).for_each(|_| assert!(probe_tcp(to) > 0)));
        5000.0 / start.elapsed().as_secs_f64()
    };
    let other = backend(1, false);
    println!("UDP without programs: {:.0}", per_second(other));
    println!(
        "TCP without programs: {:.0}",
        tcp_per_second(&other.to_string())
    );
    let _sockets = node(&bed, "a", &[&pod], &services(&[1, 2, 3]));
    println!("UDP past the programs: {:.0}", per_second(other));
    println!(
        "TCP past the programs: {:.0}",
        tcp_per_second(&other.to_string())
    );
    println!("TCP to a service: {:.0}", tcp_per_second(SERVICE[0]));
}
