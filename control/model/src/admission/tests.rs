//! Tests which objects are refused.

use std::net::Ipv4Addr;
use std::time::Duration;

use ipnet::IpNet;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use viaduct_ir::Protocol;

use super::*;
use crate::endpoint_slice::Endpoint;
use crate::network_policy::RulePort;
use crate::service::ServicePort;

fn name(namespace: &str, name: &str) -> ObjectName {
    ObjectName {
        namespace: namespace.into(),
        name: name.into(),
    }
}

fn policy(created: i64, rules: usize) -> Arc<NetworkPolicy> {
    let rule = PolicyRule {
        peers: None,
        ports: None,
    };
    Arc::new(NetworkPolicy {
        ingress: Some(vec![rule; rules]),
        created: Some(created),
        ..NetworkPolicy::default()
    })
}

fn service_port(port: u16) -> ServicePort {
    ServicePort {
        name: format!("p{port}"),
        protocol: Protocol::Tcp,
        port,
        node_port: None,
        target: None,
        application: None,
    }
}

/// Returns a Service with one ClusterIP and these numbers of ports and source ranges.
fn service_with(ports: u16, ranges: usize) -> Service {
    Service {
        addresses: vec![[10, 96, 0, 1].into()],
        ports: (1..=ports).map(service_port).collect(),
        clients: (ranges > 0).then(|| vec![IpNet::default(); ranges].into()),
        ..Service::default()
    }
}

fn admitted(cluster: &Cluster) -> Cluster {
    let mut cluster = cluster.clone();
    Admission::default().apply(&mut cluster);
    cluster
}

fn refused(cluster: &Cluster) -> Vec<String> {
    let problems = cluster.refused_policies().chain(cluster.refused_services());
    problems.map(|it| it.object.to_string()).collect()
}

#[test]
fn an_oversized_policy_is_refused_alone_and_still_isolates() {
    let mut cluster = Cluster::default();
    cluster.policies.insert(name("a", "big"), policy(1, 1_001));
    cluster.policies.insert(name("a", "fits"), policy(2, 1_000));
    let cluster = admitted(&cluster);
    assert_eq!(refused(&cluster), ["NetworkPolicy a/big"]);
    let big = &cluster.policies[&name("a", "big")];
    assert_eq!((&big.ingress, &big.egress), (&Some(Vec::new()), &None));
    // A restarted agent reads the replacement from its cache.
    assert_eq!(admitted(&cluster), cluster);
}

#[test]
fn exceptions_and_named_egress_ports_count() {
    let prefix = IpNet::default();
    let port = RulePort {
        protocol: Protocol::Tcp,
        which: PortMatch::Named("web".to_owned()),
    };
    let except = vec![prefix; 9];
    let rule = PolicyRule {
        peers: Some(vec![RulePeer::Block { prefix, except }]),
        ports: Some(vec![port; 2]),
    };
    let mut policy = NetworkPolicy {
        ingress: Some(vec![rule]),
        ..NetworkPolicy::default()
    };
    assert_eq!(policy_sizes(&policy), [1, 0, 0, 12]);
    policy.egress = policy.ingress.take();
    assert_eq!(policy_sizes(&policy), [3, 0, 2, 32]);
}

/// Checks that a namespace with 1,500 applications stays within the size limits. Each application
/// has a NetworkPolicy with six peers, and a Service with session affinity.
#[test]
fn a_namespace_of_many_applications_is_admitted() {
    let peer = RulePeer::Pods {
        namespaces: None,
        pods: Selector::default(),
    };
    let rule = PolicyRule {
        peers: Some(vec![peer; 6]),
        ports: None,
    };
    let policy = Arc::new(NetworkPolicy {
        ingress: Some(vec![rule]),
        ..NetworkPolicy::default()
    });
    let service = Arc::new(Service {
        addresses: vec![[10, 96, 0, 1].into()],
        affinity: Some(Duration::from_secs(3_600)),
        ..Service::default()
    });
    let mut cluster = Cluster::default();
    for number in 0..1_500 {
        let object = name("a", &format!("app-{number}"));
        cluster.policies.insert(object.clone(), Arc::clone(&policy));
        cluster.services.insert(object, Arc::clone(&service));
    }
    assert!(refused(&admitted(&cluster)).is_empty());
}

#[test]
fn a_full_namespace_refuses_its_newest_policies() {
    let mut cluster = Cluster::default();
    for (object, created, rules) in [
        ("w", 1, 1_000),
        ("x", 2, 1_000),
        ("y", 3, 1_000),
        ("z", 4, 999),
        ("new", 5, 2),
        ("newer-but-fits", 6, 1),
    ] {
        let policy = policy(created, rules);
        cluster.policies.insert(name("a", object), policy);
    }
    cluster.policies.insert(name("b", "other"), policy(7, 9));
    assert_eq!(refused(&admitted(&cluster)), ["NetworkPolicy a/new"]);
}

#[test]
fn a_node_without_history_follows_most_witnesses() {
    let mut cluster = Cluster::default();
    for (object, created) in [("grown", 1), ("b", 2), ("c", 3), ("d", 4), ("new", 5)] {
        cluster
            .policies
            .insert(name("a", object), policy(created, 1_000));
    }
    let vtep = r#"{"addresses":["192.0.2.1"],"vni":1,"port":8472,"mac":"02:00:00:00:00:01"}"#;
    let annotations = [(crate::VTEP_ANNOTATION.to_owned(), vtep.to_owned())].into();
    let vtep = crate::Vtep::from_annotations(&annotations, &mut Vec::new());
    // One letter per node, oldest first. `y` lists the refusal, and `d` is down and lists it.
    for (nodes, expected) in [
        ("", "new"),
        ("y", "grown"),
        ("yn", "new"),
        ("nyy", "grown"),
        ("ynnyy", "new"),
        ("ddn", "new"),
        ("dyynn", "grown"),
    ] {
        cluster.nodes.clear();
        for (created, state) in (0..).zip(nodes.chars()) {
            let refusal = (state != 'n').then(|| "NetworkPolicy a/grown".to_owned());
            let node = crate::Node {
                created,
                vtep: vtep.clone(),
                network: Some(true),
                ready: Some(state != 'd'),
                refusals: refusal.into_iter().collect(),
                ..crate::Node::default()
            };
            cluster.nodes.insert((9 - created).to_string(), node.into());
        }
        // The node has decided by age before it learns of the witnesses.
        let mut admission = Admission::resume(cluster.clone());
        admission.follow(&cluster, &cluster.witnessed_refusals());
        let mut result = cluster.clone();
        admission.apply(&mut result);
        assert_eq!(
            refused(&result),
            [format!("NetworkPolicy a/{expected}")],
            "{nodes}"
        );
        let publishes = |it: &&String| {
            !result
                .refusals_to_publish(it, &[], &BTreeSet::new())
                .is_empty()
        };
        let ready = nodes.chars().filter(|it| *it != 'd').count();
        assert_eq!(result.nodes.keys().filter(publishes).count(), ready.min(3));
    }
}

/// Fills a namespace exactly to each limit with copies of one Service, and adds a newer copy.
#[test]
fn a_full_namespace_refuses_its_newest_service_until_there_is_room() {
    let many_addresses = Service {
        external: vec![[192, 0, 2, 1].into(); 499],
        ..service_with(100, 0)
    };
    let load_balancer = Service {
        balanced: vec![[192, 0, 2, 1].into()],
        ..service_with(1, 1)
    };
    let odd_timeout = Service {
        affinity: Some(Duration::from_secs(61)),
        ..service_with(1, 0)
    };
    for (mut service, copies, limit) in [
        (service_with(10_000, 0), 10, "100000 Service ports"),
        (service_with(1, 10_000), 5, "50000 source ranges"),
        (service_with(500, 500), 4, "1000000 pairs of a port"),
        (many_addresses, 5, "250000 combinations"),
        (load_balancer, 4_000, "4000 load balancers"),
        (odd_timeout, 500, "500 affinity timeouts"),
    ] {
        service.created = Some(1);
        let old = Arc::new(service.clone());
        service.created = Some(2);
        let new = Arc::new(service);
        let (mut admission, mut cluster) = (Admission::default(), Cluster::default());
        for number in 0..copies {
            let object = name("a", &format!("old-{number}"));
            cluster.services.insert(object, Arc::clone(&old));
        }
        // This name sorts first, so only the creation time makes the Service the last one.
        let newest = name("a", "new");
        cluster.services.insert(newest.clone(), Arc::clone(&new));
        cluster.services.insert(name("b", "other"), new);

        let mut result = cluster.clone();
        admission.apply(&mut result);
        assert_eq!(refused(&result), ["Service a/new"], "{limit}");
        let replacement = &result.services[&newest];
        assert!(replacement.ports.is_empty(), "{limit}");
        let cause = replacement.refusal.as_deref().unwrap_or_default();
        let expected = format!("its namespace would have more than {limit}");
        assert!(cause.starts_with(&expected), "{limit}: {cause}");

        cluster.services.remove(&name("a", "old-0"));
        admission.apply(&mut cluster);
        assert!(refused(&cluster).is_empty(), "{limit}");
    }
}

#[test]
fn a_change_displaces_no_other_object_also_across_a_restart() {
    let mut rng = StdRng::seed_from_u64(1);
    let (mut admission, mut cluster) = (Admission::default(), Cluster::default());
    let (mut before, mut refusals) = (Cluster::default(), 0);
    for round in 0..300 {
        let namespace = if rng.random() { "a" } else { "b" };
        let object = name(namespace, &rng.random_range(0..10_u8).to_string());
        if rng.random_range(0..4) == 0 {
            cluster.policies.remove(&object);
        } else {
            let policy = policy(rng.random_range(0..5), rng.random_range(0..1_100));
            cluster.policies.insert(object.clone(), policy);
        }
        let mut incremental = cluster.clone();
        admission.apply(&mut incremental);
        let mut restarted = cluster.clone();
        Admission::resume(before.clone()).apply(&mut restarted);
        assert_eq!(refused(&incremental), refused(&restarted), "round {round}");
        for (name, policy) in &before.policies {
            if *name != object && policy.refusal.is_none() {
                assert_eq!(incremental.policies[name], *policy, "round {round}");
            }
        }
        let of_namespace = crate::in_namespace(&incremental.policies, namespace);
        let rules: usize = of_namespace.map(|(_, it)| policy_sizes(it)[0]).sum();
        assert!(rules <= 4_000, "round {round}");
        refusals += refused(&incremental).len();
        before = incremental;
    }
    assert!(refusals > 100, "{refusals}");
}

#[test]
fn a_service_is_refused_while_it_has_too_many_endpoints() {
    let service = Service {
        addresses: vec![[10, 96, 0, 1].into()],
        ports: (1..=1_000).map(service_port).collect(),
        local_outside: true,
        ..Service::default()
    };
    let endpoint = |number: u32| Endpoint {
        address: Ipv4Addr::from(number).into(),
        ready: true,
        ending: false,
        hostname: None,
        pod: None,
        node: None,
        for_nodes: Box::default(),
        for_zones: Box::default(),
    };
    let (mut admission, mut cluster) = (Admission::default(), Cluster::default());
    let web = name("a", "web");
    cluster.services.insert(web.clone(), Arc::new(service));
    for (endpoints, is_refused) in [(100, false), (101, true), (100, false)] {
        let slice = EndpointSlice {
            service: "web".into(),
            endpoints: (0..endpoints).map(endpoint).collect(),
            ..EndpointSlice::default()
        };
        cluster.slices.insert(name("a", "web-1"), Arc::new(slice));
        let mut result = cluster.clone();
        admission.apply(&mut result);
        assert_eq!(result.services[&web].ports.is_empty(), is_refused);
        assert!(result.services[&web].local_outside);
        assert_eq!(refused(&result) == ["Service a/web"], is_refused);
    }
}

/// Agents with manifests vote on the first 500.
#[test]
fn namespaces_take_turns_among_the_refused_objects() {
    let mut cluster = Cluster::default();
    for (namespace, object) in [("a", "1"), ("a", "2"), ("a", "3"), ("b", "1")] {
        (cluster.policies).insert(name(namespace, object), policy(0, 1_001));
    }
    let expected = ["a/1", "b/1", "a/2", "a/3"].map(|it| format!("NetworkPolicy {it}"));
    let refused: Vec<_> = admitted(&cluster).refused_objects().collect();
    assert_eq!(refused, expected);
}

#[test]
fn a_namespace_cannot_crowd_out_the_refusals_of_another() {
    let vtep = r#"{"addresses":["192.0.2.1"],"vni":1,"port":8472,"mac":"02:00:00:00:00:01"}"#;
    let annotations = [(crate::VTEP_ANNOTATION.to_owned(), vtep.to_owned())].into();
    let witness = crate::Node {
        vtep: crate::Vtep::from_annotations(&annotations, &mut Vec::new()),
        network: Some(true),
        ..crate::Node::default()
    };
    let mut cluster = Cluster::default();
    cluster.nodes.insert("witness".to_owned(), witness.into());
    let address = Ipv4Addr::new(192, 0, 2, 9).into();
    let noise = (0..600).map(|it| name("a", &it.to_string()));
    let refused = noise.chain([name("b", "web")]).map(|it| (it, address));
    let published = cluster.refusals_to_publish("witness", &[], &refused.collect());
    assert_eq!(published.len(), 501);
    assert!(published.contains("b/web 192.0.2.9"));
    let is_marked = |namespace| crate::has_unlisted_refusals(&published, namespace);
    assert_eq!(["a", "b"].map(is_marked), [true, false]);

    // Each refusal is listed or marked, and the list stays small enough for an annotation.
    for (namespaces, marks_all) in [(501, false), (1_500, false), (5_000, true)] {
        let names = (0..namespaces).map(|it| name(&format!("{it:063}"), &"s".repeat(63)));
        let refused: BTreeSet<_> = names.map(|it| (it, address)).collect();
        let published = cluster.refusals_to_publish("witness", &[], &refused);
        let is_marked = |namespace: &str| crate::has_unlisted_refusals(&published, namespace);
        for (name, _) in &refused {
            let is_listed = published.contains(&crate::address_refusal(name, address));
            assert!(is_listed || is_marked(&name.namespace), "{name}");
        }
        assert_eq!(is_marked("innocent"), marks_all);
        assert!(crate::claim_list::encode(&published).len() < 200_000);
    }
}
