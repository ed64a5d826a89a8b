//! Tests the statuses of `BackendTLSPolicy` objects.

use serde_json::json;

use super::*;

/// A CA certificate whose private key was discarded.
const AUTHORITY: &str = include_str!("authority.pem");

#[test]
fn backend_tls_policies_get_a_status() {
    let policy = |name: &str, target: &str, authorities: &str| {
        format!(
            "{{apiVersion: gateway.networking.k8s.io/v1, kind: BackendTLSPolicy, metadata: {{name: {name}, namespace: shop, generation: 4}}, \
             spec: {{targetRefs: [{{group: '', kind: Service, {target}}}], validation: {{hostname: web.example, {authorities}}}}}}}\n---\n"
        )
    };
    let by = |kind: &str, name: &str| {
        format!("caCertificateRefs: [{{group: '', kind: {kind}, name: {name}}}]")
    };
    let known = by("ConfigMap", "known");
    let service = |name: &str| {
        format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: {name}, namespace: shop}}, spec: {{ports: [{{name: a, port: 1}}, {{name: b, port: 2}}]}}}}\n---\n"
        )
    };
    let config_map = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "known", "namespace": "shop" }, "data": { "ca.crt": AUTHORITY },
    });
    let services = ["one", "two", "three", "four", "five"];
    let backends = services.map(|it| format!("{{name: {it}, port: 1}}, {{name: {it}, port: 2}}"));
    let rule = format!(
        "parentRefs: [{{name: edge}}], rules: [{{backendRefs: [{}]}}]",
        backends.join(", ")
    );
    let objects = [
        format!("{config_map}\n---\n"),
        gateway("edge", "{name: http, port: 80, protocol: HTTP}"),
        route("all", &rule),
        services.map(service).concat(),
        policy("a-first", "name: one", &known),
        policy("b-second", "name: one", &known),
        policy("c-port", "name: one, sectionName: a", &known),
        policy("lost", "name: two", &by("ConfigMap", "unknown")),
        policy("kind", "name: three", &by("Secret", "known")),
        policy(
            "named",
            "name: four",
            "wellKnownCACertificates: example/own",
        ),
        policy("unused", "name: web", &known),
    ];
    let compiled = compile(&objects.concat());
    for (name, accepted, resolved) in [
        ("a-first", "True Accepted", "True ResolvedRefs"),
        ("b-second", "False Conflicted", "True ResolvedRefs"),
        ("c-port", "True Accepted", "True ResolvedRefs"),
        (
            "lost",
            "False NoValidCACertificate",
            "False InvalidCACertificateRef",
        ),
        ("kind", "False NoValidCACertificate", "False InvalidKind"),
        ("named", "False Invalid", "True ResolvedRefs"),
    ] {
        let status = pending_status(&compiled, GatewayWriteTarget::BackendTlsPolicy, name);
        let ancestor = &status["ancestors"][0];
        assert_eq!(ancestor["ancestorRef"]["name"], "edge", "{name}: {status}");
        let actual = (
            condition(ancestor, "Accepted"),
            condition(ancestor, "ResolvedRefs"),
        );
        assert_eq!(actual, (accepted.to_owned(), resolved.to_owned()), "{name}");
    }
    let unused = (GatewayWriteTarget::BackendTlsPolicy, name("shop", "unused"));
    assert!(!compiled.pending_writes.contains_key(&unused));
}
