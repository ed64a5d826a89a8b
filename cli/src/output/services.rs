//! Renders `viaduct services`.

use viaduct_api::services::{BackendPod, Frontend, Services};

use super::table::{cell, lines, optional, table};

/// Maximum number of backends shown for a frontend.
const MAX_SHOWN_BACKENDS: usize = 20;

/// Renders Services as a table. Each frontend has its own row, which lists its backends.
pub(crate) fn services_text(reply: &Services) -> String {
    if reply.services.is_empty() {
        return "no matching Services\n".to_owned();
    }
    let mut frontends: Vec<&Frontend> = reply.services.iter().collect();
    frontends.sort_by(|a, b| (&a.service, &a.kind).cmp(&(&b.service, &b.kind)));
    let mut rows = Vec::new();
    for frontend in frontends {
        let none = format!("none: {}", frontend.no_backend);
        // With `externalTrafficPolicy: Local`, external clients have backends of their own.
        let clients = frontend.external_backends.is_some().then_some("internal");
        rows.push(Row::new(frontend, clients, &frontend.backends, &none));
        if let Some(backends) = &frontend.external_backends {
            rows.push(Row::new(frontend, Some("external"), backends, "none"));
        }
    }
    table(
        &rows,
        &[
            ("SERVICE", |row| cell(&row.frontend.service)),
            ("TYPE", |row| cell(&row.frontend.kind)),
            ("PROTOCOL", |row| cell(&row.frontend.protocol)),
            ("FRONTEND", |row| cell(&row.frontend.address)),
            ("CLIENTS", |row| optional(row.clients)),
            ("BACKENDS", |row| lines(&row.backends)),
            ("POD", |row| lines(row.pods.iter().copied().map(pod))),
            ("NODE", |row| lines(row.pods.iter().copied().map(node))),
        ],
    )
}

/// The table row for a Service frontend, with one line for each backend.
struct Row<'a> {
    frontend: &'a Frontend,
    /// The kind of clients that this row applies to: `internal` or `external`. `None` if both kinds
    /// use the same backends.
    clients: Option<&'static str>,
    /// The lines of the BACKENDS column.
    backends: Vec<String>,
    /// The pod of each backend that is shown, or `None` if the agent's reply omits pod details.
    pods: Vec<Option<&'a BackendPod>>,
}

impl<'a> Row<'a> {
    /// Builds a table row that lists the backends in `all`. If `all` is empty, the row shows the
    /// placeholder text given in `none`.
    fn new(
        frontend: &'a Frontend,
        clients: Option<&'static str>,
        all: &[String],
        none: &str,
    ) -> Self {
        let shown = all.iter().take(MAX_SHOWN_BACKENDS);
        let mut backends: Vec<String> = shown.clone().cloned().collect();
        if all.is_empty() {
            backends.push(none.to_owned());
        } else if all.len() > MAX_SHOWN_BACKENDS {
            backends.push(format!("and {} more", all.len() - MAX_SHOWN_BACKENDS));
        }
        let pods = shown.map(|at| frontend.pods.as_ref()?.get(at)).collect();
        Self {
            frontend,
            clients,
            backends,
            pods,
        }
    }
}

/// Returns a backend's line in the POD column.
fn pod(backend: Option<&BackendPod>) -> String {
    let Some(backend) = backend else {
        return "-".to_owned();
    };
    match &backend.pod {
        Some(pod) if backend.host_network => format!("{pod} (hostNetwork)"),
        Some(pod) => pod.clone(),
        None => "no pod".to_owned(),
    }
}

/// Returns a backend's line in the NODE column.
fn node(backend: Option<&BackendPod>) -> &str {
    backend.and_then(|it| it.node.as_deref()).unwrap_or("-")
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use viaduct_daemon::report::services;

    use super::*;

    /// The maximum number of Service backends for which the agent's reply includes pod details.
    /// With more backends, the reply omits those details.
    const MAX_BACKENDS_WITH_PODS: usize = 1_000;

    const OBJECTS: &str = "
{apiVersion: v1, kind: Node, metadata: {name: a}, status: {addresses: [{type: InternalIP, address: 192.0.2.1}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: web-1, namespace: shop}, spec: {nodeName: a}, status: {podIPs: [{ip: 10.244.1.2}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: edge, namespace: shop}, spec: {nodeName: a, hostNetwork: true}, status: {podIPs: [{ip: 192.0.2.1}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop}, spec: {clusterIPs: [10.96.0.10], ports: [{port: 80, nodePort: 30080}]}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: web-x, namespace: shop, labels: {kubernetes.io/service-name: web}}
ports: [{port: 8080}]
endpoints:
- {addresses: [10.244.1.2], nodeName: a, targetRef: {kind: Pod, namespace: shop, name: web-1}}
- {addresses: [192.0.2.1], nodeName: a, targetRef: {kind: Pod, namespace: shop, name: edge}}
---
{apiVersion: v1, kind: Service, metadata: {name: kubernetes}, spec: {clusterIPs: [10.96.0.1], ports: [{name: https, port: 443}]}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: kubernetes, labels: {kubernetes.io/service-name: kubernetes}}
ports: [{name: https, port: 6443}]
endpoints: [{addresses: [192.0.2.1]}]
---
{apiVersion: v1, kind: Service, metadata: {name: none, namespace: shop}, spec: {clusterIPs: [10.96.0.11], ports: [{port: 80}]}}
";

    fn services_reply(objects: &str, name: Option<&str>) -> Services {
        let cluster = viaduct_kubernetes::decode_manifest(objects).expect("sound");
        let all = viaduct_services::services(&cluster, "a", false);
        services(&all, &cluster, name)
    }

    #[test]
    fn backends_are_shown_with_their_pods() {
        let text = services_text(&services_reply(OBJECTS, None));
        let lines = [
            "SERVICE                   TYPE       PROTOCOL  FRONTEND         BACKENDS         POD                      NODE",
            "default/kubernetes:https  ClusterIP  tcp       10.96.0.1:443    192.0.2.1:6443   no pod                   a",
            "shop/none                 ClusterIP  tcp       10.96.0.11:80    none: refused    -                        -",
            "shop/web                  ClusterIP  tcp       10.96.0.10:80    10.244.1.2:8080  shop/web-1               a",
            "                                                                192.0.2.1:8080   shop/edge (hostNetwork)  a",
            "shop/web                  NodePort   tcp       192.0.2.1:30080  10.244.1.2:8080  shop/web-1               a",
            "                                                                192.0.2.1:8080   shop/edge (hostNetwork)  a",
        ];
        assert_eq!(text, lines.join("\n") + "\n");
        let reply = services_reply(OBJECTS, Some("web"));
        let frontend = &reply.services[0];
        assert_eq!(frontend.backends[0], "10.244.1.2:8080");
        let pod = BackendPod {
            pod: Some("shop/web-1".to_owned()),
            host_network: false,
            node: Some("a".to_owned()),
        };
        let pods = frontend.pods.as_ref().expect("pod details");
        assert_eq!(pods["10.244.1.2:8080"], pod);
    }

    #[test]
    fn large_replies_name_pods_only_for_a_single_service() {
        let mut objects = OBJECTS.to_owned();
        let _ = write!(
            objects,
            "---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
             metadata: {{name: web-y, namespace: shop, labels: {{kubernetes.io/service-name: web}}}}\n\
             ports: [{{port: 8080}}]\nendpoints:\n"
        );
        for n in 0..MAX_BACKENDS_WITH_PODS {
            let (high, low) = (n / 250, n % 250);
            let _ = writeln!(
                objects,
                "- {{addresses: [10.245.{high}.{low}], targetRef: {{kind: Pod, name: many-{n}}}}}"
            );
        }
        let all = services_reply(&objects, None);
        assert!(all.services.iter().all(|it| it.pods.is_none()));
        let text = services_text(&all);
        assert!(!text.contains("POD"), "{text}");
        let text = services_text(&services_reply(&objects, Some("shop/web")));
        assert!(
            text.contains("shop/many-0") && text.contains("and 982 more"),
            "{text}"
        );
        let per_frontend = MAX_SHOWN_BACKENDS + 1;
        assert_eq!(text.lines().count(), 1 + 2 * per_frontend, "{text}");
    }

    #[test]
    fn external_clients_have_their_own_row() {
        let objects = "
apiVersion: v1
kind: Service
metadata: {name: lb, namespace: shop}
spec: {type: LoadBalancer, externalTrafficPolicy: Local, clusterIPs: [10.96.0.12], ports: [{port: 80}]}
status: {loadBalancer: {ingress: [{ip: 192.0.2.100}]}}
";
        let lines = [
            "SERVICE  TYPE          PROTOCOL  FRONTEND        CLIENTS   BACKENDS",
            "shop/lb  ClusterIP     tcp       10.96.0.12:80   -         none: refused",
            "shop/lb  LoadBalancer  tcp       192.0.2.100:80  internal  none: refused",
            "shop/lb  LoadBalancer  tcp       192.0.2.100:80  external  none",
        ];
        let text = services_text(&services_reply(objects, None));
        assert_eq!(text, lines.join("\n") + "\n");
    }
}
