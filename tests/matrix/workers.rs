//! Proves by counters that the workers forward a flow between pods where they should, and nowhere
//! else (docs/af-xdp.md).

use std::time::Duration;

use super::axes::{Attachment, Tunnel};
use super::cluster::Cluster;
use super::findings::Fault;
use super::model::{Client, OPEN_PORT, Path, Service, Target, Traffic, node_of, pod_index};
use super::probe::{Outcome, Probe};
use crate::common::{SMALL, TestAgent};

const CLIENT: &str = "app";
/// The messages of one measurement. A TCP connection reaches the workers within half of them.
const MESSAGES: u64 = 20;
/// The messages that may miss the workers, because the kernel revalidates a flow periodically.
const REVALIDATIONS: u64 = 2;

impl Cluster {
    /// Returns whether the model knows which datapath forwards a small flow on `path`.
    pub(super) fn predicts_datapath(&self, path: Path) -> bool {
        let is_direct = matches!(path.target, Target::Pod(_, OPEN_PORT));
        let is_service = matches!(
            path.target,
            Target::ClusterIp(Service::Local | Service::Remote)
        );
        path.client == Client::Pod(CLIENT)
            && path.traffic != Traffic::FragmentedUdp
            && match self.combination.attachment() {
                Attachment::Tc | Attachment::AfXdp => is_direct || is_service,
                Attachment::NoFastPath => is_direct && !self.has_policy,
            }
    }

    /// Returns whether workers take a flow's packets from `pod`, and deliver those from its `peer`.
    fn expects_workers(&self, pod: &str, peer: &str) -> [bool; 2] {
        let combination = self.combination;
        let is_limited = |name: &str| combination.limits().iter().any(|it| it.0 == name);
        let is_local = node_of(pod) == node_of(peer);
        match combination.attachment() {
            _ if is_limited(pod) || (is_local && is_limited(peer)) => [false; 2],
            Attachment::Tc => [false; 2],
            Attachment::NoFastPath => [true; 2],
            Attachment::AfXdp => [true, is_local || combination.tunnel() != Tunnel::Encrypted],
        }
    }

    /// Returns the packets that workers have received from each of `pods`, and sent to it.
    fn worker_packets(&self, pods: [&str; 2]) -> [[u64; 2]; 2] {
        let nodes = self.topology.agents.each_ref().map(TestAgent::interfaces);
        pods.map(|pod| {
            let interface = &self.topology.pods[pod_index(pod)].interface;
            let mut interfaces = nodes[usize::from(node_of(pod)) - 1].interfaces.iter();
            let endpoint = interfaces.find(|it| it.interface.as_ref() == Some(interface));
            let counters = endpoint.expect("the pod's interface").workers;
            [counters.rx_packets, counters.tx_packets]
        })
    }
}

impl Probe {
    /// Checks that a memif server gets all messages, and whether its replies are leased.
    fn check_lease(&mut self, cluster: &Cluster, server: &str, timeout: Duration) -> Outcome {
        let (topology, combination, mut outcome) = (&cluster.topology, cluster.combination, Ok(()));
        let agent = &topology.agents[usize::from(node_of(server)) - 1];
        let [leased, ordinary] = agent.count_memif(&topology.pods[pod_index(server)], || {
            outcome = (0..MESSAGES).try_for_each(|_| self.exchange([SMALL; 2], timeout));
        });
        outcome?;
        let [has_ingress_limit, has_egress_limit] =
            [true, false].map(|to_pod| combination.limits().contains(&(server, to_pod)));
        let replies = match combination.attachment() {
            _ if has_egress_limit => ordinary[0],
            Attachment::NoFastPath if has_ingress_limit => ordinary[0],
            Attachment::NoFastPath => leased[0] + ordinary[0],
            _ => leased[0],
        };
        let agrees = replies.min(leased[1] + ordinary[1]) >= MESSAGES - REVALIDATIONS;
        agrees.then_some(()).ok_or_else(|| {
            let detail = format!("[from, to] {server}: {leased:?} leased, {ordinary:?} ordinary");
            (Fault::WrongDatapath, detail)
        })
    }

    /// Exchanges small messages, and compares the workers' counters at both pods with the model.
    /// All other flows must be idle.
    pub(super) fn check_datapath(&mut self, cluster: &Cluster, timeout: Duration) -> Outcome {
        self.check(cluster, [SMALL; 2], timeout)?;
        let server = self.first.clone().expect("a reply").server;
        if self.uses_memif(cluster) {
            return self.check_lease(cluster, &server, timeout);
        }
        let pods = [CLIENT, server.as_str()];
        let before = cluster.worker_packets(pods);
        (0..MESSAGES).try_for_each(|_| self.exchange([SMALL; 2], timeout))?;
        let after = cluster.worker_packets(pods);
        let counts = [0, 1].map(|pod| [0, 1].map(|it| after[pod][it] - before[pod][it]));
        let expected = [0, 1].map(|it| cluster.expects_workers(pods[it], pods[1 - it]));
        let mut pairs = counts.iter().flatten().zip(expected.iter().flatten());
        let agrees = pairs.all(|(count, by_workers)| {
            if *by_workers {
                *count >= MESSAGES - REVALIDATIONS
            } else {
                *count == 0
            }
        });
        agrees.then_some(()).ok_or_else(|| {
            let detail = format!(
                "of {MESSAGES} messages [from, to] {pods:?}, workers forward {counts:?}, \
                 expected {expected:?}"
            );
            (Fault::WrongDatapath, detail)
        })
    }
}
