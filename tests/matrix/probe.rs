//! One flow on one path, checked against the model.

use std::io;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};

use super::axes::PodKind;
use super::cluster::Cluster;
use super::findings::Fault;
use super::model::{Client, Family, PODS, Path, Target, Traffic};
use crate::common::{Flow, Reply, SMALL};

/// The length of a message that needs three packets.
pub(super) const LARGE: usize = 3500;
/// The length of a message during which TCP reaches packets above 64 kB.
const BULK: usize = 600_000;

pub(super) type Outcome = Result<(), (Fault, String)>;

pub(super) struct Probe {
    pub(super) path: Path,
    flow: io::Result<Flow>,
    /// The flow's first reply.
    pub(super) first: Option<Reply>,
}

impl Probe {
    pub(super) fn open(
        cluster: &Cluster,
        path: Path,
        to: SocketAddr,
        port: u16,
        tag: &str,
    ) -> Self {
        let mut flow = cluster
            .namespace(path.client)
            .flow(path.transport(), to, port);
        if let Ok(flow) = &mut flow {
            flow.tag = tag.into();
            // A reset leaves no socket behind that would keep sending.
            flow.socket
                .set_linger(Some(Duration::ZERO))
                .expect("an option");
            if (path.traffic, path.family) == (Traffic::FragmentedUdp, Family::V4) {
                // OMIT ignores the path MTU that other flows have found. On a node, it would also
                // ignore the MTU of the route into the tunnel.
                let mode = match path.client {
                    Client::Host => Ipv4PathMtuDiscovery::DONT,
                    _ => Ipv4PathMtuDiscovery::OMIT,
                };
                set_ip_mtu_discover(&flow.socket, mode).expect("an option");
            }
        }
        Self {
            path,
            flow,
            first: None,
        }
    }

    /// Ends the flow after its first packet. For TCP, that is the SYN that it has already sent.
    pub(super) fn send_one_packet(self) {
        let flow = self.flow.expect("a route");
        if self.path.traffic != Traffic::Tcp {
            flow.socket.send(b"\n").expect("a sent datagram");
        }
    }

    /// Prints a failed flow's sockets and conntrack entries, its ends' counters and the drops.
    pub(super) fn print_state(&self, cluster: &Cluster) {
        let local = self
            .flow
            .as_ref()
            .ok()
            .and_then(|it| it.socket.local_addr().ok()?.as_socket());
        let client = local.map(|it| (self.path.client, "sport", it.port()));
        let server = self.first.as_ref().map(|reply| {
            let pod = PODS.iter().find(|it| it.1 == reply.server);
            (
                pod.map_or(Client::External, |it| Client::Pod(it.1)),
                "dport",
                reply.source.port(),
            )
        });
        println!("{}: {}", cluster.combination, self.path);
        for (end, side, port) in client.into_iter().chain(server) {
            let sockets = cluster
                .namespace(end)
                .run(&format!("ss -tunioH {side} = :{port}"));
            let counters = cluster.namespace(end).run("nstat -as");
            println!("{end:?}: {sockets}{counters}");
            for node in &cluster.topology.nodes {
                let entries = node.namespace.run("cat /proc/net/nf_conntrack");
                let field = format!("port={port} ");
                let entries: Vec<_> = entries.lines().filter(|it| it.contains(&field)).collect();
                println!("node {}: {entries:#?}", node.n);
            }
        }
        for agent in &cluster.topology.agents {
            println!("{}", agent.command("drops").1);
        }
    }

    pub(super) fn is_served_by(&self, pod: &str) -> bool {
        self.first.as_ref().is_some_and(|it| it.server == pod)
    }

    fn is_from_memif(&self, cluster: &Cluster) -> bool {
        matches!(self.path.client, Client::Pod(name) if cluster.memif_app(name).is_some())
    }

    pub(super) fn uses_memif(&self, cluster: &Cluster) -> bool {
        let server = self
            .first
            .as_ref()
            .and_then(|it| cluster.memif_app(&it.server));
        server.is_some() || self.is_from_memif(cluster)
    }

    /// Exchanges one message each way, and checks that the backend and the source stay the same.
    pub(super) fn exchange(&mut self, lengths: [usize; 2], timeout: Duration) -> Outcome {
        let flow = self
            .flow
            .as_mut()
            .map_err(|it| (Fault::Lost, it.to_string()))?;
        let reply = flow.exchange(lengths, timeout).map_err(|error| {
            let fault = if self.first.is_some() {
                Fault::Broken
            } else {
                Fault::Lost
            };
            (fault, format!("{lengths:?} bytes: {}", error.kind()))
        })?;
        let first = self.first.get_or_insert_with(|| reply.clone());
        let change = || format!("{first:?}, then {reply:?} at {lengths:?} bytes");
        (*first == reply)
            .then_some(())
            .ok_or_else(|| (Fault::Split, change()))
    }

    /// Like [`exchange`](Self::exchange), and compares a first reply with the model.
    pub(super) fn check(
        &mut self,
        cluster: &Cluster,
        lengths: [usize; 2],
        timeout: Duration,
    ) -> Outcome {
        let is_new = self.first.is_none();
        self.exchange(lengths, timeout)?;
        let Some(Reply { server, source }) = self.first.as_ref().filter(|_| is_new) else {
            return Ok(());
        };
        if !self
            .path
            .servers(cluster.is_replaced)
            .contains(&server.as_str())
        {
            return Err((Fault::WrongBackend, server.clone()));
        }
        let expected = self
            .path
            .sources(cluster.combination, server, self.is_from_memif(cluster));
        if !expected.contains(&source.ip()) {
            return Err((
                Fault::WrongSource,
                format!("{server} sees {source}, not {expected:?}"),
            ));
        }
        Ok(())
    }

    /// Checks small, full-sized and large messages.
    pub(super) fn check_all_sizes(&mut self, cluster: &Cluster, timeout: Duration) -> Outcome {
        let headers = if self.path.family == Family::V4 {
            28
        } else {
            48
        };
        let are_pods = [
            matches!(self.path.client, Client::Pod(_)),
            self.path.target != Target::Outside,
        ];
        let full = are_pods.map(|is_pod| if is_pod { cluster.pod_mtu } else { 1500 } - headers);
        let mut sizes = [[SMALL; 2], full, [LARGE; 2]];
        if self.path.traffic == Traffic::FragmentedUdp {
            sizes.reverse();
        } else if self.path.traffic == Traffic::Tcp && cluster.combination.pod() == PodKind::BigTcp
        {
            sizes[2] = [BULK; 2];
        }
        (sizes.into_iter()).try_for_each(|lengths| self.check(cluster, lengths, timeout))
    }

    /// Exchanges messages for a while, and returns how many got a reply.
    pub(super) fn saturate(&mut self, lengths: [usize; 2], duration: Duration) -> usize {
        let (began, mut count) = (Instant::now(), 0);
        while began.elapsed() < duration && self.exchange(lengths, duration).is_ok() {
            count += 1;
        }
        count
    }
}

/// Calls `work` on all items at once, and returns the results in order.
pub(super) fn concurrently<T: Send, R: Send>(
    items: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    thread::scope(|scope| {
        let threads: Vec<_> = items
            .into_iter()
            .map(|it| scope.spawn(|| work(it)))
            .collect();
        threads
            .into_iter()
            .map(|it| it.join().expect("no panic"))
            .collect()
    })
}
