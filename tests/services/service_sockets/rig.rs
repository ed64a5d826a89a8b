//! The pods, backends, Services and clients that the socket load balancing tests use.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use viaduct_ir::{ExternalBackends, Frontend, NoBackendAction, Protocol, Service, Services};
use viaduct_router::{SocketLb, SocketLbOptions, netns_cookie_of};

use crate::common::{self, Namespace, Testbed};

/// The Service's addresses, which have no route.
pub(super) const SERVICE: [&str; 2] = ["10.96.0.1:80", "[fd00:96::1]:80"];
/// The Service's IPv4 address in IPv4-mapped IPv6 form.
pub(super) const MAPPED: &str = "[::ffff:10.96.0.1]:80";

/// Runs a closure in a network namespace. Sockets that it creates stay in that namespace.
pub(super) fn in_netns<T: Send>(namespace: &Namespace, body: impl FnOnce() -> T + Send) -> T {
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

pub(super) fn cookie(namespace: &Namespace) -> u64 {
    netns_cookie_of(open(namespace)).expect("its cookie")
}

/// Creates a pod that hosts all of the test's backends on its loopback device. Backend N listens at
/// 10.1.0.N and `fd00:1::N`, and replies with the byte N.
pub(super) fn pod(bed: &mut Testbed, name: &str) -> Namespace {
    let pod = bed.namespace(name);
    // Some kernels have MPTCP off by default.
    pod.run("sysctl -qw net.mptcp.enabled=1");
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

pub(super) fn backend(n: u8, v6: bool) -> SocketAddr {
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
pub(super) fn backend_number(stream: &mut TcpStream) -> u8 {
    let mut reply = [0];
    stream.write_all(&[0]).expect("it is connected");
    stream.read_exact(&mut reply).expect("a reply");
    reply[0]
}

pub(super) fn connect(to: &str) -> io::Result<TcpStream> {
    TcpStream::connect_timeout(&to.parse().expect("an address"), Duration::from_secs(5))
}

/// Opens a new connection, and returns the number of the backend that replies.
pub(super) fn probe_tcp(to: &str) -> u8 {
    backend_number(&mut connect(to).expect("a connection"))
}

pub(super) fn udp_socket_for(destination: &str) -> UdpSocket {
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

/// Returns a dual-stack TCP and UDP Service with these backends.
pub(super) fn services(backends: &[u8]) -> Services {
    services_with(backends, NoBackendAction::Refused)
}

pub(super) fn services_with(backends: &[u8], no_backend: NoBackendAction) -> Services {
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
            affinity: None,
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

fn frontend(at: SocketAddr, protocol: Protocol) -> Frontend {
    Frontend {
        address: at.ip(),
        protocol,
        port: at.port(),
    }
}

pub(super) fn options(bed: &Testbed, node: &str) -> SocketLbOptions {
    SocketLbOptions::new(bed.pins().join(node))
}

/// Loads and attaches one node's socket load balancer for these pods.
pub(super) fn node(
    bed: &Testbed,
    name: &str,
    pods: &[&Namespace],
    services: &Services,
) -> SocketLb {
    node_with(&options(bed, name), pods, services)
}

pub(super) fn node_with(
    options: &SocketLbOptions,
    pods: &[&Namespace],
    services: &Services,
) -> SocketLb {
    let mut sockets = SocketLb::load(options).expect("they are loaded");
    let served = sockets.set_namespaces(pods.iter().map(|pod| cookie(pod)));
    served.expect("there is room");
    assert_eq!(sockets.set(services).overflowed, 0);
    sockets.attach().expect("they are attached");
    sockets
}

/// Returns whether socket load balancing applies in the pod. The pod has no route to the Service's
/// address, so without socket load balancing `connect` fails as unreachable.
pub(super) fn is_load_balanced(pod: &Namespace) -> bool {
    match in_netns(pod, || connect(SERVICE[0])) {
        Ok(_) => true,
        Err(e) if e.kind() == ErrorKind::NetworkUnreachable => false,
        Err(e) => panic!("{e}"),
    }
}

/// A thread that connects to the Service in a loop, and fails if a connection gets no reply.
pub(super) struct ServiceProber {
    stop: Arc<AtomicBool>,
    replies: Arc<AtomicUsize>,
    thread: thread::JoinHandle<()>,
}

pub(super) fn start_prober(pod: &Namespace) -> ServiceProber {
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
    pub(super) fn has_reached(&self, replies: usize) -> bool {
        self.replies.load(Ordering::Relaxed) >= replies || self.thread.is_finished()
    }

    /// Stops the thread, and returns the number of replies.
    pub(super) fn finish(self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("every connection got a reply");
        self.replies.load(Ordering::Relaxed)
    }
}

/// Returns the connection count of each of the three backends.
pub(super) fn connections(sockets: &SocketLb) -> [u32; 3] {
    let all = sockets.connections().expect("the connection counts");
    [1, 2, 3].map(|n| all.get(&backend(n, false)).copied().unwrap_or(0))
}

/// Waits until socket load balancing stops in the pod. This can take a moment, because a process
/// spawned by another test can briefly hold references to the eBPF programs.
pub(super) fn await_detached(pod: &Namespace) {
    common::wait_for("the programs to be detached", || !is_load_balanced(pod));
}
