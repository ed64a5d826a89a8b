//! `policy check` and the map predict what enforcing an audited policy denies.

use std::fs;
use std::net::UdpSocket;
use std::time::Duration;

use serde_json::Value;
use viaduct_api::policy::{PolicyCheck, TrafficCheck};

use crate::common::{TestAgent, TestAttachMode, Topology, decode, probe_addresses, wait_for};

const AUDIT: &str = "viaduct/audit: 'true'";
const SERVICE: &str = "{apiVersion: v1, kind: Service, metadata: {name: db, namespace: shop}, \
    spec: {clusterIP: 10.96.0.9, selector: {app: db}, ports: [\
    {name: a, protocol: UDP, port: 1, targetPort: 8127}, \
    {name: b, protocol: UDP, port: 2, targetPort: 8128}]}}";

/// Returns the sorted server ports that have `verdict` on the map.
fn ports(agent: &TestAgent, verdict: &str) -> Vec<u64> {
    let (_, output) = agent.command(&format!("map -o json --verdict {verdict}"));
    // Warnings can follow the JSON.
    let mut values = serde_json::Deserializer::from_str(&output).into_iter::<Value>();
    let map = values.next().and_then(Result::ok).expect(&output);
    let links = map["links"].as_array().expect("links").iter();
    let mut ports: Vec<_> = links.filter_map(|it| it["port"].as_u64()).collect();
    ports.sort_unstable();
    ports
}

#[test]
fn audit_shows_the_one_way_datagrams_that_enforcement_stops() {
    let mut shop = Topology::shop(TestAttachMode::from_env(), "");
    let spec = "ingress: [{ports: [{protocol: UDP, port: 8128}]}]";
    shop.bed.manifest("service.yaml", SERVICE);
    shop.isolate_db(AUDIT, spec);
    let [web, db, far] = &shop.pods;
    let flows = [
        (web, db.v4(), 8125, 8125),
        (far, db.v6(), 8126, 8126),
        (web, "10.96.0.9".to_owned(), 1, 8127),
        (web, "10.96.0.9".to_owned(), 2, 8128),
    ];
    let delivered = || {
        flows.each_ref().map(|(from, to, port, target)| {
            let any = if to.contains(':') { "::" } else { "0.0.0.0" };
            let [client, server] = [(*from, 0), (db, *target)].map(|(pod, port)| {
                (pod.namespace.enter(|| UdpSocket::bind((any, port)))).expect("a socket")
            });
            let timeout = Some(Duration::from_millis(200));
            server.set_read_timeout(timeout).expect("a timeout");
            client
                .send_to(b"metric", (to.as_str(), *port))
                .expect("sent");
            server.recv(&mut [0; 8]).is_ok()
        })
    };
    let agent = &mut shop.agents[0];
    wait_for("the audit", || {
        delivered() == [true; 4] && ports(agent, "audited") == [8125, 8126, 8127]
    });
    // A refused connection delivers nothing, so enforcement takes nothing from it.
    assert_eq!(probe_addresses(&web.namespace, &db.v4(), 81), None);
    wait_for("the other flows", || {
        ports(agent, "unanswered").ends_with(&[81, 8128])
    });
    agent.stop();
    agent.start();
    wait_for("the stored audit", || {
        ports(agent, "audited") == [8125, 8126, 8127]
    });

    shop.isolate_db("", spec);
    wait_for("enforcement", || {
        delivered() == [false, false, false, true] && ports(&shop.agents[0], "audited").is_empty()
    });
}

/// Returns an audited policy of each kind that denies all ingress of the pods with this `app`.
fn closing_policies(app: &str) -> [String; 4] {
    let pods = format!("{{matchLabels: {{app: {app}}}}}");
    let cilium = format!("endpointSelector: {pods}, ingress: [{{}}]");
    let admin = format!(
        "tier: Admin, priority: 1, subject: {{pods: {{namespaceSelector: {{}}, podSelector: {pods}}}}}, \
         ingress: [{{action: Deny, from: [{{namespaces: {{}}}}]}}]"
    );
    let (shop, plain) = ("namespace: shop,", format!("podSelector: {pods}"));
    [
        ("networking.k8s.io/v1", "", shop, &plain),
        ("policy.networking.k8s.io/v1beta1", "Cluster", "", &admin),
        ("cilium.io/v2", "Cilium", shop, &cilium),
        ("cilium.io/v2", "CiliumClusterwide", "", &cilium),
    ]
    .map(|(version, kind, namespace, spec)| {
        format!(
            "apiVersion: {version}\nkind: {kind}NetworkPolicy\n\
             metadata: {{name: new, {namespace} annotations: {{{AUDIT}}}}}\nspec: {{{spec}}}\n"
        )
    })
}

#[test]
fn policy_check_enforces_audited_policies_and_names_those_without_pods() {
    let shop = Topology::shop(TestAttachMode::from_env(), "cilium_policies = true\n");
    let (agent, file) = (&shop.agents[0], shop.bed.directory.path().join("new.yaml"));
    shop.isolate_db(AUDIT, "ingress: [{}]");
    wait_for("the history", || {
        probe_addresses(&shop.pods[0].namespace, &shop.pods[1].v4(), 81);
        ports(agent, "unanswered") == [81]
    });
    let check = |flag| {
        agent
            .command(&format!("policy check {} -o json {flag}", file.display()))
            .1
    };
    for (app, selects) in [("db", true), ("bd", false)] {
        for policy in closing_policies(app) {
            fs::write(&file, &policy).expect("a file");
            let pods: PolicyCheck = decode(&check(""));
            let traffic: TrafficCheck = decode(&check("--against-traffic"));
            assert_eq!(!pods.differences.is_empty(), selects, "{policy}");
            assert_eq!(!traffic.denied.is_empty(), selects, "{policy}");
            assert!(traffic.warnings.concat().contains("history covers only"));
            for text in [pods.warnings.concat(), traffic.warnings.concat()] {
                assert!(text.contains("assumes that they are enforced"), "{text}");
                assert!(text.contains("other policies in audit mode"), "{text}");
                assert_eq!(text.contains("new selects no"), !selects, "{policy}{text}");
            }
        }
    }
}
