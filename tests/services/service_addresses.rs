//! A Service keeps its addresses, and no other Service can take them.

use std::collections::BTreeMap;
use std::fs;

use serde_json::{Value, json};

use crate::common::{
    ObjectSource, TestAgent, Testbed, VtepAnnotation, address_echo_server, probe_addresses,
    wait_for,
};

/// A load-balancer pool with only six addresses. The pool is small so that the allocator's first
/// choice of address is the same for several Services.
const POOL: &str = "[[load_balancer.pools]]\nname = \"small\"\n\
    addresses = [\"192.0.2.100-192.0.2.105\"]\n";

/// Service names, in the order in which they are added. Each name sorts before all earlier ones, so
/// a stateless allocator would change the addresses of the earlier Services.
const NAMES: [&str; 6] = ["web", "shop", "mail", "ldap", "db", "api"];

/// Returns the load-balancer IP that the agent currently uses for each Service.
fn addresses(agent: &TestAgent) -> BTreeMap<String, String> {
    let frontends = agent.services().services.into_iter();
    frontends
        .filter(|it| it.address.starts_with("192.0.2.10"))
        .map(|it| (it.service, it.address))
        .collect()
}

/// Adds the Service `NAMES[index]`, and checks that no other Service's address changes.
fn add(bed: &Testbed, agent: &TestAgent, index: usize) {
    let (name, before) = (NAMES[index], addresses(agent));
    let service = format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, namespace: shop}}\n\
         spec: {{type: LoadBalancer, clusterIP: 10.96.1.{}, ports: [{{port: 80}}]}}\n",
        index + 1
    );
    bed.manifest(&format!("{name}.yaml"), &service);
    let name = format!("shop/{name}");
    wait_for("an address", || addresses(agent).contains_key(&name));
    let mut others = addresses(agent);
    others.remove(&name);
    assert_eq!(others, before, "after adding {name}");
}

#[test]
fn addresses_survive_additions_and_restarts_without_gossip() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let nodes = [1, 2].map(|n| bed.dual_stack_node(n, VtepAnnotation::Viaduct));
    bed.manifest("nodes.yaml", &nodes.join("---\n"));
    let keys = format!("services = true\n[load_balancer]\n{POOL}");
    let mut agent = bed.service_agent_with(&node, &[], &keys);
    for index in 0..NAMES.len() {
        add(&bed, &agent, index);
    }
    let before = addresses(&agent);
    agent.kill();
    agent.start();
    assert_eq!(addresses(&agent), before);
    wait_for("a warning that the second node may disagree", || {
        let problems = agent.problems_text();
        problems.contains("is not pinned")
    });
}

#[test]
fn a_node_that_joins_or_was_down_adopts_the_addresses() {
    let mut bed = Testbed::new();
    let nodes = [bed.node(1, 1), bed.node(2, 1)];
    let first = bed.load_balancer_agent(&nodes[1], &[], 1, ("", POOL));
    for index in 0..4 {
        add(&bed, &first, index);
    }
    let agree = |late: &TestAgent, expected: &BTreeMap<String, String>| {
        late.await_routes(&[2]);
        wait_for("the same addresses", || addresses(late) == *expected);
        assert_eq!(addresses(&first), *expected);
    };
    let expected = addresses(&first);
    let mut late = bed.load_balancer_agent(&nodes[0], &[], 2, ("", POOL));
    agree(&late, &expected);

    late.kill();
    add(&bed, &first, 4);
    add(&bed, &first, 5);
    let expected = addresses(&first);
    late.start();
    agree(&late, &expected);

    late.kill();
    let file = format!("state/{}.leases", late.name);
    fs::write(bed.directory.path().join(file), "damaged").expect("written");
    late.start();
    agree(&late, &expected);
}

#[test]
fn a_status_or_external_ip_takes_no_traffic_from_a_service_pod_or_node() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let pods = [("app", 2), ("db", 3), ("other", 4)].map(|(name, n)| bed.pod(&node, name, n));
    let [app, db, other] = &pods;
    let _servers = [&db.namespace, &other.namespace, &node.namespace].map(address_echo_server);
    let service = |namespace: &str, backend: &str, rest: &str| {
        format!(
            "---\napiVersion: v1\nkind: Service\nmetadata: {{name: x, namespace: {namespace}}}\n{rest}\n\
             ---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
             metadata: {{name: x, namespace: {namespace}, labels: {{kubernetes.io/service-name: x}}}}\n\
             addressType: IPv4\nports: [{{name: a, port: 8080}}, {{name: b, port: 8080}}]\n\
             endpoints: [{{addresses: [{backend}]}}]\n"
        )
    };
    let owner = "spec: {clusterIP: 10.96.0.10, ports: [{name: a, port: 80}]}";
    let claimant = format!(
        "spec: {{type: LoadBalancer, clusterIP: 10.96.0.66, externalIPs: [{}], \
         ports: [{{name: a, port: 80}}, {{name: b, port: 8080}}]}}\n\
         status: {{loadBalancer: {{ingress: [{{ip: 10.96.0.10}}, {{ip: 192.0.2.1}}]}}}}",
        db.v4()
    );
    let services = service("shop", &db.v4(), owner) + &service("a-team", &other.v4(), &claimant);
    bed.manifest("services.yaml", &services);
    let keys = "services = true\nexternal_ips = true\n";
    let agent = bed.service_agent_with(&node, &pods.each_ref(), keys);
    node.add_default_routes();
    wait_for("a problem for each claim", || {
        let problems = agent.problems_text();
        [
            "Service a-team/x",
            "ClusterIP of Service shop/x",
            "pod CIDR",
            "192.0.2.1 is an address",
        ]
        .iter()
        .all(|it| problems.contains(it))
    });
    // The pod's connections are DNATed, and the host's use socket load balancing.
    for client in [&app.namespace, &node.namespace] {
        let server =
            |address: &str, port| probe_addresses(client, address, port).map(|(server, _)| server);
        for (address, port, expected) in [
            ("10.96.0.66", 80, other.v4()),
            ("10.96.0.10", 80, db.v4()),
            (db.v4().as_str(), 8080, db.v4()),
            ("192.0.2.1", 8080, "192.0.2.1".to_owned()),
        ] {
            wait_for(&format!("{expected} to respond at {address}"), || {
                server(address, port).as_ref() == Some(&expected)
            });
        }
        assert_eq!(server("10.96.0.10", 8080), None);
    }
}

/// Returns a Service with one port. `a` is older than `b`, and so on.
fn dated(name: char, port: u16) -> Value {
    let number = u32::from(name);
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {
            "name": name, "namespace": "shop",
            "creationTimestamp": format!("{}-01-01T00:00:00Z", 1900 + number),
        },
        "spec": { "clusterIP": format!("10.96.0.{number}"), "ports": [{ "port": port }] },
    })
}

/// Returns a `LoadBalancer` Service that requests `ip`.
fn balanced(name: char, port: u16, ip: &str) -> Value {
    let mut service = dated(name, port);
    service["spec"]["type"] = "LoadBalancer".into();
    service["spec"]["loadBalancerIP"] = ip.into();
    service
}

/// Waits until the agent serves exactly these Services and ports at `ip`.
fn await_served(agent: &TestAgent, ip: &str, expected: &[(char, u16)]) {
    let expected = expected.iter();
    let expected: Vec<_> =
        (expected.map(|(name, port)| format!("shop/{name} {ip}:{port}"))).collect();
    wait_for(&format!("{expected:?}"), || {
        let all = agent.services().services.into_iter();
        let at = all.filter(|it| it.address.starts_with(&format!("{ip}:")));
        let mut found: Vec<_> = at
            .map(|it| format!("{} {}", it.service, it.address))
            .collect();
        found.sort();
        found == expected
    });
}

/// Lets an older and a newer Service claim what `m`, `n` and `o` hold.
fn check_second_claimants(uses_api: bool) {
    let [own, shared, external] = ["192.0.2.100", "192.0.2.101", "198.51.100.1"];
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let keys = format!("services = true\nexternal_ips = true\n[load_balancer]\n{POOL}");
    let (mut source, mut agent) = ObjectSource::start(&bed, &node, uses_api, &keys);
    let mut put = |service: Value| source.put(&bed, "services", &service);
    let with_external = |name: char, ip: &str| {
        let mut service = dated(name, 80);
        service["spec"]["externalIPs"] = json!([ip]);
        service
    };
    let sharing = |name: char, port: u16| {
        let mut service = balanced(name, port, shared);
        service["metadata"]["annotations"] = json!({ "viaduct/sharing": "web" });
        service
    };
    put(balanced('m', 80, own));
    put(with_external('n', external));
    for (name, port) in [('a', 81), ('o', 80), ('z', 82)] {
        put(sharing(name, port));
    }
    await_served(&agent, own, &[('m', 80)]);
    await_served(&agent, external, &[('n', 80)]);
    await_served(&agent, shared, &[('a', 81), ('o', 80), ('z', 82)]);

    for name in ['a', 'z'] {
        put(sharing(name, 80));
    }
    for (name, port) in [('b', 80), ('c', 81), ('y', 80)] {
        let mut thief = balanced(name, port, own);
        thief["status"] = json!({ "loadBalancer": { "ingress": [{ "ip": own }] } });
        put(thief);
    }
    for (name, ip) in [('d', own), ('e', external), ('x', external)] {
        put(with_external(name, ip));
    }
    for marker in ['s', 't'] {
        put(dated(marker, 80));
        let ip = format!("10.96.0.{}", u32::from(marker));
        await_served(&agent, &ip, &[(marker, 80)]);
        for (name, holder) in [('d', 'm'), ('e', 'n'), ('x', 'n')] {
            let [object, cause] = [name, holder].map(|it| format!("Service shop/{it}"));
            wait_for(&format!("a problem with {object}"), || {
                let mut problems = agent.status().problems.into_iter();
                problems.any(|it| it.object.as_ref() == Some(&object) && it.text.contains(&cause))
            });
        }
        wait_for("the losers to lack an IP", || {
            agent
                .problems_text()
                .contains("5 of 7 LoadBalancer Services lack")
        });
        await_served(&agent, own, &[('m', 80)]);
        await_served(&agent, external, &[('n', 80)]);
        await_served(&agent, shared, &[('o', 80)]);
        agent.kill();
        agent.start();
    }

    // A released address goes to the oldest claimant.
    put(with_external('n', "198.51.100.2"));
    await_served(&agent, external, &[('e', 80)]);
}

#[test]
fn the_first_holder_keeps_an_ip_or_port_with_an_api_server() {
    check_second_claimants(true);
}

#[test]
fn the_first_holder_keeps_an_ip_or_port_with_manifests() {
    check_second_claimants(false);
}
