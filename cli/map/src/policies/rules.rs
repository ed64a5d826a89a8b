//! Writes the rules that allow connections, for generated policies and for the map's advice.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::SocketAddr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use viaduct_api::history::{Denial, protocol_name};

use super::selector::{Selector, stable_labels};
use super::yaml::{comment, list, namespace_selector, scalar};
use crate::traffic::directory::{Directory, Endpoint, Workload};
use crate::traffic::{Connections, Edge};

pub(super) const UNTRACEABLE: &str = "one end was a one-off pod without labels";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Ingress,
    Egress,
}

impl Direction {
    /// Returns the end that a policy selects, and its peer.
    pub(super) const fn ends(self, edge: Edge<'_>) -> (Endpoint<'_>, Endpoint<'_>) {
        match self {
            Self::Ingress => (edge.to, edge.from),
            Self::Egress => (edge.from, edge.to),
        }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RulePeer<'a> {
    /// The namespace is `None` if it is the policy's.
    Pods(Option<&'a str>, Selector<'a>),
    /// The owner's name or nothing, the CIDR, and its exceptions.
    Block(String, IpNet, Vec<IpNet>),
}

/// The port numbers and IP protocols of a rule.
type Ports = BTreeSet<(u16, u8)>;

/// The allowed ports of each peer.
pub(super) struct Rules<Peer>(pub(super) BTreeMap<Peer, Ports>);

impl<Peer> Default for Rules<Peer> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<Peer: Ord> Rules<Peer> {
    pub(super) fn allow(&mut self, peers: impl IntoIterator<Item = Peer>, edge: Edge<'_>) {
        for peer in peers {
            self.0
                .entry(peer)
                .or_default()
                .extend(edge.port.map(|it| (it, edge.protocol)));
        }
    }

    /// Groups the peers that have equal ports into one rule.
    fn by_ports(&self) -> BTreeMap<&Ports, Vec<&Peer>> {
        let mut rules = BTreeMap::<_, Vec<_>>::new();
        for (peer, ports) in &self.0 {
            rules.entry(ports).or_default().push(peer);
        }
        rules
    }
}

impl Rules<RulePeer<'_>> {
    /// Returns the field `ingress` or `egress` of a NetworkPolicy, or nothing if it has no rules.
    pub(super) fn yaml(&self, direction: Direction) -> String {
        let (field, side) = match direction {
            _ if self.0.is_empty() => return String::new(),
            Direction::Ingress => ("ingress", "from"),
            Direction::Egress => ("egress", "to"),
        };
        let mut text = format!("  {field}:\n");
        for (ports, peers) in self.by_ports() {
            let _ = writeln!(text, "    - {side}:");
            for peer in peers {
                let _ = writeln!(text, "        - {}", peer.yaml());
            }
            let ports = ports.iter().map(|(port, protocol)| {
                match protocol_name(*protocol).to_uppercase() {
                    name if name == "TCP" => format!("{{port: {port}}}"),
                    name => format!("{{port: {port}, protocol: {name}}}"),
                }
            });
            let _ = writeln!(text, "      ports: [{}]", list(ports));
        }
        text
    }
}

impl Rules<&str> {
    /// Returns the field `egress` of a ClusterNetworkPolicy that accepts these domain names.
    pub(super) fn domain_yaml(&self) -> String {
        /// The CRD's limit on the length of a list.
        const MAX_ITEMS: usize = 25;
        let mut text = "  egress:\n".to_owned();
        for (ports, names) in self.by_ports() {
            let ports = ports.iter().map(|(port, protocol)| {
                format!(
                    "{{{}: {{destinationPort: {{number: {port}}}}}}}",
                    protocol_name(*protocol)
                )
            });
            for ports in ports.collect::<Vec<_>>().chunks(MAX_ITEMS) {
                text += "    - action: Accept\n      to:\n";
                for names in names.chunks(MAX_ITEMS) {
                    let _ = writeln!(
                        text,
                        "        - domainNames: [{}]",
                        list(names.iter().map(|it| scalar(it)))
                    );
                }
                let _ = writeln!(text, "      protocols: [{}]", ports.join(", "));
            }
        }
        text
    }
}

impl RulePeer<'_> {
    fn yaml(&self) -> String {
        match self {
            Self::Pods(None, pods) => pods.to_string(),
            Self::Pods(Some(namespace), pods) => {
                format!("{}\n          {pods}", namespace_selector(namespace))
            }
            Self::Block(owner, cidr, except) => {
                let mut fields = vec![format!("cidr: \"{cidr}\"")];
                if !except.is_empty() {
                    fields.push(format!(
                        "except: [{}]",
                        list(except.iter().map(|it| format!("\"{it}\"")))
                    ));
                }
                let owner = if owner.is_empty() {
                    String::new()
                } else {
                    comment(owner)
                };
                format!("ipBlock: {{{}}}  {owner}", list(fields))
                    .trim_end()
                    .to_owned()
            }
        }
    }
}

/// Returns the names of a connection's server. It omits any that a rule would read as a pattern.
pub(super) fn domain_names<'a>(edge: Edge<'_>, connections: &Connections<'a>) -> BTreeSet<&'a str> {
    let is_label = |it: &str| {
        let is_plain = it
            .bytes()
            .all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it));
        is_plain && !it.is_empty() && it.trim_matches(['-', '_']) == it
    };
    let records = connections
        .records()
        .filter(|_| matches!(edge.to, Endpoint::Domain(_)));
    let names = records.flat_map(|it| &it.domains).map(String::as_str);
    names
        .filter(|it| it.contains('.') && it.split('.').all(is_label))
        .collect()
}

/// Converts endpoints to the peers of rules.
pub(crate) struct RuleWriter<'a> {
    directory: &'a Directory<'a>,
    /// The selectors in use, each with the other workloads that it matches.
    pub(super) selectors: BTreeMap<Workload<'a>, (Selector<'a>, BTreeSet<Workload<'a>>)>,
}

impl<'a> RuleWriter<'a> {
    pub(crate) const fn new(directory: &'a Directory<'a>) -> Self {
        Self {
            directory,
            selectors: BTreeMap::new(),
        }
    }

    pub(super) fn selector(&mut self, workload: Workload<'a>) -> Selector<'a> {
        let entry = self.selectors.entry(workload);
        entry
            .or_insert_with(|| Selector::of(workload, self.directory))
            .0
            .clone()
    }

    /// Returns whether a one-off workload has ended, and only other pods could match its selector.
    pub(super) fn is_untraceable(&self, workload: Workload<'a>) -> bool {
        let pods = &self.directory.workloads[&workload];
        ["Pod", "Job"].contains(&workload.kind)
            && pods.iter().all(|it| it.running.is_empty())
            && stable_labels(pods).is_empty()
    }

    /// Returns the peers that allow an edge, or the reason why no rule can.
    pub(super) fn peers(
        &mut self,
        direction: Direction,
        edge: Edge<'a>,
        connections: &Connections<'a>,
    ) -> Result<Vec<RulePeer<'a>>, &'static str> {
        let ((subject, peer), directory) = (direction.ends(edge), self.directory);
        let addresses: Vec<_> = match peer {
            _ if edge.port.is_none() => {
                return Err("a NetworkPolicy can name only TCP, UDP and SCTP");
            }
            _ if !connections.is_confirmed => return Err("the server's pod is unknown"),
            Endpoint::Service(..) => return Err("the Service's backend is unknown"),
            Endpoint::Interface(_) | Endpoint::PodAddress(_) => {
                return Err("the peer's pod is unknown");
            }
            Endpoint::Workload(it) if self.is_untraceable(it) => {
                return Err(UNTRACEABLE);
            }
            Endpoint::Workload(it) => {
                let namespace = Some(it.namespace).filter(|it| subject.parts().1 != Some(it));
                return Ok(vec![RulePeer::Pods(namespace, self.selector(it))]);
            }
            // Policies see such a client's own address on one node, and a node's on the others.
            Endpoint::Nodes if connections.is_exposed => {
                let families = [IpNet::from(Ipv4Net::default()), Ipv6Net::default().into()];
                let blocks = families.into_iter().filter_map(|all| {
                    let pods = directory
                        .pod_cidrs
                        .iter()
                        .copied()
                        .filter(|it| all.contains(it))
                        .collect::<Vec<_>>();
                    (!pods.is_empty())
                        .then(|| RulePeer::Block("external clients".into(), all, pods))
                });
                return Ok(blocks.collect());
            }
            Endpoint::Nodes => {
                let ends = connections.records().flat_map(|it| [&it.from, &it.to]);
                let seen = ends.filter(|it| it.host).map(|it| it.address);
                // A node's `InternalIP` stands for its overlay address too.
                let seen =
                    seen.filter(|it| directory.nodes.is_empty() || !directory.is_pod_address(*it));
                seen.chain(directory.nodes.iter().copied()).collect()
            }
            Endpoint::ApiServer => directory.api_servers.iter().map(SocketAddr::ip).collect(),
            Endpoint::NodeDns | Endpoint::Domain(_) => connections.server_addresses().collect(),
            Endpoint::Address(it) => {
                return Ok(vec![RulePeer::Block(String::new(), it.into(), Vec::new())]);
            }
        };
        let cidrs = IpNet::aggregate(&addresses.into_iter().map(IpNet::from).collect());
        Ok(cidrs
            .into_iter()
            .map(|it| RulePeer::Block(peer.to_string(), it, Vec::new()))
            .collect())
    }

    /// Returns the rules that would allow a denied edge, as YAML with comments.
    pub(crate) fn advice(
        &mut self,
        edge: Edge<'a>,
        connections: &Connections<'a>,
        denials: &BTreeSet<Denial>,
    ) -> String {
        let (mut text, names) = (String::new(), domain_names(edge, connections));
        if !names.is_empty() && edge.port.is_some() {
            let mut rules = Rules::default();
            rules.allow(names, edge);
            let place = format!(
                "In an Admin ClusterNetworkPolicy for {}, before any Deny rule:",
                edge.from
            );
            return comment(&place) + &rules.domain_yaml();
        }
        for denial in denials {
            let direction = match denial {
                Denial::Egress => Direction::Egress,
                Denial::Ingress => Direction::Ingress,
                Denial::DenyRule => {
                    text += &comment("No NetworkPolicy overrides the deny rule: change that rule.");
                    continue;
                }
            };
            let mut rules = Rules::default();
            match self.peers(direction, edge, connections) {
                Ok(peers) => rules.allow(peers, edge),
                Err(reason) => return comment(&format!("No rule is suggested, because {reason}.")),
            }
            text += &comment(&format!(
                "In a NetworkPolicy for {}:",
                direction.ends(edge).0
            ));
            text += &rules.yaml(direction);
        }
        text
    }
}
