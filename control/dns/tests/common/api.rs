//! Static object lists for CoreDNS, on the fake API server.

use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::server::{FakeApiServer, Fault};

/// Starts a mock Kubernetes API server that serves the objects in `manifests` until the test
/// process exits. Returns the server's listen address.
pub(crate) fn api(manifests: &str) -> SocketAddr {
    let documents = manifests.split("---\n");
    let objects: Vec<Value> = documents
        .map(|text| serde_saphyr::from_str(text).expect("a manifest"))
        .collect();
    let server = FakeApiServer::start_detached();
    server.inject_faults(move |request| {
        Some(match request.query_param("sendInitialEvents") {
            // Rejecting a streaming list makes the client fall back to a plain list.
            Some("true") => Fault::Status(422, ""),
            _ if request.is_watch() => Fault::Hang,
            _ => Fault::Body(list(&request.path, &objects)),
        })
    });
    server.address
}

fn list(path: &str, objects: &[Value]) -> Value {
    let kind = match path.rsplit('/').next() {
        Some("services") => "Service",
        Some("endpointslices") => "EndpointSlice",
        Some("namespaces") => "Namespace",
        _ => "",
    };
    let items = objects.iter().filter(|it| it["kind"] == kind).cloned();
    let items: Vec<Value> = items
        .map(|mut it| {
            it["metadata"]["resourceVersion"] = "1".into();
            // Apply the API server's default for the port protocol.
            for ports in ["/spec/ports", "/ports"] {
                let ports = it.pointer_mut(ports).and_then(Value::as_array_mut);
                for port in ports.into_iter().flatten() {
                    if port["protocol"].is_null() {
                        port["protocol"] = "TCP".into();
                    }
                }
            }
            it
        })
        .collect();
    let version = if kind == "EndpointSlice" {
        "discovery.k8s.io/v1"
    } else {
        "v1"
    };
    json!({
        "kind": format!("{kind}List"), "apiVersion": version, "metadata": { "resourceVersion": "1" }, "items": items,
    })
}
