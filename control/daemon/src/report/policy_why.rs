//! Implements `viaduct policy why`, which explains the policy verdict on a connection.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use serde_json::Value;
use viaduct_api::policy::{
    self as api, EndVerdict, PolicyPeer, PolicyVerdict, PolicyWhy, TierAction, TierRule,
};
use viaduct_ir::{PolicyAction, Protocol, ResolvedName};
use viaduct_model::workload::is_stable_label;
use viaduct_model::{Cluster, GrantedPod, Labels, ObjectName, Pod};
use viaduct_policy::{
    Connection, ConnectionEnd, Direction, HostEvaluation, PolicyEvaluation, TierDecision,
};
use viaduct_process::escape;

use crate::domains::DomainPolicies;
use crate::ipcache::{NamedDestination, PLACEHOLDERS, names_of, pod_matches};
use crate::policy::PolicyView;
use crate::state::desired::DesiredState;
use crate::state::local_pods::object_name;

/// Evaluates network policies for the connection in `query`, given as `FROM TO PORT`, and explains
/// the verdict.
///
/// # Errors
/// Fails if the query is malformed, or names an unknown or ambiguous pod.
pub fn explain_policy(view: &PolicyView, query: &str) -> anyhow::Result<PolicyWhy> {
    view.explain(query, None, None)
}

/// Returns the verdict for a connection within a secondary network, or `None` for any other query.
/// An address that the default network has too counts as the default network's.
pub(crate) fn explain_secondary(desired: &DesiredState, query: &str) -> Option<PolicyWhy> {
    let words: Vec<_> = query.split_whitespace().collect();
    let [from, to, port] = words[..] else {
        return None;
    };
    let networks = &desired.config().networks;
    let index_of = |address: IpAddr| {
        let mut all = networks.iter();
        all.position(|network| (network.cluster_prefixes.iter()).any(|it| it.contains(&address)))
    };
    let literal: IpAddr = [to, from].into_iter().find_map(|it| it.parse().ok())?;
    let index = index_of(literal).filter(|it| *it > 0)?;
    let is_inside = |it: IpAddr| index_of(it) == Some(index) && it.is_ipv4() == literal.is_ipv4();
    let peer = |named: &str| {
        let mut local = desired.containers().flat_map(|(_, container)| {
            let addresses = container.attached.addresses.iter();
            addresses.map(|(it, _)| (*it, container.pod.as_ref().map(object_name)))
        });
        let (address, pod) = match named.parse::<IpAddr>() {
            Ok(address) => (local.find(|(it, _)| *it == address)).unwrap_or((address, None)),
            Err(_) => local.find(|(address, pod)| {
                is_inside(*address) && pod.as_ref().is_some_and(|it| pod_matches(it, named))
            })?,
        };
        is_inside(address).then(|| PolicyPeer {
            address: address.to_string(),
            pod: pod.map(|it| it.to_string()),
            ..PolicyPeer::default()
        })
    };
    let port = parse_port(port).ok()?;
    Some(PolicyWhy {
        from: peer(from)?,
        to: peer(to)?,
        protocol: port.map_or("icmp".to_owned(), |(protocol, _)| protocol.to_string()),
        port: port.map(|(_, port)| port),
        allowed: true,
        network: Some(networks[index].name.clone()),
        ..PolicyWhy::default()
    })
}

impl PolicyView {
    /// Like [`explain_policy`], with the names that local pods have resolved. The client is assumed
    /// to resolve a destination that is a domain name, or else `name`, before it connects.
    pub(crate) fn explain(
        &self,
        query: &str,
        domains: Option<&DomainPolicies>,
        name: Option<Arc<str>>,
    ) -> anyhow::Result<PolicyWhy> {
        let Self { cluster, nodes } = self;
        let words: Vec<_> = query.split_whitespace().collect();
        let [from, to, port] = words[..] else {
            bail!("specify a source, a destination and a port");
        };
        let port = parse_port(port)?;
        let on_host =
            [from, to].map(|it| pods_named(cluster, it).find(|(_, pod)| pod.host_network));
        let (mut from, to, queried) = ends(cluster, domains, from, to)?;
        let name = queried.or(name);
        let placeholder = name.is_some() && PLACEHOLDERS.contains(&to.address);
        let client = domains.zip(from.pod.as_ref());
        let [mut names, mut expired] = client.map_or_else(Default::default, |(all, pod)| {
            names_of(all, pod, to.address)
        });
        if let Some(name) = &name {
            expired.clear();
            names.retain(|it| it.name != *name);
            names.insert(0, ResolvedName::from(&**name));
        }
        let server = to.pod.as_ref().and_then(|it| cluster.pods.get(it));
        if let Some(((_, client), server)) = on_host[0].zip(server)
            && let Some(overlay) = nodes.overlay_source(client, server, to.address.is_ipv6())
        {
            from.address = overlay;
        }
        let grants = [from.address, to.address].map(|it| cluster.granted_pod(it));
        if let Some((client, server)) = grants[0].zip(server)
            && let Some(source) = nodes.granted_source(&client.pod, server, to.address.is_ipv6())
        {
            from.address = source;
        }
        let connection = Connection {
            from,
            to,
            port,
            names,
        };
        let evaluated = with_granted_pods(connection.clone(), grants);
        let frontend = port.and_then(|it| self.frontend(&connection.to, it));
        let enforced = cluster.with_enforced_policies();
        let evaluations = nodes.evaluate(&enforced, &evaluated);
        let allowed = |ends: &[PolicyEvaluation]| ends.iter().all(PolicyEvaluation::allows);
        let audit = (cluster.has_audit_policies()).then(|| nodes.evaluate(cluster, &evaluated));
        let ends = evaluations.iter().map(|it| {
            let mut end = end_verdict(cluster, &connection, it);
            // An `ipBlock` is no way to allow a name.
            end.missing_rule
                .take_if(|_| name.is_some() && connection.to.pod.is_none());
            end.missing_domain_rule = suggested_domain_rule(&connection, &end);
            end
        });
        let mut ends: Vec<_> = ends.collect();
        // Host policies see a frontend's connections only after DNAT, if at all.
        let hosts = |cluster: &Cluster| match frontend {
            Some(_) => Vec::new(),
            None => nodes.evaluate_hosts(cluster, &connection),
        };
        ends.extend(
            hosts(&enforced)
                .iter()
                .map(|(node, it)| host_verdict(cluster, &connection, node, it)),
        );
        ends.sort_by_key(|it| it.direction == api::Direction::Ingress);
        let allowed_by_audit =
            audit.map(|it| allowed(&it) && hosts(cluster).iter().all(|it| it.1.allows()));
        let texts = |names: &[ResolvedName]| {
            let distinct = names.chunk_by(|a, b| a.name == b.name);
            distinct.map(|it| it[0].name.to_string()).collect()
        };
        Ok(PolicyWhy {
            from: policy_peer(self, &connection.from, on_host[0].map(|(name, _)| name)),
            to: PolicyPeer {
                domains: texts(&connection.names),
                expired_domains: texts(&expired),
                placeholder,
                ..policy_peer(self, &connection.to, on_host[1].map(|(name, _)| name))
            },
            protocol: port.map_or("icmp".to_owned(), |(protocol, _)| protocol.to_string()),
            port: port.map(|(_, port)| port),
            allowed: ends.iter().all(|it| it.allowed),
            allowed_by_audit,
            ends,
            frontend,
            may_be_service: connection.to.pod.is_none()
                && port.is_some()
                && name.is_none()
                && !cluster.name_servers.contains(&connection.to.address)
                && !cluster.has_services(),
            network: None,
        })
    }

    /// Describes the destination, if a node DNATs it to a backend.
    fn frontend(&self, to: &ConnectionEnd, (protocol, port): (Protocol, u16)) -> Option<String> {
        let node = self.nodes.owner(to);
        let service = self.services.iter().find_map(|(name, service)| {
            let mut addresses = service.balanced.iter().chain(&service.external);
            let has_address = to.pod.is_none() && addresses.any(|it| *it == to.address);
            let mut ports = service.ports.iter().filter(|it| it.protocol == protocol);
            if has_address && ports.clone().any(|it| it.port == port) {
                return Some(format!("a load-balancer or external IP of {name}"));
            }
            (node.is_some() && ports.any(|it| it.node_port == Some(port)))
                .then(|| format!("a NodePort of {name}"))
        });
        service.or_else(|| {
            let node = node?;
            let mut pods = (self.pods.iter()).filter(|(_, it)| it.node.as_deref() == Some(node));
            let (name, _) = pods.find(|(_, pod)| {
                pod.host_ports.iter().any(|it| {
                    (it.protocol, it.port) == (protocol, port)
                        && (it.address).is_none_or(|it| it.is_unspecified() || it == to.address)
                })
            })?;
            Some(format!("a hostPort of {name}"))
        })
    }
}

/// Gives each granted address its pod, whose policies apply to it. Suggested rules must not use
/// the result, because no allow rule matches such an address by its pod.
fn with_granted_pods(mut connection: Connection, grants: [Option<&GrantedPod>; 2]) -> Connection {
    let [client, server] = grants.map(|it| it.map(|granted| granted.name.clone()));
    connection.from.pod = connection.from.pod.or(client);
    connection.to.pod = connection.to.pod.or(server);
    connection
}

fn end_verdict(cluster: &Cluster, connection: &Connection, it: &PolicyEvaluation) -> EndVerdict {
    let policies = it.verdicts.iter().map(|it| PolicyVerdict {
        policy: it.policy.to_string(),
        allowed_by_rule: it.allowed_by,
    });
    let baseline = it.baseline.as_ref().filter(|_| it.verdicts.is_empty());
    EndVerdict {
        pod: it.pod.to_string(),
        node: None,
        failsafe: None,
        direction: match it.direction {
            Direction::Egress => api::Direction::Egress,
            Direction::Ingress => api::Direction::Ingress,
        },
        allowed: it.allows(),
        own_node: it.own_node,
        admin: it.admin.as_ref().map(tier_rule),
        policies: policies.collect(),
        baseline: baseline.map(tier_rule),
        missing_domain_rule: None,
        missing_rule: lacks_rule(it).then(|| suggested_rule(cluster, connection, it)),
    }
}

fn host_verdict(
    cluster: &Cluster,
    connection: &Connection,
    node: &str,
    it: &HostEvaluation,
) -> EndVerdict {
    EndVerdict {
        pod: String::new(),
        node: Some(node.to_owned()),
        failsafe: it.failsafe.clone(),
        allowed: it.allows(),
        missing_rule: None,
        ..end_verdict(cluster, connection, &it.policies)
    }
}

/// Converts the ClusterNetworkPolicy rule that matched a connection to the type that control socket
/// replies use.
fn tier_rule(decision: &TierDecision) -> TierRule {
    TierRule {
        policy: decision.policy.clone(),
        rule: decision.rule,
        action: match decision.action {
            PolicyAction::Accept => TierAction::Accept,
            PolicyAction::Deny => TierAction::Deny,
            PolicyAction::Pass => TierAction::Pass,
        },
    }
}

/// Returns whether the connection is denied at a pod only for lack of a matching NetworkPolicy
/// rule. Adding a rule in that pod's namespace would then allow the connection.
fn lacks_rule(it: &PolicyEvaluation) -> bool {
    let denied = (it.admin.as_ref()).is_some_and(|it| it.action == PolicyAction::Deny);
    !it.allows() && !denied && !it.verdicts.is_empty()
}

/// Describes one end of a connection. `on_host` is set if the user named a `hostNetwork` pod for
/// this end.
fn policy_peer(view: &PolicyView, end: &ConnectionEnd, on_host: Option<&ObjectName>) -> PolicyPeer {
    let pod = end.pod.as_ref().or(on_host);
    PolicyPeer {
        address: end.address.to_string(),
        pod: pod.map(ToString::to_string),
        host_network: on_host.is_some(),
        node: view.nodes.owner(end).map(str::to_owned),
        ..PolicyPeer::default()
    }
}

/// Parses `PORT`, `PORT/PROTOCOL` or `PROTOCOL/PORT`, with TCP as the default. Returns `None` for
/// `icmp`.
fn parse_port(text: &str) -> anyhow::Result<Option<(Protocol, u16)>> {
    if text.eq_ignore_ascii_case("icmp") {
        return Ok(None);
    }
    let (port, protocol) = match text.split_once('/') {
        Some((protocol, port)) if port.starts_with(|c: char| c.is_ascii_digit()) => {
            (port, protocol)
        }
        parts => parts.unwrap_or((text, "tcp")),
    };
    let protocol = match protocol.to_ascii_lowercase().as_str() {
        "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        "sctp" => Protocol::Sctp,
        _ => bail!("invalid protocol {protocol}: use tcp, udp or sctp"),
    };
    let port = port
        .parse()
        .with_context(|| format!("invalid port {port}"))?;
    Ok(Some((protocol, port)))
}

/// Resolves both ends of a connection to addresses of the same family. Also returns the
/// destination's domain name, if `to` is one.
fn ends(
    cluster: &Cluster,
    domains: Option<&DomainPolicies>,
    from: &str,
    to: &str,
) -> anyhow::Result<(ConnectionEnd, ConnectionEnd, Option<Arc<str>>)> {
    let sources = addresses(cluster, from)?;
    let client = ConnectionEnd::resolve(sources[0], cluster).pod;
    let named = NamedDestination::find(to, cluster, domains.zip(client.as_ref()))
        .filter(|_| pods_named(cluster, to).next().is_none());
    let destinations = match &named {
        Some(it) => vec![unless_service(cluster, it.address(&sources))?],
        None => addresses(cluster, to)?,
    };
    let pairs = sources
        .iter()
        .flat_map(|one| destinations.iter().map(move |other| (*one, *other)));
    let mut same = pairs.filter(|(one, other)| one.is_ipv4() == other.is_ipv4());
    let (one, other) = same
        .next()
        .with_context(|| format!("{from} and {to} have no address family in common"))?;
    Ok((
        ConnectionEnd::resolve(one, cluster),
        ConnectionEnd::resolve(other, cluster),
        named.map(|it| it.name),
    ))
}

/// Resolves `named`, which is a pod name or a literal IP, to a list of IP addresses. Fails if
/// `named` is the address of a Service.
fn addresses(cluster: &Cluster, named: &str) -> anyhow::Result<Vec<IpAddr>> {
    if let Ok(address) = named.parse() {
        return Ok(vec![unless_service(cluster, address)?]);
    }
    let mut pods = pods_named(cluster, named);
    let Some((name, pod)) = pods.next() else {
        bail!("{named} is neither an address nor a pod that this node knows of");
    };
    if let Some((other, _)) = pods.next() {
        bail!("{named} may be {name} or {other}: specify the namespace");
    }
    ensure!(!pod.addresses.is_empty(), "{name} has no IP address");
    Ok(pod.addresses.clone())
}

/// Returns `address`, or fails if it belongs to a Service and not to a node-local DNS cache.
fn unless_service(cluster: &Cluster, address: IpAddr) -> anyhow::Result<IpAddr> {
    let mut services = cluster.services.iter();
    if let Some((name, _)) = services.find(|(_, it)| it.addresses.contains(&address))
        && !cluster.name_servers.contains(&address)
    {
        bail!(
            "{address} is the Service {name}: policies apply to its backends, so name one of \
             those pods (viaduct services {name})"
        );
    }
    Ok(address)
}

/// Returns the pods that match `NAME` or `NAMESPACE/NAME`.
pub(crate) fn pods_named<'a>(
    cluster: &'a Cluster,
    named: &'a str,
) -> impl Iterator<Item = (&'a ObjectName, &'a Arc<Pod>)> {
    let pods = cluster.pods.iter();
    pods.filter(move |(name, _)| pod_matches(name, named))
}

/// Returns the YAML of a NetworkPolicy rule that would allow the connection.
fn suggested_rule(cluster: &Cluster, connection: &Connection, at: &PolicyEvaluation) -> String {
    let (kind, side, peer) = match at.direction {
        Direction::Egress => ("egress", "to", &connection.to),
        Direction::Ingress => ("ingress", "from", &connection.from),
    };
    let peer = if let Some(pod) = &peer.pod {
        let labels = cluster.pods.get(pod).map(|it| selector(&it.labels));
        let pods = format!("podSelector: {}", labels.unwrap_or_else(|| "{}".to_owned()));
        if pod.namespace == at.pod.namespace {
            pods
        } else {
            let namespace = format!(
                "{{matchLabels: {{kubernetes.io/metadata.name: {}}}}}",
                quoted(&pod.namespace)
            );
            format!("namespaceSelector: {namespace}\n      {pods}")
        }
    } else {
        let length = if peer.address.is_ipv4() { 32 } else { 128 };
        format!("ipBlock: {{cidr: \"{}/{length}\"}}", peer.address)
    };
    let ports = connection.port.map(|(protocol, port)| {
        let protocol = protocol.to_string().to_uppercase();
        format!("    ports:\n    - {{protocol: {protocol}, port: {port}}}\n")
    });
    let ports = ports.unwrap_or_default();
    format!("spec:\n  {kind}:\n  - {side}:\n    - {peer}\n{ports}")
}

/// Returns the YAML of a rule that would allow the domain name of a server outside the cluster.
fn suggested_domain_rule(connection: &Connection, at: &EndVerdict) -> Option<String> {
    let is_needed = !at.allowed && connection.to.pod.is_none();
    let name = quoted(&connection.names.first().filter(|_| is_needed)?.name);
    let (peer, ports) = if at.lacks_cilium_rule() {
        let ports = connection.port.map(|(protocol, port)| {
            let protocol = protocol.to_string().to_uppercase();
            format!("    toPorts:\n    - ports: [{{protocol: {protocol}, port: \"{port}\"}}]\n")
        });
        (format!("toFQDNs:\n    - matchName: {name}"), ports)
    } else {
        let ports = connection.port.map(|(protocol, port)| {
            format!("    protocols:\n    - {protocol}: {{destinationPort: {{number: {port}}}}}\n")
        });
        (
            format!("action: Accept\n    to:\n    - domainNames: [{name}]"),
            ports,
        )
    };
    let ports = ports.unwrap_or_default();
    Some(format!("spec:\n  egress:\n  - {peer}\n{ports}"))
}

/// Returns a YAML label selector for these labels. It omits the labels that controllers set per pod
/// or per revision.
fn selector(labels: &Labels) -> String {
    let lasting = labels.iter().filter(|(key, _)| is_stable_label(key));
    let all: Vec<String> = lasting
        .map(|(key, value)| format!("{}: {}", escape::line(key), quoted(value)))
        .collect();
    if all.is_empty() {
        return "{}".to_owned();
    }
    format!("{{matchLabels: {{{}}}}}", all.join(", "))
}

/// Returns `text` as a double-quoted YAML scalar, which has the syntax of a JSON string.
fn quoted(text: &str) -> String {
    Value::from(text).to_string()
}
