//! Objects whose class or parent does not exist are reported, unlike other controllers' objects.

use super::{CLASS, routes};
use crate::common::{IngressSite, wait_for};

#[test]
fn missing_classes_and_parents_are_reported() {
    let object = |kind: &str, name: &str, rest: &str| {
        let group = if kind.starts_with("Ingress") {
            ""
        } else {
            "gateway."
        };
        format!(
            "---\n{{apiVersion: {group}networking.k8s.io/v1, kind: {kind}, \
             metadata: {{name: {name}}}, spec: {rest}}}\n"
        )
    };
    let served = "{ingressClassName: gce}, status: {loadBalancer: {ingress: [{ip: 192.0.2.9}]}}";
    let gateway = "{gatewayClassName: ours, listeners: [{name: a, port: 8081, protocol: HTTP}]}";
    let objects = [
        object("Ingress", "named", "{ingressClassName: ours}"),
        object("Ingress", "classless", "{}"),
        object("Ingress", "served", served),
        object("Ingress", "foreign", "{ingressClassName: other}"),
        object("IngressClass", "other", "{controller: example/other}"),
        object("Gateway", "edge", gateway),
        object("HTTPRoute", "attached", "{parentRefs: [{name: edge}]}"),
        object("HTTPRoute", "typo", "{parentRefs: [{name: egde}]}"),
    ];
    let site = IngressSite::new(&[], &objects.concat(), "");
    let reported = || {
        let text = format!("{:?}", routes(&site).problems);
        let names = "named classless served foreign edge attached typo".split(' ');
        let names = names.filter(|it| text.contains(&format!("default/{it}")));
        names.collect::<Vec<_>>()
    };
    assert_eq!(reported(), ["named", "classless", "edge", "typo"]);
    let class = object("GatewayClass", "ours", "{controllerName: viaduct/gateway}");
    site.bed
        .manifest("classes.yaml", &format!("{CLASS}{class}"));
    wait_for("the classes", || reported() == ["classless", "typo"]);
}
