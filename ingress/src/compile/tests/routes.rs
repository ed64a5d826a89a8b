//! Tests how routes attach to listeners, and their statuses.

use serde_json::json;

use super::*;

#[test]
fn unsupported_rules_do_not_fall_through() {
    let backend = "backendRefs: [{name: web, port: 80}]";
    let guarded = format!(
        "parentRefs: [{{name: edge}}], rules: [\
         {{matches: [{{path: {{value: /admin}}}}], filters: [{{type: ExternalAuth}}], {backend}}}]"
    );
    let mixed = format!(
        "parentRefs: [{{name: edge}}], rules: [{{{backend}}}, \
         {{matches: [{{path: {{type: RegularExpression, value: '/a(?!b)'}}}}, {{path: {{value: /half}}}}], {backend}}}]"
    );
    let objects = gateway("edge", "{name: http, port: 80, protocol: HTTP}")
        + SERVICE
        + &route("guarded", &guarded)
        + &route("mixed", &mixed);
    let compiled = compile(&objects);
    let route_condition = |route: &str, what: &str| {
        condition(
            &pending_status(&compiled, GatewayWriteTarget::HttpRoute, route)["parents"][0],
            what,
        )
    };
    assert_eq!(
        route_condition("guarded", "Accepted"),
        "False UnsupportedValue"
    );
    assert_eq!(
        route_condition("mixed", "PartiallyInvalid"),
        "True UnsupportedValue"
    );
    for (path, source, is_served) in [
        ("/", "HTTPRoute shop/mixed", true),
        ("/admin/x", "HTTPRoute shop/guarded", false),
        ("/half", "HTTPRoute shop/mixed", false),
    ] {
        let rule = find(&compiled, 20_000, "a.example", path).expect("a rule");
        let found = (&*rule.source, rule.action.backends.choose().is_some());
        assert_eq!(found, (source, is_served), "{path}");
    }
}

#[test]
fn route_memory_is_limited_per_namespace() {
    let listeners = (0..64).map(|it| format!("{{name: l{it}, port: {}, protocol: HTTP, allowedRoutes: {{namespaces: {{from: All}}}}}}", 80 + it));
    let listeners: Vec<_> = listeners.collect();
    let hosts: Vec<_> = (0..16).map(|it| format!("h{it}.example")).collect();
    let paths = (0..64).map(|it| format!("{{path: {{value: /{it}/{}}}}}", "x".repeat(900)));
    let paths: Vec<_> = paths.collect();
    let rule = "backendRefs: [{name: web, port: 80}]";
    let large = format!(
        "parentRefs: [{{name: edge, namespace: shop}}], hostnames: [{}], rules: [{{matches: [{}], {rule}}}]",
        hosts.join(", "),
        paths.join(", ")
    );
    let small = format!("parentRefs: [{{name: edge, namespace: shop}}], rules: [{{{rule}}}]");
    let objects = gateway("edge", &listeners.join(", "))
        + &route("a-large", &large).replace("namespace: shop, gen", "namespace: bank, gen")
        + &route("small", &small);
    let compiled = compile(&objects);
    let refused = &compiled.pending_writes
        [&(GatewayWriteTarget::HttpRoute, name("bank", "a-large"))]["parents"][0];
    assert_eq!(condition(refused, "Accepted"), "False NoResources");
    let small = &pending_status(&compiled, GatewayWriteTarget::HttpRoute, "small")["parents"][0];
    assert_eq!(condition(small, "Accepted"), "True Accepted");
}

#[test]
fn a_host_has_routes_of_one_kind() {
    let rest = "rules: [{backendRefs: [{name: web, port: 80}]}]";
    let with = |name: &str, hosts: &str| {
        route(
            name,
            &format!("parentRefs: [{{name: edge}}], hostnames: [{hosts}], {rest}"),
        )
    };
    let objects = gateway("edge", "{name: http, port: 80, protocol: HTTP}")
        + &with("a", "www.shop.example")
        + &with("b", "'*.shop.example'").replace("HTTPRoute", "GRPCRoute")
        + &with("c", "grpc.example").replace("HTTPRoute", "GRPCRoute")
        + &with("d", "shop.example");
    let compiled = compile(&objects);
    for (kind, route, expected) in [
        (GatewayWriteTarget::HttpRoute, "a", "True Accepted"),
        (GatewayWriteTarget::GrpcRoute, "b", "False HostnameConflict"),
        (GatewayWriteTarget::GrpcRoute, "c", "True Accepted"),
        (GatewayWriteTarget::HttpRoute, "d", "True Accepted"),
    ] {
        let status = &pending_status(&compiled, kind, route)["parents"][0];
        assert_eq!(condition(status, "Accepted"), expected, "{route}");
    }
}

#[test]
fn routes_attach_to_listeners_that_allow_them() {
    let backend = "rules: [{backendRefs: [{name: web, port: 80}]}]";
    let to = |name: &str, parent: &str, more: &str| {
        route(
            name,
            &format!("parentRefs: [{{name: edge, {parent}}}], {more}, {backend}"),
        )
    };
    let objects = [
        gateway(
            "edge",
            "{name: one, port: 80, protocol: HTTP, hostname: '*.a.example'}, \
             {name: two, port: 80, protocol: HTTP, hostname: b.example, allowedRoutes: {namespaces: {from: None}}}",
        ),
        to("good", "sectionName: one", "hostnames: ['x.y.a.example', z.example]"),
        to("lost", "sectionName: three", "hostnames: []"),
        to("barred", "sectionName: two", "hostnames: []"),
        to("elsewhere", "port: 80", "hostnames: [c.example]"),
        route("broken", "parentRefs: [{name: edge}], rules: [{backendRefs: [{name: web, port: 81}]}]"),
        route("strange", "parentRefs: [{name: edge}], rules: [{filters: [{type: Magic}]}]"),
        "{apiVersion: v1, kind: Service, metadata: {name: edge-uid-of-edge, namespace: viaduct, \
         annotations: {viaduct/gateway-generation: '3'}}, spec: {ports: [{port: 80, targetPort: 20000}]}}"
            .to_owned(),
    ];
    let compiled = compile(&objects.concat());
    let route_condition = |route: &str, what: &str| {
        condition(
            &pending_status(&compiled, GatewayWriteTarget::HttpRoute, route)["parents"][0],
            what,
        )
    };
    for (route, accepted, resolved) in [
        ("good", "True Accepted", "True ResolvedRefs"),
        ("lost", "False NoMatchingParent", "True ResolvedRefs"),
        ("barred", "False NotAllowedByListeners", "True ResolvedRefs"),
        (
            "elsewhere",
            "False NoMatchingListenerHostname",
            "True ResolvedRefs",
        ),
        ("broken", "True Accepted", "False BackendNotFound"),
        ("strange", "False UnsupportedValue", "True ResolvedRefs"),
    ] {
        assert_eq!(route_condition(route, "Accepted"), accepted, "{route}");
        assert_eq!(route_condition(route, "ResolvedRefs"), resolved, "{route}");
    }
    let source = |host| find(&compiled, 20_000, host, "/").map(|it| it.source.to_string());
    assert_eq!(
        source("x.y.a.example").as_deref(),
        Some("HTTPRoute shop/good")
    );
    assert_eq!(
        source("a.a.example").as_deref(),
        Some("HTTPRoute shop/broken")
    );
    assert_eq!(source("b.example"), None);
    let listeners = &pending_status(&compiled, GatewayWriteTarget::Gateway, "edge")["listeners"];
    // A route that is rejected for unsupported rules still counts as attached.
    assert_eq!(listeners[0]["attachedRoutes"], 3);
    assert_eq!(listeners[1]["attachedRoutes"], 0);
}

#[test]
fn route_statuses_of_other_controllers_are_preserved() {
    let route = route(
        "web",
        "parentRefs: [{name: edge}, {name: theirs}], rules: [{backendRefs: [{name: web, port: 80}]}]",
    );
    let status = "status: {parents: [\
        {parentRef: {name: theirs}, controllerName: example/other, conditions: [{type: Accepted, status: 'True'}]}, \
        {parentRef: {name: former}, controllerName: viaduct/gateway}]}, spec:";
    let objects =
        gateway("edge", "{name: http, port: 80, protocol: HTTP}") + &route.replace("spec:", status);
    let compiled = compile(&objects);
    let parents = &pending_status(&compiled, GatewayWriteTarget::HttpRoute, "web")["parents"];
    let names: Vec<_> = (parents.as_array().into_iter().flatten())
        .map(|it| &it["parentRef"]["name"])
        .collect();
    assert_eq!(names, [&json!("theirs"), &json!("edge")]);
    assert_eq!(condition(&parents[0], "Accepted"), "True ");
}

#[test]
fn references_to_other_namespaces_need_a_grant() {
    let objects = gateway("edge", "{name: http, port: 80, protocol: HTTP}")
        + &route(
            "web",
            "parentRefs: [{name: edge}], rules: [{backendRefs: [{name: api, namespace: back, port: 80}]}]",
        )
        + "{apiVersion: v1, kind: Service, metadata: {name: api, namespace: back}, spec: {ports: [{port: 80}]}}\n---\n";
    let grant = |kind: &str, to: &str| {
        format!(
            "{{apiVersion: gateway.networking.k8s.io/v1beta1, kind: ReferenceGrant, metadata: {{name: g, namespace: back}}, \
             spec: {{from: [{{group: gateway.networking.k8s.io, kind: {kind}, namespace: shop}}], to: [{{group: '', kind: Service, {to}}}]}}}}"
        )
    };
    for (grant, expected) in [
        (String::new(), "False RefNotPermitted"),
        (grant("Gateway", ""), "False RefNotPermitted"),
        (grant("HTTPRoute", "name: other"), "False RefNotPermitted"),
        (grant("HTTPRoute", "name: api"), "True ResolvedRefs"),
        (grant("HTTPRoute", ""), "True ResolvedRefs"),
    ] {
        let compiled = compile(&(objects.clone() + &grant));
        let status = &pending_status(&compiled, GatewayWriteTarget::HttpRoute, "web")["parents"][0];
        assert_eq!(condition(status, "ResolvedRefs"), expected, "{grant}");
    }
}
