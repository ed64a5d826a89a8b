use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use viaduct_ir::{ExternalBackends, Frontend, NoBackendAction, Protocol, Services};
use viaduct_kubernetes::decode_manifest;
use viaduct_model::{
    Cluster, Endpoint, EndpointPort, EndpointSlice, Node, ObjectName, Service, ServicePort,
};

use super::{ServiceCompiler, services};

/// Compiles the Service `shop/web` for node `a` in a cluster of three nodes, where `a` and `b`
/// share a zone. `extra` is added to the Service's spec, and `endpoints` fill the Service's
/// EndpointSlice.
fn compile(extra: &str, endpoints: &[&str]) -> Services {
    let nodes = [("a", "x"), ("b", "x"), ("c", "y")].map(|(name, zone)| {
        format!(
            "apiVersion: v1\nkind: Node\nmetadata: {{name: {name}, labels: {{topology.kubernetes.io/zone: {zone}}}}}\n\
             status: {{addresses: [{{type: InternalIP, address: 192.0.2.1}}]}}\n---\n"
        )
    });
    let nodes = nodes.concat();
    let endpoints: Vec<_> = (endpoints.iter())
        .map(|it| format!("- {{{it}}}\n"))
        .collect();
    let endpoints = endpoints.concat();
    let text = format!(
        "{nodes}apiVersion: v1\nkind: Service\nmetadata: {{name: web, namespace: shop}}\n\
         spec: {{clusterIPs: [10.96.0.10, 'fd00:96::10'], {extra}\
         ports: [{{name: http, port: 80, targetPort: web, nodePort: 30080}}, {{name: dns, protocol: UDP, port: 53}}]}}\n\
         status: {{loadBalancer: {{ingress: [{{ip: 192.0.2.80}}, {{ip: 192.0.2.81, ipMode: Proxy}}]}}}}\n---\n\
         apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
         metadata: {{name: web-1, namespace: shop, labels: {{kubernetes.io/service-name: web}}}}\n\
         addressType: IPv4\nports: [{{name: http, port: 8080}}]\nendpoints:\n{endpoints}"
    );
    let cluster = decode_manifest(&text).expect("sound");
    services(&cluster, "a", extra.contains("externalIPs"))
}

fn at(address: &str, port: u16) -> Frontend {
    Frontend {
        address: address.parse().expect("an address"),
        protocol: Protocol::Tcp,
        port,
    }
}

/// Returns the last octet of each backend's address.
fn last_octets(backends: &[SocketAddr]) -> Vec<u8> {
    let last = |it: &SocketAddr| match it.ip() {
        IpAddr::V4(it) => it.octets()[3],
        IpAddr::V6(it) => it.octets()[15],
    };
    backends.iter().map(last).collect()
}

fn cluster_ip(services: &Services) -> (Vec<u8>, NoBackendAction) {
    let it = &services[&at("10.96.0.10", 80)];
    (last_octets(&it.backends), it.no_backend)
}

const A: &str = "addresses: [10.244.1.1], nodeName: a";
const B: &str = "addresses: [10.244.2.2], nodeName: b";
const C: &str = "addresses: [10.244.3.3], nodeName: c";

#[test]
fn service_has_cluster_ip_nodeport_and_load_balancer_frontends() {
    let all = compile("sessionAffinity: ClientIP, ", &[B, A, A]);
    let fronts: Vec<String> = all.keys().map(ToString::to_string).collect();
    assert_eq!(
        fronts,
        [
            "10.96.0.10:80/tcp",
            "10.96.0.10:53/udp",
            "192.0.2.1:30080/tcp",
            "192.0.2.80:80/tcp",
            "192.0.2.80:53/udp",
            "[fd00:96::10]:80/tcp",
            "[fd00:96::10]:53/udp",
        ]
    );
    let it = &all[&at("10.96.0.10", 80)];
    assert_eq!(
        (&*it.name, last_octets(&it.backends)),
        ("shop/web:http", vec![1, 2])
    );
    assert_eq!(it.backends[0].port(), 8080);
    assert_eq!(it.affinity, Some(Duration::from_secs(10_800)));
    assert!(
        all[&at("fd00:96::10", 80)].backends.is_empty(),
        "no endpoint has IPv6"
    );
}

#[test]
fn node_ports_use_the_external_ip_only_without_an_internal_ip() {
    let mut compiler = ServiceCompiler::default();
    let mut node_ports = |first_type: &str, extra: Vec<IpAddr>| {
        let cluster = decode_manifest(&format!(
            "apiVersion: v1\nkind: Node\nmetadata: {{name: a}}\nstatus: {{addresses: [\
             {{type: {first_type}, address: 192.0.2.1}}, {{type: ExternalIP, address: '2001:db8::1'}}]}}\n---\n\
             apiVersion: v1\nkind: Service\nmetadata: {{name: web}}\n\
             spec: {{clusterIPs: [10.96.0.10, 'fd00:96::10'], ports: [{{port: 80, nodePort: 30080}}]}}\n"
        ));
        compiler.set_extra_addresses(extra);
        let all = compiler.update(&cluster.expect("valid"), "a", false);
        let open = all.keys().filter(|it| it.port == 30080);
        open.map(|it| it.address.to_string()).collect::<Vec<_>>()
    };
    let extra = vec![[192, 0, 2, 77].into(), [192, 0, 2, 1].into()];
    assert_eq!(node_ports("InternalIP", extra), ["192.0.2.1", "192.0.2.77"]);
    assert_eq!(node_ports("InternalIP", vec![]), ["192.0.2.1"]);
    assert_eq!(
        node_ports("ExternalIP", vec![]),
        ["192.0.2.1", "2001:db8::1"]
    );
}

#[test]
fn node_ports_exist_only_in_the_families_of_the_service() {
    for (cluster_ips, expected) in [
        ("10.96.0.10", "192.0.2.1"),
        ("'fd00:96::10'", "2001:db8::1"),
        ("10.96.0.10, 'fd00:96::10'", "192.0.2.1 2001:db8::1"),
        ("", "192.0.2.1 2001:db8::1"),
    ] {
        let cluster = decode_manifest(&format!(
            "apiVersion: v1\nkind: Node\nmetadata: {{name: a}}\nstatus: {{addresses: [\
             {{type: InternalIP, address: 192.0.2.1}}, {{type: InternalIP, address: '2001:db8::1'}}]}}\n---\n\
             apiVersion: v1\nkind: Service\nmetadata: {{name: web}}\n\
             spec: {{clusterIPs: [{cluster_ips}], ports: [{{port: 80, nodePort: 30080}}]}}\n"
        ));
        let all = services(&cluster.expect("valid"), "a", false);
        let open = all.keys().filter(|it| it.port == 30080);
        let open: Vec<_> = open.map(|it| it.address.to_string()).collect();
        assert_eq!(open.join(" "), expected);
    }
}

#[test]
fn external_ips_apply_only_when_enabled() {
    let services = compile("externalIPs: [203.0.113.7], ", &[A]);
    assert_eq!(last_octets(&services[&at("203.0.113.7", 80)].backends), [1]);
    let cluster = decode_manifest(
        "apiVersion: v1\nkind: Service\nmetadata: {name: web}\n\
         spec: {clusterIP: 10.96.0.10, externalIPs: [203.0.113.7], ports: [{port: 80}]}\n",
    );
    let services = super::services(&cluster.expect("sound"), "a", false);
    assert!(services.keys().eq([&at("10.96.0.10", 80)]));
}

#[test]
fn terminating_endpoints_are_used_when_none_is_ready() {
    let ends = "conditions: {ready: false, serving: true, terminating: true}";
    let gone = format!("{A}, conditions: {{ready: false, serving: false, terminating: true}}");
    let ending = format!("{B}, {ends}");
    assert_eq!(cluster_ip(&compile("", &[&gone, &ending, C])).0, [3]);
    assert_eq!(cluster_ip(&compile("", &[&gone, &ending])).0, [2]);
    assert_eq!(
        cluster_ip(&compile("", &[&gone])),
        (vec![], NoBackendAction::Refused)
    );
}

#[test]
fn topology_hints_apply_only_when_all_endpoints_have_them() {
    let zone = |it: &str, zone: &str| format!("{it}, hints: {{forZones: [{{name: {zone}}}]}}");
    let (a, b, c) = (zone(A, "x"), zone(B, "x"), zone(C, "y"));
    assert_eq!(cluster_ip(&compile("", &[&a, &b, &c])).0, [1, 2]);
    assert_eq!(
        cluster_ip(&compile("", &[&a, &b, C])).0,
        [1, 2, 3],
        "one has none"
    );
    assert_eq!(
        cluster_ip(&compile("", &[&c])).0,
        [3],
        "none is for this zone"
    );
    let node = |it: &str, name: &str| format!("{it}, hints: {{forNodes: [{{name: {name}}}]}}");
    assert_eq!(
        cluster_ip(&compile("", &[&node(B, "b"), &node(C, "a")])).0,
        [3]
    );
}

#[test]
fn local_traffic_policies_and_source_ranges_apply() {
    let inside = "internalTrafficPolicy: Local, ";
    assert_eq!(cluster_ip(&compile(inside, &[A, B])).0, [1]);
    assert_eq!(
        cluster_ip(&compile(inside, &[B])),
        (vec![], NoBackendAction::Dropped)
    );
    assert_eq!(
        cluster_ip(&compile(inside, &[])),
        (vec![], NoBackendAction::Refused)
    );
    let outside = "externalTrafficPolicy: Local, loadBalancerSourceRanges: [198.51.100.0/24, x], ";
    let all = compile(outside, &[A, B]);
    let node_port = &all[&at("192.0.2.1", 30080)];
    assert_eq!(
        last_octets(&node_port.backends),
        [1, 2],
        "for clients in the cluster"
    );
    assert!(matches!(&node_port.external, ExternalBackends::Only(it) if last_octets(it) == [1]));
    assert_eq!(node_port.source_ranges, None);
    let balanced = &all[&at("192.0.2.80", 80)];
    assert_eq!(balanced.source_ranges.as_deref().map(<[_]>::len), Some(1));
    let closed = compile("loadBalancerSourceRanges: [x], ", &[A]);
    let balanced = &closed[&at("192.0.2.80", 80)];
    assert_eq!(balanced.source_ranges.as_deref(), Some(&[][..]), "nobody");
}

#[test]
fn udp_flows_stay_with_every_serving_endpoint() {
    let text = "apiVersion: v1\nkind: Service\nmetadata: {name: game}\n\
        spec: {clusterIP: 10.96.0.10, ports: [{protocol: UDP, port: 53}], POLICY}\n\
        status: {loadBalancer: {ingress: [{ip: 192.0.2.80}]}}\n---\n\
        apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
        metadata: {name: game-1, labels: {kubernetes.io/service-name: game}}\n\
        addressType: IPv4\nports: [{protocol: UDP, port: 53}]\nendpoints:\n\
        - {addresses: [10.244.1.1], nodeName: a}\n\
        - {addresses: [10.244.2.2], nodeName: b}\n\
        - {addresses: [10.244.1.3], conditions: {ready: false, serving: true, terminating: true}}\n\
        - {addresses: [10.244.1.4], conditions: {ready: false, serving: false, terminating: true}}\n\
        - {addresses: [10.244.1.5], conditions: {ready: false}}\n";
    for (policy, backends) in [("Cluster", &[1, 2][..]), ("Local", &[1][..])] {
        let text = text.replace("POLICY", &format!("internalTrafficPolicy: {policy}"));
        let all = services(&decode_manifest(&text).expect("sound"), "a", false);
        let cluster_ip = all.values().find(|it| it.virtual_address);
        let cluster_ip = cluster_ip.expect("a ClusterIP");
        assert_eq!(last_octets(&cluster_ip.backends), backends);
        for service in all.values() {
            let serves = |subnet: u8, host: u8| {
                service.has_backend(SocketAddr::from(([10, 244, subnet, host], 53)))
            };
            assert!(serves(1, 1) && serves(2, 2) && serves(1, 3), "{service:?}");
            assert!(!serves(1, 4) && !serves(1, 5), "{service:?}");
        }
    }
}

#[test]
fn an_allow_all_source_range_opens_a_family_without_ranges() {
    for (listed, effective) in [
        ("0.0.0.0/0", "[0.0.0.0/0, ::/0]"),
        ("' ::/0', 'fd00::/8'", "[::/0, fd00::/8, 0.0.0.0/0]"),
        ("'::/0', 10.0.0.0/8", "[::/0, 10.0.0.0/8]"),
        ("0.0.0.0/0, 'fd00::/129'", "[0.0.0.0/0]"),
        ("10.0.0.0/8", "[10.0.0.0/8]"),
    ] {
        let all = compile(&format!("loadBalancerSourceRanges: [{listed}], "), &[A]);
        let ranges = all[&at("192.0.2.80", 80)].source_ranges.as_deref();
        assert_eq!(format!("{:?}", ranges.expect("ranges")), effective);
    }
}

#[test]
fn external_name_services_have_no_frontends() {
    for extra in [
        "type: ExternalName, externalName: x.example, ",
        "clusterIP: None, ",
    ] {
        let all = compile(&extra.replace("clusterIP", "x"), &[A]);
        let own = extra.contains("None");
        assert_eq!(all.is_empty(), !own, "{extra}");
    }
}

/// Returns a copy of the cluster with random changes to the Services and EndpointSlices of two
/// namespaces. Several Services claim the same addresses.
fn random_cluster(rng: &mut StdRng, now: &Cluster) -> Cluster {
    let mut next = now.clone();
    let number = |rng: &mut StdRng, most: u8| rng.random_range(0..most);
    for _ in 0..number(rng, 4) {
        let name = ObjectName {
            namespace: format!("team-{}", number(rng, 2)).into(),
            name: format!("web-{}", number(rng, 4)).into(),
        };
        let ports = (0..=number(rng, 2)).map(|it| ServicePort {
            name: format!("port-{it}"),
            protocol: Protocol::Tcp,
            port: 80 + u16::from(it),
            target: None,
            node_port: (number(rng, 3) == 0).then_some(30_000 + u16::from(it)),
            application: None,
        });
        let service = Service {
            ports: ports.collect(),
            addresses: vec![[10, 96, 0, number(rng, 4)].into()],
            other_proxy: number(rng, 10) == 0,
            ..Service::default()
        };
        match number(rng, 4) {
            0 => next.services.remove(&name),
            _ => next.services.insert(name, service.into()),
        };
    }
    for _ in 0..number(rng, 4) {
        let name = ObjectName {
            namespace: format!("team-{}", number(rng, 2)).into(),
            name: format!("slice-{}", number(rng, 6)).into(),
        };
        let endpoint = Endpoint {
            address: [10, 244, 1, number(rng, 9)].into(),
            ready: true,
            ending: false,
            hostname: None,
            pod: None,
            node: None,
            for_nodes: Box::default(),
            for_zones: Box::default(),
        };
        let port = EndpointPort {
            name: format!("port-{}", number(rng, 2)),
            protocol: Protocol::Tcp,
            port: 8080,
        };
        let slice = EndpointSlice {
            service: format!("web-{}", number(rng, 4)).into(),
            headless: number(rng, 10) == 0,
            ports: [port].into(),
            endpoints: [endpoint].into(),
        };
        match number(rng, 4) {
            0 => next.slices.remove(&name),
            _ => next.slices.insert(name, slice.into()),
        };
    }
    if number(rng, 100) == 0 {
        let node = Node {
            addresses: vec![[192, 0, 2, number(rng, 9)].into()],
            ..Node::default()
        };
        next.nodes.insert("a".to_owned(), node.into());
    }
    next
}

#[test]
fn incremental_update_matches_full_compilation() {
    let mut rng = StdRng::seed_from_u64(3);
    let mut known = ServiceCompiler::default();
    let mut now = Cluster::default();
    let mut most = 0;
    for round in 0..2_000 {
        now = random_cluster(&mut rng, &now);
        let anew = services(&now, "a", false);
        assert_eq!(
            *known.update(&now, "a", false),
            anew,
            "round {round}: {now:#?}"
        );
        most = most.max(anew.len());
    }
    assert!(most >= 8, "{most}");
}
