//! A simulated network with a virtual clock, packet loss, delay, duplication, partitions and
//! restarts. It is deterministic for a given seed.
#![allow(unreachable_pub, reason = "a part of the test beside it")]

mod inspect;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use ipnet::IpNet;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ring::signature::Ed25519KeyPair;
use viaduct_gossip::{
    Announcement, Certificate, CertificateBody, DatagramCipher, Engine, EngineOptions, GossipEvent,
    GossipMessage, KeyRing, Member, NameHash, NetworkPart, PodGroup, PrefixClaim, RecordCache,
    SignatureCache, SwimTimings, TrustPolicy, public_key,
};

/// The Unix time at which simulations start.
const DAY_ZERO: u64 = 1_800_000_000;

/// The packet loss and duplication rates of the simulated network.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// The number of datagrams lost per thousand.
    pub loss: u32,
    /// The number of datagrams duplicated per thousand.
    pub twice: u32,
}

/// A simulated node. It has an engine only while it runs.
struct SimNode {
    name: String,
    /// Distinguishes the keys of nodes that have the same name.
    key_number: u8,
    /// The seed of the CA key that the node has. Without one, it trusts on first use.
    ca: Option<u8>,
    incarnation: u64,
    engine: Option<Engine>,
    /// The number of times that the simulated node has changed its prefixes. Every node announces
    /// two basic prefixes, which are derived from this number.
    changes: u8,
    /// The number of prefixes that the node announces in addition to the two that every node has.
    extra_prefixes: u16,
    /// The number of address changes so far.
    moves: u8,
    /// The prefix claims that the test has explicitly made for this node, with their timestamps. A
    /// real node stores such timestamps in the file `NODE.claims`.
    claims: BTreeMap<(u32, IpNet), u64>,
    /// The record cache from the node's last run.
    cache: Option<RecordCache>,
    /// The node's wall clock at simulation time zero, in Unix seconds.
    day_zero: u64,
    /// The offset of the node's monotonic clock from simulation time.
    ahead: Duration,
    /// The names of the nodes that this node's engine has reported as changed.
    changed_nodes: BTreeSet<String>,
    /// The node's pods. `None` simulates an older release that does not support pod records (nodes'
    /// signed lists of their pods).
    pods: Option<Vec<PodGroup>>,
}

pub struct SimNetwork {
    pub now: Duration,
    pub faults: Faults,
    /// The maximum UDP payload. Larger datagrams are dropped without an ICMP error.
    pub path: usize,
    pub detection: SwimTimings,
    /// The partition of each node. Nodes in different partitions cannot reach each other.
    pub sides: Vec<u8>,
    /// A lying node, which ignores the ballots on its backdated claims.
    pub ignores_disputes: Option<usize>,
    /// A node that never votes, like one of release 0.3.0.
    pub ignores_queries: Option<usize>,
    nodes: Vec<SimNode>,
    wakes: BTreeSet<(Duration, usize)>,
    wake_of: Vec<Option<Duration>>,
    in_flight: BTreeMap<(Duration, u64), (usize, usize, Vec<u8>)>,
    number: u64,
    rng: StdRng,
    /// Bytes sent, UDP and IPv4 headers included.
    pub bytes: u64,
    pub longest: usize,
    /// The signature cache that all nodes share.
    verified: SignatureCache,
}

pub fn address(node: usize) -> SocketAddr {
    let [_, a, b, c] = u32::try_from(node + 1).expect("few").to_be_bytes();
    SocketAddr::from(([10, a, b, c], 7950))
}

/// Returns the addresses and prefixes that `node` advertises at address `at`. The prefixes depend
/// on `change`.
pub fn content(node: usize, at: SocketAddr, change: u8) -> Announcement {
    let [_, _, b, c] = u32::try_from(node).expect("few").to_be_bytes();
    let claim = |prefix: String| PrefixClaim {
        prefix: prefix.parse().expect("a prefix"),
        since: 1,
    };
    Announcement {
        gossip: at,
        vteps: vec![at.ip()],
        networks: vec![NetworkPart {
            vni: 1,
            port: 8472,
            mac: [2, 0, 0, 0, b, c],
            mac6: [2, 0, 0, 0, b, c],
            prefixes: vec![
                claim(format!("172.{b}.{c}.{change}/32")),
                claim(format!("fd00:{b:x}:{c:x}:{change:x}::/64")),
            ],
            moved: Vec::new(),
            delegated: Vec::new(),
        }],
    }
}

fn decode(datagram: &[u8]) -> Option<GossipMessage> {
    let mut cipher = DatagramCipher::new(KeyRing::new("simulated", &[[1; 32]]), [0; 16]);
    let mut datagram = datagram.to_vec();
    let message = (cipher.decrypt(&mut datagram)).and_then(|(_, it)| GossipMessage::from_bytes(it));
    message.ok()
}

impl SimNetwork {
    /// Creates a network of `count` stopped nodes.
    pub fn new(count: usize, seed: u64, faults: Faults) -> Self {
        let nodes = (0..count)
            .map(|n| SimNode {
                name: format!("node-{n}"),
                key_number: 0,
                ca: None,
                incarnation: 0,
                engine: None,
                changes: 0,
                extra_prefixes: 0,
                claims: BTreeMap::new(),
                cache: None,
                day_zero: DAY_ZERO,
                moves: 0,
                ahead: Duration::ZERO,
                changed_nodes: BTreeSet::new(),
                pods: None,
            })
            .collect();
        Self {
            now: Duration::ZERO,
            faults,
            path: usize::MAX,
            detection: SwimTimings::default(),
            sides: vec![0; count],
            ignores_disputes: None,
            ignores_queries: None,
            nodes,
            wakes: BTreeSet::new(),
            wake_of: vec![None; count],
            in_flight: BTreeMap::new(),
            number: 0,
            rng: StdRng::seed_from_u64(seed),
            bytes: 0,
            longest: 0,
            verified: SignatureCache::default(),
        }
    }

    pub fn name(&mut self, node: usize, name: &str) {
        name.clone_into(&mut self.nodes[node].name);
    }

    /// Gives a node another signing key from its next start.
    pub fn replace_key(&mut self, node: usize) {
        self.nodes[node].key_number += 1;
    }

    /// Gives a node the CA key with the seed `ca` from its next start.
    pub fn set_ca(&mut self, node: usize, ca: u8) {
        self.nodes[node].ca = Some(ca);
    }

    /// Makes a node's next start set its incarnation from the true time, as a real node does.
    pub fn advance_incarnation(&mut self, node: usize) {
        self.nodes[node].incarnation = self.time_of_day();
    }

    fn ca_key(&self, node: usize) -> Option<Ed25519KeyPair> {
        let seed = [self.nodes[node].ca?; 32];
        Some(Ed25519KeyPair::from_seed_unchecked(&seed).expect("32 bytes"))
    }

    /// Returns a certificate for `name` and the key of `node`, if that node has a CA key.
    pub fn certificate(&self, node: usize, name: &str) -> Option<Certificate> {
        let body = CertificateBody {
            name: name.to_owned(),
            key: public_key(&self.key(node)),
            issued: self.time_at(node),
            prefixes: None,
            addresses: None,
        };
        Some(Certificate::new(body, "simulated", &self.ca_key(node)?).expect("short"))
    }

    /// Returns a node's current gossip address.
    fn address_of(&self, node: usize) -> SocketAddr {
        let std::net::IpAddr::V4(ip) = address(node).ip() else {
            panic!("IPv4")
        };
        let [a, _, b, c] = ip.octets();
        SocketAddr::from(([a, self.nodes[node].moves, b, c], 7950))
    }

    /// Returns the node that currently has `address`.
    fn node_at(&self, address: SocketAddr) -> Option<usize> {
        let std::net::IpAddr::V4(ip) = address.ip() else {
            panic!("{address}")
        };
        let node = usize::try_from(u32::from(ip) & 0xffff).expect("few") - 1;
        (node < self.nodes.len() && self.address_of(node) == address).then_some(node)
    }

    /// Starts or restarts `node`, with node number `seed` as its only configured peer.
    pub fn start(&mut self, node: usize, seed: usize) {
        let (own, seed) = (self.address_of(node), self.address_of(seed));
        let (key, clock) = (self.key(node), self.time_at(node));
        let announcement = self.announcement_of(node);
        let certificate = self.certificate(node, &self.nodes[node].name);
        let trust = self.ca_key(node).map_or(TrustPolicy::Tofu, |ca| {
            TrustPolicy::SharedCa(public_key(&ca))
        });
        let it = &mut self.nodes[node];
        it.incarnation += 1;
        it.ahead = Duration::ZERO;
        let options = EngineOptions {
            cluster: "simulated".to_owned(),
            member: Member {
                name: it.name.clone(),
                address: own,
                incarnation: it.incarnation,
                instance: self.rng.random(),
                renewal: 0,
            },
            detection: self.detection,
            trust,
            certificate,
            verified: Some(self.verified.clone()),
            keys: KeyRing::new("simulated", &[[1; 32]]),
            seed: self.rng.random(),
        };
        let mut engine = Engine::new(options, key, self.now);
        engine.set_clock(clock);
        if let Some(kept) = it.cache.take() {
            engine.restore(kept, self.now);
        }
        engine.set_seeds(vec![seed]);
        let omitted = engine.set_pods(it.pods.as_deref(), self.now);
        assert_eq!(omitted, Ok(0));
        engine.announce(announcement, self.now).expect("short");
        it.engine = Some(engine);
        self.flush(node);
    }

    /// Sets the pods that `node` advertises.
    pub fn set_pods(&mut self, node: usize, pods: &[PodGroup]) {
        self.nodes[node].pods = Some(pods.to_vec());
        let now = self.clock(node);
        if let Some(engine) = &mut self.nodes[node].engine {
            assert_eq!(engine.set_pods(Some(pods), now), Ok(0));
            self.flush(node);
        }
    }

    /// Gives every node the records and membership of all others.
    pub fn prejoin(&mut self) {
        let engines = || self.nodes.iter().filter_map(|node| node.engine.as_ref());
        let own = |engine: &Engine| {
            let own = engine.store().get(NameHash::of(&engine.member().name));
            own.expect("announced").signed.clone()
        };
        let all: Vec<_> = engines().map(own).collect();
        for node in 0..self.nodes.len() {
            let now = self.clock(node);
            let engine = self.engine(node);
            engine.restore(all.clone().into(), now);
            engine.assume_members(now);
            self.flush(node);
        }
    }

    /// Stops a node abruptly, so that it does not announce that it is leaving the cluster. The
    /// node's record cache is saved.
    pub fn kill(&mut self, node: usize) {
        let engine = self.nodes[node].engine.take();
        self.nodes[node].cache = engine.map(|engine| engine.to_cache());
    }

    /// Pauses a node, and returns its engine for `resume`.
    pub fn pause(&mut self, node: usize) -> Option<Engine> {
        self.nodes[node].engine.take()
    }

    /// Resumes a paused node. The node's gossip engine is not notified that it was paused.
    pub fn resume(&mut self, node: usize, engine: Option<Engine>) {
        self.nodes[node].engine = engine;
        self.flush(node);
    }

    pub fn leave(&mut self, node: usize) {
        let now = self.clock(node);
        self.engine(node).leave(now);
        self.flush(node);
    }

    pub fn join(&mut self, node: usize) {
        let now = self.clock(node);
        self.engine(node).join(now).expect("short");
        self.flush(node);
    }

    /// Makes `node` replace the two prefixes that every simulated node announces with two different
    /// prefixes.
    pub fn change(&mut self, node: usize) {
        let it = &mut self.nodes[node];
        it.changes = it.changes.wrapping_add(1);
        self.announce(node);
    }

    fn announcement_of(&self, node: usize) -> Announcement {
        let it = &self.nodes[node];
        let mut announcement = content(node, self.address_of(node), it.changes);
        let more = (0..it.extra_prefixes).map(|n| PrefixClaim {
            prefix: format!("fd01:{node:x}:{n:x}::/64")
                .parse()
                .expect("a prefix"),
            since: 1,
        });
        announcement.networks[0].prefixes.extend(more);
        let claims = it.claims.iter().map(|((_, prefix), since)| PrefixClaim {
            prefix: *prefix,
            since: *since,
        });
        announcement.networks[0].prefixes.extend(claims);
        announcement
    }

    /// Makes `node` also claim `prefix`. The claim's timestamp is the current time on that node's
    /// clock.
    pub fn claim(&mut self, node: usize, prefix: &str) {
        self.claim_since(node, prefix, self.time_at(node));
    }

    /// Makes `node` claim `prefix` with the Unix timestamp `since`.
    pub fn claim_since(&mut self, node: usize, prefix: &str, since: u64) {
        let key = (1, prefix.parse().expect("a prefix"));
        self.nodes[node].claims.insert(key, since);
        if self.nodes[node].engine.is_some() {
            self.announce(node);
        }
    }

    fn announce(&mut self, node: usize) {
        let (now, content) = (self.clock(node), self.announcement_of(node));
        self.engine(node).announce(content, now).expect("short");
        self.flush(node);
    }

    /// Makes `node` announce extra prefixes in addition to the two that every node has. `by` is the
    /// number of extra prefixes.
    pub fn grow(&mut self, node: usize, by: u16) {
        self.nodes[node].extra_prefixes = by;
        self.announce(node);
    }

    /// Gives `node` a new address. Datagrams to the old address are lost.
    pub fn change_address(&mut self, node: usize) {
        self.nodes[node].moves = self.nodes[node].moves.wrapping_add(1);
        self.announce(node);
    }

    /// Makes a node's monotonic clock jump forward by `by`, as happens when the node's machine has
    /// been paused.
    pub fn jump(&mut self, node: usize, by: Duration) {
        self.nodes[node].ahead += by;
        let now = self.clock(node);
        self.engine(node).handle_timers(now);
        self.flush(node);
    }

    /// Gives the stopped node `to` the name, key and stored state of the stopped node `from`.
    pub fn copy_state(&mut self, from: usize, to: usize) {
        self.nodes[to].name = self.nodes[from].name.clone();
        self.nodes[to].cache = self.nodes[from].cache.clone();
        self.nodes[to].incarnation = self.nodes[from].incarnation;
    }

    /// Deletes a stopped node's record cache.
    pub fn lose_records(&mut self, node: usize) {
        self.nodes[node].cache = None;
    }

    fn clock(&self, node: usize) -> Duration {
        self.now + self.nodes[node].ahead
    }

    /// Returns the names of the nodes that the gossip engine of `node` has reported as changed
    /// since the last call.
    pub fn take_changed(&mut self, node: usize) -> BTreeSet<String> {
        std::mem::take(&mut self.nodes[node].changed_nodes)
    }

    /// Injects a message that is encrypted with the cluster key and has the source address of node
    /// `from`.
    pub fn inject(&mut self, from: usize, to: usize, message: &GossipMessage) {
        let keys = KeyRing::new("simulated", &[[1; 32]]);
        let datagram = DatagramCipher::new(keys, self.rng.random()).encrypt(&message.to_bytes());
        self.number += 1;
        let key = (self.now + Duration::from_millis(1), self.number);
        self.in_flight.insert(key, (from, to, datagram));
    }

    /// Returns a node's signing key.
    pub fn key(&self, node: usize) -> Ed25519KeyPair {
        // Nodes with the same name share a key, unless one has replaced it.
        let mut secret = [0; 32];
        secret[8] = self.nodes[node].key_number;
        let name = NameHash::of(&self.nodes[node].name);
        secret[..8].copy_from_slice(&name.0.to_be_bytes());
        Ed25519KeyPair::from_seed_unchecked(&secret).expect("32 bytes")
    }

    pub fn engine(&mut self, node: usize) -> &mut Engine {
        self.nodes[node].engine.as_mut().expect("it runs")
    }

    /// Returns the Unix time on a node's own clock.
    fn time_at(&self, node: usize) -> u64 {
        self.nodes[node].day_zero + self.now.as_secs()
    }

    /// Skews a node's wall clock by setting its Unix time at simulation time zero.
    pub fn set_day_zero(&mut self, node: usize, seconds: u64) {
        self.nodes[node].day_zero = seconds;
    }

    /// Returns the true Unix time.
    pub fn time_of_day(&self) -> u64 {
        DAY_ZERO + self.now.as_secs()
    }

    /// Collects a node's events, sends its datagrams and schedules its next timer.
    fn flush(&mut self, node: usize) {
        let now = self.clock(node);
        let SimNode {
            engine,
            changed_nodes,
            claims,
            ..
        } = &mut self.nodes[node];
        let Some(engine) = engine else {
            return;
        };
        for event in engine.take_events() {
            if let GossipEvent::ClaimsYielded(younger) = event {
                claims.extend(younger);
            }
        }
        changed_nodes.extend(engine.take_changed(now));
        let (sent, next) = (engine.take_datagrams(), engine.next_deadline());
        for (to, bytes) in sent {
            self.bytes += bytes.len() as u64 + 28;
            self.longest = self.longest.max(bytes.len());
            let lost = self.rng.random_range(0..1000) < self.faults.loss;
            let lost = lost || bytes.len() > self.path;
            let Some(to) = self.node_at(to).filter(|_| !lost) else {
                continue;
            };
            let times = 1 + usize::from(self.rng.random_range(0..1000) < self.faults.twice);
            for _ in 0..times {
                // A random delay of 0.2 to 5 ms reorders datagrams.
                let wait = Duration::from_micros(self.rng.random_range(200..5000));
                self.number += 1;
                let key = (self.now + wait, self.number);
                self.in_flight.insert(key, (node, to, bytes.clone()));
            }
        }
        if let Some(old) = self.wake_of[node].take() {
            self.wakes.remove(&(old, node));
        }
        if let Some(next) = next {
            let next = next.saturating_sub(self.nodes[node].ahead).max(self.now);
            self.wakes.insert((next, node));
            self.wake_of[node] = Some(next);
        }
    }

    /// Runs the simulation for `time`.
    pub fn run(&mut self, time: Duration) {
        let end = self.now + time;
        self.run_until(end, |_| false);
        self.now = end;
    }

    /// Runs the simulation until the condition `holds` is true or the time `end` is reached. The
    /// condition is checked every 10 ms. Returns whether it was met.
    pub fn run_until(&mut self, end: Duration, holds: impl Fn(&Self) -> bool) -> bool {
        let mut next_check = self.now;
        loop {
            let arrival = self.in_flight.keys().next().map(|(at, _)| *at);
            let wake = self.wakes.first().map(|(at, _)| *at);
            let Some(next) = arrival.into_iter().chain(wake).min() else {
                return holds(self);
            };
            if next > end {
                return holds(self);
            }
            self.now = self.now.max(next);
            if self.now >= next_check {
                if holds(self) {
                    return true;
                }
                next_check = self.now + Duration::from_millis(10);
            }
            if wake.is_some_and(|wake| arrival.is_none_or(|arrival| wake <= arrival)) {
                let (_, node) = self.wakes.pop_first().expect("one");
                self.wake_of[node] = None;
                let now = self.clock(node);
                let clock = self.time_at(node);
                if let Some(engine) = &mut self.nodes[node].engine {
                    engine.set_clock(clock);
                    engine.handle_timers(now);
                }
                self.flush(node);
            } else {
                let (_, (from, to, mut bytes)) = self.in_flight.pop_first().expect("one");
                let is_ignored = self.ignores_disputes == Some(to)
                    && matches!(decode(&bytes), Some(GossipMessage::ClaimBallot { .. }))
                    || self.ignores_queries == Some(to)
                        && matches!(decode(&bytes), Some(GossipMessage::ClaimQuery { .. }));
                if self.sides[from] != self.sides[to] || is_ignored {
                    continue;
                }
                let (now, from) = (self.clock(to), self.address_of(from));
                if let Some(engine) = &mut self.nodes[to].engine {
                    engine.handle_datagram(from, &mut bytes, now);
                }
                self.flush(to);
            }
        }
    }
}
