//! Tests of network policies with domain names.

use std::time::Duration;

use viaduct_api::drops::DropVerdict;

use super::dns_restarts::assert_first_retry_is_answered;
use crate::common::Transport::{Tcp, Udp};
use crate::common::{
    Flow, KUBE_DNS, Namespace, RequestStream, SMALL, TestAgent, Topology, name_of, responders,
    socket_address, wait_for,
};

const ALLOWED: &str = "example.com";
pub(super) const REFUSED: u8 = 5;
pub(super) const CILIUM: &str = "cilium_policies = true\n";

pub(super) fn packets(agent: &TestAgent, verdict: DropVerdict) -> u64 {
    let drops = agent.drops().drops.into_iter();
    drops
        .filter(|it| it.verdict == verdict)
        .map(|it| it.packets)
        .sum()
}

/// Returns the value of the metric whose line starts with `series`.
pub(super) fn metric(agent: &TestAgent, series: &str) -> u64 {
    let text = agent.query("metrics").to_string().replace("\\\"", "");
    let mut lines = text.split("\\n");
    let value = lines.find_map(|it| it.strip_prefix(series)?.trim().parse().ok());
    value.unwrap_or_else(|| panic!("no {series} in {text}"))
}

fn queries(agent: &TestAgent, outcome: &str) -> u64 {
    let series = format!("viaduct_dns_proxy_queries_total{{outcome={outcome}}}");
    metric(agent, &series)
}

pub(super) fn is_denied(pod: &Namespace, address: &str) -> bool {
    let mut flow = (pod.flow(Tcp, socket_address(address, 8080), 0)).expect("a route");
    (flow.exchange([SMALL; 2], Duration::from_millis(400))).is_err()
}

/// Resolves the name of `address` in `domain`, and connects at once.
pub(super) fn connect(pod: &Namespace, address: &str, domain: &str) -> Flow {
    assert_eq!(pod.resolve(&name_of(address, domain)), [address]);
    pod.connections(address, 8080, 1).remove(0)
}

/// Lets the pod `server` admit only the pod `client`.
pub(super) fn isolate(cluster: &Topology<3>, server: &str, client: &str) {
    let [server, client] =
        [server, client].map(|it| format!("podSelector: {{matchLabels: {{app: {it}}}}}"));
    let policy = format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: a, namespace: shop}}\n\
         spec: {{{server}, ingress: [{{from: [{{{client}}}]}}]}}\n"
    );
    cluster.bed.manifest("policy.yaml", &policy);
}

/// Writes a CiliumNetworkPolicy that lets `app` query the names of `pattern`, and reach those in
/// [`ALLOWED`]. `more` has further fields of its spec.
fn restrict_queries(cluster: &Topology<3>, pattern: &str, more: &str) {
    let policy = format!(
        "apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\nmetadata: {{name: a, namespace: shop}}\n\
         spec: {{{more} endpointSelector: {{matchLabels: {{app: app}}}}, egress: [\
         {{toFQDNs: [{{matchPattern: '*.{ALLOWED}'}}]}}, {{toEntities: [all], toPorts: \
         [{{ports: [{{port: '53'}}], rules: {{dns: [{{matchPattern: '{pattern}'}}]}}}}]}}]}}\n"
    );
    cluster.bed.manifest("domains.yaml", &policy);
    cluster.await_domain_rules();
}

/// A counted denial would show a SYN that came before its address, even if a later one got through.
fn assert_only_resolved_names_are_allowed(cluster: &Topology<3>, servers: &[&str]) {
    let ([app, other, _], agent) = (
        cluster.pods.each_ref().map(|it| &it.namespace),
        &cluster.agents[0],
    );
    cluster.allow_domains("", &["*.example.com", "alias.203-0-113-90.test"]);
    let paths = servers.iter().flat_map(|it| [(Udp, it), (Tcp, it)]);
    for (n, (transport, server)) in (1..=16).zip(paths.cycle()) {
        for address in [format!("203.0.113.{n}"), format!("fd00:113::{n}")] {
            let name = name_of(&address, "a.Example.COM");
            if n > 8 {
                // This fills the server's cache.
                other.resolve(&name);
            }
            let answer = app.lookup(transport, server, &name).expect("a response");
            assert_eq!(answer, (0, vec![address.clone()]));
            app.connections(&address, 8080, 1);
        }
    }
    assert_eq!(queries(agent, "relayed"), 32, "only the selected pod's");
    app.resolve("alias.203-0-113-90.test");
    app.connections("203.0.113.90", 8080, 1);
    let (_, many) = (app.lookup(Tcp, servers[0], "many.example.com")).expect("a response");
    assert_eq!(many.len(), 150);
    for address in many {
        app.connections(&address, 8080, 1);
    }
    assert_eq!(packets(agent, DropVerdict::Policy), 0);

    app.resolve("203-0-113-91.notexample.com");
    connect(other, "203.0.113.92", ALLOWED);
    let untrusted = app.lookup(Udp, "192.0.2.50", "203-0-113-93.example.com");
    assert_eq!(untrusted.expect("a response").1, ["203.0.113.93"]);
    for n in 91..=93 {
        assert!(is_denied(app, &format!("203.0.113.{n}")), "{n}");
    }
    wait_for("the denials", || packets(agent, DropVerdict::Policy) >= 3);
}

#[test]
fn responses_of_the_dns_pods_allow_their_addresses() {
    let cluster = Topology::with_kube_dns("");
    assert_only_resolved_names_are_allowed(&cluster, &KUBE_DNS);

    // The server and its policy see the pod, not the proxy.
    let app = &cluster.pods[0];
    isolate(&cluster, "dns", "other");
    let lookup = |transport| app.namespace.lookup(transport, KUBE_DNS[0], "client.test");
    wait_for("the server's policy", || lookup(Udp).is_err());
    isolate(&cluster, "dns", "app");
    app.namespace.resolve("client.test");
    for transport in [Udp, Tcp].repeat(4) {
        let (_, seen) = lookup(transport).expect("a response");
        assert!(seen == [app.v4()] || seen == [app.v6()], "{seen:?}");
    }

    // `nft` can load its own listing.
    let (host, file) = (
        &cluster.nodes[0].namespace,
        cluster.bed.directory.path().join("saved.nft"),
    );
    std::fs::write(&file, host.run("nft list ruleset")).expect("a file");
    (cluster.outside).run(&format!("nft --check -f {}", file.display()));
}

#[test]
fn responses_of_the_node_local_server_allow_their_addresses() {
    let cluster = Topology::with_kube_dns("[dns]\nupstreams = ['192.0.2.50']\n");
    assert_only_resolved_names_are_allowed(&cluster, &[KUBE_DNS[0], "169.254.20.10"]);
}

#[test]
fn addresses_and_dns_survive_the_agent_and_its_table() {
    let mut cluster = Topology::with_kube_dns("");
    cluster.allow_domains("", &["*.example.com"]);
    let ([app, ..], host) = (&cluster.pods, &cluster.nodes[0].namespace);
    let (source, app) = (app.v4(), &app.namespace);
    let mut open = Vec::new();
    let mut assert_works = |when: &str, learns: bool| {
        let next = format!("203.0.113.{}", open.len() + 1);
        if learns {
            host.await_dns_proxy(&source);
            open.push(connect(app, &next, ALLOWED));
        } else {
            app.resolve(&name_of(&next, ALLOWED));
            assert!(is_denied(app, &next), "{when}");
        }
        assert!(!responders(&mut open).contains(&None), "{when}");
        for n in 1..=open.len() {
            assert!(
                app.gets_reply(Tcp, &format!("203.0.113.{n}"), 8080),
                "{n} {when}"
            );
        }
    };
    assert_works("at the start", true);
    let (mut stream, agent) = (RequestStream::dns(app, KUBE_DNS[0]), &mut cluster.agents[0]);
    agent.stop();
    assert_works("after a stop", false);
    agent.start();
    assert_works("after a restart", true);
    stream.assert_no_loss("during a restart");
    drop(stream);
    agent.kill();
    assert_works("after a crash", false);
    agent.start();
    assert_works("after the recovery", true);
    agent.signal("-STOP");
    assert_works("while the agent hangs", false);
    agent.signal("-CONT");
    host.run("nft flush ruleset");
    assert_works("after a flush", true);
    isolate(&cluster, "other", "nobody");
    wait_for("another policy", || {
        cluster.agents[0].status().isolated == 2
    });
    assert_works("after a change elsewhere", true);
    cluster.agents[0].stop();
    cluster.agents[0].cleanup();
}

#[test]
fn open_connections_outlive_their_address_but_not_their_rule() {
    let cluster = Topology::with_kube_dns("[domains]\nmin_ttl_s = 4\n");
    cluster.allow_domains("", &["*.example.com"]);
    let (app, agent) = (&cluster.pods[0].namespace, &cluster.agents[0]);
    // Only the flow table knows a connection to a pod, once its first conntrack entry is gone.
    let addresses = ["203.0.113.1", "fd00:113::1", &cluster.pods[2].v4()];
    let mut open = addresses.map(|it| connect(app, it, ALLOWED));
    cluster.nodes[0]
        .namespace
        .run(&format!("conntrack -D --reply-src {}", addresses[2]));
    app.resolve("203-0-113-2.example.com");
    wait_for("the unused address to go", || {
        metric(agent, "viaduct_domain_addresses") == 3
    });
    assert!(addresses.iter().all(|it| is_denied(app, it)));
    assert!(!responders(&mut open).contains(&None));

    cluster.allow_domains("", &["*.example.com", "*.example.org"]);
    wait_for("the wider rule", || {
        app.resolve("203-0-113-3.example.org");
        !is_denied(app, "203.0.113.3")
    });
    assert!(!responders(&mut open).contains(&None));
    cluster.allow_domains("", &["*.example.org"]);
    wait_for("the connections to stop", || {
        responders(&mut open) == [None, None, None]
    });
}

#[test]
fn the_namespace_limit_is_enforced_and_reported() {
    let cluster = Topology::with_kube_dns("[domains]\nmax_per_namespace = 100\n");
    cluster.allow_domains("", &["*.example.com"]);
    let (app, agent) = (&cluster.pods[0].namespace, &cluster.agents[0]);
    (app.lookup(Tcp, KUBE_DNS[0], "many.example.com")).expect("a response");
    connect(app, "203.0.113.1", ALLOWED);
    assert_eq!(metric(agent, "viaduct_domain_addresses"), 100);
    let report = "its namespace has reached the limit of 100 addresses";
    wait_for(report, || agent.problems_text().contains(report));
}

#[test]
fn limits_and_unreachable_dns_are_reported() {
    let cluster = Topology::with_kube_dns("[domains]\nmax_per_pod = 100\n");
    cluster.allow_domains("", &["*.example.com"]);
    let (app, agent) = (&cluster.pods[0].namespace, &cluster.agents[0]);
    let reports = |text: &str| wait_for(text, || agent.problems_text().contains(text));
    (app.lookup(Tcp, KUBE_DNS[0], "many.example.com")).expect("a response");
    app.connections("203.0.113.100", 8080, 1);
    connect(app, "203.0.113.1", ALLOWED);
    assert_eq!(metric(agent, "viaduct_domain_addresses"), 100);
    reports("Pod shop/veth-app: it has reached the limit of 100 addresses");
    let full = "viaduct_table_full{table=domains/pod}";
    assert_eq!(metric(agent, full), 1);

    let firewall = "add table inet host; \
        add chain inet host input { type filter hook input priority 0; }; \
        add rule inet host input udp dport 18053 drop";
    cluster.nodes[0].namespace.run(&format!("nft {firewall}"));
    reports("accept UDP and TCP port 18053");
    // The proxy must not take a query past a local server's policy.
    isolate(&cluster, "other", "nobody");
    cluster.bed.write_kube_dns(&[&cluster.pods[1]]);
    reports("Pod shop/veth-app: it may reach no ready server");
    cluster.bed.remove_manifest("kube-dns.yaml");
    reports("no Service kube-system/kube-dns");
}

#[test]
fn an_audit_counts_other_names_and_keeps_connections_for_enforcement() {
    let cluster = Topology::with_kube_dns("");
    cluster.allow_domains("viaduct/audit: 'true'", &["*.example.com"]);
    let (app, agent) = (&cluster.pods[0].namespace, &cluster.agents[0]);
    let mut allowed = connect(app, "203.0.113.1", ALLOWED);
    assert_eq!(packets(agent, DropVerdict::Audit), 0);
    connect(app, "203.0.113.2", "example.org");
    wait_for("the audit", || packets(agent, DropVerdict::Audit) > 0);
    cluster.allow_domains("", &["*.example.com"]);
    wait_for("the enforcement", || is_denied(app, "203.0.113.2"));
    assert!(allowed.responder().is_some());
}

#[test]
fn restricted_queries_are_refused_and_fail_closed() {
    let mut cluster = Topology::with_kube_dns(CILIUM);
    restrict_queries(&cluster, "**.example.com", "");
    let (app, dns_pod) = (&cluster.pods[0].namespace, &cluster.pods[2].v4());
    let code = |transport, server: &str, name| Some(app.lookup(transport, server, name).ok()?.0);
    connect(app, "203.0.113.1", ALLOWED);
    for transport in [Udp, Tcp] {
        assert_eq!(code(transport, KUBE_DNS[1], "a.b.example.com"), Some(0));
        assert_eq!(code(transport, KUBE_DNS[0], "example.com"), Some(REFUSED));
    }
    assert_eq!(queries(&cluster.agents[0], "refused"), 2);
    assert_eq!(
        code(Udp, dns_pod, "example.org"),
        Some(REFUSED),
        "without the Service"
    );
    // Cilium's `*` is one label, and its names match neither pods nor nodes.
    let _node = cluster.nodes[1].namespace.serve("node", &[8080]);
    for (address, domain) in [
        ("203.0.113.2", "a.example.com"),
        (dns_pod, ALLOWED),
        ("192.0.2.2", ALLOWED),
    ] {
        app.resolve(&name_of(address, domain));
        assert!(is_denied(app, address), "{address}");
    }

    cluster.agents[0].stop();
    assert_eq!(code(Udp, KUBE_DNS[0], "a.example.com"), None);
    app.connections("203.0.113.1", 8080, 1);
    cluster.agents[0].start();
    restrict_queries(
        &cluster,
        "**.example.com",
        "enableDefaultDeny: {egress: false},",
    );
    app.resolve("example.org");
    restrict_queries(&cluster, "*", "");
    wait_for("the isolation", || is_denied(app, "203.0.113.2"));
    cluster.agents[0].stop();
    app.resolve("example.org");
}

#[test]
fn the_first_retry_after_a_crash_is_answered() {
    let mut cluster = Topology::with_kube_dns("");
    cluster.allow_domains("", &["*.example.com"]);
    let (app, host) = (&cluster.pods[0], &cluster.nodes[0].namespace);
    for server in KUBE_DNS {
        host.await_dns_proxy(&app.v4());
        cluster.agents[0].kill();
        assert_first_retry_is_answered(host, "dns_proxy_alive", &app.namespace, server);
        cluster.agents[0].start();
    }
}
