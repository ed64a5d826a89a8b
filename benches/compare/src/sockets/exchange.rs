//! Measures request latency, connection rate and UDP delivery rate, using threads of this program
//! as clients and servers. No tool in Debian's main archive measures these. netperf does, but it is
//! not in that archive.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::TimeVal;
use viaduct_pktgen::PktgenNetns;

use super::measure::DATAGRAM_BYTES;

/// Timeout for connecting, accepting and reading.
const IO_TIMEOUT: Duration = Duration::from_secs(10);
/// The server port of the request and datagram benchmarks.
const PORT: u16 = 7001;
/// The number of clients in the connection-rate benchmark. Each client has its own server.
const CLIENTS: u16 = 4;
/// The first server port of the connection benchmark.
const FIRST_PORT: u16 = 20_000;
const MAX_PORTS: u32 = 40_000;
/// The number of connections that are made to each server port. Each closed connection holds a
/// source port in TIME_WAIT. The number is far below the 64,000 available source ports, so the
/// client finds a free port quickly.
const CONNECTIONS_PER_PORT: u32 = 5_000;
/// The assumed maximum number of connections per second from one client. It determines how many
/// server ports are allocated.
const MAX_CONNECTION_RATE: u32 = 25_000;
/// The maximum duration of a benchmark run whose connection count can be verified by counting
/// TIME_WAIT sockets. A longer run cannot be verified this way, because TIME_WAIT sockets expire
/// after a minute.
const MAX_VERIFIABLE_RUN: Duration = Duration::from_secs(30);

/// The network namespaces of a client pod (`from`) and a server pod (`to`).
pub(crate) struct PodPair {
    pub(crate) from: PktgenNetns,
    pub(crate) to: PktgenNetns,
    /// The server pod's address.
    pub(crate) address: Ipv4Addr,
}

impl PodPair {
    fn listen(&self, port: u16) -> anyhow::Result<TcpListener> {
        let listener = self.to.with(|| {
            let address = SocketAddrV4::new(self.address, port);
            TcpListener::bind(address).with_context(|| format!("cannot listen at {address}"))
        })?;
        // Accepted sockets inherit the listener's timeout.
        let timeout = TimeVal::new(IO_TIMEOUT.as_secs().cast_signed(), 0);
        setsockopt(&listener, sockopt::ReceiveTimeout, &timeout)?;
        Ok(listener)
    }

    /// Connects to the server pod. The calling thread must be in the client pod's namespace.
    fn connect(&self, port: u16) -> anyhow::Result<TcpStream> {
        let address = SocketAddrV4::new(self.address, port);
        let stream = TcpStream::connect_timeout(&address.into(), IO_TIMEOUT)
            .with_context(|| format!("cannot connect to {address}"))?;
        Ok(stream)
    }
}

fn join_thread<R>(thread: ScopedJoinHandle<'_, anyhow::Result<R>>) -> anyhow::Result<R> {
    let ended = thread.join();
    ended.map_err(|_| anyhow!("a thread has panicked"))?
}

/// Sends sequential 1-byte requests on one TCP connection for `time`, and returns the round-trip
/// times.
pub(crate) fn requests(pods: &PodPair, time: Duration) -> anyhow::Result<Vec<Duration>> {
    let listener = pods.listen(PORT)?;
    thread::scope(|scope| {
        let server = scope.spawn(|| -> anyhow::Result<()> {
            let (mut stream, _) = listener.accept().context("no request")?;
            stream.set_nodelay(true)?;
            let mut byte = [0];
            while stream.read(&mut byte)? > 0 {
                stream.write_all(&byte)?;
            }
            Ok(())
        });
        let client = scope.spawn(|| {
            pods.from.enter()?;
            time_requests(pods.connect(PORT)?, time)
        });
        let trips = join_thread(client)?;
        join_thread(server)?;
        Ok(trips)
    })
}

fn time_requests(mut stream: TcpStream, time: Duration) -> anyhow::Result<Vec<Duration>> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    let mut trips = Vec::with_capacity(1 << 16);
    let (begin, mut byte) = (Instant::now(), [0]);
    let mut last = begin;
    while last - begin < time {
        stream.write_all(&byte)?;
        stream.read_exact(&mut byte).context("no response")?;
        let now = Instant::now();
        trips.push(now - last);
        last = now;
    }
    Ok(trips)
}

/// Sorts `rtts` and returns the given quantile (0 to 1) in microseconds, or `None` if there are no
/// samples.
pub(crate) fn percentile(rtts: &mut [Duration], quantile: f64) -> Option<f64> {
    rtts.sort_unstable();
    #[expect(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a place among some ten thousands"
    )]
    let index = (rtts.len() as f64 * quantile) as usize;
    let trip = rtts.get(index).or(rtts.last())?;
    Some(trip.as_secs_f64() * 1e6)
}

/// The number of completed connections and the time they took.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompletedConnections {
    pub(crate) connections: u32,
    pub(crate) time: Duration,
}

/// Returns the number of server ports that one client needs for a run of length `time`.
fn ports_per_client(time: Duration) -> u32 {
    let connections = time.as_secs_f64() * f64::from(MAX_CONNECTION_RATE);
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "at most 300: a minute's"
    )]
    let ports = (connections / f64::from(CONNECTIONS_PER_PORT)).ceil() as u32;
    ports.max(1)
}

/// Returns the server ports that client number `client` connects to. Each round of the benchmark
/// uses new ports, because the previous round's connections are still in TIME_WAIT.
fn ports(round: u32, client: u16, time: Duration) -> impl Iterator<Item = u16> {
    let each = ports_per_client(time);
    let first = (round * u32::from(CLIENTS) + u32::from(client)) * each;
    (first..first + each).map(|n| FIRST_PORT + u16::try_from(n % MAX_PORTS).unwrap_or(0))
}

/// Measures the connection rate with [`CLIENTS`] clients. Each connection exchanges one byte in
/// each direction. The client closes first, so the client's socket ends in TIME_WAIT and the
/// connection is not reset.
pub(crate) fn connections(
    pods: &PodPair,
    round: u32,
    time: Duration,
) -> anyhow::Result<CompletedConnections> {
    let mut listeners = Vec::new();
    for client in 0..CLIENTS {
        let ports = ports(round, client, time);
        let of_one: anyhow::Result<Vec<_>> = ports.map(|port| pods.listen(port)).collect();
        listeners.push(of_one?);
    }
    let before = time_wait_count(&pods.from)?;
    let opened = thread::scope(|scope| {
        let servers: Vec<_> = listeners
            .iter()
            .map(|listeners| scope.spawn(|| serve(listeners)))
            .collect();
        let begin = Instant::now();
        let clients: Vec<_> = (0..CLIENTS)
            .map(|client| {
                scope.spawn(move || {
                    pods.from.enter()?;
                    open(pods, ports(round, client, time), begin, time)
                })
            })
            .collect();
        let mut all = CompletedConnections {
            connections: 0,
            time: Duration::ZERO,
        };
        for client in clients {
            let one = join_thread(client)?;
            all.connections += one.connections;
            all.time = all.time.max(one.time);
        }
        servers.into_iter().try_for_each(join_thread)?;
        anyhow::Ok(all)
    })?;
    let waiting = time_wait_count(&pods.from)?.saturating_sub(before);
    ensure!(
        time > MAX_VERIFIABLE_RUN || waiting >= opened.connections / 10 * 9,
        "of {} connections only {waiting} are in TIME_WAIT: the kernel has cut others short",
        opened.connections
    );
    Ok(opened)
}

fn open(
    pods: &PodPair,
    ports: impl Iterator<Item = u16>,
    begin: Instant,
    time: Duration,
) -> anyhow::Result<CompletedConnections> {
    let mut opened = CompletedConnections {
        connections: 0,
        time: Duration::ZERO,
    };
    for port in ports {
        for _ in 0..CONNECTIONS_PER_PORT {
            opened.time = begin.elapsed();
            if opened.time >= time {
                // A connection without a request signals the server to stop.
                drop(pods.connect(port)?);
                return Ok(opened);
            }
            let mut stream = pods.connect(port)?;
            stream.set_read_timeout(Some(IO_TIMEOUT))?;
            let mut byte = [0];
            stream.write_all(&byte)?;
            stream.read_exact(&mut byte).context("no response")?;
            opened.connections += 1;
        }
    }
    opened.time = begin.elapsed();
    Ok(opened)
}

fn serve(listeners: &[TcpListener]) -> anyhow::Result<()> {
    for listener in listeners {
        for _ in 0..CONNECTIONS_PER_PORT {
            let (mut stream, _) = listener.accept().context("no connection")?;
            let mut byte = [0];
            if stream.read(&mut byte)? == 0 {
                return Ok(());
            }
            stream.write_all(&byte)?;
            // Wait for the client to close.
            let _ = stream.read(&mut byte)?;
        }
    }
    Ok(())
}

/// Returns the number of TIME_WAIT sockets in `namespace`.
fn time_wait_count(namespace: &PktgenNetns) -> anyhow::Result<u32> {
    namespace.with(|| {
        // Unlike /proc/net, this path follows the calling thread's namespace.
        let text = fs::read_to_string("/proc/thread-self/net/sockstat")?;
        parse_time_wait_count(&text).context("the kernel does not count connections in TIME_WAIT")
    })
}

fn parse_time_wait_count(sockstat: &str) -> Option<u32> {
    let line = sockstat
        .lines()
        .find_map(|line| line.strip_prefix("TCP: "))?;
    let mut words = line.split_whitespace();
    words.find(|word| *word == "tw")?;
    words.next()?.parse().ok()
}

/// The number of datagrams sent and received, and the time spent sending.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DatagramCounts {
    pub(crate) sent: u64,
    pub(crate) received: u64,
    pub(crate) time: Duration,
}

/// Sends UDP datagrams from one thread as fast as possible, with one datagram per system call. A
/// second thread counts the datagrams that are received.
pub(crate) fn datagrams(pods: &PodPair, time: Duration) -> anyhow::Result<DatagramCounts> {
    let address = SocketAddrV4::new(pods.address, PORT);
    let sink = pods.to.with(|| Ok(UdpSocket::bind(address)?))?;
    let sender = pods.from.with(|| {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.connect(address)?;
        Ok(socket)
    })?;
    // Once the sender has stopped, a timeout means that all datagrams have arrived.
    sink.set_read_timeout(Some(Duration::from_millis(200)))?;
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let reader = scope.spawn(|| -> anyhow::Result<u64> {
            let (mut received, mut data) = (0, [0; 2 * DATAGRAM_BYTES]);
            loop {
                match sink.recv(&mut data) {
                    Ok(length) => received += u64::from(length == DATAGRAM_BYTES),
                    // A timeout, or a signal.
                    Err(_) if ended.load(Ordering::Acquire) => return Ok(received),
                    Err(_) => {}
                }
            }
        });
        let sent = flood(&sender, time);
        let time = sent.as_ref().map_or(Duration::ZERO, |(_, time)| *time);
        ended.store(true, Ordering::Release);
        let received = join_thread(reader)?;
        let (sent, _) = sent.context("cannot send datagrams")?;
        Ok(DatagramCounts {
            sent,
            received,
            time,
        })
    })
}

fn flood(socket: &UdpSocket, time: Duration) -> std::io::Result<(u64, Duration)> {
    let (begin, mut sent) = (Instant::now(), 0);
    loop {
        // Read the clock only once per 16 datagrams.
        for _ in 0..16 {
            socket.send(&[0; DATAGRAM_BYTES])?;
            sent += 1;
        }
        let passed = begin.elapsed();
        if passed >= time {
            return Ok((sent, passed));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_sorts_its_samples() {
        let mut trips: Vec<_> = (1..=1000).rev().map(Duration::from_micros).collect();
        let near = |value: Option<f64>, expected: f64| {
            value.is_some_and(|value| (value - expected).abs() < 1e-6)
        };
        assert!(near(percentile(&mut trips, 0.5), 501.0));
        assert!(near(percentile(&mut trips, 0.99), 991.0));
        assert!(near(percentile(&mut trips, 1.0), 1000.0));
        assert!(percentile(&mut [], 0.5).is_none());
    }

    #[test]
    fn no_port_is_used_twice_within_a_minute() {
        for time in [0.05, 0.5, 3.0].map(Duration::from_secs_f64) {
            let all: Vec<_> = (0..20)
                .flat_map(|round| (0..CLIENTS).map(move |client| (round, client)))
                .flat_map(|(round, client)| ports(round, client, time))
                .collect();
            let different: std::collections::BTreeSet<_> = all.iter().collect();
            assert_eq!(all.len(), different.len(), "{time:?}");
            assert!(all.iter().all(|port| *port >= FIRST_PORT));
        }
        let last = ports(1000, 3, Duration::from_secs(60));
        assert!(last.count() >= 250, "a minute's");
    }

    #[test]
    fn parses_time_wait_count() {
        let text =
            "sockets: used 3\nTCP: inuse 3 orphan 0 tw 8123 alloc 7 mem 0\nUDP: inuse 1 mem 0\n";
        assert_eq!(parse_time_wait_count(text), Some(8123));
        assert_eq!(parse_time_wait_count("TCP: inuse 3\n"), None);
        assert_eq!(parse_time_wait_count("UDP: tw 1\n"), None);
    }
}
