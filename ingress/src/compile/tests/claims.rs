//! Checks each name that two namespaces can claim at one Gateway. The Gateway API gives it to the
//! oldest object, and lets the Gateway's owner choose the namespaces that may compete.

use super::*;

/// Returns an object of `namespace` that attaches to the Gateway `shop/edge`.
fn claimant(kind: &str, namespace: &str, year: u32) -> String {
    let parent = "{name: edge, namespace: shop}";
    let rules = "rules: [{backendRefs: [{name: web, port: 80}]}]";
    let spec = match kind {
        "ListenerSet" => format!(
            "parentRef: {parent}, listeners: [{{name: a, port: 90, protocol: HTTP, hostname: a.test}}]"
        ),
        "TCPRoute" | "UDPRoute" => format!("parentRefs: [{parent}], {rules}"),
        _ => format!("parentRefs: [{parent}], hostnames: [a.test], {rules}"),
    };
    format!(
        "{{apiVersion: gateway.networking.k8s.io/v1, kind: {kind}, metadata: {{name: it, namespace: {namespace}, \
         creationTimestamp: '{year}-01-01T00:00:00Z'}}, spec: {{{spec}}}}}\n---\n"
    )
}

/// Returns the route or the listener that gets the traffic for `a.test`.
fn winner(compiled: &Compiled, kind: &str) -> String {
    let table = &compiled.table;
    let name = match kind {
        "ListenerSet" => {
            let listener = table.ports[&90].listeners.matching("a.test").next();
            listener.and_then(|it| it.name.clone())
        }
        "UDPRoute" => (table.udp_ports[&81].find_by_sni("")).map(|it| it.source.clone()),
        _ => find(compiled, 81, "a.test", "/").map(|it| it.source.clone()),
    };
    name.unwrap_or_default().to_string()
}

#[test]
fn a_second_namespace_takes_nothing_at_a_gateway() {
    for (protocol, first, second) in [
        ("HTTP", "HTTPRoute", "HTTPRoute"),
        ("HTTP", "HTTPRoute", "GRPCRoute"),
        ("HTTP", "GRPCRoute", "HTTPRoute"),
        ("HTTP", "ListenerSet", "ListenerSet"),
        ("TLS, tls: {mode: Passthrough}", "TLSRoute", "TLSRoute"),
        ("TCP", "TCPRoute", "TCPRoute"),
        ("UDP", "UDPRoute", "UDPRoute"),
    ] {
        // Unless the Gateway admits other namespaces, even their older objects get nothing.
        for (from, holder, rival, year) in [
            ("All", "shop", "bank", 2026),
            ("All", "bank", "shop", 2026),
            ("Same", "shop", "bank", 2020),
        ] {
            let allowed = format!("{{namespaces: {{from: {from}}}}}");
            let listener =
                format!("{{name: a, port: 81, protocol: {protocol}, allowedRoutes: {allowed}}}");
            let edge = gateway("edge", &listener)
                .replace("uid: uid-of-edge, ", "")
                .replace(
                    "listeners:",
                    &format!("allowedListeners: {allowed}, listeners:"),
                );
            let objects = edge + &claimant(first, holder, 2024) + &claimant(second, rival, year);
            let found = winner(&compile(&objects), first);
            assert!(
                found.contains(&format!("{holder}/it")),
                "{objects}: {found}"
            );
        }
    }
}

/// With manifest files, Gateways listen on their own ports.
#[test]
fn the_first_gateway_keeps_its_port_across_a_restart() {
    let file = std::env::temp_dir().join(format!("viaduct-{}.owners", std::process::id()));
    for protocol in ["HTTP", "TLS, tls: {mode: Passthrough}", "TCP", "UDP"] {
        for (holder, rival) in [("shop", "bank"), ("bank", "shop")] {
            let edge = |namespace: &str, year: u32, port: u16| {
                let listener = format!("{{name: a, port: {port}, protocol: {protocol}}}");
                let metadata = format!("{namespace}, creationTimestamp: '{year}-01-01T00:00:00Z'");
                gateway("edge", &listener).replace("shop, uid: uid-of-edge", &metadata)
            };
            let mut compiler = TableCompiler::default();
            for (port, restarts) in [(82, false), (81, false), (81, true)] {
                if restarts {
                    compiler.claims.write(&file).expect("written");
                    compiler = TableCompiler::default();
                    compiler.claims = Claims::read(&file).expect("a file");
                    std::fs::remove_file(&file).expect("removed");
                }
                let objects = [CLASS, &edge(holder, 2026, 81), &edge(rival, 2020, port)].concat();
                let cluster = viaduct_kubernetes::decode_manifest(&objects).expect("sound");
                let table = compiler.compile(&cluster, &options()).table;
                let served = table.ports.get(&81).or(table.udp_ports.get(&81));
                let gateway = &served.expect("a port").gateway;
                assert!(gateway.contains(holder), "{protocol}: {gateway}");
            }
        }
    }
}

/// With an API server, only the Gateways' Services store the target ports.
#[test]
fn a_gateway_keeps_the_target_port_that_another_would_pick() {
    let listener = "{name: http, port: 80, protocol: HTTP}";
    for rival in ["a", "z"] {
        let service = name("viaduct", &format!("{rival}-uid-of-{rival}"));
        let write = (GatewayWriteTarget::Service, service);
        let picked = |compiled: &Compiled| {
            compiled.pending_writes[&write]["spec"]["ports"][0]["targetPort"].to_string()
        };
        let rival = gateway(rival, listener);
        let port = picked(&compile(&rival));
        let both =
            compile(&(rival + &gateway("edge", listener) + &SERVICE.replace("20000", &port)));
        assert_ne!(picked(&both), port);
        let served = &both.table.ports[&port.parse::<u16>().expect("a port")];
        assert!(served.gateway.contains("edge"), "{}", served.gateway);
    }
}
