//! Compares `policy why`, `explain` and `drops` with the packets.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::mem::discriminant;
use std::net::{IpAddr, SocketAddr};
use std::thread;
use std::time::{Duration, Instant};

use viaduct_api::drops::DropVerdict;
use viaduct_api::explain::{ExplainRequest, Explanation, PacketVerdict, ProbeProtocol};
use viaduct_api::policy::PolicyWhy;
use viaduct_api::request::Request;

use super::axes::Services;
use super::cluster::Cluster;
use super::findings::Fault;
use super::model::{
    CLOSED_PORT, Client, Family, Nic, OPEN_PORT, OUTSIDE, Path, Target, Traffic, node_of,
};
use super::probe::Outcome;
use crate::common::{Reply, TestAgent};

/// A flow that was sent.
pub(super) struct Observation {
    pub(super) path: Path,
    pub(super) to: SocketAddr,
    /// `None` if the flow was denied.
    pub(super) reply: Option<Reply>,
}

/// A flow, as a user describes it to the commands.
#[derive(Clone, Copy)]
struct Query<'a> {
    agent: &'a TestAgent,
    from: IpAddr,
    to: SocketAddr,
    protocol: ProbeProtocol,
}

impl Query<'_> {
    fn why(self) -> PolicyWhy {
        let (from, to, port) = (self.from, self.to.ip(), self.to.port());
        (self.agent).reply(&format!("why {from} {to} {port}/{}", self.protocol))
    }

    fn explain(self) -> Explanation {
        let request = Request::Explain(ExplainRequest::Packet {
            from: self.from.to_string(),
            to: self.to.ip().to_string(),
            protocol: self.protocol,
            source_port: 60_000,
            port: Some(self.to.port()),
            size: None,
        });
        self.agent.reply(&request.to_string())
    }
}

fn expect_why(why: &PolicyWhy, agrees: bool) -> Outcome {
    let (from, to) = (&why.from.address, &why.to.address);
    let detail = format!("{from} to {to}: {:?}, {:?}", why.frontend, why.ends);
    agrees.then_some(()).ok_or((Fault::WrongWhy, detail))
}

fn expect_explanation(it: &Explanation, agrees: bool) -> Outcome {
    let steps: Vec<_> = it.steps.iter().map(|it| &it.text).collect();
    let detail = format!("{:?} after {steps:?}", it.verdict);
    agrees.then_some(()).ok_or((Fault::WrongExplain, detail))
}

fn is_denied(it: &Explanation) -> bool {
    it.verdict == PacketVerdict::Rejected || it.denied_by.is_some()
}

fn passes(it: &Explanation) -> bool {
    it.denied_by.is_none() && it.steps.iter().all(|it| it.ok)
}

impl Observation {
    /// Checks `explain`, which takes the first backend as its example.
    fn check_explanation(&self, it: &Explanation) -> Outcome {
        let path = self.path;
        let is_node_port = matches!(path.target, Target::NodePort(..) | Target::HostPort(..));
        if is_node_port && path.client != Client::External && path.entry().0 != 1 {
            // The other node selects the backend.
            let says_so = it.policy.as_ref().is_some_and(|it| it.frontend.is_some());
            return expect_explanation(it, says_so && (self.reply.is_none() || passes(it)));
        }
        let Some(Reply { server, source }) = &self.reply else {
            return expect_explanation(it, is_denied(it));
        };
        if path.uses_gateway {
            // These nodes exchange no claims, so only the gateway knows its IPv4 address.
            let address = match source.ip() {
                std::net::IpAddr::V4(_) => "its egress IP".to_owned(),
                named @ std::net::IpAddr::V6(_) => named.to_string(),
            };
            let names_ip = it.steps.iter().any(|it| it.text.contains(&address));
            return expect_explanation(it, passes(it) && names_ip);
        }
        if path.target == Target::Outside {
            return expect_explanation(it, passes(it) && it.verdict == PacketVerdict::Kernel);
        }
        let backend = path.family.pod(server);
        let [from, to] = [&it.from, &it.to].map(|it| it.as_ref()?.address.parse::<IpAddr>().ok());
        let agrees = if to == Some(backend) {
            let verdict = if node_of(server) == path.entry().0 {
                PacketVerdict::Delivered
            } else {
                PacketVerdict::Sent
            };
            it.verdict == verdict && (path.client != Client::External || from == Some(source.ip()))
        } else {
            let backend = SocketAddr::new(backend, OPEN_PORT).to_string();
            (it.service.as_ref()).is_some_and(|it| it.backends.contains(&backend))
        };
        expect_explanation(it, agrees && passes(it))
    }
}

impl Cluster {
    /// Keeps one flow per verdict, client, kind of target and first node. The choice differs between
    /// combinations.
    pub(super) fn sample(&self, mut all: Vec<Observation>) -> Vec<Observation> {
        all.sort_by_cached_key(|it| {
            let mut hasher = DefaultHasher::new();
            format!("{} {}", self.combination, it.path).hash(&mut hasher);
            hasher.finish()
        });
        let mut seen = HashSet::new();
        all.retain(|Observation { path, reply, .. }| {
            let target = (discriminant(&path.target), path.entry().0);
            seen.insert((reply.is_some(), path.client, target))
        });
        all
    }

    pub(super) fn check_predictions(&self, flow: &Observation) -> Outcome {
        let (path, agents) = (flow.path, &self.topology.agents);
        let (node, from) = match (path.client, path.entry()) {
            (Client::Pod(name), _) => (1, path.family.pod(name)),
            (Client::Host, _) => (1, path.family.node(1, Nic::Underlay)),
            (Client::External, (n, Nic::Second)) => (n, path.family.node(OUTSIDE, Nic::Second)),
            (Client::External, (n, _)) => (n, path.family.node(OUTSIDE, Nic::Underlay)),
        };
        let sent = Query {
            agent: &agents[usize::from(node) - 1],
            from,
            to: flow.to,
            protocol: match path.traffic {
                Traffic::Tcp => ProbeProtocol::Tcp,
                Traffic::Udp | Traffic::FragmentedUdp => ProbeProtocol::Udp,
            },
        };
        let is_direct = matches!(path.target, Target::Pod(..) | Target::Outside);
        // `policy why` evaluates backends. It rejects a ClusterIP, and names any other frontend.
        let why = if is_direct {
            sent.why()
        } else {
            self.after_nat(flow, sent).why()
        };
        expect_why(
            &why,
            why.allowed == flow.reply.is_some() && why.frontend.is_none(),
        )?;
        if !is_direct && !matches!(path.target, Target::ClusterIp(_)) {
            let why = sent.why();
            expect_why(&why, why.frontend.is_some())?;
        }
        // `explain` rejects a packet that only the kernel's routes or kube-proxy's rules handle.
        let is_ours = !is_direct
            && !matches!(path.target, Target::HostPort(..))
            && self.combination.services() != Services::KubeProxy;
        match (path.client, is_ours) {
            (Client::Host, _) | (Client::External, false) => Ok(()),
            _ => flow.check_explanation(&sent.explain()),
        }
    }

    /// Returns the flow as its backend's node sees it.
    fn after_nat(&self, flow: &Observation, sent: Query<'_>) -> Query<'_> {
        let path = flow.path;
        let (server, from) = if let Some(reply) = &flow.reply {
            (reply.server.as_str(), reply.source.ip())
        } else {
            let server = path.servers(self.is_replaced)[0];
            let is_local = node_of(server) == path.entry().0;
            // Policies apply before the SNAT of their own node.
            let source = path.sources(self.combination, server, false)[0];
            (server, if is_local { sent.from } else { source })
        };
        let port = if flow.to == path.address() {
            OPEN_PORT
        } else {
            CLOSED_PORT
        };
        Query {
            agent: &self.topology.agents[usize::from(node_of(server)) - 1],
            from,
            to: (path.family.pod(server), port).into(),
            protocol: sent.protocol,
        }
    }

    /// Checks the predictions for a DNS query, which every policy allows.
    pub(super) fn check_dns_predictions(&self, family: Family) -> Outcome {
        let query = Query {
            agent: &self.topology.agents[0],
            from: family.pod("app"),
            to: self.combination.name_server(family),
            protocol: ProbeProtocol::Udp,
        };
        let explanation = query.explain();
        expect_explanation(&explanation, passes(&explanation))?;
        if self.combination.cache_addresses().is_none() {
            return Ok(());
        }
        expect_explanation(&explanation, explanation.service.is_none())?;
        let why = query.why();
        expect_why(&why, why.allowed)
    }

    /// Returns the policy denials that `drops` gains on both nodes through `send`, which returns the
    /// number to wait for.
    pub(super) fn count_denials(&self, timeout: Duration, send: impl FnOnce() -> u64) -> u64 {
        let total = || -> u64 {
            let rows = self.topology.agents.iter().flat_map(|it| it.drops().drops);
            let denials = rows.filter(|it| it.verdict == DropVerdict::Policy && it.pod.is_some());
            denials.map(|it| it.packets).sum()
        };
        let (before, expected, deadline) = (total(), send(), Instant::now() + timeout);
        loop {
            thread::sleep(Duration::from_millis(100));
            let gained = total().saturating_sub(before);
            if gained >= expected || Instant::now() > deadline {
                return gained;
            }
        }
    }
}
