//! Renders `viaduct policy why`.

use std::fmt::Write as _;

use viaduct_api::policy::{EndVerdict, PolicyPeer, PolicyWhy, TierAction, TierRule, is_cilium};

use super::flows::domain_text;

/// Renders the network policy verdict for a connection. The text includes the policies that decide
/// the verdict at each end, and a rule that would allow the connection.
pub(crate) fn policy_why_text(reply: &PolicyWhy) -> String {
    let mut out = format!(
        "{}: {} to {}, {}",
        match (&reply.frontend, reply.allowed) {
            (Some(_), _) => "unknown",
            (None, true) => "allowed",
            (None, false) => "denied",
        },
        peer_text(&reply.from),
        peer_text(&reply.to),
        reply.protocol,
    );
    if let Some(port) = reply.port {
        let _ = write!(out, " port {port}");
    }
    out += "\n";
    if let Some(frontend) = &reply.frontend {
        let _ = writeln!(
            out,
            "This is {frontend}.\nPolicies apply after DNAT, so name the backend pod and its port."
        );
    } else if reply.may_be_service {
        out += "This agent knows no Services. If the address is one, name a backend pod instead.\n";
    }
    if let Some(network) = &reply.network {
        let _ = writeln!(
            out,
            "Both ends are in the network {network}. Policies apply only to the default network."
        );
    } else if reply.from.address == reply.to.address {
        out += "Traffic from an address to itself is always allowed.\n";
    } else if reply.ends.is_empty() {
        out += "Neither end is a pod that a policy could select.\n";
    }
    for end in &reply.ends {
        out += &end_verdict_text(end);
    }
    if reply.to.placeholder {
        out += "\nThis node knows no address for the name, and assumes one outside the cluster.\n";
    }
    if let Some(name) = reply.to.expired_domains.first().filter(|_| !reply.allowed) {
        let _ = writeln!(
            out,
            "\nThe pod's lookup of {name} has expired, and admits no new connections."
        );
    }
    if reply.allowed && reply.allowed_by_audit == Some(false) {
        out += "\nIt would be denied if the policies in audit mode were enforced.\n";
    }
    out
}

fn peer_text(peer: &PolicyPeer) -> String {
    let address = &peer.address;
    match (&peer.pod, &peer.node) {
        (Some(pod), _) if peer.host_network => format!("{pod} ({address}, hostNetwork)"),
        (Some(pod), _) => format!("{pod} ({address})"),
        (None, Some(node)) => format!("node {node} ({address})"),
        (None, None) if peer.placeholder => peer.domains.join(", "),
        (None, None) => domain_text(&peer.domains, "", address),
    }
}

/// Renders the verdict at one end of a connection, with the policies that decide it.
fn end_verdict_text(end: &EndVerdict) -> String {
    let node = end.node.as_ref().map(|it| format!("node {it}"));
    let (pod, direction) = (node.as_ref().unwrap_or(&end.pod), end.direction);
    if let Some(entry) = &end.failsafe {
        return format!(
            "\nAllowed at {direction} of {pod}:\n  the failsafe entry `{entry}` overrides its policies\n"
        );
    }
    if end.own_node {
        return format!("\nA node can always reach its own pods, including {pod}.\n");
    }
    let tier_line = |it: &TierRule| {
        let (policy, rule) = (&it.policy, it.rule);
        let action = match it.action {
            TierAction::Accept => "accepts it",
            TierAction::Deny => "denies it",
            TierAction::Pass => "passes it to the next tier",
        };
        if is_cilium(policy) {
            return format!("  {policy} {action} by {direction} deny rule {rule}\n");
        }
        format!("  ClusterNetworkPolicy {policy} {action} by {direction} rule {rule}\n")
    };
    let unselected = end.policies.is_empty() && end.admin.is_none() && end.baseline.is_none();
    let mut out = match (unselected, end.allowed) {
        (true, _) => format!("\nNo policy selects {pod} for {direction}.\n"),
        (_, true) => format!("\nAllowed at {direction} of {pod}:\n"),
        (_, false) => format!("\nDenied at {direction} of {pod}:\n"),
    };
    out.extend(end.admin.as_ref().map(tier_line));
    // An accept or deny in the Admin tier is final, so the lower tiers are not shown.
    if (end.admin.as_ref()).is_none_or(|it| it.action == TierAction::Pass) {
        for verdict in &end.policies {
            let result = match verdict.allowed_by_rule {
                Some(rule) => format!("allows it by {direction} rule {rule}"),
                None => "does not allow it".to_owned(),
            };
            let _ = writeln!(out, "  {} {result}", verdict.policy);
        }
        out.extend(end.baseline.as_ref().map(tier_line));
    }
    let places = if end.lacks_cilium_rule() {
        [
            "to a NetworkPolicy that selects the pod",
            "to any of these Cilium policies",
        ]
    } else {
        [
            "to any of these policies",
            "to a ClusterNetworkPolicy, first in the Admin tier,",
        ]
    };
    for (rule, place) in [&end.missing_rule, &end.missing_domain_rule]
        .iter()
        .zip(places)
    {
        if let Some(rule) = rule {
            let _ = write!(out, "Adding this rule {place} would allow it:\n\n{rule}");
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use viaduct_daemon::report::explain_policy;

    use super::*;

    const OBJECTS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web-1, namespace: shop, labels: {app: web, pod-template-hash: abc}}
spec: {nodeName: a, containers: [{name: c}]}
status: {podIP: 10.244.1.2, podIPs: [{ip: 10.244.1.2}, {ip: "fd00::2"}]}
---
apiVersion: v1
kind: Pod
metadata: {name: db, namespace: shop, labels: {app: db}}
spec: {nodeName: b, containers: [{name: c, ports: [{name: sql, containerPort: 5432}]}]}
status: {podIP: 10.244.2.2}
---
apiVersion: v1
kind: Pod
metadata: {name: audit, namespace: bank}
spec: {nodeName: b, containers: [{name: c}]}
status: {podIP: 10.244.2.3}
---
apiVersion: v1
kind: Node
metadata: {name: c}
spec: {podCIDRs: [10.244.3.0/24]}
status: {addresses: [{type: InternalIP, address: 192.0.2.3}]}
---
apiVersion: v1
kind: Pod
metadata: {name: edge, namespace: shop}
spec: {nodeName: c, hostNetwork: true, containers: [{name: c}]}
status: {podIP: 192.0.2.3}
---
apiVersion: v1
kind: Pod
metadata: {name: mapped, namespace: shop}
spec: {nodeName: c, containers: [{name: c, ports: [{containerPort: 80, hostPort: 9000}]}]}
status: {podIP: 10.244.3.2}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed, namespace: shop}
spec: {podSelector: {matchLabels: {app: db}}, policyTypes: [Ingress]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: sql, namespace: shop}
spec:
  podSelector: {matchLabels: {app: db}}
  ingress:
  - from: [{podSelector: {matchLabels: {app: job}}}]
  - from: [{podSelector: {matchLabels: {app: web}}}]
    ports: [{port: sql}]
"#;

    fn render(query: &str) -> anyhow::Result<String> {
        let cluster = viaduct_kubernetes::decode_manifest(OBJECTS).expect("sound");
        explain_policy(&cluster.into(), query).map(|reply| policy_why_text(&reply))
    }

    #[test]
    fn names_the_allowing_policy_or_suggests_a_rule() {
        let text = render("shop/web-1 db 5432").expect("an answer");
        assert_eq!(
            text,
            "allowed: shop/web-1 (10.244.1.2) to shop/db (10.244.2.2), tcp port 5432\n\
             \nNo policy selects shop/web-1 for egress.\n\
             \nAllowed at ingress of shop/db:\n  \
             shop/closed does not allow it\n  \
             shop/sql allows it by ingress rule 2\n"
        );
        let text = render("audit shop/db 53/udp").expect("an answer");
        let rule = "spec:\n  ingress:\n  - from:\n    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: \"bank\"}}\n      \
                    podSelector: {}\n    ports:\n    - {protocol: UDP, port: 53}\n";
        assert!(text.starts_with("denied: "), "{text}");
        assert!(text.ends_with(rule), "{text}");
        let text = render("shop/web-1 db 80").expect("an answer");
        assert!(
            text.contains("- podSelector: {matchLabels: {app: \"web\"}}\n"),
            "{text}"
        );
        let text = render("192.0.2.9 db 80").expect("an answer");
        assert!(text.contains("ipBlock: {cidr: \"192.0.2.9/32\"}"), "{text}");
        // A rule with ports does not match ICMP.
        let text = render("web-1 db icmp").expect("an answer");
        assert!(
            text.starts_with("denied: ") && text.contains(", icmp\n"),
            "{text}"
        );
        assert!(text.ends_with("matchLabels: {app: \"web\"}}\n"), "{text}");
        let text = render("db 192.0.2.9 80").expect("an answer");
        assert!(text.starts_with("allowed: "), "{text}");
        assert!(text.contains("knows no Services"), "{text}");
        let text = render("web-1 192.0.2.3 9000").expect("an answer");
        assert!(
            text.starts_with("unknown: ") && text.contains("a hostPort of shop/mapped"),
            "{text}"
        );
        // A node reaches the pods of other nodes from its overlay address.
        let text = render("edge web-1 80").expect("an answer");
        let first = "allowed: shop/edge (10.244.3.0, hostNetwork) to shop/web-1 (10.244.1.2), ";
        assert!(text.starts_with(first), "{text}");
        let text = render("192.0.2.3 db 80").expect("an answer");
        assert!(text.starts_with("denied: node c (192.0.2.3) to "), "{text}");
    }

    #[test]
    fn the_protocol_may_precede_the_port() {
        let reply = |query| render(query).expect(query);
        assert_eq!(reply("web-1 db udp/53"), reply("web-1 db 53/udp"));
    }

    #[test]
    fn invalid_queries_return_errors() {
        for (query, why) in [
            ("web-1 db", "specify a source"),
            ("web-1 db 80 tcp", "specify a source"),
            ("nobody db 80", "neither an address nor a pod"),
            ("fd00::9 db 80", "no address family in common"),
            ("web-1 db 80/icmp", "invalid protocol"),
            ("web-1 db tcp/99999", "invalid port 99999"),
            ("web-1 db ping", "invalid port"),
            ("web-1 db 99999", "invalid port"),
        ] {
            let error = render(query).expect_err(query).to_string();
            assert!(error.contains(why), "{query}: {error}");
        }
    }
}
