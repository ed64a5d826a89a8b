//! Tests the choice of mechanism, and the plan that applies it.

use std::sync::Arc;
use std::time::Duration;

use viaduct_ir::{NoBackendAction, Services};

use super::*;
use crate::ServicePlan;
use crate::ruleset::ServiceRules;

type Case = (ServiceNode, Frontend, Service);

fn backends(all: &[&str]) -> Arc<[SocketAddr]> {
    all.iter().map(|it| it.parse().unwrap()).collect()
}

/// Returns a frontend that the mechanism `by` serves.
fn served(by: Mechanism) -> Case {
    let is_udp = by == Mechanism::UdpFlows;
    let node = ServiceNode {
        socket_lb: true,
        fast_node_ports: true,
        dsr: by == Mechanism::Dsr,
        cluster_prefixes: vec!["10.244.0.0/16".parse().unwrap()],
        pod_prefixes: vec!["10.244.1.0/24".parse().unwrap()],
        ..ServiceNode::default()
    };
    let at = Frontend {
        address: [10, 96, 0, 1].into(),
        protocol: if is_udp { Protocol::Udp } else { Protocol::Tcp },
        port: 80,
    };
    let service = Service {
        name: "shop/web".into(),
        backends: backends(&["10.244.2.2:80"]),
        fallback: Arc::default(),
        draining: Arc::default(),
        local_backends: Arc::default(),
        external: ExternalBackends::Same,
        source_ranges: None,
        affinity: None,
        no_backend: NoBackendAction::Refused,
        virtual_address: is_udp,
        node_port: false,
    };
    (node, at, service)
}

/// Asserts which mechanisms keep their frontend after `change`, by their initials.
#[track_caller]
fn assert_kept(initials: &str, change: fn(&mut Case)) {
    for (initial, client, by) in [
        ('S', Client::Pod, Mechanism::Socket),
        ('U', Client::Pod, Mechanism::UdpFlows),
        ('F', Client::External, Mechanism::FastNodePort),
        ('D', Client::External, Mechanism::Dsr),
    ] {
        let mut case = served(by);
        change(&mut case);
        let found = mechanism(&case.0, client, &case.1, &case.2);
        assert_eq!(found == by, initials.contains(initial), "{by:?}: {found:?}");
    }
}

#[test]
fn each_mechanism_takes_only_what_it_can_serve() {
    assert_kept("SUFD", |_| {});
    assert_kept("UFD", |it| it.0.socket_lb = false);
    assert_kept("SUD", |it| it.0.fast_node_ports = false);
    assert_kept("SFD", |it| it.0.has_flowtable = true);
    assert_kept("", |it| it.1.protocol = Protocol::Sctp);
    assert_kept("UD", |it| it.1.protocol = Protocol::Udp);
    assert_kept("", |it| it.2.backends = Arc::default());
    assert_kept("", |it| it.2.fallback = backends(&["10.244.2.0:53"]));
    assert_kept("D", |it| it.2.source_ranges = Some(Arc::default()));
    assert_kept("", |it| it.2.affinity = Some(Duration::from_secs(1)));
    assert_kept("S", |it| it.2.virtual_address ^= true);
    assert_kept("SU", |it| it.2.external = ExternalBackends::Only([].into()));
    assert_kept("D", |it| it.2.backends = backends(&["[fd00::1]:80"]));
    assert_kept("SD", |it| it.2.backends = backends(&["192.0.2.2:80"]));
    assert_kept("SUD", |it| it.2.backends = backends(&["10.244.1.2:80"]));
    assert_kept("SUD", |it| it.2.backends = backends(&["10.244.2.0:53"]));
    assert_kept("SFD", |it| it.2.backends = it.2.backends.repeat(65).into());
    assert_kept("SD", |it| it.2.backends = it.2.backends.repeat(4097).into());
    assert_kept("SFD", |it| it.0.host_addresses = [it.1.address].into());
}

#[test]
fn the_plan_has_the_slots_of_nftables_after_a_skipped_ruleset() {
    let (node, at, mut service) = served(Mechanism::FastNodePort);
    let (mut rules, mut plan) = (ServiceRules::empty(false, true), ServicePlan::default());
    let mut compile = |all| {
        service.backends = backends(all);
        rules.update(&Services::unit(at, service.clone().into()));
        Arc::new(rules.ruleset())
    };
    let both = ["10.244.1.2:80", "10.244.2.2:80"];
    let remote = Some((backends(&both)[1], Some([10, 244, 1, 0].into())));
    plan.update(&node, &compile(&both[..]));
    assert_eq!(*plan.fast_path[&at], [None, remote]);
    compile(&both[1..]);
    plan.update(&node, &compile(&both[..]));
    assert_eq!(*plan.fast_path[&at], [remote, None]);
    plan.update(&node, &Arc::default());
    assert!(plan.fast_path.is_empty() && plan.sockets.is_empty());
}
