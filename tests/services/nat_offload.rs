//! Tests NAT offload for long-lived Service connections. The fast path rewrites their packets, but
//! conntrack and the firewall still decide whether a connection continues.

use std::io::{ErrorKind, Read, Write};
use std::net::Shutdown;
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::thread::sleep;
use std::time::{Duration, Instant};

use socket2::Socket;

use crate::common::nat_cluster::{NODE, SERVICE, SERVICES, drop_forwarded, set_endpoints};
use crate::common::{
    Background, Flow, Namespace, SMALL, Server, TestAttachMode, Topology, Transport, is_timeout,
    serve_connection, socket_address, wait_for,
};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The Service's NodePort for each protocol.
const PORTS: [(&str, u16); 2] = [("tcp", 30080), ("udp", 30081)];
/// Enough bytes of traffic for a connection to be offloaded to the fast path.
const WARMUP_BYTES: u64 = 1_000_000;
const BULK_BYTES: u64 = 40_000_000;

/// Builds a cluster with echo servers. `keys` are the agents' lines in `[kubernetes]`.
fn echo_cluster(keys: &str) -> Topology<3> {
    let cluster = Topology::nat(keys);
    let servers = cluster.start_backends(|pod, name| pod.serve(name, &[8080]));
    cluster.with_servers(servers)
}

impl Topology<3> {
    /// Returns the bytes that the first node's fast path has forwarded.
    fn fast_path_bytes(&self) -> u64 {
        let interfaces = self.agents[0].interfaces().interfaces;
        interfaces
            .iter()
            .map(|it| it.fast_path.forwarded.rx_bytes)
            .sum()
    }

    /// Exchanges data until the fast path forwards most of it.
    fn await_offload(&self, client: &mut EchoClient) {
        wait_for("the connection to be offloaded", || {
            let before = self.fast_path_bytes();
            let sent = client.send(WARMUP_BYTES);
            self.fast_path_bytes() - before > sent * 3 / 2
        });
    }

    /// Asserts that a bulk exchange stays on the fast path in both directions. Uses kernel
    /// counters, so it needs no running agent.
    fn assert_still_offloaded(&self, client: &mut EchoClient) {
        if !TestAttachMode::from_env().has_fast_path() {
            return;
        }
        let host = &self.nodes[0].namespace;
        let forwarded = || -> u64 {
            let output = host.run("nstat -asz IpForwDatagrams Ip6OutForwDatagrams");
            let counts = output.lines().filter_map(|it| it.split_whitespace().nth(1));
            counts.filter_map(|it| it.parse::<u64>().ok()).sum()
        };
        let before = forwarded();
        assert_eq!(client.send(BULK_BYTES), BULK_BYTES);
        let packets = forwarded() - before;
        // Without offload, the kernel would forward at least one packet per 64 KB in each
        // direction.
        assert!(
            packets < BULK_BYTES / 65_536 / 2,
            "the kernel has forwarded {packets}"
        );
    }
}

/// A client whose requests and replies have equal lengths.
struct EchoClient {
    steady: Option<Background>,
    flow: Arc<Mutex<Flow>>,
    transport: Transport,
}

impl EchoClient {
    fn new(from: &Namespace, at: (&str, u16), to: &str) -> Self {
        let mut client = None;
        wait_for(&format!("{at:?} at {to}"), || {
            client = Self::connect(0, from, at, to);
            client.is_some()
        });
        client.expect("a connection")
    }

    /// Returns a client from `source_port`, if its first request gets a reply.
    fn connect(source_port: u16, from: &Namespace, at: (&str, u16), to: &str) -> Option<Self> {
        let transport = if at.0 == "tcp" {
            Transport::Tcp
        } else {
            Transport::Udp
        };
        let mut flow = (from.flow(transport, socket_address(to, at.1), source_port)).ok()?;
        // The padding then has a prime period, so misplaced bytes do not match.
        flow.tag = "abcdefghijklmnopqrstuvwxyz01".into();
        flow.exchange([SMALL; 2], TIMEOUT).ok()?;
        Some(Self {
            steady: None,
            flow: Arc::new(Mutex::new(flow)),
            transport,
        })
    }

    /// Ends the steady exchange, and returns the flow.
    fn flow(&mut self) -> MutexGuard<'_, Flow> {
        self.steady = None;
        self.flow.lock().expect("no panic")
    }

    /// Keeps exchanging small messages, however long a reply takes.
    fn begin_steady(&mut self) {
        let (flow, mut is_waiting) = (Arc::clone(&self.flow), false);
        self.steady = None;
        self.steady = Some(Background::repeat(move || {
            sleep(Duration::from_millis(2));
            let mut flow = flow.lock().expect("no panic");
            if !is_waiting {
                flow.send([500; 2], TIMEOUT)?;
            }
            is_waiting = true;
            flow.receive(Duration::from_millis(20))?;
            is_waiting = false;
            Ok(())
        }));
    }

    /// Waits until the steady exchange has made progress for 1.5 seconds. If `progressing` is
    /// false, waits until it has stalled for 1.5 seconds.
    fn await_progress(&self, progressing: bool, why: &str) {
        let received = || self.flow.lock().expect("no panic").received;
        wait_for(why, || {
            (0..15).all(|_| {
                let before = received();
                sleep(Duration::from_millis(100));
                (received() > before) == progressing
            })
        });
    }

    /// Exchanges `count` bytes over TCP or `count` datagrams over UDP. Returns the bytes received.
    fn send(&mut self, count: u64) -> u64 {
        let (transport, count) = (self.transport, usize::try_from(count).expect("a count"));
        let mut flow = self.flow();
        let bytes = match transport {
            Transport::Tcp => exchange_bytes(&mut flow, count),
            Transport::Udp => exchange_datagrams(&mut flow, count),
        };
        assert_eq!(flow.corrupted, 0, "corrupted messages");
        bytes as u64
    }

    /// Like [`send`](Self::send), but also returns the elapsed milliseconds.
    fn send_timed(&mut self, count: u64) -> (u64, u128) {
        let start = Instant::now();
        (self.send(count), start.elapsed().as_millis())
    }
}

fn exchange_bytes(flow: &mut Flow, count: usize) -> usize {
    const MESSAGE: usize = 1_000_000;
    for start in (0..count).step_by(MESSAGE) {
        let lengths = [MESSAGE.min(count - start); 2];
        flow.exchange(lengths, TIMEOUT).expect("a reply");
    }
    count
}

/// Sends datagrams of many sizes, 32 at a time. Up to a tenth of the bytes may be lost.
fn exchange_datagrams(flow: &mut Flow, count: usize) -> usize {
    let sizes: Vec<_> = (0..count).map(|n| SMALL + n * 37 % 1170).collect();
    let (before, tolerated, mut sent) = (flow.received, sizes.iter().sum::<usize>() / 10, 0);
    for window in sizes.chunks(32) {
        for size in window {
            flow.send([*size; 2], TIMEOUT).expect("a sent datagram");
            sent += size;
        }
        // Beyond the tolerated loss, wait for a stalled server or worker.
        for timeout in [200, 10_000].map(Duration::from_millis) {
            match flow.receive(timeout) {
                Err(error) if !is_timeout(&error) => panic!("{error}"),
                Err(_) if sent > flow.received - before + tolerated => {}
                _ => break,
            }
        }
        let received = flow.received - before;
        assert!(sent <= received + tolerated, "{received} of {sent} bytes");
    }
    flow.received - before
}

#[test]
fn offloaded_replies_to_a_pod_skip_the_vxlan_device() {
    TestAttachMode::need_default();
    let cluster = echo_cluster(SERVICES);
    cluster.use_backends(&[&cluster.pods[2]]);
    let mut client = EchoClient::new(&cluster.pods[0].namespace, ("udp", 80), SERVICE[0]);
    let host = &cluster.nodes[0].namespace;
    let by_device = || host.device_packets("viaduct.1").iter().sum::<u64>();
    wait_for("direct replies", || {
        let before = by_device();
        client.send(500) > 0 && by_device() - before < 50
    });
}

#[test]
fn long_lived_connections_are_offloaded() {
    TestAttachMode::need_fast_path();
    let cluster = echo_cluster(SERVICES);
    let [app, near, far] = &cluster.pods;
    // A pod may use its node's NodePort, or a Service whose backend is the pod itself.
    let all = [
        (&cluster.outside, NODE),
        (&app.namespace, SERVICE),
        (&app.namespace, NODE),
        (&near.namespace, SERVICE),
    ];
    // With XDP on the underlay, the kernel forwards the replies from other nodes.
    let both = TestAttachMode::from_env() == TestAttachMode::FastPath;
    for (backend, clients) in [(near, &all[..]), (far, &all[..3])] {
        cluster.use_backends(&[backend]);
        for (from, addresses) in clients {
            for address in addresses {
                for (protocol, port) in PORTS {
                    let port = if *addresses == NODE { port } else { 80 };
                    let mut client = EchoClient::new(from, (protocol, port), address);
                    let count = if protocol == "tcp" {
                        BULK_BYTES / 5
                    } else {
                        2000
                    };
                    let some = if protocol == "tcp" { WARMUP_BYTES } else { 500 };
                    // The minimum offloaded bytes, in tenths of the bytes sent. Both directions
                    // together make 20.
                    let least = if both || backend.n == 1 { 17 } else { 8 };
                    wait_for("the connection to be offloaded", || {
                        let before = cluster.fast_path_bytes();
                        let sent = client.send(some);
                        cluster.fast_path_bytes() - before > sent * (least - 2) / 10
                    });
                    let before = cluster.fast_path_bytes();
                    let (sent, time) = client.send_timed(count);
                    let offloaded = cluster.fast_path_bytes() - before;
                    let case = format!(
                        "{protocol} from {} to {address} and {}",
                        from.name, backend.interface
                    );
                    println!("{case}: {sent} bytes in {time} ms, {offloaded} on the fast path");
                    assert!(
                        offloaded > sent * least / 10,
                        "{case}: {offloaded} of twice {sent}"
                    );
                }
            }
        }
    }
}

/// When a connection that is offloaded to the fast path closes, both sides see the FIN or RST, and
/// the client's port is immediately reusable.
#[test]
fn offloaded_connections_close_normally() {
    let cluster = Topology::nat(SERVICES);
    let (report, ends) = mpsc::channel();
    let _server = Server::tcp(&cluster.pods[1].namespace, 8080, move |client| {
        report.send(serve_connection(&client, "near").map_err(|it| it.kind()))
    });
    for address in NODE {
        drop(EchoClient::new(&cluster.outside, PORTS[0], address));
        ends.recv_timeout(TIMEOUT)
            .expect("an end")
            .expect_err("EOF");
        for end in ["server", "reset", "server", "client"] {
            let client = EchoClient::connect(40_000, &cluster.outside, PORTS[0], address);
            let mut client = client.unwrap_or_else(|| panic!("{address}, before {end}"));
            assert_eq!(client.send(WARMUP_BYTES), WARMUP_BYTES);
            if TestAttachMode::from_env().has_fast_path() {
                cluster.await_offload(&mut client);
            }
            let expected = close(&client.flow().socket, end);
            drop(client);
            assert_eq!(
                ends.recv_timeout(TIMEOUT),
                Ok(Err(expected)),
                "{address} {end}"
            );
            // The client's own kernel holds the port until the last ACK.
            let closing = "ss -Htn state last-ack sport = 40000";
            wait_for("the last ACK", || cluster.outside.run(closing).is_empty());
        }
    }
}

/// Starts closing a connection from one `end`, or prepares a reset. Returns how the server's
/// connection ends.
fn close(mut socket: &Socket, end: &str) -> ErrorKind {
    match end {
        "reset" => {
            socket.set_linger(Some(Duration::ZERO)).expect("a socket");
            return ErrorKind::ConnectionReset;
        }
        // The server closes after an empty request.
        "server" => socket.write_all(b"\n").expect("a connection"),
        _ => socket.shutdown(Shutdown::Write).expect("a connection"),
    }
    assert_eq!(socket.read(&mut [0]).expect("a FIN"), 0, "{end}");
    ErrorKind::UnexpectedEof
}

/// Checks that the firewall applies separately to each direction of an offloaded connection. If the
/// firewall drops one direction, the fast path must stop forwarding that direction even while
/// traffic continues in the other.
#[test]
fn firewall_applies_to_each_direction() {
    let cluster = echo_cluster(SERVICES);
    let (node, near) = (&cluster.nodes[0], &cluster.pods[1]);
    let mut clients = [
        (&cluster.outside, NODE[0], PORTS[0]),
        (&cluster.pods[0].namespace, SERVICE[0], ("tcp", 80)),
    ]
    .map(|(from, to, port)| EchoClient::new(from, port, to));
    for what in ["saddr", "daddr"] {
        for client in &mut clients {
            if TestAttachMode::from_env().has_fast_path() {
                cluster.await_offload(client);
            }
            client.begin_steady();
            client.await_progress(true, "before");
        }
        drop_forwarded(node, &format!("ip {what} {}", near.v4()));
        for it in &mut clients {
            it.await_progress(false, what);
        }
        node.namespace.run("nft delete table inet test");
        for it in &mut clients {
            it.await_progress(true, "afterwards");
        }
    }
}

/// Once its conntrack entry is deleted, a connection is treated as new. It then fails, because the
/// Service has no backends left.
/// Conntrack has seen data whose ACKs took the fast path.
#[test]
fn an_idle_connection_has_the_hosts_timeout() {
    TestAttachMode::need_default();
    let cluster = echo_cluster(SERVICES);
    let node = &cluster.nodes[0].namespace;
    let timeout = |name: &str| {
        let value = node.run(&format!(
            "sysctl -n net.netfilter.nf_conntrack_tcp_timeout_{name}"
        ));
        value.trim().parse::<u32>().expect("seconds")
    };
    let established = timeout("established");
    wait_for("the sysctls", || {
        ["unacknowledged", "max_retrans"].map(timeout) == [established; 2]
    });
    let mut client = EchoClient::new(&cluster.outside, PORTS[0], NODE[0]);
    cluster.await_offload(&mut client);
    let entry = node.run("conntrack -L -p tcp --orig-port-dst 30080 --state ESTABLISHED");
    let left = entry.split_whitespace().nth(2).expect("an entry");
    assert!(left.parse::<u32>().unwrap() > established - 600, "{entry}");
}

#[test]
fn deleting_the_conntrack_entry_ends_the_connection() {
    let cluster = echo_cluster(SERVICES);
    let mut client = EchoClient::new(&cluster.outside, PORTS[0], NODE[0]);
    if TestAttachMode::from_env().has_fast_path() {
        cluster.await_offload(&mut client);
    }
    client.begin_steady();
    set_endpoints(&cluster.bed, &[]);
    wait_for("the backend to go", || {
        let (_, output) = cluster.agents[0].command("services web");
        !output.contains(&cluster.pods[1].v4())
    });
    let node = &cluster.nodes[0].namespace;
    let backend = format!("{} . 8080", cluster.pods[1].v4());
    wait_for("the backend to leave the nftables table", || {
        !node.agent_table().contains(&backend)
    });
    client.await_progress(true, "with its backend");
    node.run("conntrack -D -p tcp --orig-port-dst 30080");
    client.await_progress(false, "the end");
}

#[test]
fn offloaded_connections_outlive_the_agent() {
    let mut cluster = echo_cluster(SERVICES);
    let app = &cluster.pods[0].namespace;
    let mut clients = vec![
        EchoClient::new(&cluster.outside, PORTS[0], NODE[0]),
        EchoClient::new(app, ("tcp", 80), SERVICE[1]),
    ];
    // The next connection goes to a backend on the other node.
    cluster.use_backends(&[&cluster.pods[2]]);
    clients.push(EchoClient::new(&cluster.outside, PORTS[0], NODE[0]));
    for state in ["killed", "stopped"] {
        for client in &mut clients {
            if TestAttachMode::from_env().has_fast_path() {
                cluster.await_offload(client);
            }
            client.begin_steady();
        }
        let agent = &mut cluster.agents[0];
        match state {
            "killed" => agent.kill(),
            _ => agent.stop(),
        }
        for it in &mut clients {
            it.await_progress(true, state);
            cluster.assert_still_offloaded(it);
            it.begin_steady();
        }
        cluster.agents[0].start();
        for it in &mut clients {
            it.await_progress(true, "started");
        }
        for client in &mut clients {
            assert_eq!(client.send(WARMUP_BYTES), WARMUP_BYTES);
        }
    }
}

/// One entry holds a connection's verdict and its NAT, whether Viaduct or kube-proxy has done that.
#[test]
fn offload_composes_with_policies() {
    TestAttachMode::need_default();
    for (services, backend) in [(SERVICES, 1), ("", 1), ("", 2)] {
        let cluster = echo_cluster(&format!("{services}policies = true\n"));
        let mut origins = vec![(&cluster.pods[0].namespace, ("tcp", 80), SERVICE[0])];
        if services.is_empty() {
            let (host, to) = (&cluster.nodes[0].namespace, cluster.pods[backend].v4());
            host.run("nft add table ip proxy");
            host.run("nft add chain ip proxy services { type nat hook prerouting priority -100; }");
            let dnat = format!("ip daddr {} tcp dport 80 dnat to {to}:8080", SERVICE[0]);
            host.run(&format!("nft add rule ip proxy services {dnat}"));
        } else {
            origins.push((&cluster.outside, PORTS[0], NODE[0]));
        }
        cluster.allow_only_port(8080);
        let connect = |(from, port, to)| EchoClient::new(from, port, to);
        let mut clients: Vec<_> = origins.into_iter().map(connect).collect();
        for client in &mut clients {
            cluster.await_offload(client);
            cluster.assert_still_offloaded(client);
            client.begin_steady();
        }
        cluster.allow_only_port(9099);
        // An entry that only expired would forward these clients' packets for up to two seconds.
        let forwarded = cluster.fast_path_bytes();
        for client in &mut clients {
            client.await_progress(false, "the connection to be cut");
        }
        assert_eq!(cluster.fast_path_bytes(), forwarded, "{services}");
    }
}

/// Measures transfer times with and without offload. A packet mark turns offload off, since marked
/// packets stay with the kernel.
#[test]
#[ignore = "a measurement: ./dev test --ignored nat_offload"]
fn measure_nat_offload() {
    TestAttachMode::need_fast_path();
    let cluster = echo_cluster(SERVICES);
    let node = &cluster.nodes[0].namespace;
    let mut medians = [[0; 2]; 2];
    for (column, (protocol, some, many)) in
        [("tcp", WARMUP_BYTES, 200_000_000), ("udp", 500, 50_000)]
            .into_iter()
            .enumerate()
    {
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..3 {
            for (alone, times) in [false, true].into_iter().zip(&mut times) {
                if alone {
                    node.run("nft add table inet test");
                    node.run("nft add chain inet test come { type filter hook prerouting priority -400; }");
                    node.run("nft add rule inet test come iifname eth0 meta mark set 1");
                }
                let mut client = EchoClient::new(&cluster.outside, PORTS[column], NODE[0]);
                if alone {
                    client.send(some);
                } else {
                    wait_for("the connection to be offloaded", || {
                        let before = cluster.fast_path_bytes();
                        let sent = client.send(some);
                        cluster.fast_path_bytes() - before > sent * 3 / 2
                    });
                }
                times.push(client.send_timed(many).1);
                if alone {
                    node.run("nft delete table inet test");
                }
            }
        }
        for (row, mut times) in times.into_iter().enumerate() {
            times.sort_unstable();
            medians[row][column] = times[1];
        }
        let [fast_path, kernel] = [medians[0][column], medians[1][column]];
        println!(
            "{protocol}, {many} there and back: {fast_path} ms on the fast path, {kernel} ms by the kernel alone"
        );
    }
}

/// Checks that replies to a client obey the kernel's routes, MTU and xfrm policies. The client is
/// behind a router, and the return path has a small MTU. While an xfrm policy exists, the replies
/// might need encryption, so the kernel sends them and the fast path does not.
#[test]
fn replies_respect_kernel_routes_mtu_and_xfrm() {
    let mut cluster = echo_cluster(SERVICES);
    let home = cluster.client_behind_small_mtu();
    let node = &cluster.nodes[0].namespace;
    let mut client = EchoClient::new(&home, PORTS[0], NODE[0]);
    assert_eq!(client.send(WARMUP_BYTES), WARMUP_BYTES);
    TestAttachMode::need_fast_path();
    cluster.await_offload(&mut client);
    let policy = "ip xfrm policy";
    node.run(&format!(
        "{policy} add src 192.0.2.1 dst 203.0.113.9 dir out tmpl proto esp mode transport"
    ));
    wait_for("the kernel to forward the connection", || {
        let before = cluster.fast_path_bytes();
        assert_eq!(client.send(WARMUP_BYTES), WARMUP_BYTES);
        cluster.fast_path_bytes() - before < WARMUP_BYTES / 10
    });
    node.run(&format!("{policy} flush"));
    cluster.await_offload(&mut client);

    // Adding a qdisc would have dropped packets on the underlay. A tcx link needs none.
    let qdiscs = node.run("tc qdisc show dev eth0");
    assert!(
        crate::common::clsact() || !qdiscs.contains("clsact"),
        "{qdiscs}"
    );

    // Cleanup leaves no qdisc on the underlay.
    let agent = &mut cluster.agents[0];
    agent.stop();
    agent.cleanup();
    let left = node.run("tc qdisc show dev eth0");
    assert!(!left.contains("clsact"), "{left}");
}
