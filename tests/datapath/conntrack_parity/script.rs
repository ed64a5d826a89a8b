//! Generates the exchanges from a seed.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::Step::{Chat, Close, Closed, Connect, Idle, Outage, Reset, Send, Stray};
use crate::common::Transport::{self, Tcp, Udp};

pub(super) const CLIENT: usize = 0;
pub(super) const SERVER: usize = 1;
/// The first server port. It is an ephemeral one, so port numbers do not reveal the client.
pub(super) const FIRST_PORT: u16 = 40_000;
/// Outlasts conntrack's 10 seconds for a reset connection, and a sweep of the flow table.
const LONG_IDLE: Step = Idle(13);

/// The TCP flags of a stray segment.
#[derive(Clone, Copy, Debug)]
pub(super) enum Flags {
    Syn,
    Rst,
    /// An RST with a wrong checksum.
    DamagedRst,
    FinAck,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    Direct,
    Dnat,
}

/// A step of an exchange. A leading `usize` is the end that acts: [`CLIENT`] or [`SERVER`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// Opens a new socket on the exchange's client port.
    Connect(Route),
    /// Sends this many bytes, and waits for their arrival.
    Send(usize, usize),
    /// Exchanges enough small messages for NAT offload and for the workers.
    Chat,
    /// Sends a segment at this distance from the current sequence number.
    Stray(usize, Flags, i32),
    /// Waits for this many seconds.
    Idle(u64),
    /// Loses the end's packets for this many seconds, while the next steps run.
    Outage(usize, u64),
    /// Sends a FIN, and waits for its arrival.
    Close(usize),
    Reset(usize),
    /// Waits until both ends have finished closing.
    Closed,
}

#[derive(Clone, Debug)]
pub(super) struct Script {
    pub(super) transport: Transport,
    pub(super) has_policy: bool,
    pub(super) is_ipv6: bool,
    /// The client's port, and the server's, which identifies the exchange.
    pub(super) ports: [u16; 2],
    pub(super) steps: Vec<Step>,
}

struct Generator(StdRng);

impl Generator {
    fn end(&mut self) -> usize {
        self.0.random_range(CLIENT..=SERVER)
    }

    fn send(&mut self, end: usize) -> Step {
        let longest = if self.0.random() { 100 } else { 6000 };
        Send(end, self.0.random_range(1..longest))
    }

    fn stray(&mut self, end: usize, flags: Flags) -> Step {
        let distance: i32 = self.0.random_range(1 << 28..1 << 30);
        Stray(
            end,
            flags,
            if self.0.random() { distance } else { -distance },
        )
    }

    fn opening(&mut self, route: Route) -> Vec<Step> {
        let mut steps = vec![Connect(route), self.send(CLIENT), self.send(SERVER)];
        steps.extend(self.0.random_ratio(1, 3).then_some(Chat));
        steps
    }

    fn closing(&mut self) -> Vec<Step> {
        let end = self.end();
        match self.0.random_range(0..3) {
            0 => vec![Reset(end), Closed],
            1 => vec![Close(end), self.send(1 - end), Close(1 - end), Closed],
            _ => vec![Close(end), Close(1 - end), Closed],
        }
    }

    /// Returns what follows the opening of each TCP exchange in which `end` acts first.
    fn tcp(&mut self, end: usize, route: Route) -> Vec<Vec<Step>> {
        let (peer, mut all) = (1 - end, Vec::new());
        for flags in [Flags::Rst, Flags::FinAck, Flags::Syn] {
            for senders in [&[CLIENT][..], &[SERVER][..], &[peer, end][..]] {
                // The pause lets the last ACKs pass, which could undo the stray segment's effect.
                let mut steps = vec![Idle(1)];
                steps.extend(senders.iter().map(|it| self.stray(*it, flags)));
                steps.extend([LONG_IDLE, self.send(end), self.send(peer)]);
                all.push([steps, self.closing()].concat());
            }
        }
        let damaged = Stray(end, Flags::DamagedRst, 10_000);
        let steps = vec![Idle(1), damaged, LONG_IDLE, self.send(SERVER)];
        all.push([steps, self.closing()].concat());
        // Conntrack itself loses a half-closed connection to a stray RST or SYN.
        let (stray, rest) = (self.stray(peer, Flags::FinAck), self.send(peer));
        all.push(vec![
            Close(end),
            Idle(1),
            stray,
            LONG_IDLE,
            rest,
            Close(peer),
            Closed,
        ]);
        all.push(vec![
            Close(end),
            LONG_IDLE,
            self.send(peer),
            Close(peer),
            Closed,
        ]);
        // The last ACK is lost, or the last FIN, or data.
        for lossy in [end, peer] {
            all.push(vec![Close(end), Outage(lossy, 7), Close(peer), Closed]);
        }
        all.push([vec![Outage(end, 7), self.send(end)], self.closing()].concat());
        // Further connections reuse the port.
        for routes in [[route; 3], [Route::Direct, Route::Dnat, Route::Direct]] {
            let mut steps = self.closing();
            for route in routes {
                steps.extend(self.opening(route));
                steps.extend([Idle(self.0.random_range(0..5)), self.send(end)]);
                steps.extend(self.closing());
            }
            all.push(steps);
        }
        all
    }

    fn udp(&mut self, end: usize) -> Vec<Vec<Step>> {
        let resume = vec![Idle(5), self.send(end), self.send(1 - end)];
        let reuse =
            [Route::Dnat, Route::Direct].map(|it| [self.opening(it), resume.clone()].concat());
        let stream = [vec![Chat, Idle(1), Chat, Idle(1), Chat], resume.clone()];
        vec![resume, reuse.concat(), stream.concat()]
    }
}

pub(super) fn generate(seed: u64) -> Vec<Script> {
    let mut generator = Generator(StdRng::seed_from_u64(seed));
    let (mut scripts, mut port) = (Vec::new(), FIRST_PORT);
    for (has_policy, route) in [
        (true, Route::Direct),
        (true, Route::Dnat),
        (false, Route::Dnat),
    ] {
        for (transport, end) in [(Tcp, CLIENT), (Tcp, SERVER), (Udp, CLIENT), (Udp, SERVER)] {
            let all = match transport {
                Tcp => generator.tcp(end, route),
                Udp => generator.udp(end),
            };
            for rest in all {
                let client_port = if generator.0.random() {
                    port - 30_000
                } else {
                    port + 10_000
                };
                scripts.push(Script {
                    transport,
                    has_policy,
                    is_ipv6: generator.0.random(),
                    ports: [client_port, port],
                    steps: [generator.opening(route), rest].concat(),
                });
                port += 1;
            }
        }
    }
    scripts
}
