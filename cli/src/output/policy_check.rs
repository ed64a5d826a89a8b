//! Renders `viaduct policy check`.

use std::fmt::Write as _;

use viaduct_api::policy::{DomainAccess, PodGroup, PolicyCheck, RecordedPeer, TrafficCheck};
use viaduct_daemon::report::age;
use viaduct_process::escape;

use super::flows::domain_text;
use super::table::{cell, lines, optional, table};

/// Maximum number of pod groups named on one line.
const MAX_LISTED_GROUPS: usize = 5;

/// Renders `policy check --against-traffic`: the recent connections whose verdict would change.
pub(crate) fn traffic_check_text(reply: &TrafficCheck) -> String {
    let mut out = warnings_text(&reply.warnings);
    let _ = writeln!(
        out,
        "Of {} distinct connections seen on this node in the last 24 hours:",
        reply.evaluated
    );
    for (connections, change) in [(&reply.denied, "denied"), (&reply.allowed, "newly allowed")] {
        let _ = writeln!(out, "\n{} would be {change}", connections.len());
        if connections.is_empty() {
            continue;
        }
        out += &table(
            connections,
            &[
                ("FROM", |it| cell(peer_text(&it.from))),
                ("TO", |it| cell(peer_text(&it.to))),
                ("PROTO", |it| optional(it.protocol.as_ref())),
                ("CONNECTIONS", |it| cell(it.connections)),
                ("IDLE", |it| cell(age(it.idle_s))),
                ("POLICIES", |it| lines(&it.policies)),
            ],
        );
    }
    out
}

/// Formats each warning on its own line.
fn warnings_text(warnings: &[String]) -> String {
    let mut out = String::new();
    for warning in warnings {
        let _ = writeln!(out, "warning: {}", escape::line(warning));
    }
    out
}

/// Formats one end of a connection as its pod name, or as its IP address if it is not a pod. The
/// port is appended if there is one.
fn peer_text(peer: &RecordedPeer) -> String {
    let name = peer.pod.as_ref().unwrap_or(&peer.address);
    match peer.port {
        port if peer.pod.is_none() && !peer.domains.is_empty() => {
            let port = port.map_or_else(String::new, |it| format!(":{it}"));
            domain_text(&peer.domains, &port, name)
        }
        Some(port) if peer.pod.is_none() && name.contains(':') => format!("[{name}]:{port}"),
        Some(port) => format!("{name}:{port}"),
        None => name.clone(),
    }
}

/// Returns the display name of a group of pods.
fn group_text(group: &PodGroup) -> String {
    if let Some(name) = &group.name {
        return name.clone();
    }
    // Some groups, and all groups of an older agent, have only a representative pod.
    let pod = &group.pod;
    match group.pods {
        0 | 1 => pod.clone(),
        2 => format!("{pod} and 1 similar pod"),
        count => format!("{pod} and {} similar pods", count - 1),
    }
}

/// Renders `policy check`: the pairs of pods whose connectivity the policies would change.
pub(crate) fn policy_check_text(reply: &PolicyCheck) -> String {
    let mut out = warnings_text(&reply.warnings);
    out += if reply.differences.is_empty() && reply.domains.is_empty() {
        "Nothing would change on the checked ports of existing pods.\n"
    } else {
        "If these policies were applied:\n"
    };
    for it in &reply.differences {
        let servers = group_text(&it.to);
        let ports = ports_text(&it.protocol, [it.port, it.last_port.unwrap_or(it.port)]);
        let _ = writeln!(out, "\n{servers}, {ports}");
        for (all, change) in [
            (&it.denied, "newly denied from"),
            (&it.allowed, "newly allowed from"),
        ] {
            if all.is_empty() {
                continue;
            }
            let listed = all.iter().take(MAX_LISTED_GROUPS);
            let mut names: Vec<String> = listed.map(group_text).collect();
            if all.len() > MAX_LISTED_GROUPS {
                names.push(format!(
                    "{} more groups of pods",
                    all.len() - MAX_LISTED_GROUPS
                ));
            }
            let _ = writeln!(out, "  {change}: {}", names.join("; "));
        }
    }
    for it in &reply.domains {
        let _ = writeln!(out, "\nDomain names, from {}", group_text(&it.from));
        for (all, change) in [
            (&it.allowed, "newly allowed"),
            (&it.still_allowed, "still allowed"),
            (&it.denied, "newly denied"),
        ] {
            for access in all {
                let _ = writeln!(out, "  {change}: {}", access_text(access));
            }
        }
    }
    out += "\nOnly named ports and known Services' target ports were checked. \
            External clients were not.\n";
    out
}

fn access_text(access: &DomainAccess) -> String {
    let name = match access.pattern.as_str() {
        "*" => "any other name".to_owned(),
        pattern => escape::line(pattern),
    };
    match access.protocol.as_ref().zip(access.ports) {
        None => name,
        Some((protocol, ports)) => format!("{name}, {}", ports_text(protocol, ports)),
    }
}

fn ports_text(protocol: &str, [first, last]: [u16; 2]) -> String {
    if first == last {
        format!("{protocol} port {first}")
    } else {
        format!("{protocol} ports {first}-{last}")
    }
}

#[cfg(test)]
mod tests {
    use viaduct_daemon::report::check_policies;

    use super::*;

    const PODS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: shop, labels: {app: web}}
status: {podIP: 10.0.0.1}
---
apiVersion: v1
kind: Pod
metadata: {name: web-2, namespace: shop, labels: {app: web}}
status: {podIP: 10.0.0.3}
---
apiVersion: v1
kind: Pod
metadata: {name: db, namespace: shop, labels: {app: db}}
spec: {containers: [{ports: [{name: sql, containerPort: 5432}]}]}
status: {podIP: 10.0.0.2}
";
    const API_SERVERS: &str = "---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: kubernetes, namespace: default, labels: {kubernetes.io/service-name: kubernetes}}
addressType: IPv4
ports: [{port: 6443}]
endpoints: [{addresses: [192.0.2.1]}]
";
    const SERVICE: &str = "---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec: {clusterIP: 10.96.0.5, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: web, namespace: shop, labels: {kubernetes.io/service-name: web}}
addressType: IPv4
ports: [{port: 8080}]
endpoints: [{addresses: [10.0.0.1]}, {addresses: [10.0.0.3]}]
";

    fn policy(name: &str, app: &str) -> String {
        format!(
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
             metadata: {{name: {name}, namespace: shop}}\n\
             spec: {{podSelector: {{matchLabels: {{app: {app}}}}}}}\n"
        )
    }

    #[test]
    fn unchecked_ports_are_reported() {
        let render = |objects: &str| {
            let cluster = viaduct_kubernetes::decode_manifest(objects).expect("sound");
            let reply = check_policies(&cluster, &policy("closed", "web"));
            policy_check_text(&reply.expect("a reply"))
        };
        let text = render(&format!("{PODS}{SERVICE}"));
        assert!(text.contains("tcp port 8080"), "{text}");
        assert!(!text.contains("warning"), "{text}");
        let text = render(&format!("{PODS}{API_SERVERS}"));
        assert!(
            text.starts_with("warning: this agent knows no Services"),
            "{text}"
        );
        assert!(text.contains("\nNothing would change"), "{text}");
        assert!(text.contains("\nOnly named ports"), "{text}");
    }

    #[test]
    fn reports_changes_and_rejects_files_without_policies() {
        let cluster = viaduct_kubernetes::decode_manifest(&format!("{PODS}{SERVICE}"));
        let cluster = cluster.expect("sound");
        let render =
            |text: &str| check_policies(&cluster, text).map(|reply| policy_check_text(&reply));
        let text = render(&policy("closed", "db")).expect("an answer");
        let begins = "If these policies were applied:\n\
             \nshop/db, tcp port 5432\n  newly denied from: shop: app=web (2 pods)\n";
        assert!(text.starts_with(begins), "{text}");
        let text = render(&policy("closed", "other")).expect("an answer");
        let warning = "warning: NetworkPolicy shop/closed selects no running pod";
        assert!(text.starts_with(warning), "{text}");
        assert!(text.contains("\nNothing would change"), "{text}");
        let rules = format!("spec: {{ingress: [{}], ", ["{}"; 1_001].join(", "));
        let text = render(&policy("large", "db").replace("spec: {", &rules)).expect("a reply");
        assert!(text.contains("more than 1000 policy rules"), "{text}");
        for (text, why) in [(PODS, "has no NetworkPolicy"), ("kind: [", "the file:1:")] {
            let error = render(text).expect_err(text).to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
