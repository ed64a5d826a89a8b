//! Test helpers that start a DNS server and query it over real sockets.
#![allow(dead_code, unreachable_pub, reason = "each test uses a part")]

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::process::id;
use std::sync::atomic::{AtomicU8, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use hickory_proto::op::Message;
use viaduct_dns::{DnsOptions, DnsServer, Name, Query, RecordType, StubZone, Upstreams};

use crate::common::cluster;

pub const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns an unprivileged port on a loopback address that no other test uses.
pub fn address() -> SocketAddr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let [.., high, low] = id().to_be_bytes();
    let next = NEXT.fetch_add(1, Ordering::Relaxed);
    (Ipv4Addr::new(127, high | 0x80, low, next), 1053).into()
}

pub fn name(text: &str) -> Name {
    Name::from_ascii(text).expect("a name")
}

/// Starts a DNS server that listens on `at` and serves the objects in `manifests`. Waits until the
/// server responds.
pub fn serve(
    at: SocketAddr,
    manifests: &str,
    upstreams: Upstreams,
    stubs: Vec<StubZone>,
) -> DnsServer {
    let options = DnsOptions {
        stubs,
        ..options(at, upstreams)
    };
    serve_with(options, manifests)
}

/// Returns the options for a DNS server that listens on `at` and has no stub zones or static hosts.
pub fn options(at: SocketAddr, upstreams: Upstreams) -> DnsOptions {
    DnsOptions {
        zone: name("cluster.local."),
        listen: vec![at],
        failover: Vec::new(),
        cluster_prefixes: Vec::new(),
        upstreams,
        stubs: Vec::new(),
        hosts: Vec::new(),
    }
}

/// Starts a server for `manifests`, and waits until it responds.
pub fn serve_with(options: DnsOptions, manifests: &str) -> DnsServer {
    let at = options.listen[0];
    let (_folder, state) = cluster(manifests);
    let server = DnsServer::start(options, state, Box::new(|_| ())).expect("a server");
    // The server binds its sockets asynchronously.
    let version = request("dns-version.cluster.local.", RecordType::TXT);
    until("it answers", || try_query_udp(at, &version).is_some());
    server
}

pub fn until(what: &str, mut done: impl FnMut() -> bool) {
    let began = Instant::now();
    while !done() {
        assert!(began.elapsed() < TIMEOUT, "not within {TIMEOUT:?}: {what}");
        sleep(Duration::from_millis(20));
    }
}

pub fn request(query_name: &str, kind: RecordType) -> Message {
    let mut request = Message::query();
    request.metadata.recursion_desired = true;
    request.add_query(Query::query(name(query_name), kind));
    request
}

/// Sends a query over UDP and returns the response.
pub fn query_udp(at: SocketAddr, request: &Message) -> Message {
    exchange(at, request, TIMEOUT).expect("an answer")
}

/// Sends a query over UDP and waits only briefly for the response. Use this function when the
/// server might not be running yet.
pub fn try_query_udp(at: SocketAddr, request: &Message) -> Option<Message> {
    exchange(at, request, Duration::from_millis(200))
}

/// Sends a query over TCP and returns the next response.
pub fn query_tcp(stream: &mut TcpStream, request: &Message) -> Message {
    write_tcp(stream, &request.to_vec().expect("a query"));
    read_tcp(stream)
}

pub fn write_tcp(stream: &mut TcpStream, packet: &[u8]) {
    let length = u16::try_from(packet.len()).expect("short").to_be_bytes();
    let framed = [&length[..], packet].concat();
    stream.write_all(&framed).expect("sent");
}

pub fn read_tcp(stream: &mut TcpStream) -> Message {
    let mut length = [0; 2];
    stream.read_exact(&mut length).expect("a length");
    let mut packet = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut packet).expect("a whole message");
    Message::from_vec(&packet).expect("a valid message")
}

fn exchange(at: SocketAddr, request: &Message, timeout: Duration) -> Option<Message> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a socket");
    socket.set_read_timeout(Some(timeout)).expect("a timeout");
    socket.connect(at).expect("a way");
    socket.send(&request.to_vec().expect("a question")).ok()?;
    let mut packet = [0; 4096];
    let length = socket.recv(&mut packet).ok()?;
    assert!(
        length <= usize::from(request.max_payload()),
        "{length} bytes"
    );
    Some(Message::from_vec(&packet[..length]).expect("a sound answer"))
}
