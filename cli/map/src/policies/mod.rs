//! Generates the NetworkPolicies that allow a namespace's recorded connections, and no others.
//!
//! One policy isolates the whole namespace and allows DNS. Each workload's policy adds its peers.

pub(crate) mod rules;
mod selector;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use viaduct_api::history::protocol_name;

use self::rules::{Direction, RulePeer, RuleWriter, Rules, UNTRACEABLE, domain_names};
use self::selector::Selector;
use self::yaml::{comment, list, namespace_selector, scalar};
use crate::traffic::directory::{Endpoint, Workload};
use crate::traffic::{Connections, Edge, Traffic};

/// Keeps a generated policy from replacing one of the user's.
const PREFIX: &str = "generated-";
const DEFAULT_DENY: &str = "default-deny";
const DAY_S: u64 = 86_400;
/// The most connections that a warning lists.
const MAX_EXAMPLES: usize = 10;

const DEFAULT_DENY_SPEC: &str = "  podSelector: {}
  policyTypes: [Ingress, Egress]
  egress:
    - to:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
          podSelector: {matchLabels: {k8s-app: kube-dns}}
      ports: [{port: 53}, {port: 53, protocol: UDP}]
";
/// A name that never resolves (RFC 6761). A rule for it makes the agent watch a pod's lookups.
const UNRESOLVABLE: &str = "lookups.invalid";

/// The options of `policy generate`.
#[derive(Clone, Copy, Debug)]
pub struct Options<'a> {
    /// The namespace to isolate.
    pub namespace: &'a str,
    /// Whether to omit the audit annotation.
    pub enforce: bool,
    /// Whether to allow external servers by name, where an agent saw the lookup.
    pub domains: bool,
}

/// The policies of a namespace.
#[derive(Debug)]
pub struct Generated {
    /// The manifest.
    pub yaml: String,
    /// The number of warnings in its header.
    pub warnings: usize,
}

/// The rules of the workloads that share a selector.
#[derive(Default)]
struct Policy<'a> {
    workloads: Vec<Workload<'a>>,
    ingress: Rules<RulePeer<'a>>,
    egress: Rules<RulePeer<'a>>,
    domains: Rules<&'a str>,
}

struct Generator<'a> {
    traffic: &'a Traffic<'a>,
    options: Options<'a>,
    writer: RuleWriter<'a>,
    policies: BTreeMap<Selector<'a>, Policy<'a>>,
    /// Each warning, with the connections or workloads that it concerns.
    warnings: BTreeMap<String, BTreeSet<String>>,
}

/// Returns the policies, or `None` if no node knows a pod in the namespace.
pub fn generate<'a>(traffic: &'a Traffic<'a>, options: Options<'a>) -> Option<Generated> {
    let mut generator = Generator {
        traffic,
        options,
        writer: RuleWriter::new(&traffic.directory),
        policies: BTreeMap::new(),
        warnings: BTreeMap::new(),
    };
    traffic.directory.in_namespace(options.namespace).next()?;
    for (workload, _) in traffic.directory.in_namespace(options.namespace) {
        if !generator.writer.is_untraceable(*workload) {
            generator.policy(*workload).workloads.push(*workload);
        }
    }
    for (&(edge, answered), connections) in &traffic.connections {
        for direction in [Direction::Ingress, Direction::Egress] {
            let subject = direction.ends(edge).0.workload();
            match subject.filter(|it| it.namespace == options.namespace) {
                Some(_) if direction == Direction::Egress && generator.is_dns(edge) => {}
                Some(subject) if generator.writer.is_untraceable(subject) => {
                    generator.omit(UNTRACEABLE, edge);
                }
                Some(subject) if answered => generator.allow(subject, direction, edge, connections),
                Some(subject) if !traffic.connections.contains_key(&(edge, true)) => {
                    if let Some(reason) = reason_to_omit(edge, connections) {
                        generator.omit(reason, edge);
                    } else {
                        let text =
                            "These flows had no reply, and count as one-way UDP, like syslog:";
                        generator.warn(text, Some(edge.to_string()));
                        generator.allow(subject, direction, edge, connections);
                    }
                }
                _ => {}
            }
        }
    }
    generator.check();
    Some(Generated {
        yaml: generator.header() + &generator.objects(),
        warnings: generator.warnings.len(),
    })
}

/// Returns why unanswered connections get no rule, or `None` for a workload's one-way UDP.
fn reason_to_omit(edge: Edge<'_>, connections: &Connections<'_>) -> Option<&'static str> {
    const FIRST_EPHEMERAL_PORT: u16 = 32_768;
    if !connections.verdict().0.is_empty() {
        Some("they were denied")
    } else if protocol_name(edge.protocol) != "udp" {
        Some("they were never answered")
    } else if edge.from.workload().is_none() || edge.port >= Some(FIRST_EPHEMERAL_PORT) {
        Some("they had no reply, and may be port scans or late responses")
    } else {
        None
    }
}

impl<'a> Generator<'a> {
    fn policy(&mut self, workload: Workload<'a>) -> &mut Policy<'a> {
        self.policies
            .entry(self.writer.selector(workload))
            .or_default()
    }

    fn warn(&mut self, text: &str, subject: Option<String>) {
        self.warnings
            .entry(text.to_owned())
            .or_default()
            .extend(subject);
    }

    fn omit(&mut self, reason: &str, edge: Edge<'_>) {
        self.warn(
            &format!("These connections get no rule, because {reason}:"),
            Some(edge.to_string()),
        );
    }

    /// Returns whether the namespace's DNS rule allows an edge.
    fn is_dns(&self, edge: Edge<'a>) -> bool {
        let server = edge
            .to
            .workload()
            .filter(|it| it.namespace == "kube-system");
        let mut pods = server
            .iter()
            .flat_map(|it| &self.traffic.directory.workloads[it]);
        let is_dns_pod = pods.any(|it| it.labels.get("k8s-app").is_some_and(|it| it == "kube-dns"));
        edge.port == Some(53) && (is_dns_pod || edge.to == Endpoint::NodeDns)
    }

    fn allow(
        &mut self,
        subject: Workload<'a>,
        direction: Direction,
        edge: Edge<'a>,
        connections: &Connections<'a>,
    ) {
        let peers = match self.writer.peers(direction, edge, connections) {
            Ok(peers) => peers,
            Err(reason) => return self.omit(reason, edge),
        };
        for to in self
            .traffic
            .directory
            .other_backends(edge.to, edge.protocol, edge.port)
        {
            let other = Edge {
                to: Endpoint::Workload(to),
                ..edge
            };
            let seen = |answered| self.traffic.connections.get(&(other, answered));
            if seen(true).is_none()
                && seen(false).is_none_or(|it| reason_to_omit(other, it).is_some())
            {
                self.omit(
                    "they were not seen, although a Service may balance to them",
                    other,
                );
            }
        }
        if connections.is_exposed {
            let text =
                "These ports admit all external clients, because their Service would SNAT them:";
            self.warn(text, Some(edge.to_string()));
        }
        if self.options.domains && matches!(edge.to, Endpoint::Domain(_) | Endpoint::Address(_)) {
            let names = domain_names(edge, connections);
            if !names.is_empty() {
                return self.policy(subject).domains.allow(names, edge);
            }
            self.policy(subject).domains.allow([UNRESOLVABLE], edge);
            let text = format!(
                "No lookup was seen for these servers. The rule for {UNRESOLVABLE} makes the \
                 agents watch DNS: apply it, restart the clients, and generate again."
            );
            self.warn(&text, Some(edge.to_string()));
        }
        let policy = self.policy(subject);
        match direction {
            Direction::Ingress => policy.ingress.allow(peers, edge),
            Direction::Egress => policy.egress.allow(peers, edge),
        }
    }

    /// Adds the warnings about the data and the selectors.
    fn check(&mut self) {
        let observations = self.traffic.observations;
        for gap in observations.gaps() {
            self.warn(&gap, None);
        }
        let (since, now) = observations.span();
        if now.saturating_sub(since) < DAY_S {
            self.warn(
                "The data covers less than a day, so it may lack nightly jobs.",
                None,
            );
        }
        let own = format!("{}/{PREFIX}", self.options.namespace);
        let records = observations.histories.values().flat_map(|it| &it.records);
        let mut enforced = records
            .filter(|it| (!it.answered || it.denials.is_empty()) && it.one_way_audit.is_empty())
            .flat_map(|it| &it.policies);
        if !self.options.enforce && enforced.any(|it| it.starts_with(&own)) {
            self.warn(
                "Without --enforce, this file turns any enforced copy back to audit mode.",
                None,
            );
        }
        let name = |it| Endpoint::Workload(it).to_string();
        for (workload, (selector, others)) in std::mem::take(&mut self.writer.selectors) {
            let pods = &self.traffic.directory.workloads[&workload];
            if pods.iter().all(|it| it.running.is_empty()) {
                let text = "These workloads have no pod now. Remove the rules of any deleted one:";
                self.warn(text, Some(name(workload)));
            }
            if selector.labels.is_empty() {
                let text =
                    "These workloads have no stable label, so new pods may match their rules:";
                self.warn(text, Some(name(workload)));
            }
            if !others.is_empty() {
                let text =
                    "No stable label tells these workloads apart, so they share their rules:";
                let all = others
                    .into_iter()
                    .chain([workload])
                    .collect::<BTreeSet<_>>();
                self.warn(text, Some(list(all.into_iter().map(name))));
            }
        }
    }

    fn header(&self) -> String {
        let mut text = comment(&format!(
            "Policies for the namespace {}, by `kubectl viaduct policy generate`.",
            self.options.namespace
        ));
        text += &comment(&format!(
            "The data covers {}.",
            self.traffic.observations.period()
        ));
        if !self.options.enforce {
            text += &comment(
                "They are in audit mode, and deny nothing. To enforce them, add --enforce.",
            );
        }
        if self.policies.values().any(|it| !it.domains.0.is_empty()) {
            text += &comment("Install the experimental v1beta1 ClusterNetworkPolicy CRD first.");
        }
        for (warning, subjects) in &self.warnings {
            text += &comment(&format!("WARNING: {warning}"));
            text.extend(
                subjects
                    .iter()
                    .take(MAX_EXAMPLES)
                    .map(|it| comment(&format!("  {it}"))),
            );
            if subjects.len() > MAX_EXAMPLES {
                text += &comment(&format!("  and {} more", subjects.len() - MAX_EXAMPLES));
            }
        }
        text
    }

    fn objects(&self) -> String {
        let Options {
            namespace, enforce, ..
        } = self.options;
        let audit = if enforce {
            ""
        } else {
            "  annotations: {viaduct/audit: \"true\"}\n"
        };
        let quoted = scalar(namespace);
        let metadata = format!("  labels: {{viaduct/generated-for: {quoted}}}\n{audit}spec:\n");
        let head = |name: &str| {
            format!(
                "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata:\n  \
                 name: {PREFIX}{name}\n  namespace: {quoted}\n{metadata}"
            )
        };
        let mut text = head(DEFAULT_DENY) + DEFAULT_DENY_SPEC;
        let mut policies = Vec::from_iter(&self.policies);
        policies.sort_by_key(|it| &it.1.workloads);
        let mut names = BTreeSet::from([DEFAULT_DENY.to_owned()]);
        for (selector, policy) in policies {
            let name = unique_name(policy.workloads[0], &mut names);
            let _ = write!(
                text,
                "---\n{}  {selector}\n  policyTypes: [Ingress, Egress]\n{}{}",
                head(&name),
                policy.ingress.yaml(Direction::Ingress),
                policy.egress.yaml(Direction::Egress),
            );
            if !policy.domains.0.is_empty() {
                // Only the Admin tier precedes NetworkPolicies. 1000 is its lowest priority.
                let _ = write!(
                    text,
                    "---\napiVersion: policy.networking.k8s.io/v1beta1\nkind: ClusterNetworkPolicy\n\
                     metadata:\n  name: {}\n{metadata}  tier: Admin\n  priority: 1000\n  \
                     subject:\n    pods:\n      {}\n      {selector}\n{}",
                    scalar(&format!("{PREFIX}{name}.{namespace}")),
                    namespace_selector(namespace),
                    policy.domains.domain_yaml(),
                );
            }
        }
        text
    }
}

/// Returns a valid object name that is not yet `taken`.
fn unique_name(workload: Workload<'_>, taken: &mut BTreeSet<String>) -> String {
    let valid = workload
        .name
        .chars()
        .take(100)
        .map(|it| if it.is_ascii_alphanumeric() { it } else { '-' });
    let base = valid
        .collect::<String>()
        .trim_end_matches('-')
        .to_lowercase();
    let (mut name, mut number) = (base.clone(), 1);
    while name.is_empty() || !taken.insert(name.clone()) {
        number += 1;
        name = format!("{base}-{number}");
    }
    name
}
