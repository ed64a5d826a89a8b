//! Plays both ends of a script with real sockets.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, UdpSocket};
use std::thread::sleep;
use std::time::{Duration, Instant};

use etherparse::TcpHeader;
use socket2::{Domain, Protocol, Socket, Type};
use viaduct_encap::checksum::{fold, pseudo_header, sum};

use super::relay::Relay;
use super::script::{CLIENT, Flags, Route, SERVER, Script, Step};
use super::{Network, SERVICES};
use crate::common::Transport::{Tcp, Udp};
use crate::common::{Pod, socket_address};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The index of the step that failed, and its error.
pub(super) type Outcome = Result<(), (usize, io::Error)>;

struct Exchange<'a> {
    script: &'a Script,
    pods: &'a [Pod],
    relay: &'a Relay,
    timeout: Duration,
    /// The server's listener, or its UDP socket.
    server: Socket,
    ends: Vec<Socket>,
    /// The source of the client's last datagram, as the server sees it.
    udp_client: Option<SocketAddr>,
    messages: u8,
}

fn server_address(script: &Script, server: &Pod, route: Route) -> SocketAddr {
    let addresses = match route {
        Route::Direct => server.backend().0,
        Route::Dnat => SERVICES[usize::from(script.has_policy)].map(String::from),
    };
    socket_address(
        &addresses[usize::from(script.is_ipv6)],
        script.ports[SERVER],
    )
}

/// Runs a script, with `timeout` for each step.
pub(super) fn run(network: Network<'_>, script: &Script, timeout: Duration) -> Outcome {
    let pods = &network.pods[2 * usize::from(script.has_policy)..];
    let address = server_address(script, &pods[SERVER], Route::Direct);
    let server = pods[SERVER].namespace.enter(|| match script.transport {
        Tcp => TcpListener::bind(address).map(Socket::from),
        Udp => UdpSocket::bind(address).map(Socket::from),
    });
    let mut exchange = Exchange {
        script,
        pods,
        relay: network.relay,
        timeout,
        server: server.expect("a free port"),
        ends: Vec::new(),
        udp_client: None,
        messages: 0,
    };
    let mut steps = script.steps.iter().enumerate();
    steps.try_for_each(|(index, step)| exchange.step(*step).map_err(|error| (index, error)))
}

fn ensure(holds: bool, kind: ErrorKind) -> io::Result<()> {
    holds.then_some(()).ok_or(kind.into())
}

impl Exchange<'_> {
    fn step(&mut self, step: Step) -> io::Result<()> {
        let (relay, port) = (self.relay, self.script.ports[SERVER]);
        match step {
            Step::Connect(route) => self.connect(route)?,
            Step::Send(end, length) => self.send(end, length)?,
            Step::Chat => (0..70).try_for_each(|it| self.send(it % 2, 10))?,
            Step::Stray(end, flags, distance) => self.stray(end, flags, distance)?,
            Step::Idle(seconds) => sleep(Duration::from_secs(seconds)),
            Step::Outage(end, seconds) => {
                relay.with(port, 1 - end, |it| it.interrupt(Duration::ZERO));
                relay.with(port, end, |it| it.interrupt(Duration::from_secs(seconds)));
            }
            Step::Close(end) => {
                self.ends[end].shutdown(Shutdown::Write)?;
                let unexpected = self.ends[1 - end].read_to_end(&mut Vec::new())?;
                ensure(unexpected == 0, ErrorKind::InvalidData)?;
            }
            Step::Reset(end) => self.ends.remove(end).set_linger(Some(Duration::ZERO))?,
            Step::Closed => self.await_closed()?,
        }
        Ok(())
    }

    /// Waits for a quiet link too, because a late segment or the reset that answers it can break the
    /// port's next connection on any network (RFC 1337).
    fn await_closed(&self) -> io::Result<()> {
        let (began, port, mut quiet_polls) = (Instant::now(), self.script.ports[SERVER], 0);
        while quiet_polls < 3 {
            ensure(began.elapsed() < self.timeout, ErrorKind::TimedOut)?;
            sleep(POLL_INTERVAL);
            let is_busy = self.ends.iter().any(|it| it.peer_addr().is_ok())
                || (CLIENT..=SERVER).any(|end| self.relay.with(port, end, |it| it.delayed > 0));
            quiet_polls = if is_busy { 0 } else { quiet_polls + 1 };
        }
        Ok(())
    }

    fn connect(&mut self, route: Route) -> io::Result<()> {
        self.ends.clear();
        let (script, client) = (self.script, &self.pods[CLIENT].namespace);
        let to = server_address(script, &self.pods[SERVER], route);
        let client = client
            .flow(script.transport, to, script.ports[CLIENT])?
            .socket;
        let timeout = if script.transport == Tcp {
            self.timeout
        } else {
            POLL_INTERVAL
        };
        for socket in [&client, &self.server] {
            socket.set_read_timeout(Some(timeout))?;
        }
        let server = match script.transport {
            // Unlike socket2, the standard library repeats an interrupted accept(2).
            Tcp => Socket::from(TcpListener::from(self.server.try_clone()?).accept()?.0),
            Udp => self.server.try_clone()?,
        };
        self.ends = vec![client, server];
        Ok(())
    }

    fn send(&mut self, end: usize, length: usize) -> io::Result<()> {
        self.messages = self.messages.wrapping_add(1);
        let (message, mut received) = (vec![self.messages; length], vec![0; length]);
        if self.script.transport == Tcp {
            self.ends[end].write_all(&message)?;
            self.ends[1 - end].read_exact(&mut received)?;
            return ensure(received == message, ErrorKind::InvalidData);
        }
        let (socket, began) = (
            UdpSocket::from(self.ends[1 - end].try_clone()?),
            Instant::now(),
        );
        while began.elapsed() < self.timeout {
            match self.udp_client.filter(|_| end == SERVER) {
                Some(client) => self.server.send_to(&message, &client.into())?,
                None => self.ends[CLIENT].send(&message)?,
            };
            // Any other datagram is a late copy.
            while let Ok((size, source)) = socket.recv_from(&mut received) {
                if received[..size] == message[..] {
                    if end == CLIENT {
                        self.udp_client = Some(source);
                    }
                    return Ok(());
                }
            }
        }
        Err(ErrorKind::TimedOut.into())
    }

    fn stray(&self, end: usize, flags: Flags, distance: i32) -> io::Result<()> {
        let addresses = [self.ends[end].local_addr()?, self.ends[end].peer_addr()?];
        let [from, to] = addresses.map(|it| it.as_socket().expect("an IP address"));
        let [sequence, ack] = self
            .relay
            .with(self.script.ports[SERVER], end, |it| it.numbers);
        let sequence = sequence.wrapping_add_signed(distance);
        let mut header = TcpHeader::new(from.port(), to.port(), sequence, 512);
        match flags {
            Flags::Syn => header.syn = true,
            Flags::Rst | Flags::DamagedRst => header.rst = true,
            Flags::FinAck => {
                (header.fin, header.ack, header.acknowledgment_number) = (true, true, ack);
            }
        }
        let pseudo = pseudo_header(from.ip(), to.ip(), 6, TcpHeader::MIN_LEN);
        header.checksum = !fold(pseudo + sum(&header.to_bytes()));
        header.window_size += u16::from(matches!(flags, Flags::DamagedRst));
        let open = || Socket::new(Domain::for_address(to), Type::RAW, Some(Protocol::TCP));
        let raw = self.pods[end].namespace.enter(open)?;
        raw.send_to(&header.to_bytes(), &SocketAddr::new(to.ip(), 0).into())
            .map(drop)
    }
}
