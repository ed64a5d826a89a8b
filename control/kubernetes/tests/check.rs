//! Tests the preflight check that examines a cluster before Viaduct is installed.

mod server;

use std::net::SocketAddr;
use std::path::Path;

use serde_json::json;
use server::{FakeApiServer, NODES, SERVICES};
use tokio::net::TcpSocket;
use viaduct_api::finding::Finding;
use viaduct_kubernetes::{
    ApiServerConfig, ClusterCheckReport, ClusterExpectations, check_cluster, list_policies,
};

/// Starts a fake API server with a correctly configured cluster.
async fn healthy_server() -> FakeApiServer {
    let server = FakeApiServer::start().await;
    server.change(|store| {
        store.put(
            "",
            "version",
            json!({ "major": "1", "minor": "34+", "gitVersion": "v1.34.2" }),
        );
        for (name, prefix) in [("a", "10.244.1.0/24"), ("b", "10.244.2.0/24")] {
            store.put(NODES, name, json!({ "spec": { "podCIDRs": [prefix] } }));
        }
        let service = json!({ "spec": { "clusterIP": "10.96.0.1" } });
        store.put(SERVICES, "kubernetes", service);
    });
    server
}

fn expected() -> ClusterExpectations {
    ClusterExpectations {
        node: "a".to_owned(),
        cluster_prefixes: vec!["10.244.0.0/16".parse().expect("a prefix")],
        flannel: false,
        services: false,
        load_balancer: false,
        policies: false,
        apis: Vec::new(),
    }
}

/// Returns the client settings for API servers at the addresses in `all`.
fn servers_at(server: &FakeApiServer, directory: &Path, all: &[SocketAddr]) -> ApiServerConfig {
    ApiServerConfig {
        urls: all.iter().map(|it| format!("http://{it}")).collect(),
        ..server.servers(directory, &json!({}))
    }
}

#[tokio::test]
async fn healthy_cluster_has_no_findings() {
    let (server, folder) = (
        healthy_server().await,
        tempfile::tempdir().expect("a folder"),
    );
    let servers = server.servers(folder.path(), &json!({}));
    let url = format!("http://{}/ (v1.34.2)", server.address);
    let good = ClusterCheckReport {
        findings: Vec::new(),
        servers: vec![url],
        nodes: 2,
    };
    assert_eq!(check_cluster(&servers, &expected()).await, good);
}

#[tokio::test]
async fn policies_that_would_not_be_enforced_are_warnings() {
    let (server, folder) = (
        healthy_server().await,
        tempfile::tempdir().expect("a folder"),
    );
    server.change(|store| {
        for path in [
            "/apis/networking.k8s.io/v1/networkpolicies",
            "/apis/policy.networking.k8s.io/v1alpha2/clusternetworkpolicies",
            "/apis/policy.networking.k8s.io/v1alpha1/adminnetworkpolicies",
        ] {
            let spec = json!({ "tier": "Admin", "subject": { "namespaces": {} } });
            store.put(path, "closed", json!({ "spec": spec }));
        }
    });
    let servers = server.servers(folder.path(), &json!({}));
    let findings = check_cluster(&servers, &expected()).await.findings;
    for object in [
        "NetworkPolicy default/closed",
        "ClusterNetworkPolicy closed",
    ] {
        assert_finding(
            &findings,
            false,
            &[object, "not enforced", "policies = true"],
        );
    }
    let enforcing = ClusterExpectations {
        policies: true,
        ..expected()
    };
    let findings = check_cluster(&servers, &enforcing).await.findings;
    assert_eq!(findings.len(), 1, "{findings:?}");
    assert_finding(
        &findings,
        false,
        &["AdminNetworkPolicy closed", "not enforced"],
    );

    let (_reserved, gone) = refusing_address();
    let one_down = servers_at(&server, folder.path(), &[gone, server.address]);
    let listed = list_policies(&one_down).await.expect("one server responds");
    assert_eq!(listed.policies.len(), 1);
}

/// Returns an address that refuses connections, and the socket that reserves its port.
fn refusing_address() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().expect("a socket");
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    socket.bind(any_port).expect("a port");
    let address = socket.local_addr().expect("an address");
    (socket, address)
}

/// Asserts that one of `findings` has the severity given by `serious` and contains all of `words`.
fn assert_finding(findings: &[Finding], serious: bool, words: &[&str]) {
    let mut same = findings.iter().filter(|it| it.is_error() == serious);
    let found = same.any(|it| words.iter().all(|word| it.cause.contains(word)));
    assert!(found, "{words:?}: {findings:?}");
}

#[tokio::test]
async fn each_fault_is_reported_with_its_fix() {
    let (server, other) = (healthy_server().await, healthy_server().await);
    let folder = tempfile::tempdir().expect("a folder");
    let (_reserved, gone) = refusing_address();
    server.change(|store| {
        store.denied = vec!["watch pods", "patch nodes", "create events", "patch events"];
        store.date = Some("Thu, 01 Jan 2015 00:00:00 GMT".to_owned());
        store.put(
            NODES,
            "b",
            json!({ "spec": { "podCIDRs": ["10.245.1.0/24"] } }),
        );
        let service = json!({ "spec": { "clusterIP": "127.0.0.1" } });
        store.put(SERVICES, "kubernetes", service);
    });
    other.change(|store| {
        store.put(
            "",
            "version",
            json!({ "major": "1", "minor": "18", "gitVersion": "v1.18.0" }),
        );
    });
    let all = servers_at(
        &server,
        folder.path(),
        &[gone, server.address, other.address],
    );
    let ClusterCheckReport {
        findings, servers, ..
    } = check_cluster(&all, &expected()).await;
    assert_eq!(servers.len(), 2);
    assert_finding(
        &findings,
        false,
        &[&gone.to_string(), "refused", "`servers`"],
    );
    assert_finding(&findings, false, &["clock", "ahead of", "timedatectl"]);
    assert_finding(
        &findings,
        false,
        &["v1.18.0, which does not accept Viaduct's Events"],
    );
    assert_finding(&findings, false, &["more than one minor version apart"]);
    assert_finding(
        &findings,
        true,
        &["may not watch pods:", "deploy/rbac.yaml"],
    );
    // Both Nodes and their status subresource are checked.
    assert_finding(&findings, true, &["may not patch nodes:"]);
    assert_finding(&findings, true, &["may not patch nodes/status:"]);
    assert_finding(
        &findings,
        false,
        &["may not create and patch events in the namespace default"],
    );
    assert_finding(&findings, true, &["10.245.1.0/24 of b", "--cluster-cidr"]);
    assert_finding(
        &findings,
        true,
        &["is the `kubernetes` Service", "endpointslices"],
    );
}

#[tokio::test]
async fn unreachable_server_is_the_only_finding() {
    let (server, folder) = (
        healthy_server().await,
        tempfile::tempdir().expect("a folder"),
    );
    let (_reserved, gone) = refusing_address();
    let examined = check_cluster(&servers_at(&server, folder.path(), &[gone]), &expected()).await;
    assert_eq!((examined.findings.len(), examined.servers.len()), (1, 0));
    assert_finding(&examined.findings, true, &["cannot be used"]);
    let missing = ApiServerConfig {
        urls: Vec::new(),
        kubeconfig: Some(folder.path().join("missing")),
    };
    let examined = check_cluster(&missing, &expected()).await;
    assert_finding(&examined.findings, true, &["missing"]);
}
