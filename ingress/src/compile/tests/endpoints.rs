//! Checks that an EndpointSlice cannot route the proxy to another namespace's pods.

use super::*;

/// The pod `bank/vault` with its hostPort and its Service, and the pod `shop/web`.
const OBJECTS: &str = "
{apiVersion: v1, kind: Node, metadata: {name: b}, status: {addresses: [{type: InternalIP, address: 192.0.2.2}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: vault, namespace: bank}, status: {podIP: 10.244.2.2},
 spec: {nodeName: b, containers: [{ports: [{containerPort: 80, hostPort: 8080}]}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: agent, namespace: bank}, spec: {hostNetwork: true}, status: {podIP: 192.0.2.2}}
---
{apiVersion: v1, kind: Pod, metadata: {name: web, namespace: shop}, status: {podIP: 10.244.2.3}}
---
{apiVersion: v1, kind: Service, metadata: {name: vault, namespace: bank, annotations: {}},
 spec: {type: LoadBalancer, clusterIP: 10.96.0.2, ports: [{port: 80, nodePort: 30080}]},
 status: {loadBalancer: {ingress: [{ip: 198.51.100.2}]}}}
---
{apiVersion: v1, kind: Service, metadata: {name: own, namespace: shop}, spec: {clusterIP: 10.96.0.3, ports: [{port: 80}]}}
---
{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: ours}, spec: {controller: viaduct/ingress}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress,
 metadata: {name: web, namespace: shop, annotations: {nginx.ingress.kubernetes.io/auth-url: 'http://203.0.113.9/'}},
 spec: {ingressClassName: ours, defaultBackend: {service: {name: own, port: {number: 80}}}}}
---
";

fn slice(namespace: &str, service: &str, at: SocketAddr) -> String {
    format!(
        "{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {{name: {service}, namespace: {namespace}, \
         labels: {{kubernetes.io/service-name: {service}}}}}, ports: [{{port: {}}}], endpoints: [{{addresses: ['{}']}}]}}\n---\n",
        at.port(),
        at.ip()
    )
}

#[test]
fn an_endpoint_in_another_namespace_needs_its_consent() {
    let socket = |it: &str| it.parse::<SocketAddr>().expect("an address");
    // Each endpoint, and whether it is used without and with the consent of `bank/vault`.
    for (endpoint, expected) in [
        ("10.244.2.3:80", [true, true]),
        ("203.0.113.1:80", [true, true]),
        ("192.0.2.2:9100", [true, true]),
        ("10.244.2.2:80", [false, true]),
        ("[::ffff:10.244.2.2]:80", [false, true]),
        ("10.96.0.2:80", [false, true]),
        ("198.51.100.2:80", [false, true]),
        ("10.244.2.2:81", [false, false]),
        ("192.0.2.2:8080", [false, false]),
        ("192.0.2.2:30080", [false, false]),
    ] {
        let at = socket(endpoint);
        let slices = slice("bank", "vault", socket("10.244.2.2:80")) + &slice("shop", "own", at);
        let consents = [
            "annotations: {}",
            "annotations: {viaduct/auth-clients: shop}",
        ];
        for (consent, is_used) in consents.into_iter().zip(expected) {
            let compiled = compile(&(OBJECTS.replace(consents[0], consent) + &slices));
            let routes = compiled.table.to_reports();
            assert_eq!(routes[0].endpoints == [at], is_used, "{endpoint} {consent}");
            let mut problems = compiled.problems.iter();
            let is_reported = problems.any(|it| it.object.to_string() == "Service shop/own");
            assert_eq!(is_reported, !is_used, "{endpoint} {consent}");
            // An `auth-url` gains nothing from the slice either, nor from its Service's ClusterIP.
            let reach = &compiled.table.auth_reach;
            assert_eq!(reach.permits("shop", at), is_used, "{endpoint} {consent}");
            let by_service = reach.permits("shop", socket("10.96.0.3:80"));
            assert_eq!(by_service, expected[0], "{endpoint} {consent}");
        }
    }
}
