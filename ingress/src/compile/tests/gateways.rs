//! Tests Gateways, their listeners and their generated Services.

use serde_json::json;

use super::*;

#[test]
fn a_gateway_listens_on_the_target_ports_of_its_service() {
    let edge = gateway(
        "edge",
        "{name: http, port: 80, protocol: HTTP}, {name: more, port: 8080, protocol: HTTP}",
    );
    let first = compile(&edge);
    let service = name("viaduct", "edge-uid-of-edge");
    let made = &first.pending_writes[&(GatewayWriteTarget::Service, service.clone())];
    let [http, more] = [0, 1].map(|it| made["spec"]["ports"][it]["targetPort"].as_u64());
    assert!((20_000..21_000).contains(&http.expect("a port")));
    assert_ne!(http, more);
    assert_eq!(made["spec"]["ports"][1]["port"], 8080);
    let status = pending_status(&first, GatewayWriteTarget::Gateway, "edge");
    assert_eq!(condition(status, "Accepted"), "True Accepted");
    assert_eq!(condition(status, "Programmed"), "False AddressNotAssigned");
    assert_eq!(
        condition(&status["listeners"][0], "Programmed"),
        "False Pending"
    );
    assert!(
        first
            .table
            .ports
            .keys()
            .all(|port| [80, 443].contains(port))
    );
    // Once the Service exists, its target ports and its address are used.
    let service = |ports: &str| {
        format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: edge-uid-of-edge, namespace: viaduct, \
             annotations: {{viaduct/gateway-generation: '3'}}}}, spec: {{type: LoadBalancer, ports: [{ports}]}}, \
             status: {{loadBalancer: {{ingress: [{{ip: 192.0.2.1}}]}}}}}}\n---\n"
        )
    };
    let ports = "{name: a, port: 80, targetPort: 20007}, {name: b, port: 8080, targetPort: 20008}";
    let second = compile(&(edge.clone() + &service(ports)));
    assert!(
        !second
            .pending_writes
            .keys()
            .any(|(kind, _)| *kind == GatewayWriteTarget::Service)
    );
    let status = pending_status(&second, GatewayWriteTarget::Gateway, "edge");
    assert_eq!(condition(status, "Programmed"), "True Programmed");
    assert_eq!(status["addresses"][0]["value"], "192.0.2.1");
    assert_eq!(second.table.ports[&20_007].number, 80);
    // Target ports are not shared between Gateways, and an orphaned Service is deleted.
    let all = edge + &gateway("other", "{name: http, port: 80, protocol: HTTP}");
    let third = compile(&(all.clone() + &service("{port: 80, targetPort: 20000}")));
    let made = |of: &str| {
        &third.pending_writes[&(GatewayWriteTarget::Service, name("viaduct", of))]["spec"]["ports"]
    };
    assert_eq!(made("edge-uid-of-edge")[0]["targetPort"], 20_000);
    let others = [&made("edge-uid-of-edge")[1], &made("other-uid-of-other")[0]];
    let [one, other] = others.map(|it| it["targetPort"].as_u64().expect("a port"));
    assert!(one != other && one != 20_000 && other != 20_000);
    let last = compile(&service(ports));
    let gone = (
        GatewayWriteTarget::Service,
        name("viaduct", "edge-uid-of-edge"),
    );
    assert_eq!(last.pending_writes[&gone], Value::Null);
}

#[test]
fn a_rejected_gateway_keeps_its_ports() {
    let listener = "{name: http, port: 80, protocol: HTTP}";
    let refused = gateway("edge", listener).replace("spec: {", "spec: {tls: {backend: {}}, ");
    let ports = (1..=1000).map(|it| format!("{{port: {it}, targetPort: {}}}", 19_999 + it));
    let ports: Vec<_> = ports.collect();
    let service = format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: edge-uid-of-edge, namespace: viaduct, \
         annotations: {{viaduct/gateway-generation: '3'}}}}, spec: {{ports: [{}]}}}}\n---\n",
        ports.join(", ")
    );
    let compiled = compile(&(refused + &service + &gateway("other", listener)));
    let status = pending_status(&compiled, GatewayWriteTarget::Gateway, "edge");
    assert_eq!(condition(status, "Accepted"), "False Invalid");
    let status = pending_status(&compiled, GatewayWriteTarget::Gateway, "other");
    assert_eq!(
        condition(&status["listeners"][0], "Programmed"),
        "False NoResources"
    );
}

#[test]
fn gateways_cannot_set_ip_sharing_annotations() {
    let entries = "{viaduct/sharing: a, viaduct/pool: b, example/c: d}";
    let spec = format!("spec: {{infrastructure: {{labels: {entries}, annotations: {entries}}}, ");
    let edge = gateway("edge", "{name: http, port: 80, protocol: HTTP}").replace("spec: {", &spec);
    let service = (
        GatewayWriteTarget::Service,
        name("viaduct", "edge-uid-of-edge"),
    );
    let metadata = &compile(&edge).pending_writes[&service]["metadata"];
    let (labels, annotations) = (&metadata["labels"], &metadata["annotations"]);
    assert_eq!(
        (&labels["example/c"], &annotations["example/c"]),
        (&json!("d"), &json!("d"))
    );
    assert_eq!(
        (&labels["viaduct/pool"], &annotations["viaduct/pool"]),
        (&Value::Null, &json!("b"))
    );
    assert_eq!(annotations["viaduct/sharing"], Value::Null);
}

#[test]
fn ipv6_addresses_are_compared_by_value() {
    let spec = "spec: {addresses: [{value: '2001:DB8:0::1'}], ";
    let edge = gateway("edge", "{name: http, port: 80, protocol: HTTP}").replace("spec: {", spec);
    let status = "status: {loadBalancer: {ingress: [{ip: '2001:db8::1'}]}}, spec:";
    let compiled = compile(&(edge + &SERVICE.replace("spec:", status)));
    let status = pending_status(&compiled, GatewayWriteTarget::Gateway, "edge");
    assert_eq!(condition(status, "Programmed"), "True Programmed");
}

#[test]
fn ports_are_limited_per_namespace() {
    let listeners = (1..=300).map(|it| format!("{{name: l{it}, port: {it}, protocol: HTTP}}"));
    let listeners: Vec<_> = listeners.collect();
    let compiled = compile(&gateway("edge", &listeners.join(", ")));
    let service = (
        GatewayWriteTarget::Service,
        name("viaduct", "edge-uid-of-edge"),
    );
    let ports = compiled.pending_writes[&service]["spec"]["ports"].as_array();
    assert_eq!(ports.map(Vec::len), Some(250));
    let last = &pending_status(&compiled, GatewayWriteTarget::Gateway, "edge")["listeners"][299];
    assert_eq!(condition(last, "Programmed"), "False NoResources");
}

#[test]
fn services_are_kept_while_the_class_is_missing() {
    let edge = gateway("edge", "{name: http, port: 80, protocol: HTTP}");
    let service = (
        GatewayWriteTarget::Service,
        name("viaduct", "edge-uid-of-edge"),
    );
    let lost = compile(&(edge.replace("ours", "lost") + SERVICE));
    assert_eq!(lost.pending_writes.get(&service), None);
    let others = compile(&(edge.replace("ours", "others") + SERVICE));
    assert_eq!(others.pending_writes.get(&service), Some(&Value::Null));
}

#[test]
fn up_to_date_statuses_are_not_rewritten() {
    let objects = gateway("edge", "{name: http, port: 80, protocol: HTTP}")
        + &route(
            "web",
            "parentRefs: [{name: edge}], rules: [{backendRefs: [{name: web, port: 80}]}]",
        );
    let mut cluster =
        viaduct_kubernetes::decode_manifest(&format!("{CLASS}{objects}")).expect("sound");
    let mut compiler = TableCompiler::default();
    let first = compiler.compile(&cluster, &options());
    let all = &mut cluster.web.gateways;
    let read =
        |kind, name: &str| serde_json::from_value(pending_status(&first, kind, name).clone());
    let mut edge = (*all.gateways[&name("shop", "edge")]).clone();
    edge.status =
        serde_json::from_value(pending_status(&first, GatewayWriteTarget::Gateway, "edge").clone())
            .expect("a status");
    all.gateways.insert(name("shop", "edge"), Arc::new(edge));
    let mut web = (*all.http[&name("shop", "web")]).clone();
    web.status = read(GatewayWriteTarget::HttpRoute, "web").expect("a status");
    all.http.insert(name("shop", "web"), Arc::new(web));
    let class = (GatewayWriteTarget::GatewayClass, name("", "ours"));
    let mut ours = (*all.classes["ours"]).clone();
    ours.status = serde_json::from_value(first.pending_writes[&class].clone()).expect("a status");
    all.classes.insert("ours".to_owned(), Arc::new(ours));
    let second = compiler.compile(&cluster, &options());
    let left: Vec<_> = second
        .pending_writes
        .keys()
        .map(|(kind, _)| *kind)
        .collect();
    assert_eq!(left, [GatewayWriteTarget::Service]);
}

#[test]
fn invalid_listeners_report_a_reason() {
    let compiled = compile(&gateway(
        "edge",
        "{name: a, port: 80, protocol: HTTP}, {name: b, port: 80, protocol: HTTP}, {name: c, port: 81, protocol: X}, \
         {name: d, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: lost}]}}, \
         {name: e, port: 82, protocol: HTTP, allowedRoutes: {kinds: [{kind: HTTPRoute}, {kind: TCPRoute}]}}",
    ));
    let status = pending_status(&compiled, GatewayWriteTarget::Gateway, "edge");
    assert_eq!(condition(status, "Accepted"), "True ListenersNotValid");
    for (place, what, expected) in [
        (0, "Accepted", "False HostnameConflict"),
        (1, "Conflicted", "True HostnameConflict"),
        (2, "Accepted", "False UnsupportedProtocol"),
        (3, "Accepted", "True Accepted"),
        (3, "ResolvedRefs", "False InvalidCertificateRef"),
        (4, "ResolvedRefs", "False InvalidRouteKinds"),
    ] {
        let listener = &status["listeners"][place];
        assert_eq!(condition(listener, what), expected, "{listener:#}");
    }
    let problems = compiled.problems.iter().map(|it| &it.cause[..]);
    let problems: Vec<_> = problems.collect();
    assert!(!problems.concat().contains("too many"), "{problems:?}");
    let kinds = &status["listeners"][4]["supportedKinds"];
    assert_eq!(kinds.as_array().map(Vec::len), Some(1), "{kinds}");
    let none = compile(&gateway("edge", "{name: c, port: 81, protocol: X}"));
    let status = pending_status(&none, GatewayWriteTarget::Gateway, "edge");
    assert_eq!(condition(status, "Accepted"), "False ListenersNotValid");
    // Gateways of other classes are ignored.
    let others = gateway("edge", "{name: a, port: 80, protocol: HTTP}").replace("ours", "others");
    let compiled = compile(&others);
    assert!(
        compiled
            .pending_writes
            .keys()
            .all(|(kind, _)| *kind == GatewayWriteTarget::GatewayClass)
    );
}

#[test]
fn requested_addresses_determine_the_ip_families() {
    let edge = gateway("edge", "{name: http, port: 80, protocol: HTTP}");
    let with = |addresses: &str| {
        let spec = format!("spec: {{addresses: [{addresses}], ");
        let compiled = compile(&edge.replace("spec: {", &spec));
        let service = (
            GatewayWriteTarget::Service,
            name("viaduct", "edge-uid-of-edge"),
        );
        compiled.pending_writes[&service].clone()
    };
    let one = with("{type: IPAddress, value: 192.0.2.1}");
    assert_eq!(one["spec"]["ipFamilies"], json!(["IPv4"]));
    assert_eq!(
        one["metadata"]["annotations"]["viaduct/addresses"],
        "192.0.2.1"
    );
    for any in [
        "",
        "{type: IPAddress}",
        "{value: 192.0.2.1}, {value: '2001:db8::1'}",
    ] {
        let spec = &with(any)["spec"];
        assert_eq!(spec["ipFamilyPolicy"], "PreferDualStack", "{any}");
    }
}

#[test]
fn listener_sets_get_a_status() {
    let set = |name: &str, namespace: &str, listeners: &str| {
        format!(
            "{{apiVersion: gateway.networking.k8s.io/v1, kind: ListenerSet, metadata: {{name: {name}, namespace: {namespace}, generation: 5}}, \
             spec: {{parentRef: {{name: edge, namespace: shop}}, listeners: [{listeners}]}}}}\n---\n"
        )
    };
    let http = |name: &str, port: u16, host: &str| {
        format!("{{name: {name}, port: {port}, protocol: HTTP, hostname: {host}}}")
    };
    let (a, b, c, d) = (
        http("a", 80, "a.example"),
        http("b", 80, "b.example"),
        http("c", 8080, "c.example"),
        http("d", 8080, "d.example"),
    );
    let tcp = "{name: tcp, port: 80, protocol: TCP}";
    let secret = "{name: tls, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: x, namespace: bank}]}}";
    let edge = gateway("edge", &a).replace(
        "listeners:",
        "allowedListeners: {namespaces: {from: Same}}, listeners:",
    );
    let to_set = "parentRefs: [{kind: ListenerSet, name: one}], rules: [{backendRefs: [{name: web, port: 80}]}]";
    let to_both = "parentRefs: [{name: edge}], rules: [{backendRefs: [{name: web, port: 80}]}]";
    let service = "{apiVersion: v1, kind: Service, metadata: {name: edge-uid-of-edge, namespace: viaduct, \
        annotations: {viaduct/gateway-generation: '3'}}, spec: {ports: [{port: 80, targetPort: 20000}, {port: 8080, targetPort: 20001}]}, \
        status: {loadBalancer: {ingress: [{ip: 192.0.2.1}]}}}\n---\n";
    let objects = [
        edge,
        service.to_owned(),
        set("one", "shop", &[&*a, &*b, &*c].join(", ")),
        set("two", "shop", &[&*b, tcp].join(", ")),
        set("with-tcp", "shop", &[tcp, &*d].join(", ")),
        set("unknown-secret", "shop", secret),
        set("elsewhere", "bank", &c),
        route("set", to_set),
        route("gateway", to_both),
    ];
    let compiled = compile(&objects.concat());
    let set_status = |namespace: &str, of: &str| {
        &compiled.pending_writes[&(GatewayWriteTarget::ListenerSet, name(namespace, of))]
    };
    for (namespace, of, accepted, programmed) in [
        ("shop", "one", "True ListenersNotValid", "True Programmed"),
        (
            "shop",
            "two",
            "False ListenersNotValid",
            "False ListenersNotValid",
        ),
        (
            "shop",
            "with-tcp",
            "True ListenersNotValid",
            "True Programmed",
        ),
        (
            "shop",
            "unknown-secret",
            "False ListenersNotValid",
            "False ListenersNotValid",
        ),
        ("bank", "elsewhere", "False NotAllowed", "False NotAllowed"),
    ] {
        let status = set_status(namespace, of);
        let actual = [
            condition(status, "Accepted"),
            condition(status, "Programmed"),
        ];
        assert_eq!(actual, [accepted, programmed], "{of}");
    }
    let listener = |of: &str, place: usize, what: &str| {
        condition(&set_status("shop", of)["listeners"][place], what)
    };
    for what in ["Accepted", "Programmed"] {
        assert_eq!(listener("one", 0, what), "False HostnameConflict");
        assert_eq!(listener("two", 1, what), "False ProtocolConflict");
    }
    assert_eq!(listener("one", 1, "Programmed"), "True Programmed");
    assert_eq!(
        listener("unknown-secret", 0, "ResolvedRefs"),
        "False RefNotPermitted"
    );
    assert_eq!(
        pending_status(&compiled, GatewayWriteTarget::Gateway, "edge")["attachedListenerSets"],
        2
    );
    let source = |port, host| find(&compiled, port, host, "/").map(|it| it.source.to_string());
    assert_eq!(
        source(20_000, "a.example").as_deref(),
        Some("HTTPRoute shop/gateway")
    );
    assert_eq!(
        source(20_000, "b.example").as_deref(),
        Some("HTTPRoute shop/set")
    );
    assert_eq!(
        source(20_001, "c.example").as_deref(),
        Some("HTTPRoute shop/set")
    );
}

#[test]
fn listeners_without_a_usable_client_ca_are_rejected() {
    let config_map = |name: &str, namespace: &str, pem: &str| {
        let metadata = json!({ "name": name, "namespace": namespace });
        let object = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": { "ca.crt": pem } });
        format!("{object}\n---\n")
    };
    let pem = include_str!("authority.pem");
    let objects = [
        ("ca", "shop", pem),
        ("ca", "bank", pem),
        ("empty", "shop", "x"),
    ];
    let objects = objects.map(|(name, namespace, pem)| config_map(name, namespace, pem));
    let listeners =
        "{name: https, port: 443, protocol: HTTPS}, {name: http, port: 80, protocol: HTTP}";
    let status = |references: &str, mode: &str| {
        let validation = format!("{{mode: {mode}, caCertificateRefs: [{references}]}}");
        let spec =
            format!("spec: {{tls: {{frontend: {{default: {{validation: {validation}}}}}}}, ");
        let compiled =
            compile(&(objects.concat() + &gateway("edge", listeners).replace("spec: {", &spec)));
        pending_status(&compiled, GatewayWriteTarget::Gateway, "edge").clone()
    };
    let rejected = "False NoValidCACertificate";
    for (references, accepted, reason) in [
        ("{name: lost}", rejected, "InvalidCACertificateRef"),
        ("{name: empty}", rejected, "InvalidCACertificateRef"),
        (
            "{name: web, kind: Service}",
            rejected,
            "InvalidCACertificateKind",
        ),
        ("{name: ca, namespace: bank}", rejected, "RefNotPermitted"),
        (
            "{name: lost}, {name: ca}",
            "True Accepted",
            "InvalidCACertificateRef",
        ),
    ] {
        let status = status(references, "AllowValidOnly");
        let [https, http] = [0, 1].map(|it| &status["listeners"][it]);
        assert_eq!(condition(https, "Accepted"), accepted, "{references}");
        assert_eq!(condition(https, "ResolvedRefs"), format!("False {reason}"));
        assert_eq!(condition(http, "Accepted"), "True Accepted");
        assert_eq!(condition(http, "ResolvedRefs"), "True ResolvedRefs");
        assert!(!status.to_string().contains("Insecure"));
    }
    let status = status("{name: ca}", "AllowInsecureFallback");
    assert_eq!(
        condition(&status, "InsecureFrontendValidationMode"),
        "True ConfigurationChanged"
    );
}
