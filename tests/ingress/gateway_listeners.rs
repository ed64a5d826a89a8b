//! Tests of `ListenerSet` objects and UDP listeners of a Gateway. Everything runs on the loopback
//! interface of one namespace.

use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};

use crate::common::edge::{gateway, route, service};
use crate::common::{
    Fragments, IngressSite, Process, is_timeout, run_ok, socket_address, wait_for,
};

#[test]
fn listener_set_adds_listeners_to_gateway() {
    let set = "{apiVersion: gateway.networking.k8s.io/v1, kind: ListenerSet, metadata: {name: more, namespace: shop}, \
        spec: {parentRef: {name: edge}, listeners: [{name: http, port: 8081, protocol: HTTP}, {name: taken, port: 80, protocol: HTTP}]}}\n---\n";
    let to = |name: &str| format!("  - backendRefs: [{{name: {name}, port: 80}}]\n");
    let objects = [
        gateway("{name: http, port: 80, protocol: HTTP}").replace(
            "listeners:",
            "allowedListeners: {namespaces: {from: Same}}, listeners:",
        ),
        set.to_owned(),
        service("shop", "web", "127.0.0.2", 9000),
        service("shop", "api", "127.0.0.3", 9000),
        route("HTTPRoute", "web", "", &to("web")),
        route("HTTPRoute", "api", "", &to("api"))
            .replace("name: edge", "kind: ListenerSet, name: more"),
    ];
    let site = IngressSite::new(&["127.0.0.2", "127.0.0.3"], &objects.concat(), "");
    let server = |port: u16| site.server("any.example", &format!("http://127.0.0.1:{port}/"), &[]);
    for url in ["http://127.0.0.1:80", "http://127.0.0.1:8081"] {
        wait_for(url, || site.curl(&[url]).is_some());
    }
    // On a port conflict, the Gateway's own listener wins.
    assert_eq!(
        [server(80), server(8081)],
        [json!("127.0.0.2"), json!("127.0.0.3")]
    );
}

/// A `ListenerSet` that is allowed to add listeners to a Gateway still cannot use that Gateway's
/// certificates.
#[test]
fn listener_without_certificate_cannot_use_another_listeners() {
    let https = |host: &str, secret: &str| {
        format!(
            "{{name: https, port: 443, protocol: HTTPS, hostname: '{host}', tls: {{certificateRefs: [{{name: {secret}}}]}}}}"
        )
    };
    let set = |name: &str, more: &str| {
        let listener = https(&format!("{name}.shop.example"), "missing");
        let rules = "  - backendRefs: [{name: api, port: 80}]\n";
        let route = route("HTTPRoute", name, "", rules);
        format!(
            "{{apiVersion: gateway.networking.k8s.io/v1, kind: ListenerSet, metadata: {{name: {name}, namespace: shop}}, \
             spec: {{parentRef: {{name: edge}}, listeners: [{listener}, {more}]}}}}\n---\n{}",
            route.replace("name: edge", &format!("kind: ListenerSet, name: {name}"))
        )
    };
    let objects = [
        gateway(&https("*.shop.example", "own")).replace(
            "listeners:",
            "allowedListeners: {namespaces: {from: Same}}, listeners:",
        ),
        set("refused", ""),
        set("accepted", "{name: http, port: 8081, protocol: HTTP}"),
        service("shop", "web", "127.0.0.2", 9000),
        service("shop", "api", "127.0.0.3", 9000),
        route(
            "HTTPRoute",
            "web",
            "",
            "  - backendRefs: [{name: web, port: 80}]\n",
        ),
    ];
    let site = IngressSite::new(&["127.0.0.2", "127.0.0.3"], &objects.concat(), "");
    site.certificate("own", "*.shop.example");
    let server = |name: &str| {
        let resolve = format!("{name}.shop.example:443:127.0.0.1");
        let url = format!("https://{name}.shop.example");
        let (_, seen) = site.curl(&["--insecure", "--resolve", &resolve, &url])?;
        Some(serde_json::from_str::<Value>(&seen).ok()?["server"].take())
    };
    wait_for("the certificate", || server("www").is_some());
    // A rejected `ListenerSet` has no effect.
    assert_eq!(server("refused"), Some(json!("127.0.0.2")));
    assert_eq!(server("accepted"), None);
}

/// Returns the manifests of a UDP Service in the namespace `shop` with one endpoint.
fn udp_service(name: &str, endpoint: &str) -> String {
    let service = service("shop", name, endpoint, 9000);
    let service = service.replace("{port: 80}", "{port: 80, protocol: UDP}");
    service.replace("{port: 9000}", "{port: 9000, protocol: UDP}")
}

/// Starts a UDP server that replies to each datagram with `name`.
fn start_udp_backend(site: &IngressSite, name: &str, address: &str) -> Process {
    let mut command = site.namespace.command("socat");
    command.arg("-t5");
    command.arg(format!("UDP-RECVFROM:9000,bind={address},fork"));
    command.arg(format!("SYSTEM:read line; echo {name}"));
    Process::start(command)
}

/// Sends a datagram to `port` from a new client. Returns the name of the backend that replies, or
/// an empty string if there is no reply.
fn responding_backend(site: &IngressSite, port: u16) -> String {
    let mut command = site.namespace.command("bash");
    // No other client uses this address, so a reused source port joins none of their sessions.
    let query = format!("echo x | socat -T2 -t2 - UDP4:127.0.0.88:{port} | head -n 1");
    command.args(["-c", &query]).stderr(Stdio::null());
    run_ok(&mut command).trim().to_owned()
}

#[test]
fn udp_routes_forward_datagrams_and_limit_sessions() {
    let at = |kind: &str, listener: &str, rules: &str| {
        let route = route(kind, listener, "", &format!("  - backendRefs: [{rules}]\n"));
        route.replace(
            "name: edge",
            &format!("name: edge, sectionName: {listener}"),
        )
    };
    // A TCP and a UDP listener can share a port number.
    let listeners = "{name: echo, port: 5300, protocol: UDP}, {name: web, port: 5300, protocol: TCP}, {name: split, port: 5301, protocol: UDP}";
    let split = "{name: one, port: 80}, {name: two, port: 80, weight: 2}, {name: three, port: 80, weight: 0}";
    let objects = [
        gateway(listeners),
        service("shop", "web", "127.0.0.2", 9000),
        udp_service("one", "127.0.0.4"),
        udp_service("two", "127.0.0.5"),
        udp_service("three", "127.0.0.6"),
        at("UDPRoute", "echo", "{name: echo, port: 80}"),
        at("TCPRoute", "web", "{name: web, port: 80}"),
        at("UDPRoute", "split", split),
    ];
    // UDP gets half of `max_connections`, and each port a quarter of that.
    let site = IngressSite::new(&["127.0.0.2"], &objects.concat(), "max_connections = 1000");
    site.bed
        .manifest("echo.yaml", &udp_service("echo", "127.0.0.3"));
    let (namespace, whole) = (&site.namespace, Fragments::Forbidden);
    let _echo = namespace.udp_echo_server(socket_address("127.0.0.3", 9000), whole);
    let _named = [
        ("one", "127.0.0.4"),
        ("two", "127.0.0.5"),
        ("three", "127.0.0.6"),
    ]
    .map(|(name, address)| start_udp_backend(&site, name, address));
    let mut counts = [0; 2];
    wait_for("both services", || {
        match &responding_backend(&site, 5301)[..] {
            "one" => counts[0] += 1,
            "two" => counts[1] += 1,
            "" => {}
            other => panic!("{other} replied"),
        }
        counts.iter().all(|it| *it > 0)
    });
    // Replies must come from the address that was queried. These clients accept no other source.
    for address in ["127.0.0.77", "::1"] {
        let sizes = [0, 1, 1400, 9000, 65_000];
        let stats = namespace.udp_echo(socket_address(address, 5300), &sizes, whole);
        assert_eq!(stats.answered, 5, "{address}: {stats:?}");
    }
    let web = site.server("any.example", "http://127.0.0.1:5300/", &[]);
    assert_eq!(web, "127.0.0.2");
    // Sessions with a single request, as in DNS, are evicted for new clients. The port has 125
    // slots.
    let serves_400_clients = |requests: usize| {
        let client = |_| {
            let socket = namespace.udp_client(socket_address("127.0.0.1", 5300), whole);
            (socket.set_read_timeout(Some(Duration::from_secs(10)))).expect("a socket");
            let exchange = |_| {
                let result = socket.send(b"x").and_then(|_| socket.recv(&mut [0]));
                result
                    .inspect_err(|it| assert!(is_timeout(it), "{it}"))
                    .is_ok()
            };
            // The socket stays open, so that no later client gets its port.
            (0..requests).all(exchange).then_some(socket)
        };
        (0..400).map(client).collect::<Option<Vec<_>>>().is_some()
    };
    assert!(serves_400_clients(1));
    // Clients that keep sending after a reply keep their slots. A full port does not affect other
    // ports.
    assert!(!serves_400_clients(2));
    let metrics = site.metrics();
    assert!(!metrics.contains("viaduct_ingress_lost_datagrams_total 0\n"));
    assert_eq!(responding_backend(&site, 5300), "");
    wait_for("the other port", || {
        ["one", "two"].contains(&&*responding_backend(&site, 5301))
    });
    // Removing an endpoint ends its sessions and frees their slots.
    site.bed
        .manifest("echo.yaml", &udp_service("echo", "127.0.0.6"));
    wait_for("free slots", || responding_backend(&site, 5300) == "three");
}

#[test]
fn udp_session_fails_over_from_dead_endpoint() {
    let objects = [
        gateway("{name: one, port: 5300, protocol: UDP}"),
        // Nine of ten endpoints are dead.
        udp_service("one", "127.0.0.4").replace("endpoints: [", &dead_endpoints()),
        route(
            "UDPRoute",
            "one",
            "",
            "  - backendRefs: [{name: one, port: 80}]\n",
        ),
    ];
    let site = IngressSite::new(&[], &objects.concat(), "client_timeout_s = 600");
    let _server = start_udp_backend(&site, "one", "127.0.0.4");
    // A fixed source port makes every attempt the same client.
    let query = "echo x | socat -T1 -t1 - UDP4:127.0.0.1:5300,sourceport=5999 | head -n 1";
    wait_for("the live endpoint", || {
        let mut command = site.namespace.command("bash");
        run_ok(command.args(["-c", query]).stderr(Stdio::null())) == "one\n"
    });
}

fn dead_endpoints() -> String {
    let dead: Vec<_> = (11..20)
        .map(|it| format!("{{addresses: [127.0.0.{it}]}}"))
        .collect();
    format!("endpoints: [{}, ", dead.join(", "))
}

#[test]
fn idle_udp_session_expires() {
    let objects = [
        gateway("{name: one, port: 5300, protocol: UDP}"),
        udp_service("one", "127.0.0.4"),
        route(
            "UDPRoute",
            "one",
            "",
            "  - backendRefs: [{name: one, port: 80}]\n",
        ),
    ];
    let site = IngressSite::new(&[], &objects.concat(), "client_timeout_s = 5");
    let _server = start_udp_backend(&site, "one", "127.0.0.4");
    let has_session = || {
        site.namespace
            .run("ss -Hun dst 127.0.0.4")
            .contains(":9000")
    };
    wait_for("a session", || {
        responding_backend(&site, 5300) == "one" && has_session()
    });
    wait_for("the session to expire", || !has_session());
}
