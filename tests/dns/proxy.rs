//! Tests that the DNS proxy is invisible, with the DNS servers that clusters have.

use std::net::UdpSocket;
use std::time::Duration;

use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use viaduct_api::drops::DropVerdict;

use super::domain_policies::{CILIUM, REFUSED, connect, is_denied, isolate, metric, packets};
use crate::common::Transport::{Tcp, Udp};
use crate::common::{KUBE_DNS, NODE_LOCAL_DNS, Pod, Topology, name_of, wait_for};

const SERVFAIL: u8 = 2;
const NXDOMAIN: u8 = 3;
const DNS_POD: &str = "toEndpoints: [{matchLabels: {app: dns}}]";
const NAMES: &str = "{toFQDNs: [{matchPattern: '*.example.com'}]}";

fn dns_rule(peers: &str, pattern: &str) -> String {
    format!(
        "{{{peers}, toPorts: [{{ports: [{{port: '53'}}], rules: {{dns: [{{matchPattern: '{pattern}'}}]}}}}]}}"
    )
}

/// Writes one CiliumNetworkPolicy for `app` per item of `specs`.
fn write_policies(cluster: &Topology<3>, specs: &[&str]) {
    let policies = specs.iter().enumerate().map(|(n, spec)| {
        format!(
            "apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\nmetadata: {{name: p{n}, namespace: shop}}\n\
             spec: {{endpointSelector: {{matchLabels: {{app: app}}}}, {spec}}}\n"
        )
    });
    (cluster.bed).manifest("domains.yaml", &policies.collect::<Vec<_>>().join("---\n"));
    cluster.await_domain_rules();
}

/// Writes a DNS Service with the label `k8s-app: LABEL`.
fn write_service(cluster: &Topology<3>, [namespace, name, label, address]: [&str; 4], pod: &Pod) {
    let ports = "[{name: dns, protocol: UDP, port: 53}, {name: dns-tcp, port: 53}]";
    let objects = format!(
        "apiVersion: v1\nkind: Service\n\
         metadata: {{name: {name}, namespace: shop, labels: {{k8s-app: {label}}}}}\n\
         spec: {{clusterIPs: [{address}], ports: {ports}}}\n{}",
        cluster.bed.slices(name, ports, &[pod.backend()])
    );
    (cluster.bed).manifest(&format!("{name}.yaml"), &objects.replace("shop", namespace));
    let app = &cluster.pods[0].namespace;
    wait_for(name, || app.lookup(Udp, address, "ready.test").is_ok());
}

fn code(pod: &Pod, server: &str, name: &str) -> Option<u8> {
    Some(pod.namespace.lookup(Udp, server, name).ok()?.0)
}

/// Asserts that each server allows a new address over each transport, from 203.0.113.`first` on.
fn assert_learns(pod: &Pod, servers: &[&str], first: u8) {
    let paths = servers.iter().flat_map(|it| [(Udp, it), (Tcp, it)]);
    for (n, (transport, server)) in (first..).zip(paths) {
        let address = format!("203.0.113.{n}");
        let answer = (pod.namespace).lookup(transport, server, &name_of(&address, "example.com"));
        assert_eq!(
            answer.ok(),
            Some((0, vec![address.clone()])),
            "{server} {transport:?}"
        );
        assert!(
            pod.namespace.gets_reply(Tcp, &address, 8080),
            "{server} {transport:?}"
        );
    }
}

#[test]
fn a_filter_applies_beside_a_wider_rule_or_is_reported() {
    let mut cluster = Topology::with_kube_dns(CILIUM);
    let rules = format!(
        "{}, {{toEntities: [cluster]}}, \
         {{toPorts: [{{ports: [{{port: '1', endPort: 1024}}, {{port: '8443'}}]}}]}}",
        dns_rule(DNS_POD, "*.example.com")
    );
    write_policies(&cluster, &[&format!("egress: [{rules}]")]);
    let [app, _, dns] = &cluster.pods;
    for server in [KUBE_DNS[0], KUBE_DNS[1], &dns.v4(), &dns.v6()] {
        for transport in [Udp, Tcp] {
            let codes = ["a.example.com", "a.example.org"].map(|name| {
                app.namespace
                    .lookup(transport, server, name)
                    .expect(server)
                    .0
            });
            assert_eq!(codes, [0, REFUSED], "{server} {transport:?}");
        }
    }
    app.namespace.connections(&dns.v4(), 8080, 1);
    let report = "it may query any name";
    assert!(!cluster.agents[0].problems_text().contains(report));
    cluster.agents[0].stop();
    assert_eq!(code(app, &dns.v4(), "a.example.org"), None);
    cluster.agents[0].start();

    let port = "{toPorts: [{ports: [{port: '53'}]}]}";
    write_policies(&cluster, &[&format!("egress: [{rules}, {port}]")]);
    wait_for(report, || {
        cluster.agents[0].problems_text().contains(report)
    });
    app.namespace.resolve("a.example.org");
}

#[test]
fn a_filter_that_is_lifted_for_one_server_is_reported() {
    let cluster = Topology::with_kube_dns(CILIUM);
    let filter = dns_rule("toEntities: [world]", "*.example.com");
    let port = "{toCIDR: [192.0.2.50/32], toPorts: [{ports: [{port: '53'}]}]}";
    write_policies(&cluster, &[&format!("egress: [{filter}, {port}]")]);
    wait_for("the report", || {
        cluster.agents[0]
            .problems_text()
            .contains("it may query any name")
    });
    let codes = ["192.0.2.50", "fd00:99::50"].map(|it| code(&cluster.pods[0], it, "a.example.org"));
    assert_eq!(codes, [Some(0), Some(REFUSED)]);
}

#[test]
fn the_dns_service_is_found_under_other_names() {
    let cluster = Topology::with_kube_dns("");
    let [app, _, dns] = &cluster.pods;
    cluster.bed.remove_manifest("kube-dns.yaml");
    write_service(
        &cluster,
        ["kube-system", "rke2", "kube-dns", "10.96.53.11"],
        dns,
    );
    write_service(
        &cluster,
        ["kube-system", "coredns", "none", "10.96.53.12"],
        dns,
    );
    cluster.allow_domains("", &["*.example.com"]);
    assert_learns(app, &["10.96.53.11", "10.96.53.12"], 1);
}

#[test]
fn a_query_may_come_from_the_vxlan_port() {
    let cluster = Topology::with_kube_dns("");
    let app = &cluster.pods[0];
    cluster.allow_domains("", &["*.example.com"]);
    let range = "/proc/sys/net/ipv4/ip_local_port_range";
    (app.namespace.enter(|| std::fs::write(range, "8472 8472"))).expect("a port range");
    for server in KUBE_DNS {
        assert_eq!(code(app, server, "a.example.com"), Some(0), "{server}");
    }
}

#[test]
fn keys_select_the_dns_service_and_the_reject_code() {
    let keys = "[domains]\ndns_service = 'shop/main'\nreject_code = 'nxdomain'\n";
    let cluster = Topology::with_kube_dns(&format!("{CILIUM}{keys}"));
    let [app, other, _] = &cluster.pods;
    let _server = other.namespace.name_server();
    write_service(&cluster, ["shop", "main", "none", "10.96.53.11"], other);
    let rules = [&dns_rule("toEntities: [cluster]", "*.example.com"), NAMES];
    let [filter, names] = rules.map(|it| format!("egress: [{it}]"));
    write_policies(&cluster, &[&filter, &names]);
    assert_learns(app, &["10.96.53.11"], 1);
    assert_eq!(code(app, "10.96.53.11", "example.org"), Some(NXDOMAIN));
    app.namespace.resolve("203-0-113-9.example.com");
    assert!(is_denied(&app.namespace, "203.0.113.9"));
}

#[test]
fn an_untracked_node_local_cache_gets_the_queries() {
    let mut cluster = Topology::with_kube_dns(CILIUM);
    let (app, host) = (&cluster.pods[0], &cluster.nodes[0].namespace);
    let caches = [NODE_LOCAL_DNS, KUBE_DNS].concat();
    host.add_node_local_dns(&caches);
    let _server = host.name_server_at(&caches);
    cluster.allow_domains("", &["*.example.com"]);
    for cache in &caches {
        // The DNS pod would see the pod's address.
        wait_for(cache, || {
            (app.namespace.lookup(Udp, cache, "client.test")).is_ok_and(|it| it.1 == [*cache])
        });
    }
    assert_learns(app, &caches, 1);
    cluster.agents[0].stop();
    for cache in &caches {
        assert_eq!(code(app, cache, "example.org"), Some(0), "{cache}");
    }
    cluster.agents[0].start();

    let [by_address, by_pods] = [
        &format!("toCIDR: [{}/32, '{}/128']", caches[0], caches[1]),
        "toEndpoints: [{matchLabels: {io.kubernetes.pod.namespace: kube-system, k8s-app: kube-dns}}]",
    ]
    .map(|it| dns_rule(it, "*.example.com"));
    write_policies(
        &cluster,
        &[&format!("egress: [{by_address}, {by_pods}, {NAMES}]")],
    );
    for cache in &caches {
        wait_for(cache, || code(app, cache, "example.org") == Some(REFUSED));
    }
    assert_learns(app, &caches, 11);
}

#[test]
fn another_server_counts_only_for_its_policy_and_keeps_its_own() {
    let mut cluster = Topology::with_kube_dns(CILIUM);
    let [app, other, dns] = &cluster.pods;
    let _server = other.namespace.name_server();
    // The label means nothing outside kube-system.
    let service = "10.96.53.11";
    write_service(&cluster, ["shop", "own", "kube-dns", service], other);
    let peers = [
        "toEntities: [world]",
        "toEndpoints: [{matchLabels: {app: other}}]",
    ];
    let [world, pod] = peers.map(|it| dns_rule(it, "*"));
    let own =
        format!("egress: [{world}, {pod}, {NAMES}], egressDeny: [{{toCIDR: [203.0.113.53/32]}}]");
    write_policies(
        &cluster,
        &[
            &own,
            "egress: [{toFQDNs: [{matchPattern: '*.example.org'}]}]",
        ],
    );
    assert_learns(
        app,
        &[
            "192.0.2.50",
            "fd00:99::50",
            &other.v4(),
            &other.v6(),
            service,
        ],
        1,
    );
    let seen = app.namespace.lookup(Udp, service, "client.test");
    assert_eq!(seen.expect("a response").1, [app.v4()]);
    assert_eq!(code(app, service, "203-0-113-99.example.org"), Some(0));

    cluster.agents[0].stop();
    cluster.agents[0].start();
    cluster.nodes[0].namespace.await_dns_proxy(&app.v4());
    let agent = &cluster.agents[0];
    let why = |to: &str| agent.command(&format!("policy why veth-app {to} 8080")).1;
    assert!(app.namespace.gets_reply(Tcp, "203.0.113.1", 8080));
    assert!(why("203.0.113.1").contains("allowed: "));
    assert!(is_denied(&app.namespace, "203.0.113.99"));
    assert!(why("203.0.113.99").contains("denied: "));

    // Another program's DNAT leads to an allowed server, and to a denied one.
    let rules =
        "ip daddr 203.0.113.60 dnat to 192.0.2.50; ip daddr 203.0.113.61 dnat to 203.0.113.53;";
    let chain = format!("chain sent {{ type nat hook output priority 0; {rules} }}");
    cluster.nodes[0]
        .namespace
        .run(&format!("nft table ip other {{ {chain}; }}"));
    assert_learns(app, &["203.0.113.60"], 21);

    isolate(&cluster, "other", "nobody");
    wait_for("the server's policy", || {
        code(app, service, "a.test").is_none()
    });
    for server in [
        &other.v4(),
        &dns.v4(),
        KUBE_DNS[0],
        "203.0.113.53",
        "203.0.113.61",
    ] {
        let before = packets(agent, DropVerdict::Policy);
        assert_eq!(code(app, server, "a.test"), None, "{server}");
        wait_for(server, || packets(agent, DropVerdict::Policy) > before);
    }
}

#[test]
fn a_dns_rule_alone_records_lookups() {
    let cluster = Topology::with_kube_dns(CILIUM);
    let (app, rule) = (&cluster.pods[0].namespace, dns_rule(DNS_POD, "*"));
    write_policies(
        &cluster,
        &[&format!(
            "enableDefaultDeny: {{egress: false}}, egress: [{rule}]"
        )],
    );
    let mut open = connect(app, "203.0.113.1", "example.com");
    write_policies(&cluster, &[&format!("egress: [{rule}, {NAMES}]")]);
    wait_for("the isolation", || is_denied(app, "203.0.113.2"));
    assert!(open.responder().is_some());
}

#[test]
fn an_address_in_use_admits_new_connections() {
    let mut cluster = Topology::with_kube_dns(&format!("{CILIUM}[domains]\nmin_ttl_s = 3\n"));
    write_policies(
        &cluster,
        &[&format!("egress: [{}, {NAMES}]", dns_rule(DNS_POD, "*"))],
    );
    let (app, agent) = (&cluster.pods[0].namespace, &mut cluster.agents[0]);
    let _open = connect(app, "203.0.113.1", "example.com");
    app.resolve("203-0-113-2.example.com");
    wait_for("the unused address to go", || {
        metric(agent, "viaduct_domain_addresses") == 1
    });
    wait_for("its denial", || {
        !(cluster.nodes[0].namespace.agent_table()).contains("203.0.113.2")
    });
    assert!(app.gets_reply(Tcp, "203.0.113.1", 8080));
    assert!(
        agent
            .command("policy why veth-app 203.0.113.1 8080")
            .1
            .contains("allowed: ")
    );
    agent.stop();
    agent.start();
    assert!(is_denied(app, "203.0.113.2"));
    assert!(app.gets_reply(Tcp, "203.0.113.1", 8080));
}

/// Returns a cluster with a domain rule, a socket of the selected pod, and the DNS pod's socket.
fn proxied_sockets() -> (Topology<3>, [UdpSocket; 2]) {
    let cluster = Topology::with_kube_dns("");
    let [app, other, _] = &cluster.pods;
    let [client, server] = [(app, 0), (other, 53)].map(|(pod, port)| {
        let socket =
            (pod.namespace.enter(|| UdpSocket::bind(("0.0.0.0", port)))).expect("a socket");
        set_socket_recv_buffer_size_force(&socket, 8 << 20).expect("a buffer");
        (socket.set_read_timeout(Some(Duration::from_secs(10)))).expect("a timeout");
        socket
    });
    // A neighbour that is not resolved yet queues only a few packets.
    for pod in [app, other] {
        cluster.nodes[0].namespace.await_ping(&pod.v4());
    }
    app.namespace.await_ping(&other.v4());
    cluster.bed.write_kube_dns(&[other]);
    cluster.allow_domains("", &["*.example.com"]);
    (cluster, [client, server])
}

#[test]
fn queries_and_responses_keep_their_bytes() {
    const QUESTION: &[u8] = b"\x01A\x07eXample\x03com\0\0\x01\0\x01";
    // An address with a TTL below the proxy's minimum.
    const ANSWER: &[u8] = b"\xc0\x0c\0\x01\0\x01\0\0\0\x01\0\x04\xcb\0\x71\x01";
    // An OPT record with the DO bit and a cookie.
    const EDNS: &[u8] = b"\0\0\x29\x04\xd0\0\0\x80\0\0\x0c\0\x0a\0\x08anything";
    // The headers after the ID. Both have the AD and CD bits.
    const QUERY: &[u8] = b"\x01\x30\0\x01\0\0\0\0\0\x01";
    const RESPONSE: &[u8] = b"\x85\xb0\0\x01\0\x01\0\0\0\x01";
    const ID: &[u8] = b"id";
    let (_cluster, [client, server]) = proxied_sockets();
    let query = [ID, QUERY, QUESTION, EDNS].concat();
    client.send_to(&query, (KUBE_DNS[0], 53)).expect("sent");
    let mut buffer = [0_u8; 512];
    let (length, sender) = server.recv_from(&mut buffer).expect("a query");
    assert_eq!(buffer[2..length], query[2..]);
    let response = |id: &[u8]| [id, RESPONSE, QUESTION, ANSWER, EDNS].concat();
    let sent = response(&buffer[..2]);
    server.send_to(&sent, sender).expect("sent");
    let length = client.recv(&mut buffer).expect("a response");
    assert_eq!(buffer[..length].to_vec(), response(ID));
}

#[test]
fn a_pod_can_have_4096_pending_queries() {
    const LIMIT: u16 = 4096;
    let (_cluster, [client, server]) = proxied_sockets();
    let send = |id: u16| {
        let query = [
            &id.to_be_bytes()[..],
            b"\x01\0\0\x01\0\0\0\0\0\0\x01a\0\0\x01\0\x01",
        ];
        (client.send_to(&query.concat(), (KUBE_DNS[0], 53))).expect("sent");
    };
    let receive = |socket: &UdpSocket| {
        let mut message = [0_u8; 19];
        let (_, sender) = socket.recv_from(&mut message).expect("a message");
        (message, sender)
    };
    (0..LIMIT).for_each(send);
    let queries: Vec<_> = (0..LIMIT).map(|_| receive(&server)).collect();
    send(LIMIT);
    assert_eq!(receive(&client).0[3] & 15, SERVFAIL);
    for (mut message, sender) in queries {
        message[2] |= 0x80;
        server.send_to(&message, sender).expect("sent");
    }
    assert!((0..LIMIT).all(|_| receive(&client).0[3] == 0));
}
