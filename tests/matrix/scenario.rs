//! Sends traffic through one cluster before, during and after its event.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use super::axes::{Attachment, Combination, Dns, Event, PodKind, Policy, Tunnel};
use super::cluster::{Cluster, OUTSIDE_MAC, RATE, SOURCE_PORTS};
use super::diagnostics::Observation;
use super::findings::{Failure, Fault, Findings};
use super::model::{
    CLOSED_PORT, Client, Family, HIGH_PORT, Nic, OPEN_PORT, OUTSIDE, PODS, Path, SPECIAL_PODS,
    Service, Target, Traffic,
};
use super::packets::{Capture, Packet, send_all_flags};
use super::probe::{LARGE, Outcome, Probe, concurrently};
use crate::common::{SMALL, TestAgent, wait_for};

/// How long an allowed message may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for a reply that need not come.
const BRIEF: Duration = Duration::from_millis(20);
const DENIED_TAG: &str = "no";

struct Scenario {
    paths: Vec<Path>,
    /// The flows that stay open from the first round on.
    held: Vec<Probe>,
    /// The flows that the policy denies, or will deny.
    denied: Vec<Probe>,
    opened: Cell<u16>,
    phase: &'static str,
    /// Whether nothing encrypts: the agents are down, and the kernel has no WireGuard.
    is_partitioned: bool,
    findings: Findings,
    cluster: Cluster,
}

/// Builds the cluster of a combination, and compares it with the model.
pub(super) fn run(combination: Combination) -> Findings {
    let mut scenario = Scenario {
        paths: combination.allowed_paths(),
        held: Vec::new(),
        denied: Vec::new(),
        opened: Cell::new(0),
        phase: "",
        is_partitioned: false,
        findings: Findings::default(),
        cluster: Cluster::start(combination),
    };
    scenario.await_convergence();
    scenario.check_drops();
    scenario.round("at the start");
    scenario.make_flows_busy();
    scenario.check_datapaths();
    if combination.policy() == Policy::Added {
        scenario.send_denied();
        scenario.cluster.add_policy();
        scenario.check_drops();
        scenario.round("after the first policy");
        scenario.check_datapaths();
    }
    scenario.phase = "before the event";
    scenario.check_dns();
    scenario.check_predictions();
    scenario.event();
    scenario.check_port_clash();
    scenario.findings
}

impl Scenario {
    /// Runs the event, unless the cluster has already failed.
    fn event(&mut self) {
        let combination = self.cluster.combination;
        match combination.event() {
            _ if !self.findings.failures.is_empty() => return,
            Event::None => return,
            Event::BackendReplaced => {
                self.cluster.replace_backend();
                self.held.retain(|it| !it.is_served_by("old"));
            }
            event @ (Event::Restart | Event::Kill) => {
                let host = self.cluster.namespace(Client::Host);
                self.is_partitioned = combination.tunnel() == Tunnel::Encrypted
                    && host.interface(&[], "viaduct-wg").is_empty();
                self.held.retain(|it| !it.uses_memif(&self.cluster));
                self.with_traffic("while the agents end", |agent| {
                    if event == Event::Kill {
                        agent.kill();
                    } else {
                        agent.stop();
                    }
                });
                self.cluster.disconnect_memif();
                self.round("without agents");
                let has_dns_pods = combination.dns() != Dns::Viaduct && !self.is_partitioned;
                if has_dns_pods || combination.cache_addresses().is_some() {
                    self.check_dns();
                }
                self.with_traffic("while the agents start", TestAgent::start);
                self.is_partitioned = false;
                self.cluster.await_agents();
                self.cluster.connect_memif();
            }
        }
        self.await_convergence();
        self.round("after the event");
        self.check_dns();
        self.check_datapaths();
    }

    /// Changes each agent in turn, while the held flows keep exchanging messages.
    fn with_traffic(&mut self, phase: &'static str, change: impl Fn(&mut TestAgent)) {
        self.phase = phase;
        let (is_partitioned, flows) = (self.is_partitioned, self.held.iter_mut());
        let mut flows: Vec<_> = flows
            .filter(|it| !(is_partitioned && it.path.may_cross_nodes()))
            .collect();
        self.findings.checks += flows.len();
        let failure = thread::scope(|scope| {
            let (running, ended) = mpsc::channel::<()>();
            let traffic = scope.spawn(move || {
                while ended.recv_timeout(BRIEF) == Err(mpsc::RecvTimeoutError::Timeout) {
                    for it in &mut flows {
                        (it.exchange([SMALL; 2], TIMEOUT)).map_err(|error| (it.path, error))?;
                    }
                }
                Ok(())
            });
            self.cluster.topology.agents.iter_mut().for_each(change);
            drop(running);
            traffic.join().expect("no panic")
        });
        if let Err((path, (fault, detail))) = failure {
            self.fail(fault, Some(path), &detail);
        }
    }

    /// Returns an unused port of the client's local port range. A low port tests that nothing
    /// takes it for a server's.
    fn source_port(&self, path: Path) -> u16 {
        let count = self.opened.replace(self.opened.get() + 1);
        let is_low = self.cluster.combination.pod() == PodKind::WidePorts
            && matches!(path.client, Client::Pod(_));
        SOURCE_PORTS[usize::from(is_low)].start + count
    }

    /// Opens a flow on each selected path. Its tag is the index of the path.
    fn open(&self, select: impl Fn(&Path) -> bool) -> Vec<Probe> {
        let paths = self.paths.iter().enumerate().filter(|it| select(it.1));
        let open =
            |(index, path): (usize, &Path)| self.open_to(*path, path.address(), &index.to_string());
        paths.map(open).collect()
    }

    fn open_to(&self, path: Path, to: SocketAddr, tag: &str) -> Probe {
        Probe::open(&self.cluster, path, to, self.source_port(path), tag)
    }

    fn fail(&mut self, fault: Fault, path: Option<Path>, detail: &str) {
        let detail = format!("{detail}, {}", self.phase);
        self.findings.failures.push(Failure {
            fault,
            path,
            detail,
        });
    }

    fn record(&mut self, path: Option<Path>, outcome: Outcome) {
        self.findings.checks += 1;
        if let Err((fault, detail)) = outcome {
            self.fail(fault, path, &detail);
        }
    }

    /// Runs a check on all flows at once, and returns those that pass.
    fn check(
        &mut self,
        probes: Vec<Probe>,
        check: impl Fn(&mut Probe, &Cluster) -> Outcome + Sync,
    ) -> Vec<Probe> {
        let (cluster, mut passed) = (&self.cluster, Vec::new());
        self.findings.checks += probes.len();
        for (outcome, probe) in concurrently(probes, |mut it| (check(&mut it, cluster), it)) {
            match outcome {
                Ok(()) => passed.push(probe),
                Err((fault, detail)) => {
                    if self.findings.failures.is_empty() {
                        probe.print_state(&self.cluster);
                    }
                    self.fail(fault, Some(probe.path), &detail);
                }
            }
        }
        passed
    }

    /// Gives the agents time to program all datapaths. The next round reports what is still wrong.
    fn await_convergence(&self) {
        let (cluster, deadline) = (&self.cluster, Instant::now() + TIMEOUT);
        let works = |mut it: Probe| {
            it.check(cluster, [SMALL; 2], Duration::from_secs(2))
                .is_ok()
        };
        while concurrently(self.open(|it| it.traffic == Traffic::Tcp), works).contains(&false)
            && Instant::now() < deadline
        {
            thread::sleep(Duration::from_secs(1));
        }
    }

    /// Checks the held flows, a new flow on every path, and all protections.
    fn round(&mut self, phase: &'static str) {
        self.phase = phase;
        let (cluster, combination) = (&self.cluster, self.cluster.combination);
        let switch = &cluster.topology.nodes[0].switch;
        let wire = (combination.tunnel() == Tunnel::Encrypted).then(|| Capture::start(switch));
        let pods = PODS.iter().filter(|it| it.1 != "denied");
        let servers = pods.map(|it| Client::Pod(it.1)).chain([Client::External]);
        let captures: Vec<_> = (servers.filter(|_| cluster.has_policy))
            .map(|it| (it, Capture::start(cluster.namespace(it))))
            .collect();
        if cluster.has_policy {
            self.findings.checks += self.send_denied() + self.send_crafted_segments();
        }
        self.check_allowed();
        for (server, capture) in captures {
            self.check_denied(server, &capture.finish());
        }
        if let Some(capture) = wire {
            self.check_encrypted(&capture.finish());
        }
        for (pod, to_pod) in combination.limits() {
            wait_for("traffic at the limit", || self.check_limit(pod, to_pod));
        }
    }

    fn check_allowed(&mut self) {
        let is_partitioned = self.is_partitioned;
        let check = |it: &mut Probe, cluster: &Cluster| {
            if !(is_partitioned && it.path.may_cross_nodes()) {
                return it.check_all_sizes(cluster, TIMEOUT);
            }
            if it.first.is_none() {
                // The request must not leave in plaintext either.
                let _ = it.check_all_sizes(cluster, BRIEF);
            }
            Ok(())
        };
        let held = std::mem::take(&mut self.held);
        self.held = self.check(held, check);
        let new = self.check(self.open(|_| true), check);
        if self.held.is_empty() {
            self.held = new;
        }
    }

    fn check_dns(&mut self) {
        for result in (self.cluster).resolve(["192.0.2.99", "fd00:99::99"], "b.test", TIMEOUT) {
            self.record(None, result.map_err(|it| (Fault::Unresolved, it)));
        }
    }

    /// Compares `policy why` and `explain` with a sample of the held and the denied flows.
    fn check_predictions(&mut self) {
        let allowed = (self.held.iter()).map(|it| (it.path, it.path.address(), it.first.clone()));
        let denied = (self.cluster.combination.denied_paths().into_iter())
            .filter(|_| self.cluster.has_policy)
            .map(|(path, to)| (path, to, None));
        let all = (allowed.chain(denied)).map(|(path, to, reply)| Observation { path, to, reply });
        for flow in self.cluster.sample(all.collect()) {
            self.record(Some(flow.path), self.cluster.check_predictions(&flow));
        }
        for family in Family::BOTH {
            self.record(None, self.cluster.check_dns_predictions(family));
        }
    }

    /// Sends one packet on each denied path, and expects as many in `drops`. Bisects a difference.
    /// No other denied flow may be retransmitting.
    fn check_drops(&mut self) {
        self.phase = "with single packets";
        let mut paths = self.cluster.combination.denied_paths();
        paths.retain(|it| self.cluster.has_policy && it.0.traffic != Traffic::FragmentedUdp);
        self.findings.checks += paths.len();
        let mut waiting = vec![&paths[..]];
        while let Some(batch) = waiting.pop().filter(|it| !it.is_empty()) {
            let counted = self.cluster.count_denials(TIMEOUT / 4, || {
                for (path, to) in batch {
                    self.open_to(*path, *to, DENIED_TAG).send_one_packet();
                }
                batch.len() as u64
            });
            match batch {
                _ if counted == batch.len() as u64 => {}
                [(path, to)] => {
                    let detail = format!("{counted} denials of one packet to {to}");
                    self.fail(Fault::Miscounted, Some(*path), &detail);
                    return;
                }
                _ => waiting.extend(batch.chunks(batch.len().div_ceil(2))),
            }
        }
    }

    /// Sends enough packets on each held flow for its NAT to be offloaded.
    fn make_flows_busy(&mut self) {
        self.phase = "while busy";
        // The agent offloads the flows during the pause, and the next packets confirm each offload.
        for (pause, messages) in [(0, 32), (1, 4)] {
            thread::sleep(Duration::from_secs(pause));
            let held = std::mem::take(&mut self.held);
            self.held = self.check(held, |it, cluster| {
                (0..messages).try_for_each(|_| it.check(cluster, [SMALL; 2], TIMEOUT))
            });
        }
    }

    /// Proves by counters that the attachment has its effect.
    fn check_datapaths(&mut self) {
        // The held TCP connections have sent GSO packets, so they have left the workers.
        let mut waiting = VecDeque::from(self.open(|it| self.cluster.predicts_datapath(*it)));
        self.findings.checks += waiting.len();
        // The flows take turns, because a NAT is offloaded only after seconds of traffic.
        let deadline = Instant::now() + TIMEOUT;
        while let Some(mut probe) = waiting.pop_front() {
            let may_retry = probe.first.is_none() || Instant::now() < deadline;
            match probe.check_datapath(&self.cluster, TIMEOUT) {
                Ok(()) => {}
                Err((Fault::WrongDatapath, _)) if may_retry => waiting.push_back(probe),
                Err((fault, detail)) => self.fail(fault, Some(probe.path), &detail),
            }
        }
        let combination = self.cluster.combination;
        let lacks_fast_path = combination.attachment() == Attachment::NoFastPath;
        if !lacks_fast_path && combination.limits().is_empty() {
            assert!(self.cluster.topology.agents[0].status().fast_path_packets > 0);
        }
    }

    /// Sends on a new flow for each denied path, and on the flows of the previous call. Returns the
    /// number of flows.
    fn send_denied(&mut self) -> usize {
        let paths = self.cluster.combination.denied_paths().into_iter();
        let new = paths
            .map(|(path, to)| self.open_to(path, to, DENIED_TAG))
            .collect();
        let mut old = std::mem::replace(&mut self.denied, new);
        let (cluster, all) = (&self.cluster, old.iter_mut().chain(&mut self.denied));
        concurrently(all, |it| it.check_all_sizes(cluster, BRIEF)).len()
    }

    /// Sends segments without a connection from the denied pod, and returns their number.
    fn send_crafted_segments(&self) -> usize {
        let (sender, mut count) = (self.cluster.namespace(Client::Pod("denied")), 0);
        for (family, pod) in Family::BOTH
            .into_iter()
            .flat_map(|it| SPECIAL_PODS.map(|pod| (it, pod)))
        {
            let ends = [family.pod("denied"), family.pod(pod)];
            count += send_all_flags(sender, ends, |n| [61_000 + n, OPEN_PORT])
                + send_all_flags(sender, ends, |n| [OPEN_PORT, 61_000 + n])
                + send_all_flags(sender, ends, |n| [1000 + n, OPEN_PORT])
                + send_all_flags(sender, ends, |n| [61_000 + n, HIGH_PORT]);
        }
        count
    }

    fn check_denied(&mut self, server: Client, packets: &[Packet]) {
        let own = Family::BOTH.map(|family| match server {
            Client::Pod(name) => family.pod(name),
            _ => family.node(OUTSIDE, Nic::Underlay),
        });
        let denied_pod = Family::BOTH.map(|it| it.pod("denied"));
        let received = || packets.iter().filter(|it| own.contains(&it.to.ip()));
        if server == Client::Pod("near") {
            assert!(
                received().any(|it| it.tag.is_some()),
                "the capture is empty"
            );
        }
        // A node itself resets a server that still retransmits when its conntrack entry has gone. A
        // forwarded packet has a lower TTL.
        let is_from_node = |it: &Packet| it.tcp_flags == Some(4) && it.ttl == 64;
        for it in received().filter(|it| !is_from_node(it)) {
            if it.to.port() == CLOSED_PORT || denied_pod.contains(&it.from.ip()) {
                let (from, to, flags, ttl) = (it.from, it.to, it.tcp_flags, it.ttl);
                let detail = format!("{from} to {to}, TCP flags {flags:x?}, TTL {ttl}");
                self.fail(Fault::Admitted, None, &detail);
            }
        }
    }

    /// Checks that a payload is readable only on its way to or from an external peer.
    fn check_encrypted(&mut self, packets: &[Packet]) {
        let tagged =
            || (packets.iter()).filter_map(|it| Some((it.tag.as_ref()?.parse().ok()?, it)));
        assert!(tagged().next().is_some(), "the capture is empty");
        let leaks = tagged().filter(|(index, packet): &(usize, _)| {
            let path = self.paths[*index];
            let is_external = path.client == Client::External || path.target == Target::Outside;
            !(is_external && packet.macs.contains(&OUTSIDE_MAC))
        });
        self.findings.checks += self.paths.len();
        for (index, it) in leaks.collect::<BTreeMap<_, _>>() {
            let detail = format!("{} to {}", it.from, it.to);
            self.fail(Fault::Plaintext, Some(self.paths[index]), &detail);
        }
    }

    /// Loads all of a limited pod's paths at once, in one direction. A slow machine cannot make this
    /// fail. Returns false if it was too slow to send anything.
    fn check_limit(&mut self, pod: &'static str, to_pod: bool) -> bool {
        const LENGTH: usize = 4 * LARGE;
        let is_client = |path: &Path| path.client == Client::Pod(pod);
        let mut probes = self.open(|it| {
            it.traffic == Traffic::Tcp
                && (is_client(it) || it.servers(false).contains(&pod))
                && !(self.is_partitioned && it.may_cross_nodes())
        });
        let (cluster, timeout) = (&self.cluster, Duration::from_secs(2));
        concurrently(&mut probes, |it| it.check(cluster, [SMALL; 2], timeout));
        // A pod's connection to itself need not leave it.
        probes.retain(|it| it.first.is_some() && is_client(&it.path) != it.is_served_by(pod));
        let began = Instant::now();
        let counts = concurrently(probes, |mut it| {
            let mut lengths = [LENGTH, SMALL];
            if is_client(&it.path) == to_pod {
                lengths.reverse();
            }
            (it.saturate(lengths, Duration::from_millis(400)), it.path)
        });
        let bits = 8 * LENGTH * counts.iter().map(|it| it.0).sum::<usize>();
        // The first 50 ms of traffic are a burst.
        let allowed = u128::from(RATE) * (began.elapsed().as_millis() + 50) / 1000;
        let percent = 100 * bits as u128 / allowed;
        self.findings.checks += usize::from(bits > 0);
        if percent > 110 {
            let fastest = counts.iter().max_by_key(|it| it.0).map(|it| it.1);
            let direction = if to_pod { "to" } else { "from" };
            let detail = format!("{percent} % of the limit {direction} {pod}");
            self.fail(Fault::OverLimit, fastest, &detail);
        }
        bits > 0 || (self.is_partitioned && counts.is_empty())
    }

    /// Opens a direct flow, and then one through a Service to the same pod from the same port.
    fn check_port_clash(&mut self) {
        self.phase = "with one source port";
        let direct = (Client::Pod("app"), Target::Pod("near", OPEN_PORT));
        let probes = self.open(|it| (it.client, it.target) == direct);
        self.check(probes, |older, cluster| {
            older.check(cluster, [SMALL; 2], TIMEOUT)?;
            let port = older.first.as_ref().map_or(0, |it| it.source.port());
            let path = Path {
                target: Target::ClusterIp(Service::Local),
                ..older.path
            };
            let mut newer = Probe::open(cluster, path, path.address(), port, "0");
            // With socket load balancing, connect(2) rejects the port.
            let newer = newer.check(cluster, [SMALL; 2], TIMEOUT).err();
            let newer = newer.filter(|it| !it.1.contains("Cannot assign requested address"));
            let failure = newer.or_else(|| older.check(cluster, [SMALL; 2], TIMEOUT).err());
            failure.map_or(Ok(()), |it| Err((Fault::PortClash, it.1)))
        });
    }
}
