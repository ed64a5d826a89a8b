//! Tests socket load balancing: which backend a socket reaches, and which peer address it sees.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};
use socket2::{Domain, SockRef, Socket, Type};
use viaduct_fib::{ExternalBackends, Frontend, NoBackendAction, Protocol, Service, Services};
use viaduct_router::{SocketLb, SocketLbOptions, netns_cookie_of, remove_attachments};

use crate::common::{self, Namespace, Testbed, run_ok};

/// The Service's addresses, which have no route.
const SERVICE: [&str; 2] = ["10.96.0.1:80", "[fd00:96::1]:80"];
/// The Service's IPv4 address in IPv4-mapped IPv6 form.
const MAPPED: &str = "[::ffff:10.96.0.1]:80";

/// Runs a closure in a network namespace. Sockets that it creates stay in that namespace.
fn in_netns<T: Send>(namespace: &Namespace, body: impl FnOnce() -> T + Send) -> T {
    let namespace = open(namespace);
    thread::scope(|scope| {
        let work = || {
            setns(namespace.as_fd(), CloneFlags::CLONE_NEWNET).expect("its namespace");
            body()
        };
        scope.spawn(work).join().expect("the thread does not panic")
    })
}

fn open(namespace: &Namespace) -> File {
    File::open(format!("/run/netns/{}", namespace.name)).expect("a namespace")
}

fn cookie(namespace: &Namespace) -> u64 {
    netns_cookie_of(open(namespace)).expect("its cookie")
}

/// Creates a pod that hosts all of the test's backends on its loopback device. Backend N listens at
/// 10.1.0.N and `fd00:1::N`, and replies with the byte N.
fn pod(bed: &mut Testbed, name: &str) -> Namespace {
    let pod = bed.namespace(name);
    for n in 1..=3 {
        pod.run(&format!("ip address add 10.1.0.{n}/32 dev lo"));
        pod.run(&format!("ip address add fd00:1::{n}/128 dev lo nodad"));
        for at in [backend(n, false), backend(n, true)] {
            let (tcp, udp) = in_netns(&pod, || (TcpListener::bind(at), UdpSocket::bind(at)));
            let (tcp, udp) = (tcp.expect("a port"), udp.expect("a port"));
            thread::spawn(move || serve_tcp(&tcp, n));
            thread::spawn(move || serve_udp(&udp, n));
        }
    }
    pod
}

fn backend(n: u8, v6: bool) -> SocketAddr {
    let address = if v6 {
        format!("[fd00:1::{n}]:8080")
    } else {
        format!("10.1.0.{n}:8080")
    };
    address.parse().expect("an address")
}

/// Accepts connections, and replies to each received byte with `n`.
fn serve_tcp(listener: &TcpListener, n: u8) {
    while let Ok((mut stream, _)) = listener.accept() {
        thread::spawn(move || {
            while stream.read_exact(&mut [0]).is_ok() && stream.write_all(&[n]).is_ok() {}
        });
    }
}

fn serve_udp(socket: &UdpSocket, n: u8) {
    while let Ok((_, from)) = socket.recv_from(&mut [0]) {
        let _ = socket.send_to(&[n], from);
    }
}

/// Returns the number of the backend at the other end of a connection.
fn backend_number(stream: &mut TcpStream) -> u8 {
    let mut reply = [0];
    stream.write_all(&[0]).expect("it is connected");
    stream.read_exact(&mut reply).expect("a reply");
    reply[0]
}

fn connect(to: &str) -> io::Result<TcpStream> {
    TcpStream::connect_timeout(&to.parse().expect("an address"), Duration::from_secs(5))
}

/// Opens a new connection, and returns the number of the backend that replies.
fn probe_tcp(to: &str) -> u8 {
    backend_number(&mut connect(to).expect("a connection"))
}

fn udp_socket_for(destination: &str) -> UdpSocket {
    let any = if destination.starts_with('[') {
        "[::]:0"
    } else {
        "0.0.0.0:0"
    };
    let socket = UdpSocket::bind(any).expect("a port");
    let timeout = Some(Duration::from_secs(5));
    socket.set_read_timeout(timeout).expect("it can wait");
    socket
}

/// Sends a datagram, and returns the backend's number and the reply's apparent source address.
fn probe_udp(socket: &UdpSocket, to: &str) -> (u8, SocketAddr) {
    let mut reply = [0];
    socket.send_to(&[0], to).expect("it is sent");
    let (_, from) = socket.recv_from(&mut reply).expect("a reply");
    (reply[0], from)
}

/// Returns a dual-stack TCP and UDP Service with these backends.
fn services(backends: &[u8]) -> Services {
    services_with(backends, None, NoBackendAction::Refused)
}

fn services_with(backends: &[u8], affinity: Option<u64>, no_backend: NoBackendAction) -> Services {
    let mut services = Services::new();
    for (at, v6) in SERVICE.into_iter().zip([false, true]) {
        let at: SocketAddr = at.parse().expect("an address");
        let service = Arc::new(Service {
            name: "default/web".into(),
            backends: backends.iter().map(|n| backend(*n, v6)).collect(),
            fallback: Arc::default(),
            draining: Arc::default(),
            local_backends: Arc::default(),
            external: ExternalBackends::Same,
            source_ranges: None,
            affinity: affinity.map(Duration::from_secs),
            no_backend,
            virtual_address: true,
            node_port: false,
        });
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            services.insert(frontend(at, protocol), Arc::clone(&service));
        }
    }
    services
}

/// Returns the test Service with backend 3, after applying `change` to it. `change` receives the
/// Service and a list that holds the address of backend `n`.
fn services_changed(n: u8, change: fn(&mut Service, Arc<[SocketAddr]>)) -> Services {
    let all = services(&[3]).into_iter().map(|(at, service)| {
        let mut service = Service::clone(&service);
        change(&mut service, [backend(n, at.address.is_ipv6())].into());
        (at, Arc::new(service))
    });
    all.collect()
}

fn with_fallback(n: u8) -> Services {
    services_changed(n, |service, backends| service.fallback = backends)
}

fn with_draining(n: u8) -> Services {
    services_changed(n, |service, backends| service.draining = backends)
}

/// Records in node `a`'s pinned BPF maps that `socket` uses backend `n` for `service`. This
/// imitates state left by an earlier agent that load-balanced UDP sockets. Returns the backend's
/// address.
fn inherit_backend(bed: &Testbed, socket: &UdpSocket, service: &str, n: u8) -> SocketAddr {
    let service: SocketAddr = service.parse().expect("an address");
    let backend = backend(n, service.ip().to_canonical().is_ipv6());
    let cookie = SockRef::from(socket).cookie().expect("a socket cookie");
    let endpoint = |at: SocketAddr| {
        let address = match at.ip() {
            IpAddr::V4(it) => it.to_ipv6_mapped(),
            IpAddr::V6(it) => it,
        };
        [
            &address.octets()[..],
            &at.port().to_be_bytes()[..],
            &[17, 0][..],
        ]
        .concat()
    };
    for (map, from, to) in [("chosen", service, backend), ("answers", backend, service)] {
        let key = [cookie.to_ne_bytes().to_vec(), endpoint(from), vec![0; 4]].concat();
        let pin = options(bed, "a").pins.join(format!("sockets-map-{map}-1"));
        let mut bpftool = Command::new("bpftool");
        bpftool.args(["map", "update", "pinned"]).arg(pin);
        for (name, bytes) in [("key", key), ("value", endpoint(to))] {
            bpftool.arg(name).args(bytes.iter().map(u8::to_string));
        }
        run_ok(&mut bpftool);
    }
    backend
}

fn frontend(at: SocketAddr, protocol: Protocol) -> Frontend {
    Frontend {
        address: at.ip(),
        protocol,
        port: at.port(),
    }
}

fn options(bed: &Testbed, node: &str) -> SocketLbOptions {
    SocketLbOptions::new(bed.pins().join(node))
}

/// Loads and attaches one node's socket load balancer for these pods.
fn node(bed: &Testbed, name: &str, pods: &[&Namespace], services: &Services) -> SocketLb {
    node_with(&options(bed, name), pods, services)
}

fn node_with(options: &SocketLbOptions, pods: &[&Namespace], services: &Services) -> SocketLb {
    let mut sockets = SocketLb::load(options).expect("they are loaded");
    let served = sockets.set_namespaces(pods.iter().map(|pod| cookie(pod)));
    served.expect("there is room");
    assert_eq!(sockets.set(services).overflowed, 0);
    sockets.attach().expect("they are attached");
    sockets
}

/// Returns whether socket load balancing applies in the pod. The pod has no route to the Service's
/// address, so without socket load balancing `connect` fails as unreachable.
fn is_load_balanced(pod: &Namespace) -> bool {
    match in_netns(pod, || connect(SERVICE[0])) {
        Ok(_) => true,
        Err(e) if e.kind() == ErrorKind::NetworkUnreachable => false,
        Err(e) => panic!("{e}"),
    }
}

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
    sockets.set(&services_with(&[], None, NoBackendAction::Dropped));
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
    assert_eq!((changes.written, changes.stale), (4, true));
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

/// A thread that connects to the Service in a loop, and fails if a connection gets no reply.
struct ServiceProber {
    stop: Arc<AtomicBool>,
    replies: Arc<AtomicUsize>,
    thread: thread::JoinHandle<()>,
}

fn start_prober(pod: &Namespace) -> ServiceProber {
    let stop = Arc::new(AtomicBool::new(false));
    let replies = Arc::new(AtomicUsize::new(0));
    let (pod, seen, count) = (pod.clone(), Arc::clone(&stop), Arc::clone(&replies));
    let thread = thread::spawn(move || {
        in_netns(&pod, || {
            while !seen.load(Ordering::Relaxed) {
                assert!(probe_tcp(SERVICE[0]) > 0);
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
    });
    let prober = ServiceProber {
        stop,
        replies,
        thread,
    };
    common::wait_for("the first reply", || prober.has_reached(1));
    prober
}

impl ServiceProber {
    /// Returns whether the client thread has received `replies` replies or has failed.
    fn has_reached(&self, replies: usize) -> bool {
        self.replies.load(Ordering::Relaxed) >= replies || self.thread.is_finished()
    }

    /// Stops the thread, and returns the number of replies.
    fn finish(self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("every connection got a reply");
        self.replies.load(Ordering::Relaxed)
    }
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

/// Returns the connection count of each of the three backends.
fn connections(sockets: &SocketLb) -> [u32; 3] {
    let all = sockets.connections().expect("the connection counts");
    [1, 2, 3].map(|n| all.get(&backend(n, false)).copied().unwrap_or(0))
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
    assert_eq!(remove_attachments(&balanced.pins).ok(), Some(8));
}

#[test]
fn with_affinity_a_client_stays_with_its_backend() {
    let mut bed = Testbed::new();
    let pod = pod(&mut bed, "pod");
    let lasting =
        |backends: &[u8], time| services_with(backends, Some(time), NoBackendAction::Refused);
    let mut sockets = node(&bed, "a", &[&pod], &lasting(&[1, 2, 3], 600));
    let backends_reached =
        || -> BTreeSet<u8> { in_netns(&pod, || (0..40).map(|_| probe_tcp(SERVICE[0])).collect()) };
    let first = backends_reached();
    let one = *first.first().expect("a reply");
    assert_eq!(first.len(), 1, "{first:?}");
    // Changes to other backends do not move the client.
    let other = one % 3 + 1;
    sockets.set(&lasting(&[one, other], 600));
    assert_eq!(backends_reached(), first);
    sockets.set(&lasting(&[other], 600));
    assert_eq!(backends_reached(), BTreeSet::from([other]));
    // Affinity expires after its timeout.
    sockets.set(&lasting(&[1, 2, 3], 1));
    let mut later = BTreeSet::new();
    common::wait_for("affinity to expire", || {
        thread::sleep(Duration::from_millis(1100));
        later.insert(in_netns(&pod, || probe_tcp(SERVICE[0])));
        later.len() >= 2
    });
}

#[test]
fn a_translated_udp_socket_keeps_its_backend_while_that_serves() {
    let mut bed = Testbed::new();
    let pod = pod(&mut bed, "pod");
    let at: SocketAddr = SERVICE[0].parse().expect("an address");
    drop(node(&bed, "a", &[&pod], &services(&[1])));
    let socket = in_netns(&pod, || udp_socket_for(SERVICE[0]));
    inherit_backend(&bed, &socket, SERVICE[0], 1);
    // The next agent inherits the socket's backend, as it does in an upgrade.
    let mut sockets = node(&bed, "a", &[&pod], &services(&[1, 2, 3]));
    assert!((0..40).all(|_| probe_udp(&socket, SERVICE[0]) == (1, at)));
    sockets.set(&with_draining(1));
    assert_eq!(probe_udp(&socket, SERVICE[0]), (1, at));
    // Afterwards the socket is left to NAT for good, and the pod has no route for that.
    for backends in [[2], [1]] {
        sockets.set(&services(&backends));
        let error = socket.send_to(&[0], at).expect_err("no route");
        assert_eq!(error.kind(), ErrorKind::NetworkUnreachable);
    }
    // No socket stays with a fallback server, or gets one.
    sockets.set(&with_fallback(1));
    inherit_backend(&bed, &socket, SERVICE[0], 1);
    assert!(socket.send_to(&[0], at).is_err() && socket.connect(at).is_err());
    assert!(!is_load_balanced(&pod));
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

/// Waits until socket load balancing stops in the pod. This can take a moment, because a process
/// spawned by another test can briefly hold references to the eBPF programs.
fn await_detached(pod: &Namespace) {
    common::wait_for("the programs to be detached", || !is_load_balanced(pod));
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

    assert_eq!(remove_attachments(&options(&bed, "a").pins).ok(), Some(8));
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

#[test]
fn sockets_that_are_connected_to_a_lost_backend_are_closed() {
    let mut bed = Testbed::new();
    let pod = pod(&mut bed, "pod");
    let mut sockets = node(&bed, "a", &[&pod], &with_fallback(1));
    let connected = |to: &str| {
        let socket = in_netns(&pod, || udp_socket_for(to));
        socket.connect(to).expect("UDP connects");
        socket
    };
    let translated = |service: &str, n| {
        let socket = in_netns(&pod, || udp_socket_for(service));
        let backend = inherit_backend(&bed, &socket, service, n);
        socket.connect(backend).expect("UDP connects");
        socket
    };
    let lost = [SERVICE[0], SERVICE[1], MAPPED].map(|service| translated(service, 1));
    let direct = connected(&backend(1, false).to_string());
    let close = |sockets: &SocketLb| {
        let closed = sockets.close_stale(open(&pod).as_fd());
        closed.expect("the kernel closes sockets")
    };
    assert_eq!(close(&sockets), 0);
    assert!(!sockets.set(&with_draining(1)).stale);
    assert_eq!(close(&sockets), 0);
    assert!(sockets.set(&with_fallback(2)).stale);
    let kept = translated(SERVICE[0], 2);
    assert_eq!(close(&sockets), 3);
    for socket in lost {
        let error = socket.recv(&mut [0]).expect_err("it was closed");
        assert_eq!(error.kind(), ErrorKind::ConnectionAborted);
    }
    for socket in [direct, kept] {
        socket.send(&[0]).expect("the socket is still open");
    }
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
