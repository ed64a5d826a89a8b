//! Clients that keep a place of the ingress without using it lose it after `client_timeout_s`.

mod common;

use common::edge::{gateway, route, service};
use common::{PYTHON, Site, must, script, wait_for};
use serde_json::{Map, Value};

/// `client_timeout_s`.
const LIMIT: &str = "6";

#[test]
fn stalled_connections_are_closed_and_working_ones_are_kept() {
    let objects = [
        gateway(
            "{name: http, port: 80, protocol: HTTP}, {name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: own}]}}",
        ),
        service("shop", "web", "127.0.0.2", 9000),
        route(
            "HTTPRoute",
            "web",
            "hostnames: [a.example]",
            "  - backendRefs: [{name: web, port: 80}]\n",
        ),
    ];
    let keys = format!("client_timeout_s = {LIMIT}");
    let site = Site::new(&["127.0.0.2"], &objects.concat(), &keys);
    site.certificate("own", "a.example");
    let secure = [
        "--insecure",
        "--resolve",
        "a.example:443:127.0.0.1",
        "https://a.example",
    ];
    wait_for("HTTPS", || site.curl(&secure).is_some_and(|it| it.0 == 200));

    let mut clients = site.namespace.command(PYTHON);
    let said = must(clients.arg(script("slow.py")).arg(LIMIT));
    let mut fates: Map<String, Value> = serde_json::from_str(&said).expect("JSON");
    fates.retain(|_, fate| fate == "kept");
    let mut kept: Vec<_> = fates.keys().collect();
    kept.sort();
    assert_eq!(kept, ["long upload", "many requests", "quiet WebSocket"]);
    let metrics = site.metrics();
    assert!(metrics.contains("code=\"408\""), "{metrics}");
}
