//! One-way TCP transfers, and continuous streams that run while a test disrupts the agents.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::sync::{Arc, LazyLock, Mutex};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

use super::sockets::{listen, udp_receiver};
use super::{Background, Transport, bind, is_timeout, socket_address, wildcard};
use crate::common::{Pod, wait_for};

const TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_micros(500);
/// The period of the TCP data. It is prime, so misplaced segments do not match.
const PERIOD: usize = 100_003;
const READ_SIZE: usize = 1 << 16;

/// Returns `length` bytes of a TCP stream, from `offset` on.
fn pattern(offset: usize, length: usize) -> &'static [u8] {
    static BYTES: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let period = (0..PERIOD).map(|i| ((i * 2_654_435_761) >> 24) as u8);
        period.collect::<Vec<_>>().repeat(2)
    });
    &BYTES[offset % PERIOD..][..length]
}

/// Reads and verifies the bytes from `offset` on. Returns their number, which is 0 at the end.
fn read_pattern(mut from: &TcpStream, offset: usize) -> io::Result<usize> {
    let mut buffer = vec![0; READ_SIZE];
    let length = from.read(&mut buffer)?;
    let is_intact = buffer[..length] == *pattern(offset, length);
    assert!(is_intact, "corrupted bytes after the first {offset}");
    Ok(length)
}

/// Returns the highest CPU that the calling thread may use.
pub fn last_cpu() -> usize {
    let allowed = sched_getaffinity(Pid::from_raw(0)).expect("an affinity");
    let mut cpus = (0..CpuSet::count()).rev();
    cpus.find(|it| allowed.is_set(*it) == Ok(true))
        .expect("a CPU")
}

/// The receiver's counters. Only UDP has the last two.
#[derive(Clone, Copy, Default)]
struct Counters {
    /// Bytes for TCP, and datagrams for UDP.
    arrived: u64,
    highest_number: u64,
    reordered: u64,
}

/// A stream of traffic from one pod to another. The traffic continues until this value is dropped.
pub struct Stream {
    _threads: [Background; 2],
    counters: Arc<Mutex<Counters>>,
    to: SocketAddr,
    /// More than may be in flight, in the unit of [`Counters::arrived`].
    margin: u64,
}

impl Pod {
    /// Returns both ends of a connection to `target`, which the pod `to` accepts at `local`.
    fn connect(&self, target: SocketAddr, to: &Pod, local: SocketAddr) -> [TcpStream; 2] {
        let listener = listen(&to.namespace, local);
        let deadline = Instant::now() + Duration::from_secs(10);
        let client = loop {
            match (self.namespace).enter(|| TcpStream::connect_timeout(&target, TIMEOUT)) {
                Ok(client) => break client,
                Err(error) => assert!(Instant::now() < deadline, "TCP to {target}: {error}"),
            }
            sleep(Duration::from_millis(50));
        };
        listener.set_read_timeout(Some(TIMEOUT)).expect("a socket");
        [client, listener.accept().expect("a client").0.into()]
    }

    /// Sends `bytes` bytes over TCP to `address` in the pod `to`, and asserts that they arrive
    /// intact.
    pub fn tcp(&self, to: &Pod, address: &str, bytes: usize) {
        const WRITE_SIZE: usize = 8192;
        let target = socket_address(address, 5000);
        let [mut client, server] = self.connect(target, to, wildcard(target, 5000));
        client.set_write_timeout(Some(TIMEOUT)).expect("a socket");
        let mut arrived = 0;
        thread::scope(|scope| {
            scope.spawn(move || {
                let mut offsets = (0..bytes).step_by(WRITE_SIZE);
                offsets.try_for_each(|at| client.write_all(pattern(at, WRITE_SIZE.min(bytes - at))))
            });
            while let Ok(length @ 1..) = read_pattern(&server, arrived) {
                arrived += length;
            }
            drop(server);
        });
        assert_eq!(arrived, bytes, "bytes over TCP to {address}");
    }

    /// Starts a TCP stream to `address` in the pod `to`. The receiver verifies every byte.
    pub fn tcp_stream(&self, to: &Pod, address: &str, port: u16) -> Stream {
        let target = socket_address(address, port);
        Stream::tcp(self.connect(target, to, target), PAUSE)
    }

    /// Like [`Self::tcp_stream`], but at 40 kB/s, which leaves an emulated CPU idle.
    pub fn slow_tcp_stream(&self, to: &Pod, address: &str, port: u16) -> Stream {
        let target = socket_address(address, port);
        Stream::tcp(self.connect(target, to, target), Duration::from_millis(100))
    }

    /// Starts a TCP stream to a Service's `frontend`, whose backend is `port` in the pod `to`.
    pub fn tcp_stream_via(&self, frontend: (&str, u16), to: &Pod, port: u16) -> Stream {
        let (target, backend) = (socket_address(frontend.0, frontend.1), to.v4());
        Stream::tcp(
            self.connect(target, to, socket_address(&backend, port)),
            PAUSE,
        )
    }

    /// Starts a stream of `rate` numbered datagrams per second to `address` in the pod `to`. The
    /// sender runs on the [`last_cpu`], because packets from two CPUs overtake each other.
    pub fn udp_stream(&self, to: &Pod, address: &str, port: u16, rate: u32) -> Stream {
        let target = socket_address(address, port);
        let receiver = UdpSocket::from(udp_receiver(&to.namespace, target));
        let sender = bind(&self.namespace, Transport::Udp, wildcard(target, 0)).expect("a socket");
        sender.connect(&target.into()).expect("a route");
        (sender.set_write_timeout(Background::TIMEOUT)).expect("a socket");
        (receiver.set_read_timeout(Background::TIMEOUT)).expect("a socket");
        let (mut start, mut sent) = (None, 0_u64);
        let sender_step = move || {
            let start = start.get_or_insert_with(|| {
                let mut cpus = CpuSet::new();
                cpus.set(last_cpu()).expect("a CPU");
                sched_setaffinity(Pid::from_raw(0), &cpus).expect("an affinity");
                Instant::now()
            });
            let due = (start.elapsed() * rate).as_secs();
            while sent < due {
                match sender.send(&[(sent + 1).to_be_bytes(), [0; 8], [0; 8], [0; 8]].concat()) {
                    Err(error) if is_timeout(&error) => return Err(error),
                    // An ICMP error fails the next call, whose datagram then counts as lost.
                    _ => sent += 1,
                }
            }
            sleep(PAUSE);
            Ok(())
        };
        Stream::start(target, 200, sender_step, move |counters| {
            let mut number = [0; 8];
            receiver.recv(&mut number)?;
            let (number, mut counters) = (u64::from_be_bytes(number), lock(counters));
            counters.arrived += 1;
            counters.reordered += u64::from(number < counters.highest_number);
            counters.highest_number = counters.highest_number.max(number);
            Ok(())
        })
    }
}

fn lock(counters: &Mutex<Counters>) -> std::sync::MutexGuard<'_, Counters> {
    counters.lock().expect("no panic")
}

impl Stream {
    /// Sends 4 KiB after each `pause`.
    fn tcp([mut client, server]: [TcpStream; 2], pause: Duration) -> Self {
        (client.set_write_timeout(Background::TIMEOUT)).expect("a socket");
        (server.set_read_timeout(Background::TIMEOUT)).expect("a socket");
        let (to, mut sent, mut arrived) = (server.local_addr().expect("an address"), 0, 0);
        let sender_step = move || {
            sent += client.write(pattern(sent, 4096))?;
            sleep(pause);
            Ok(())
        };
        Self::start(to, 100_000, sender_step, move |counters| {
            match read_pattern(&server, arrived)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                length => arrived += length,
            }
            lock(counters).arrived = arrived as u64;
            Ok(())
        })
    }

    fn start(
        to: SocketAddr,
        margin: u64,
        send: impl FnMut() -> io::Result<()> + Send + 'static,
        mut receive: impl FnMut(&Mutex<Counters>) -> io::Result<()> + Send + 'static,
    ) -> Self {
        let counters = Arc::default();
        let shared = Arc::clone(&counters);
        let receiver = Background::repeat(move || receive(&shared));
        let stream = Self {
            _threads: [Background::repeat(send), receiver],
            counters,
            to,
            margin,
        };
        stream.await_progress();
        stream
    }

    /// Returns the number of bytes (TCP) or of datagrams (UDP) that have arrived.
    pub fn arrived(&self) -> u64 {
        lock(&self.counters).arrived
    }

    /// Waits until newly sent data arrives, and returns how long that took.
    pub fn await_progress(&self) -> Duration {
        let (start, goal) = (Instant::now(), self.arrived() + self.margin);
        wait_for(&format!("the stream to {}", self.to), || {
            self.arrived() > goal
        });
        start.elapsed()
    }

    /// Returns the number of datagrams that arrived out of order.
    pub fn reordered(&self) -> u64 {
        lock(&self.counters).reordered
    }

    /// Returns the number of datagrams missing below the highest sequence number received.
    pub fn lost(&self) -> u64 {
        let counters = lock(&self.counters);
        counters.highest_number.saturating_sub(counters.arrived)
    }
}
