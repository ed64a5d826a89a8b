//! Tests of `[[source_grants]]`, with a pod that routes a VPN's addresses.

use std::fs;
use std::net::UdpSocket;
use std::time::Duration;

use serde_json::json;

use crate::common::{
    AgentSetup, Container, Namespace, Pod, Runtime, TestAttachMode, Topology, TopologyBuilder,
    address_echo_server, observed_source, probe_addresses, vtep_mac, wait_for,
};

/// An address of each family in a namespace.
type End<'a> = (&'a Namespace, [String; 2]);

const PODS: [(u8, &str); 3] = [(1, "vpn"), (1, "near"), (2, "far")];
const GRANTED: [&str; 2] = ["10.8.0.2", "fd08::2"];
const GATEWAY: [&str; 2] = ["10.244.1.1", "fd00:10:244:1::1"];
const LAST: [&str; 2] = ["10.244.1.255", "fd00:10:244:1:ffff:ffff:ffff:ffff"];
const OTHER_NODE: [&str; 2] = ["192.0.2.2", "fd00:99::2"];

/// Returns a grant whose last prefix has the nodes' addresses.
fn grant(pod: &str) -> String {
    format!(
        "[[source_grants]]\npods = ['{pod}']\nprefixes = ['10.8.0.0/24', 'fd08::/64', '192.0.2.0/24']\n"
    )
}

fn own(pod: &Pod) -> End<'_> {
    (&pod.namespace, [pod.v4(), pod.v6()])
}

fn add_addresses<'a>(namespace: &'a Namespace, addresses: [&str; 2]) -> End<'a> {
    let [v4, v6] = addresses;
    namespace.ip(&[
        &format!("address add {v4} dev lo"),
        &format!("address add {v6} dev lo nodad"),
    ]);
    (namespace, addresses.map(Into::into))
}

/// Gives the first pod the granted addresses, and routes them to it.
fn route_to_vpn<'a>(host: &Namespace, vpn: &'a Pod) -> End<'a> {
    host.run(&format!("ip route add 10.8.0.0/16 via {}", vpn.v4()));
    host.run(&format!("ip route add fd08::/16 via {}", vpn.v6()));
    add_addresses(&vpn.namespace, GRANTED)
}

/// Sends a datagram in each family, and a reply to each that arrives. Returns the sources that
/// arrive, and the number of replies that do.
fn exchange(from: &End<'_>, to: &End<'_>) -> (Vec<String>, usize) {
    let (mut sources, mut replies) = (Vec::new(), 0);
    for family in 0..2 {
        let [client, server] = [from, to].map(|(namespace, addresses)| {
            let socket = namespace.enter(|| UdpSocket::bind((&*addresses[family], 0)));
            let socket = socket.expect("a port");
            socket
                .set_read_timeout(Some(Duration::from_millis(150)))
                .expect("an option");
            socket
        });
        client
            .send_to(b"?", server.local_addr().expect("an address"))
            .expect("sent");
        if let Ok((_, source)) = server.recv_from(&mut [0]) {
            sources.push(source.ip().to_string());
            let reply = server
                .send_to(b"!", source)
                .and_then(|_| client.recv(&mut [0]));
            replies += usize::from(reply.is_ok());
        }
    }
    (sources, replies)
}

#[track_caller]
fn await_exchange(from: &End<'_>, to: &End<'_>, seen_as: [&str; 2]) {
    let expected = (seen_as.map(String::from).to_vec(), 2);
    wait_for(&format!("{:?} to reach {:?}", from.1, to.1), || {
        exchange(from, to) == expected
    });
}

#[track_caller]
fn assert_dropped(from: &End<'_>, to: &End<'_>) {
    assert_eq!(exchange(from, to), (Vec::new(), 0));
}

fn check_grant(mut cluster: Topology<3, 2>) {
    let ([vpn, near, far], [agent, _]) = (&cluster.pods, &mut cluster.agents);
    let host = &cluster.nodes[0].namespace;
    let granted = route_to_vpn(host, vpn);
    let to_host = (host, ["192.0.2.1", "fd00:99::1"].map(Into::into));
    let _server = address_echo_server(&vpn.namespace);
    await_exchange(&granted, &own(near), GRANTED);
    await_exchange(&granted, &to_host, GRANTED);
    await_exchange(&granted, &own(far), GATEWAY);
    await_exchange(&own(vpn), &own(far), [&vpn.v4(), &vpn.v6()]);
    assert_eq!(
        observed_source(&near.namespace, GRANTED[0], 8080),
        near.v4()
    );

    let not_granted = add_addresses(&vpn.namespace, ["10.8.1.2", "fd08:1::2"]);
    assert_dropped(&not_granted, &own(near));
    assert_dropped(&add_addresses(&vpn.namespace, OTHER_NODE), &own(near));
    assert!(agent.problems_text().contains("source grant 192.0.2.0/24"));
    assert_dropped(
        &add_addresses(&near.namespace, ["10.8.0.3", "fd08::3"]),
        &to_host,
    );

    let allow = |from: &str, to: &str| {
        let peer = |app: &str| json!({ "podSelector": { "matchLabels": { "app": app } } });
        let mut spec = peer("vpn");
        spec["ingress"] = json!([{ "from": [peer(from)] }]);
        spec["egress"] = json!([{ "to": [peer(to)] }]);
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": { "name": "vpn", "namespace": "shop" }, "spec": spec,
        });
        cluster.bed.manifest("policy.yaml", &policy.to_string());
    };
    allow("far", "near");
    wait_for("the policy", || agent.status().isolated == 1);
    await_exchange(&granted, &own(near), GRANTED);
    assert_dropped(&granted, &own(far));
    assert_dropped(&own(near), &granted);
    for (from, to, verdict) in [
        (GRANTED[0], &*near.v4(), "allowed"),
        (GRANTED[0], &*far.v4(), "denied"),
        (&*near.v4(), GRANTED[0], "denied"),
    ] {
        let (_, why) = agent.command(&format!("policy why {from} {to} 53/udp"));
        assert!(why.starts_with(verdict), "{why}");
        let (_, explained) = agent.command(&format!("explain --from {from} --to {to}"));
        assert!(
            explained.contains("source grant 10.8.0.0/24"),
            "{explained}"
        );
    }
    allow("near", "far");
    await_exchange(&granted, &own(far), GATEWAY);

    agent.kill();
    await_exchange(&granted, &own(far), GATEWAY);
    await_exchange(&own(near), &granted, [&near.v4(), &near.v6()]);
    assert_dropped(&granted, &own(near));
    assert_dropped(&granted, &to_host);
    assert_dropped(&not_granted, &own(far));
    host.notrack(&[
        "ip saddr 10.244.1.3",
        "ip6 saddr fd00:10:244:1::3",
        "ip daddr 10.244.1.3",
        "ip6 daddr fd00:10:244:1::3",
    ]);
    await_exchange(&own(near), &granted, [&near.v4(), &near.v6()]);
    assert_dropped(&granted, &own(near));

    agent.start();
    agent.reload(|it| it.replace("pods = ['", "pods = ['no-"));
    wait_for("the revocation", || {
        exchange(&granted, &own(far)).0.is_empty()
    });
    await_exchange(&own(vpn), &own(far), [&vpn.v4(), &vpn.v6()]);
}

fn setup(more: &str, attach_mode: Option<TestAttachMode>) -> AgentSetup<'_> {
    AgentSetup {
        more,
        attach_mode,
        kernel_fallback: "masquerade = true",
        ..AgentSetup::default()
    }
}

#[test]
fn a_granted_container_sends_from_its_prefixes_under_its_policies() {
    let more = format!("policies = true\n{}", grant("shop/veth-v*"));
    check_grant(TopologyBuilder::new().start_with_cni(PODS, &setup(&more, None), |_| json!({})));
}

#[test]
fn grants_hold_with_long_lists_of_prefixes() {
    let eight = |start| (0..8).map(move |it| format!("'{start}.{}.0/24', ", 2 * it));
    let [granted, cidrs] = ["10.7", "10.240"].map(|it| eight(it).collect::<String>());
    let grant = grant("shop/veth-v*").replace("prefixes = [", &format!("prefixes = [{granted}"));
    let more = format!("policies = true\n{grant}");
    let mut cluster =
        TopologyBuilder::new().start_with_cni(PODS, &setup(&more, None), |_| json!({}));
    for agent in &mut cluster.agents {
        agent.stop();
        let key = "cluster_prefixes = [";
        agent.edit_config(key, &format!("{key}{cidrs}"));
        agent.start();
    }
    let rules = (cluster.nodes[0].namespace).run("nft list chain inet viaduct loading");
    assert!(rules.contains("rules-loading"), "{rules}");
    check_grant(cluster);
}

/// Denies the traffic between the pod `vpn` and all other pods.
fn deny_vpn(cluster: &Topology<3>) {
    let pods = |operator: &str| {
        let app = json!({ "key": "app", "operator": operator, "values": ["vpn"] });
        json!({ "pods": { "namespaceSelector": {}, "podSelector": { "matchExpressions": [app] } } })
    };
    let policy = json!({
        "apiVersion": "policy.networking.k8s.io/v1beta1", "kind": "ClusterNetworkPolicy",
        "metadata": { "name": "no-vpn" },
        "spec": {
            "tier": "Admin", "priority": 1, "subject": pods("NotIn"),
            "ingress": [{ "action": "Deny", "from": [pods("In")] }],
            "egress": [{ "action": "Deny", "to": [pods("In")] }],
        },
    });
    cluster.bed.manifest("policy.yaml", &policy.to_string());
}

#[test]
fn deny_rules_cover_the_granted_sources_of_a_pod() {
    let more = format!("policies = true\n{}", grant("shop/veth-v*"));
    let cluster =
        TopologyBuilder::<2>::new().start_with_cni(PODS, &setup(&more, None), |_| json!({}));
    let [vpn, near, far] = &cluster.pods;
    let granted = route_to_vpn(&cluster.nodes[0].namespace, vpn);
    await_exchange(&granted, &own(near), GRANTED);
    await_exchange(&granted, &own(far), GATEWAY);
    await_exchange(&own(near), &granted, [&near.v4(), &near.v6()]);

    deny_vpn(&cluster);
    for (from, to) in [
        (&granted, &own(near)),
        (&granted, &own(far)),
        (&own(near), &granted),
    ] {
        wait_for(&format!("{:?} to lose {:?}", from.1, to.1), || {
            exchange(from, to).0.is_empty()
        });
    }
    await_exchange(&own(near), &own(far), [&near.v4(), &near.v6()]);
}

fn start_with_cilium_policies(attach_mode: Option<TestAttachMode>) -> Topology<3> {
    let keys = "policies = true\ncilium_policies = true\nservices = true";
    let more = format!(
        "{keys}\n{}",
        grant("veth-vpn").replace("['v", "['shop/veth-vpn', 'v")
    );
    TopologyBuilder::new().start(PODS, &setup(&more, attach_mode))
}

#[test]
fn denying_a_granted_pod_spares_the_external_clients_of_its_node() {
    let cluster = start_with_cilium_policies(None);
    let [vpn, _, far] = &cluster.pods;
    let granted = route_to_vpn(&cluster.nodes[0].namespace, vpn);
    let service = "{apiVersion: v1, kind: Service, metadata: {name: far, namespace: shop}, \
        spec: {clusterIPs: [10.96.0.9, 'fd00:96::9'], type: NodePort, selector: {app: far}, \
        ports: [{port: 8080, nodePort: 30080}]}}";
    cluster.bed.manifest("service.yaml", service);
    let _server = address_echo_server(&far.namespace);
    let await_clients = |when: &str, seen_as: [Option<&str>; 2]| {
        for (node, expected) in ["192.0.2.1", "fd00:99::1"].into_iter().zip(seen_as) {
            wait_for(&format!("the NodePort of {node} {when}"), || {
                let seen = probe_addresses(&cluster.outside, node, 30080);
                seen.as_ref().map(|it| &*it.1) == expected
            });
        }
    };
    await_clients("without a policy", GATEWAY.map(Some));
    wait_for("the grant", || exchange(&granted, &own(far)).1 == 2);

    // The Node has the annotation of release 0.3.0, whose granted sources share the gateway.
    deny_vpn(&cluster);
    await_clients("with the old annotation", [None; 2]);
    assert_dropped(&granted, &own(far));

    let nodes = fs::read_to_string(cluster.bed.manifests().join("nodes.yaml")).expect("a file");
    let mac = format!(r#"{}\""#, vtep_mac(1));
    let nodes = nodes.replace(&mac, &format!(r#"{mac},\"snat_grants_to_last\":true"#));
    cluster.bed.manifest("nodes.yaml", &nodes);
    await_clients("with the new annotation", GATEWAY.map(Some));
    assert_dropped(&granted, &own(far));
    for agent in &cluster.agents {
        let (_, why) = agent.command(&format!("policy why {} {} 53/udp", GRANTED[0], far.v4()));
        assert!(why.starts_with("denied") && why.contains(LAST[0]), "{why}");
    }
}

#[test]
fn with_cilium_policies_granted_sources_get_the_last_address_unless_a_pod_has_it() {
    for attach_mode in [None, Some(TestAttachMode::AfXdp)] {
        let mut cluster = start_with_cilium_policies(attach_mode);
        let ([vpn, _, far], [agent, _]) = (&cluster.pods, &mut cluster.agents);
        let host = &cluster.nodes[0].namespace;
        let granted = route_to_vpn(host, vpn);
        await_exchange(&granted, &own(far), LAST);
        agent.kill();
        await_exchange(&granted, &own(far), LAST);
        agent.start();

        // The flows that release 0.3.0 has SNATed keep the gateway address in conntrack.
        let [v4, v6] = GATEWAY;
        host.run(&format!(
            "nft add table inet old ; \
             add chain inet old sources {{ type nat hook postrouting priority 90 ; }} ; \
             add rule inet old sources ip saddr 10.8.0.0/24 snat ip to {v4} ; \
             add rule inet old sources ip6 saddr fd08::/64 snat ip6 to {v6}"
        ));
        await_exchange(&granted, &own(far), GATEWAY);
        host.run("nft delete table inet old");

        let _pod = cluster.bed.pod(&cluster.nodes[0], "odd", 9);
        let add = format!("pod add --interface veth-odd --address {}", LAST[1]);
        let (_, output) = agent.command(&add);
        wait_for(&output, || {
            (agent.problems_text()).contains(&format!("a pod has {}", LAST[1]))
                && exchange(&granted, &own(far)) == (vec![LAST[0].to_owned()], 1)
        });
    }
}

/// Both pods may send from the prefix, as keepalived needs. Only the operator's route attracts it.
#[test]
fn a_second_pod_with_the_same_grant_takes_no_traffic() {
    let more = grant("shop/veth-v*");
    let pods = [(1, "vpn1"), (1, "vpn2"), (1, "near"), (2, "far")];
    for (holder, rival) in [(0, 1), (1, 0)] {
        let mut cluster =
            TopologyBuilder::<2>::new().start_with_cni(pods, &setup(&more, None), |_| json!({}));
        let ([.., near, far], [agent, _]) = (&cluster.pods, &mut cluster.agents);
        let routed = route_to_vpn(&cluster.nodes[0].namespace, &cluster.pods[holder]);
        let claimed = add_addresses(&cluster.pods[rival].namespace, GRANTED);
        let await_holder = || {
            await_exchange(&own(near), &routed, [&near.v4(), &near.v6()]);
            await_exchange(&routed, &own(far), GATEWAY);
        };
        for restarts in [false, true] {
            if restarts {
                agent.kill();
                agent.start();
            }
            await_holder();
            for (to, seen_as) in [(near, GRANTED), (far, GATEWAY)] {
                let unanswered = (seen_as.map(String::from).to_vec(), 0);
                wait_for("the rival's datagrams", || {
                    exchange(&claimed, &own(to)) == unanswered
                });
            }
            assert_dropped(&own(near), &claimed);
            await_holder();
        }
        Runtime::new(agent).del(&Container::new(claimed.0));
        await_holder();
    }
}

#[test]
fn grants_hold_in_the_other_attach_modes() {
    let more = format!("policies = true\nservices = true\n{}", grant("veth-vpn"));
    for attach_mode in [TestAttachMode::Tc, TestAttachMode::AfXdp] {
        check_grant(TopologyBuilder::new().start(PODS, &setup(&more, Some(attach_mode))));
    }
}

#[test]
fn required_encryption_keeps_granted_sources_in_the_tunnel() {
    let mut hosts = TopologyBuilder::<2>::new();
    hosts.encrypted = true;
    let cluster = hosts.start(PODS, &setup(&grant("veth-vpn"), None));
    let ([vpn, _, far], [host, other]) = (&cluster.pods, &cluster.nodes);
    let granted = route_to_vpn(&host.namespace, vpn);
    await_exchange(&granted, &own(far), GATEWAY);
    assert_dropped(&granted, &(&other.namespace, OTHER_NODE.map(Into::into)));

    // An address that the host gains later is refused too.
    add_addresses(&host.namespace, GRANTED);
    assert_dropped(&granted, &own(far));
}
