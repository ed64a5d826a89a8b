//! Turns probe results into a report that lists the failures, the nodes involved and the likely
//! causes.

use std::collections::{BTreeMap, BTreeSet};

use super::plan::{CheckKind, ConnectivityCheck, NodeUnderTest};
use super::report::{CheckSummary, ConnectivityReport, FailedCheck};
use crate::kubectl::report::ClusterReport;
use crate::probe::{ProbeMode, ProbeOutcome};

/// Maximum number of failures listed for each kind of check.
const MAX_LISTED_FAILURES: usize = 200;

/// A connectivity check with the outcome of its probe.
#[derive(Debug)]
pub(super) struct CheckResult {
    pub(super) check: ConnectivityCheck,
    pub(super) outcome: ProbeOutcome,
}

impl CheckResult {
    /// Describes how the check failed, or returns `None` if it passed.
    pub(super) fn failure(&self) -> Option<String> {
        let Self { check, outcome } = self;
        match outcome {
            ProbeOutcome::From { server } if check.expects_denial() => Some(format!(
                "{server} responds, but the policy should deny the connection"
            )),
            // Any failure counts as a denial, since policy engines may reject or drop.
            _ if check.expects_denial() => None,
            ProbeOutcome::From { server } => {
                let other = check.expected_server.as_ref().filter(|it| *it != server);
                other.map(|it| format!("{server} responds instead of {it}"))
            }
            ProbeOutcome::Silent => Some("no response".to_owned()),
            ProbeOutcome::Refused => Some("connection refused".to_owned()),
            ProbeOutcome::Short { bytes, wanted } => Some(format!(
                "packets of {wanted} bytes are lost; those of {bytes} arrive"
            )),
            ProbeOutcome::Nameless { text } => Some(format!("cannot resolve the name: {text}")),
            ProbeOutcome::Failed { text } => Some(text.clone()),
        }
    }
}

impl CheckKind {
    /// Returns the check's JSON identifier and its description.
    const fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::SameNode => ("on-one-node", "pods on the same node"),
            Self::BetweenNodes => ("between-nodes", "pods on different nodes"),
            Self::FullSize => ("full-size", "full-size packets between nodes"),
            Self::FromNode => ("from-node", "nodes to pods"),
            Self::ClusterIp => ("cluster-ip", "Service ClusterIPs"),
            Self::DnsName => ("name", "Service DNS names"),
            Self::NodePort => ("node-port", "NodePorts"),
            Self::HostPort => ("host-port", "hostPorts"),
            Self::Allowed => ("policy-allows", "allowed by a network policy"),
            Self::Denied => ("policy-refuses", "denied by a network policy"),
        }
    }

    /// Returns the likely cause when a connectivity check of this kind fails. `failed` holds all
    /// kinds of check that failed in the same test. `mtu_shortfall` is the number of bytes by which
    /// the network's MTU is too small.
    fn likely_cause(self, failed: &BTreeSet<Self>, mtu_shortfall: usize) -> String {
        let pods = [Self::SameNode, Self::BetweenNodes];
        let broken = pods.iter().any(|it| failed.contains(it));
        let services = "run kube-proxy on these nodes, or set `services = true` in [kubernetes] \
             (chart value services.enabled)";
        match self {
            Self::SameNode => {
                "the node does not forward between its own pods: `kubectl viaduct status` shows \
                 its problems"
                    .into()
            }
            Self::BetweenNodes => {
                "the tunnel between these nodes is broken. Check that the agent is running on \
                 both (`kubectl viaduct status`), and that no firewall drops the tunnel's UDP \
                 port (`kubectl viaduct doctor`)"
                    .into()
            }
            Self::FullSize if mtu_shortfall > 0 => format!(
                "the network's MTU is {mtu_shortfall} bytes too small: raise it, or lower the MTU of the nodes' underlay"
            ),
            Self::FullSize => "packets between these nodes are lost".into(),
            Self::FromNode => {
                "a firewall on the node, or a conflicting route to the pod addresses (`ip route \
                 get ADDRESS` on the node)"
                    .into()
            }
            Self::ClusterIp | Self::DnsName | Self::NodePort | Self::Allowed if broken => {
                "a result of the pod-to-pod failures".into()
            }
            Self::ClusterIp => format!("no Service proxy is active on these nodes: {services}"),
            Self::DnsName if failed.contains(&Self::ClusterIp) => {
                "a result of the ClusterIP failures".into()
            }
            Self::DnsName => {
                "cluster DNS does not respond. Check that its pods are running, or enable \
                 Viaduct's DNS: [dns] in its configuration (chart value dns.enabled)"
                    .into()
            }
            Self::NodePort => {
                format!("a firewall on the node, or nothing handles NodePorts: {services}")
            }
            Self::HostPort => {
                "a firewall on the node, or a CNI plugin other than Viaduct's without `portmap` \
                 chained"
                    .into()
            }
            Self::Allowed => {
                "another policy selects all pods: `kubectl get clusternetworkpolicies`".into()
            }
            Self::Denied => {
                "network policies are not enforced there: set `policies = true` in [kubernetes] \
                 (chart value policies.enabled)"
                    .into()
            }
        }
    }
}

/// Builds the report, with the results grouped by kind of check.
pub(super) fn diagnose(
    results: &[CheckResult],
    sites: &[NodeUnderTest],
) -> ClusterReport<ConnectivityReport> {
    let mut by_kind = BTreeMap::<CheckKind, (usize, Vec<(&CheckResult, String)>)>::new();
    let lost = failed_udp_paths(results);
    for it in results {
        let (tried, failures) = by_kind.entry(it.check.kind).or_default();
        *tried += 1;
        // Do not report the loss of full-size packets on a path that also loses small ones.
        let redundant =
            it.check.kind == CheckKind::FullSize && lost.contains(&probe_path(&it.check));
        failures.extend(it.failure().filter(|_| !redundant).map(|text| (it, text)));
    }
    let failed = by_kind
        .iter()
        .filter(|(_, (_, failures))| !failures.is_empty());
    let failed: BTreeSet<CheckKind> = failed.map(|(kind, _)| *kind).collect();
    let checks = by_kind.iter().map(|(kind, (tried, failures))| {
        let (name, description) = kind.names();
        let missing = failures.iter().map(|(it, _)| match it.outcome {
            ProbeOutcome::Short { bytes, wanted } => wanted.saturating_sub(bytes),
            _ => 0,
        });
        let missing = missing.max().unwrap_or(0);
        let listed = failures
            .iter()
            .take(MAX_LISTED_FAILURES)
            .map(|(it, text)| FailedCheck {
                from: it.check.from.clone(),
                to: it.check.to.clone(),
                protocol: protocol(it.check.probe.how).to_owned(),
                address: it.check.probe.to.clone(),
                port: it.check.probe.port,
                text: text.clone(),
            });
        CheckSummary {
            check: name.to_owned(),
            description: description.to_owned(),
            attempted: *tried,
            failed: failures.len(),
            failures: listed.collect(),
            likely_cause: (!failures.is_empty()).then(|| kind.likely_cause(&failed, missing)),
        }
    });
    let report = ConnectivityReport {
        nodes: sites.iter().map(|it| it.node.clone()).collect(),
        checks: checks.collect(),
        ..ConnectivityReport::default()
    };
    // A test that ran no probes does not pass.
    let healthy = failed.is_empty() && !results.is_empty() && !sites.is_empty();
    ClusterReport::new(healthy, report)
}

fn protocol(how: ProbeMode) -> &'static str {
    match how {
        ProbeMode::Tcp => "tcp",
        ProbeMode::Udp | ProbeMode::Whole => "udp",
    }
}

type ProbePath<'a> = (&'a str, &'a str);

/// Returns a check's source node and target address.
fn probe_path(check: &ConnectivityCheck) -> ProbePath<'_> {
    (&check.from, &check.probe.to)
}

/// Returns the paths on which small UDP probes failed.
fn failed_udp_paths(results: &[CheckResult]) -> BTreeSet<ProbePath<'_>> {
    let short = results
        .iter()
        .filter(|it| it.check.probe.how == ProbeMode::Udp);
    let short = short.filter(|it| it.failure().is_some());
    short.map(|it| probe_path(&it.check)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::connectivity_text;
    use crate::probe::ProbeSpec;

    fn check_result(kind: CheckKind, how: ProbeMode, answer: ProbeOutcome) -> CheckResult {
        let question = ProbeSpec {
            to: "10.0.0.2".into(),
            port: 80,
            how,
            v6: false,
            patience_ms: 1,
        };
        let check = ConnectivityCheck {
            kind,
            from: "a".into(),
            to: Some("b".into()),
            expected_server: (kind != CheckKind::Denied).then(|| "one-2".into()),
            probe: question,
        };
        CheckResult {
            check,
            outcome: answer,
        }
    }

    fn from(server: &str) -> ProbeOutcome {
        ProbeOutcome::From {
            server: server.into(),
        }
    }

    fn report_for(results: &[CheckResult]) -> ClusterReport<ConnectivityReport> {
        let site = NodeUnderTest {
            node: "a".into(),
            host: Vec::new(),
            one: None,
            two: None,
        };
        diagnose(results, &[site])
    }

    #[test]
    fn passes_only_if_every_probe_has_the_expected_outcome() {
        let good = [
            check_result(CheckKind::BetweenNodes, ProbeMode::Tcp, from("one-2")),
            check_result(CheckKind::Denied, ProbeMode::Tcp, ProbeOutcome::Silent),
        ];
        assert!(report_for(&good).healthy);
        assert!(!report_for(&[]).healthy, "nothing was tried");
        for bad in [
            check_result(CheckKind::BetweenNodes, ProbeMode::Tcp, from("one-3")),
            check_result(
                CheckKind::BetweenNodes,
                ProbeMode::Tcp,
                ProbeOutcome::Refused,
            ),
            check_result(CheckKind::Denied, ProbeMode::Tcp, from("closed-1")),
        ] {
            assert!(!report_for(&[bad]).healthy);
        }
    }

    #[test]
    fn mtu_failures_count_only_where_small_packets_arrive() {
        let short = ProbeOutcome::Short {
            bytes: 1400,
            wanted: 1450,
        };
        let hole = report_for(&[
            check_result(CheckKind::BetweenNodes, ProbeMode::Udp, from("one-2")),
            check_result(CheckKind::FullSize, ProbeMode::Whole, short),
        ]);
        let text = connectivity_text(&hole);
        assert!(text.contains("50 bytes too small"), "{text}");
        let broken = report_for(&[
            check_result(
                CheckKind::BetweenNodes,
                ProbeMode::Udp,
                ProbeOutcome::Silent,
            ),
            check_result(CheckKind::FullSize, ProbeMode::Whole, ProbeOutcome::Silent),
            check_result(CheckKind::ClusterIp, ProbeMode::Tcp, ProbeOutcome::Silent),
        ]);
        let failed: Vec<_> = broken.merged.checks.iter().map(|it| it.failed).collect();
        assert_eq!(failed, [1, 0, 1], "{broken:?}");
        let text = connectivity_text(&broken);
        assert!(
            text.contains("tunnel between these nodes is broken"),
            "{text}"
        );
        assert!(
            text.contains("a result of the pod-to-pod failures"),
            "{text}"
        );
    }
}
