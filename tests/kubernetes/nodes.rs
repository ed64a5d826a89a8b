//! Tests of node discovery from Kubernetes objects, supplied here as manifest files.

use std::fs;

use viaduct_api::routes::Source;

use crate::common::{
    Container, Pod, Runtime, TestAgent, TestCa, Testbed, VtepAnnotation, addresses, pod_prefixes,
    vtep_mac, wait_for,
};

/// Pings from `one` to `other` over IPv4 and IPv6, and asserts that the agent's datapath forwarded
/// the packets.
fn assert_forwarded(one: &Pod, other: &Pod, agent: &TestAgent) {
    let before = agent.traffic(&one.interface).rx_packets;
    for address in [other.v4(), other.v6()] {
        wait_for(&address, || one.namespace.ping(&address, 1, 56) == 1);
        assert_eq!(one.namespace.ping(&address, 5, 56), 5, "{address}");
    }
    let forwarded = agent.traffic(&one.interface).rx_packets - before;
    assert!(forwarded >= 10, "not by the kernel: {forwarded}");
}

/// Returns the texts of the agent's problems whose subject is `kubernetes`.
fn problems(agent: &TestAgent) -> Vec<String> {
    let problems = agent.status().problems.into_iter();
    let cluster = problems.filter(|it| it.subject == "kubernetes");
    cluster.map(|it| it.text).collect()
}

#[test]
fn node_objects_define_pod_routes() {
    let mut bed = Testbed::new();
    let nodes = [bed.node(1, 1), bed.node(2, 1)];
    let pods = nodes.each_ref().map(|node| bed.pod(node, "web", 2));
    // One file has both nodes: one with Viaduct's annotations and one with flannel's.
    let both = [
        bed.dual_stack_node(1, VtepAnnotation::Viaduct),
        bed.dual_stack_node(2, VtepAnnotation::Flannel),
    ]
    .join("---\n");
    bed.manifest("nodes.yaml", &both);
    let agents = [0, 1].map(|it| bed.cluster_agent(&nodes[it], &[&pods[it]], None));
    agents[0].await_routes(&[2]);
    agents[1].await_routes(&[1]);
    assert_forwarded(&pods[0], &pods[1], &agents[0]);
    assert_forwarded(&pods[1], &pods[0], &agents[1]);
    for route in agents[0].routes().routes {
        assert_eq!(route.source, Some(Source::Kubernetes), "{route:?}");
        assert_eq!(route.node, Some(bed.node_name(2)), "{route:?}");
    }
    assert_eq!(problems(&agents[0]), [""; 0]);

    // An invalid file is reported with its line number, and the routes stay.
    let lines = both.lines().count();
    bed.manifest("nodes.yaml", &(both.clone() + "---\nkind: Node\n  x: [\n"));
    let location = format!("nodes.yaml:{}:", lines + 3);
    wait_for("the broken file to be named", || {
        problems(&agents[0])
            .iter()
            .any(|text| text.contains(&location))
    });
    assert_forwarded(&pods[0], &pods[1], &agents[0]);

    // Deleting a Node removes its routes, and its name can be reused.
    bed.manifest(
        "nodes.yaml",
        &bed.dual_stack_node(1, VtepAnnotation::Viaduct),
    );
    agents[0].await_routes(&[]);
    assert_eq!(problems(&agents[0]), [""; 0]);
    bed.manifest("new.yaml", &bed.dual_stack_node(2, VtepAnnotation::Viaduct));
    agents[0].await_routes(&[2]);
    assert_forwarded(&pods[0], &pods[1], &agents[0]);
}

#[test]
fn node_object_limits_gossiped_prefixes() {
    let mut bed = Testbed::new();
    let nodes = [bed.node(1, 1), bed.node(2, 1)];
    let pods = nodes.each_ref().map(|node| bed.pod(node, "web", 2));
    bed.manifest("a.yaml", &bed.dual_stack_node(1, VtepAnnotation::Absent));
    let [v4, v6] = pod_prefixes(2);
    bed.manifest(
        "b.yaml",
        &bed.node_object(2, &[&v4], VtepAnnotation::Absent),
    );
    let agents =
        [(0, 2), (1, 1)].map(|(it, peer)| bed.cluster_agent(&nodes[it], &[&pods[it]], Some(peer)));
    agents[1].await_routes(&[1]);
    // Node 2 advertises both prefixes, but its Node object has only the IPv4 one.
    wait_for("only the IPv4 route", || {
        agents[0].resolved_prefixes() == [v4.clone()]
    });
    wait_for("node 2 to report its IPv6 prefix", || {
        let problems = agents[1].status().problems;
        problems.iter().any(|it| it.text.starts_with(&v6))
    });
    bed.manifest("b.yaml", &bed.dual_stack_node(2, VtepAnnotation::Absent));
    agents[0].await_routes(&[2]);
    assert_forwarded(&pods[0], &pods[1], &agents[0]);
    // Without a Node object, the node's advertisements are ignored.
    bed.remove_manifest("b.yaml");
    agents[0].await_routes(&[]);
    // Another node takes over one of its prefixes.
    bed.manifest(
        "c.yaml",
        &bed.node_object(3, &["10.244.2.0/24"], VtepAnnotation::Viaduct),
    );
    wait_for("the new owner", || {
        let routes = agents[0].routes().routes;
        let [route] = &routes[..] else {
            return false;
        };
        route.node == Some(bed.node_name(3)) && route.vtep == "192.0.2.3"
    });
}

/// Checks that nodes discover and trust each other when they are configured as in `deploy/`. Every
/// node has the CA key, signs its own certificate, and finds its peers through Node objects.
#[test]
fn nodes_with_shared_ca_discover_and_trust_each_other() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    let authority = TestCa::new(&bed, "authority");
    // The Node objects have no VTEP annotations, so VTEPs come only from gossip.
    let objects = [1, 2, 3].map(|n| bed.dual_stack_node(n, VtepAnnotation::Absent));
    bed.manifest("nodes.yaml", &objects[..2].join("---\n"));
    let start = |node| bed.gossiping_cluster_agent(node, &[], &authority.self_signing_table(&bed));
    let mut first = start(&nodes[0]);
    let second = start(&nodes[1]);
    first.await_routes(&[2]);
    second.await_routes(&[1]);
    // A new node is accepted as soon as its Node object exists, and peers may contact it first.
    bed.manifest("third.yaml", &objects[2]);
    let third = start(&nodes[2]);
    first.await_routes(&[2, 3]);
    third.await_routes(&[1, 2]);
    // A restart reuses the certificate from the first start.
    let file = bed.certificate(&first.name);
    let before = fs::read(&file).expect("signed by itself");
    first.stop();
    first.start();
    first.await_routes(&[2, 3]);
    assert_eq!(fs::read(&file).expect("the certificate"), before);
    wait_for("the restarted node to be trusted", || {
        second.peer_state(&first.name) == "answers"
    });
    // A node with the cluster key but a different CA is rejected.
    let untrusted = bed.node(4, 1);
    bed.manifest(
        "fourth.yaml",
        &bed.dual_stack_node(4, VtepAnnotation::Absent),
    );
    let other = TestCa::new(&bed, "other");
    let _untrusted_agent =
        bed.gossiping_cluster_agent(&untrusted, &[], &other.self_signing_table(&bed));
    wait_for("its record to be rejected", || {
        let peers = first.peers();
        let problems = peers.problems.iter().map(|it| &it.text);
        let mut texts = problems.chain(peers.descriptions.values());
        texts.any(|it| it.contains("not signed by the cluster's CA"))
    });
    first.await_routes(&[2, 3]);
}

#[test]
fn pod_cidrs_and_pod_names_come_from_objects() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let pod = bed.pod(&node, "web", 2);
    let object = format!(
        "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: web-7, namespace: shop, labels: {{app: web}}}}\n\
         spec: {{nodeName: {}}}\nstatus: {{podIPs: [{{ip: {}}}]}}\n",
        bed.node_name(1),
        pod.v4()
    );
    bed.manifest(
        "a.yaml",
        &(bed.dual_stack_node(1, VtepAnnotation::Absent) + &object),
    );
    let mut agent = bed.cluster_agent(&node, &[&pod], None);
    let interface = agent.interface(&pod.interface);
    assert_eq!(interface.pod.as_deref(), Some("shop/web-7"));
    assert_eq!(interface.labels.expect("labels")["app"], "web");
    // No node has this address.
    wait_for("a worker to count the packet", || {
        assert_eq!(pod.namespace.ping("10.244.7.7", 1, 56), 0);
        agent.drops().drops.iter().any(|it| it.reason == "no-route")
    });
    let mut drops = agent.drops().drops.into_iter();
    let row = drops.find(|it| it.reason == "no-route");
    assert_eq!(
        row.expect("a dropped packet").pod.as_deref(),
        Some("shop/web-7")
    );
    // Without `pod_prefixes`, the agent uses the podCIDRs of its Node object.
    agent.stop();
    let [v4, v6] = pod_prefixes(1);
    agent.edit_config(&format!("pod_prefixes = [\"{v4}\", \"{v6}\"]\n"), "");
    agent.start();
    let own = |agent: &TestAgent| {
        let (ok, output) = agent.command(&format!("routes {v4}"));
        ok && output.contains("belongs to this node")
    };
    assert!(own(&agent), "{}", agent.log());
    agent.reload(|text| text);
    assert!(own(&agent), "{}", agent.log());
    // When the podCIDRs change, the agent exits so that its supervisor restarts it.
    bed.manifest(
        "a.yaml",
        &bed.node_object(1, &["10.244.9.0/24"], VtepAnnotation::Absent),
    );
    assert_eq!(agent.wait_exit(), Some(1));
    assert!(
        agent.log().contains("podCIDRs have changed"),
        "{}",
        agent.log()
    );
}

/// Checks that IPAM skips the addresses of a pod that another CNI plugin created. This simulates a
/// node that has migrated from flannel and still runs an old pod.
#[test]
fn ipam_skips_addresses_allocated_by_another_plugin() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let old = format!(
        "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: old, namespace: shop}}\n\
         spec: {{nodeName: {}}}\nstatus: {{podIPs: [{{ip: 10.244.1.2}}, {{ip: 'fd00:10:244:1::3'}}]}}\n",
        bed.node_name(1),
    );
    bed.manifest(
        "a.yaml",
        &(bed.dual_stack_node(1, VtepAnnotation::Absent) + &old),
    );
    let agent = bed.cluster_agent(&node, &[], None);
    let runtime = Runtime::new(&agent);
    let allocated = ["c0", "c1"].map(|name| {
        let container = Container::new(&bed.namespace(name));
        addresses(&runtime.add(&container))
    });
    assert_eq!(allocated[0], ["10.244.1.3", "fd00:10:244:1::2"]);
    assert_eq!(allocated[1], ["10.244.1.4", "fd00:10:244:1::4"]);
}

#[test]
fn a_later_nodes_annotation_takes_no_mac() {
    let mut bed = Testbed::new();
    let [node, _holder, _copier] = [1, 2, 3].map(|n| bed.node(n, 1));
    let object = |n| bed.dual_stack_node(n, VtepAnnotation::Viaduct);
    bed.manifest("nodes.yaml", &[1, 2].map(object).join("---\n"));
    bed.manifest("copier.yaml", &object(3));
    let mut agent = bed.service_agent_with(&node, &[], "");
    agent.await_routes(&[2, 3]);
    let copy = object(3).replace(&vtep_mac(3), &vtep_mac(2));
    bed.manifest("copier.yaml", &copy);
    agent.await_routes(&[2]);
    agent.kill();
    agent.start();
    agent.await_routes(&[2]);
}
