//! Tests of domain names in `flows`, `trace`, `explain`, `policy why` and `policy check`.

use std::fs;
use std::time::Duration;

use viaduct_api::flows::FlowVerdict::{Denied, Forwarded};

use crate::common::Transport::{Tcp, Udp};
use crate::common::{KUBE_DNS, Namespace, SMALL, TestAgent, Topology, socket_address, wait_for};

const ADDRESS: &str = "203.0.113.7";
const ALLOWED: &str = "203-0-113-7.example.com";
const OTHER: &str = "203-0-113-8.example.org";

/// Asserts that a command succeeds and prints all of `parts`. Returns its output on one line.
#[track_caller]
fn prints(agent: &TestAgent, command: &str, parts: &[&str]) -> String {
    let (succeeded, output) = agent.command(command);
    let line = output.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(succeeded, "{command}: {output}");
    for part in parts {
        assert!(line.contains(part), "{command} lacks {part:?}: {line}");
    }
    line
}

fn await_output(agent: &TestAgent, command: &str, part: &str) {
    wait_for(part, || agent.command(command).1.contains(part));
}

fn assert_denied(pod: &Namespace, address: &str) {
    let mut flow = (pod.flow(Tcp, socket_address(address, 8080), 0)).expect("a route");
    assert!((flow.exchange([SMALL; 2], Duration::from_millis(200))).is_err());
}

/// Returns the command that checks a file with this policy.
fn check_command(cluster: &Topology<3>, policy: &str) -> String {
    let file = cluster.bed.directory.path().join("new.yaml");
    fs::write(&file, policy).expect("a file");
    format!("policy check {}", file.display())
}

/// Returns a policy that lets every pod reach only other pods and `names`.
fn only(names: &str) -> String {
    format!(
        "apiVersion: policy.networking.k8s.io/v1beta1\nkind: ClusterNetworkPolicy\n\
         metadata: {{name: names}}\nspec: {{tier: Admin, priority: 1, subject: {{namespaces: {{}}}}, \
         egress: [{{action: Accept, to: [{{namespaces: {{}}}}, {{domainNames: [{names}]}}]}}, \
         {{action: Deny, to: [{{networks: [0.0.0.0/0, '::/0']}}]}}]}}\n"
    )
}

#[test]
fn flows_have_names_and_follow_lookups() {
    let cluster = Topology::with_kube_dns("");
    let (app, agent) = (&cluster.pods[0].namespace, &cluster.agents[0]);
    cluster.allow_domains("", &["*.example.com"]);
    assert_denied(app, ADDRESS);
    let unnamed = agent.one_flow("tcp", "--verdict denied", |it| it.to.address == ADDRESS);
    assert!(unnamed.to.domains.is_empty());

    // The cached verdict on this address and port must not outlive the lookup.
    let mut trace = agent.start_watch(&format!("trace --count 2 --peer {ALLOWED}"));
    app.resolve(ALLOWED);
    let _open = app.connections(ADDRESS, 8080, 1);
    let flow = agent.one_flow("tcp", "--peer *.Example.com.", |it| {
        it.policies == ["names"]
    });
    assert_eq!(
        (flow.verdict, flow.to.domains),
        (Forwarded, vec![ALLOWED.to_owned()])
    );
    for line in [trace.line(), trace.line()] {
        assert!(
            line.contains(ALLOWED) && line.contains("forwarded"),
            "{line}"
        );
    }

    assert_denied(app, &app.resolve(OTHER)[0]);
    agent.one_flow("tcp", &format!("--peer {OTHER}"), |it| it.verdict == Denied);
    prints(agent, "flows", &[&format!("{OTHER}:8080 (203.0.113.8)")]);
    for unrelated in ["example.com", "*.ample.com"] {
        let output = prints(
            agent,
            &format!("flows --peer {unrelated}"),
            &["no matching"],
        );
        assert!(!output.contains("unknown"), "{output}");
    }
}

#[test]
fn why_and_explain_accept_names() {
    let cluster = Topology::with_kube_dns("");
    let (app, [local, remote]) = (&cluster.pods[0].namespace, &cluster.agents);
    let dotted = "apiVersion: v1\nkind: Pod\nmetadata: {name: pod.example.com, namespace: shop}\n\
        status: {podIP: 10.244.2.99}\n";
    cluster.bed.manifest("dotted.yaml", dotted);
    cluster.allow_domains("", &["*.example.com"]);
    let why = |to: &str| format!("policy why veth-app {to} 8080");
    let explain = |to: &str| format!("explain --from veth-app --to {to} --dport 8080");
    let accepted = "names accepts it by egress rule 2";
    for agent in [local, remote] {
        await_output(agent, &why("API.example.com"), accepted);
        prints(
            agent,
            &why("example.com"),
            &[
                "denied: ",
                "to example.com, tcp",
                "domainNames: [\"example.com\"]",
            ],
        );
    }
    prints(local, &why("pod.example.com"), &["denied: ", "10.244.2.99"]);
    prints(
        local,
        &explain("pod.example.com"),
        &["denied: ", "10.244.2.99"],
    );
    prints(local, &why("pod.example.com."), &[accepted]);
    for mistake in [
        "203.0.113",
        "a..com",
        "*.example.com",
        "db.shop.svc",
        "kube-dns.kube-system",
    ] {
        assert!(!local.command(&why(mistake)).0, "{mistake}");
        assert!(!local.command(&explain(mistake)).0, "{mistake}");
    }
    prints(
        local,
        &explain(ALLOWED),
        &["seen no lookup", "names accepts it"],
    );
    prints(local, &why(ADDRESS), &["denied: "]);

    app.resolve(ALLOWED);
    let named = format!("to {ALLOWED} ({ADDRESS})");
    for to in [ADDRESS, ALLOWED] {
        prints(local, &why(to), &[&named, accepted]);
        prints(local, &explain(to), &[&named, "names accepts it"]);
    }

    // The suggested rule opens the path.
    let output = local.command(&explain(&app.resolve(OTHER)[0])).1;
    let (_, rule) = output.split_once("spec:\n").expect(&output);
    let header = "apiVersion: policy.networking.k8s.io/v1beta1\nkind: ClusterNetworkPolicy\n\
        metadata: {name: first}\nspec:\n  tier: Admin\n  priority: 0\n  subject: {namespaces: {}}\n";
    cluster
        .bed
        .manifest("first.yaml", &format!("{header}{rule}"));
    await_output(local, &why(OTHER), "first accepts it");
    app.connections("203.0.113.8", 8080, 1);
}

#[test]
fn an_expired_name_denies_only_new_connections() {
    let cluster = Topology::with_kube_dns("[domains]\nmin_ttl_s = 3\n");
    let (app, agent) = (&cluster.pods[0].namespace, &cluster.agents[0]);
    cluster.allow_domains("", &["*.example.com"]);
    app.resolve(ALLOWED);
    let mut open = app.connections(ADDRESS, 8080, 1).remove(0);
    await_output(
        agent,
        &format!("policy why veth-app {ADDRESS} 8080"),
        "has expired",
    );
    let filter = |verdict| format!("--peer {ALLOWED} --verdict {verdict}");
    let before = agent
        .one_flow("tcp", &filter("forwarded"), |_| true)
        .packets;
    (open.exchange([SMALL; 2], Duration::from_secs(10))).expect("it is open");
    let flow = agent.one_flow("tcp", &filter("forwarded"), |it| it.packets > before);
    assert_eq!(flow.policies, ["names"]);
    wait_for("a denied flow", || {
        drop(app.flow(Tcp, socket_address(ADDRESS, 8080), 0));
        !agent.flows(&filter("denied")).is_empty()
    });
}

#[test]
fn policy_check_compares_names_and_uses_those_of_an_audit() {
    let cluster = Topology::with_kube_dns("");
    let ([app, other, _], agent) = (&cluster.pods, &cluster.agents[0]);
    cluster.allow_domains("viaduct/audit: 'true'", &["*.example.com"]);
    let why = "policy why veth-app example.org 8080";
    await_output(agent, why, "would be denied if the policies in audit mode");
    for (pod, name) in [(app, ALLOWED), (app, OTHER), (other, ALLOWED)] {
        let address = pod.namespace.resolve(name).remove(0);
        pod.namespace.connections(&address, 8080, 1);
    }
    wait_for("three flows", || {
        agent.flows("--peer 203.0.113.0/24").len() == 3
    });
    let check = check_command(&cluster, &only("'*.example.com'"));
    let denied = [
        &format!("veth-app {OTHER}:8080"),
        "veth-other 203.0.113.7:8080",
        "no domain name is known for",
    ];
    let output = prints(agent, &format!("{check} --against-traffic"), &denied);
    assert_eq!(output.matches(ADDRESS).count(), 1, "{output}");
    prints(
        agent,
        &check,
        &["2 similar pods still allowed: **.example.com newly denied: any other name"],
    );

    cluster.allow_domains("", &["*.example.com"]);
    await_output(agent, why, "denied: ");
    let check = check_command(&cluster, &only("example.org"));
    prints(
        agent,
        &check,
        &["shop/veth-app newly allowed: example.org newly denied: **.example.com, tcp port 8080"],
    );
}

#[test]
fn queries_through_the_proxy_are_explained_and_not_denied() {
    let cluster = Topology::with_kube_dns("cilium_policies = true\n");
    let (app, agent) = (&cluster.pods[0], &cluster.agents[0]);
    let policy = "apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\n\
        metadata: {name: a, namespace: shop}\n\
        spec: {endpointSelector: {matchLabels: {app: app}}, egress: [\
        {toFQDNs: [{matchPattern: '*.example.com'}]}, {toEndpoints: [{matchLabels: {app: dns}}], \
        toPorts: [{ports: [{port: '53'}], rules: {dns: [{matchPattern: '*.example.com'}]}}]}]}\n";
    let check = check_command(&cluster, policy);
    let output = prints(agent, &check, &["still allowed: *.example.com"]);
    assert!(!output.contains("port 53"), "{output}");
    cluster.bed.manifest("domains.yaml", policy);
    cluster.await_domain_rules();
    await_output(
        agent,
        "policy why veth-app a.example.com 443",
        "allows it by egress rule 1",
    );
    prints(
        agent,
        "policy why veth-app example.org 443",
        &["matchName: \"example.org\""],
    );
    assert_denied(&app.namespace, "203.0.113.9");
    agent.one_flow("tcp", "--peer 203.0.113.9", |it| it.verdict == Denied);

    let mut denials = agent.start_watch("trace --verdict denied --count 1");
    for (transport, protocol) in [(Udp, "udp"), (Tcp, "tcp")] {
        for server in KUBE_DNS {
            let response = app.namespace.lookup(transport, server, ALLOWED);
            assert_eq!(response.expect("a response").1, [ADDRESS]);
            let explain = |pod| format!("explain --from {pod} --to {server} --proto {protocol}");
            let proxied = [
                "passed to the kernel: ",
                "DNS proxy at",
                "rules.dns",
                "shop/a allows",
            ];
            prints(agent, &explain("veth-app"), &proxied);
            assert!(!prints(agent, &explain("veth-other"), &["sent"]).contains("proxy"));
        }
    }
    assert_denied(&app.namespace, "203.0.113.10");
    let first = denials.line();
    assert!(first.contains("203.0.113.10"), "{first}");
    agent.one_flow("tcp", "--peer 203.0.113.10", |it| it.verdict == Denied);
    let denied = agent.flows("--verdict denied");
    assert!(
        denied.iter().all(|it| it.to.port == Some(8080)),
        "{denied:?}"
    );
}
