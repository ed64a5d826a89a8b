//! Tests of successive compilations with one compiler.

use super::*;

/// Returns a Gateway with one HTTPRoute for `host`, and an Ingress whose Secret holds `chain` and
/// an invalid key.
fn objects(host: &str, chain: &str) -> String {
    let edge = gateway("edge", "{name: http, port: 80, protocol: HTTP}");
    let rules = "rules: [{backendRefs: [{name: web, port: 80}]}]";
    let spec = format!("parentRefs: [{{name: edge}}], hostnames: [{host}], {rules}");
    let web = route("web", &spec);
    format!(
        "{SERVICE}{edge}{web}\
         {{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {{name: ours}}, \
         spec: {{controller: viaduct/ingress}}}}\n---\n\
         {{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {{name: web, namespace: shop}}, \
         spec: {{ingressClassName: ours, tls: [{{hosts: [tls.example], secretName: tls}}]}}}}\n---\n\
         {{apiVersion: v1, kind: Secret, metadata: {{name: tls, namespace: shop}}, \
         type: kubernetes.io/tls, stringData: {{tls.crt: {chain:?}, tls.key: invalid}}}}\n"
    )
}

#[test]
fn a_reload_publishes_the_same_results_as_a_fresh_compilation() {
    let pem = include_str!("authority.pem");
    let mut compiler = TableCompiler::default();
    for (host, chain, cause) in [
        ("a.example", "invalid", "it has no certificate"),
        ("b.example", "invalid", "it has no certificate"),
        ("b.example", pem, "its key cannot be read"),
        ("a.example", "invalid", "it has no certificate"),
    ] {
        let text = objects(host, chain);
        let fresh = compile(&text);
        assert!(find(&fresh, 20_000, host, "/").is_some());
        assert!(fresh.problems.iter().any(|it| it.cause.contains(cause)));
        let text = format!("{CLASS}{text}");
        let cluster = viaduct_kubernetes::decode_manifest(&text).expect("sound");
        let mut published = None;
        let reloaded = compiler.compile_and_publish(&cluster, &options(), |early| {
            published = Some((early.table.to_reports(), early.problems.clone()));
        });
        assert_eq!(published, Some((fresh.table.to_reports(), fresh.problems)));
        assert_eq!(reloaded.pending_writes, fresh.pending_writes);
    }
}
