//! Tests for adding, removing and changing pods.

use viaduct_ir::{Isolation, Policies};
use viaduct_nftables::Table;
use viaduct_policy::ruleset::PolicyRules;

use super::*;
use crate::binding::{InterfaceBinding, InterfaceId};
use crate::options::UnderlayAddresses;
use crate::rules_first::RulesetState;

#[test]
fn startup_applies_the_desired_state() {
    let node = start();
    let reader = node.readers.reader();
    let fib = reader.load();
    let network = fib.network(NetworkId(0)).unwrap();
    assert_eq!(network.overlay_v4, Some([10, 42, 1, 0].into()));
    let interface = fib.interface(InterfaceId(1)).unwrap();
    assert_eq!(
        (interface.mac, interface.gateway_mac),
        (mac(0x10), mac(0xe0))
    );
    assert_eq!(node.local("fd00:42:1::10"), Some(InterfaceId(1)));
    let remote: IpAddr = "fd00:42:2::5".parse().unwrap();
    assert_eq!(fib.remote(NetworkId(0), remote), Some(TunnelId(0)));
    assert_eq!(node.next_hop(), tunnel(0xe0, 0xb2));

    let status = node.reconciler.status().get();
    assert_eq!(status.epoch, fib.epoch());
    assert_eq!(status.interfaces.len(), 2);
    assert_eq!(status.interfaces[0].attached_index, Some(11));
    assert_eq!(status.routes.len(), 2);
    let resolved = RouteState::Resolved {
        next_hops: vec![crate::status::FirstHop {
            address: VTEP.into(),
            mac: mac(0xb2),
            weight: 1,
        }],
        mtu: 1500,
        mtu_by: MtuSource::Interface,
        pod_mtu: 1450,
        warning: None,
    };
    assert_eq!(status.routes.iter().last().unwrap().state, resolved);
}

fn reason(status: &AgentStatus, pod: usize) -> String {
    match &status.interfaces[pod].state {
        InterfaceState::Down { reason, .. } => reason.clone(),
        InterfaceState::Up => "up".into(),
        InterfaceState::Kernel { .. } => "kernel".into(),
    }
}

#[test]
fn failing_pod_does_not_block_others_at_startup() {
    let log = CallLog::default();
    log.fail(Some("admit fd00:42:1::10"));
    let mut node = start_with(options(), &observed(), &[pod(11), pod(12)], log.clone());
    let calls = log.take();
    assert_eq!(
        calls[UP.len() - 2..],
        [
            "expel 10.42.1.10",
            "detach 1",
            "attach 2 12",
            "admit 10.42.1.11"
        ]
    );
    assert!(reason(&node.status(), 0).contains("told to fail"));
    assert_eq!(reason(&node.status(), 1), "up");
    log.fail(None);
    node.now = node.reconciler.next_due().unwrap();
    node.see_interface(&pod(11));
    assert_eq!(reason(&node.status(), 0), "up");
}

#[test]
fn startup_reports_missing_state_and_recovers() {
    let log = CallLog::default();
    let mut early = pod(12);
    early.mac = None;
    let mut node = start_with(options(), &observed(), &[no_pod(), early], log);
    let status = node.status();
    assert!(reason(&status, 0).contains("does not exist"));
    assert!(reason(&status, 1).contains("MAC is unknown"));
    node.see_interface(&pod(11));
    assert_eq!(reason(&node.status(), 0), "up");

    let mut missing = observed();
    missing.underlay.link = None;
    let mut node = start_of(options(), &missing);
    let problem = node.status().underlay_problem.clone().unwrap();
    assert!(problem.contains("no such interface"), "{problem}");
    assert_eq!(reason(&node.status(), 0), "up", "pods do without");
    node.reconciler.observe_underlay(&underlay(), node.now);
    assert_eq!(node.status().underlay_problem, None);

    let mut missing = observed();
    missing.underlay.addresses.clear();
    let mut options = options();
    options.underlay.addresses = UnderlayAddresses::default();
    let mut node = start_of(options, &missing);
    let problem = node.status().underlay_problem.clone().unwrap();
    assert!(problem.contains("no address"), "{problem}");
    node.reconciler.observe_underlay(&underlay(), node.now);
    assert_eq!(node.status().underlay_problem, None);
    assert_eq!(node.next_hop(), tunnel(0xe0, 0xb2));
}

/// A pod that was added by a CLI command is bound to one specific interface. Checks that the pod is
/// not attached to a different interface with the same name, because that interface belongs to
/// another pod.
#[test]
fn a_bound_pod_is_not_given_to_another_interface_of_its_name() {
    let of = |index, last| {
        let mut pod = pod(index);
        pod.link.as_mut().unwrap().mac = Some(mac(last));
        pod
    };
    let known = |index, last| {
        InterfaceBinding::Interface(Some(InterfaceId {
            index,
            mac: Some(mac(last)),
        }))
    };
    let with = |binding| {
        let mut options = options();
        options.interfaces[0].binding = binding;
        options
    };
    let refused = |node: &mut ReconcilerFixture, seen: &ObservedInterface| {
        node.see_interface(seen);
        let why = reason(&node.status(), 0);
        assert!(
            why.contains("the name pod-a has moved to another interface"),
            "{why}"
        );
        let status = node.status();
        let InterfaceState::Down { mend, .. } = &status.interfaces[0].state else {
            panic!("it is up");
        };
        assert!(mend.contains("viaduct pod del a"), "{mend}");
        assert_eq!(node.reconciler.interfaces.tracked_index(InterfaceId(1)), 0);
        assert_eq!(node.local("10.42.1.10"), None);
        assert!(node.reconciler.interfaces.due(node.now).next().is_none());
    };
    // The interface is either already known or seen for the first time.
    for binding in [known(11, 1), known(0, 1), InterfaceBinding::Interface(None)] {
        let mut node = start_with(
            with(binding),
            &observed(),
            &[of(11, 1), pod(12)],
            CallLog::default(),
        );
        assert_eq!(reason(&node.status(), 0), "up");
        node.see_interface(&of(11, 2));
        assert_eq!(reason(&node.status(), 0), "up", "it may change its MAC");
        node.log.take();
        node.reconciler.link_removed(11, node.now);
        assert_eq!(node.log.take(), A_DOWN);
        refused(&mut node, &of(11, 1));
        refused(&mut node, &of(21, 3));
        // Repeating the same request does not reset the binding.
        let options = with(known(11, 1));
        let (interfaces, routes) = (options.interfaces, options.routes);
        node.reconciler
            .reconfigure(interfaces, routes, node.now)
            .unwrap();
        refused(&mut node, &of(21, 3));
        let bound = node.reconciler.current_options().interfaces[0]
            .binding
            .clone();
        assert_eq!(bound, known(0, 2), "for the kernel's path");
        assert_eq!(node.log.take(), [""; 0]);
        node.see_interface(&of(21, 2));
        assert_eq!(reason(&node.status(), 0), "up", "made anew with its MAC");
        assert_eq!(node.log.take(), A_UP);
    }
    // Startup also rejects a replaced interface. A pod from the configuration file matches by name
    // alone.
    let mut node = start_with(
        with(known(11, 1)),
        &observed(),
        &[of(21, 2), pod(12)],
        CallLog::default(),
    );
    refused(&mut node, &of(21, 2));
    let options = with(InterfaceBinding::Name);
    let (interfaces, routes) = (options.interfaces, options.routes);
    node.reconciler
        .reconfigure(interfaces, routes, node.now)
        .unwrap();
    node.see_interface(&of(21, 2));
    assert_eq!(reason(&node.status(), 0), "up");
}

/// Checks that the datapath stays attached to an interface when the interface is renamed.
#[test]
fn renamed_interface_is_tracked_by_ifindex() {
    let mut node = start();
    let mut renamed = pod(11);
    renamed.link.as_mut().unwrap().name = "ens-a".into();
    assert_eq!(node.reconciler.interfaces.tracked_index(InterfaceId(1)), 11);
    node.see_interface(&renamed);
    let mut underlay = underlay();
    underlay.link.as_mut().unwrap().name = "ens1".into();
    node.reconciler.observe_underlay(&underlay, node.now);
    assert_eq!(node.log.take(), [""; 0]);
    let status = node.status();
    assert_eq!(status.underlay_problem, None);
    assert_eq!(status.underlay_interface, "ens1");
    assert_eq!(status.interfaces[0].interface, "ens-a");
    assert_eq!(status.interfaces[0].renamed_from.as_deref(), Some("pod-a"));
    let now = node.reconciler.current_options();
    assert_eq!(now.underlay.name, "ens1");
    assert_eq!(now.interfaces[0].interface, "ens-a");
    drop(now);
    assert!(node.reconciler.interfaces.macs().contains_key("ens-a"));

    // After the interface is removed, the configured name applies again.
    node.reconciler.link_removed(11, node.now);
    node.reconciler.link_removed(UNDERLAY, node.now);
    assert_eq!(node.reconciler.interfaces.tracked_index(InterfaceId(1)), 0);
    assert_eq!(node.reconciler.underlay.link().index(), 0);
    assert_eq!(node.status().interfaces[0].interface, "pod-a");
}

#[test]
fn repeated_observations_change_nothing() {
    let mut node = start();
    let epoch = node.settle();
    for _ in 0..3 {
        node.see_interface(&pod(11));
        node.see_vtep(&vtep(NeighbourState::Valid, mac(0xb2)));
        node.reconciler.observe_underlay(&underlay(), node.now);
        assert_eq!(node.settle(), epoch);
    }
    assert_eq!(node.log.take(), [""; 0]);
}

#[test]
fn pod_detaches_and_reattaches_with_its_interface() {
    let mut node = start();
    node.see_interface(&no_pod());
    node.settle();
    assert_eq!(node.log.take(), A_DOWN);
    assert_eq!(node.local("10.42.1.10"), None);
    assert_eq!(node.local("10.42.1.11"), Some(InterfaceId(2)));
    assert!(matches!(
        node.interface_state(),
        InterfaceState::Down { .. }
    ));

    node.see_interface(&pod(21));
    node.settle();
    assert_eq!(node.log.take(), A_UP);
    assert_eq!(node.local("10.42.1.10"), Some(InterfaceId(1)));
    assert_eq!(node.interface_state(), InterfaceState::Up);
}

/// A node with constant Service updates may never have all of its desired rules.
#[test]
fn a_first_policy_waits_only_for_its_pods_rules() {
    let mut node = start();
    let isolation = Isolation {
        ingress: Some(Arc::default()),
        egress: None,
    };
    let mut policies = Policies::default();
    (policies.isolated).insert([10, 42, 1, 10].into(), Arc::new(isolation));
    let rules = PolicyRules::new(&Arc::new(policies), &[]).ruleset();
    let rules = Arc::new(rules);
    for (installed, is_enforced) in [
        (None, false),
        (Some(&Table::default()), false),
        (Some(&rules.table), true),
    ] {
        let changed = (node.reconciler).update_policies(&rules, RulesetState::Submitted, installed);
        assert_eq!(changed.contains(&InterfaceId(1)), is_enforced);
        node.see_interface(&pod(11));
        node.settle();
        let state = node.interface_state();
        assert_eq!(matches!(state, InterfaceState::Kernel { .. }), is_enforced);
    }
}

#[test]
fn replaced_interface_is_reattached() {
    let mut node = start();
    node.see_interface(&pod(21));
    let both: Vec<&str> = A_DOWN.into_iter().chain(A_UP).collect();
    assert_eq!(node.log.take(), both);
    // The interface moves to another namespace and returns with the same ifindex.
    node.reconciler.link_removed(21, node.now);
    assert_eq!(node.log.take(), A_DOWN);
    node.see_interface(&pod(21));
    assert_eq!(node.log.take(), A_UP);
}

#[test]
fn failed_attach_is_retried_with_backoff() {
    let mut node = start();
    node.see_interface(&no_pod());
    node.log.take();
    node.log.fail(Some("attach 1 21"));
    node.see_interface(&pod(21));
    assert_eq!(node.log.take(), ["attach 1 21"]);
    assert_eq!(node.local("10.42.1.10"), None);
    let mut waits = Vec::new();
    for _ in 0..3 {
        // A failed attempt causes events, which must not trigger the next attempt.
        node.see_interface(&pod(21));
        assert_eq!(node.log.take(), [""; 0]);
        let due = node.reconciler.next_due().unwrap();
        waits.push((due - node.now).as_millis());
        node.now = due;
        assert_eq!(
            node.reconciler.interfaces.due(due).collect::<Vec<_>>(),
            [InterfaceId(1)]
        );
        node.see_interface(&pod(21));
        assert_eq!(node.log.take(), ["attach 1 21"]);
    }
    assert_eq!(waits, [16, 32, 64]);
    node.log.fail(None);
    node.now = node.reconciler.next_due().unwrap();
    node.see_interface(&pod(21));
    assert_eq!(node.log.take(), A_UP);
}

#[test]
fn a_pod_whose_mac_comes_late_is_waited_for() {
    let mut node = start();
    node.see_interface(&no_pod());
    node.log.take();
    let mut early = pod(21);
    early.mac = None;
    node.see_interface(&early);
    assert_eq!(node.log.take(), [""; 0]);
    node.now += 16 * MS;
    node.see_interface(&pod(21));
    assert_eq!(node.log.take(), A_UP);
}

#[test]
fn mac_change_updates_fib_and_datapath() {
    let mut node = start();
    let mut changed = pod(11);
    changed.mac = Some(mac(0x99));
    node.see_interface(&changed);
    node.settle();
    let mac_now = |node: &ReconcilerFixture| {
        node.readers
            .reader()
            .load()
            .interface(InterfaceId(1))
            .unwrap()
            .mac
    };
    assert_eq!(mac_now(&node), mac(0x99));
    // The MAC is kept while it cannot be observed.
    changed.mac = None;
    node.see_interface(&changed);
    node.settle();
    assert_eq!(mac_now(&node), mac(0x99));
    assert_eq!(node.log.take(), ["mac 1 02:00:00:00:00:99"]);
}

#[test]
fn shutdown_detaches_all_pods() {
    let node = start();
    let status = node.reconciler.status();
    node.reconciler.shut_down();
    let expected = [
        "expel 10.42.1.11",
        "expel fd00:42:1::10",
        "expel 10.42.1.10",
        "quiesce",
        "detach 2",
        "detach 1",
    ];
    assert_eq!(node.log.take(), expected);
    let down =
        |interface: &crate::InterfaceStatus| matches!(interface.state, InterfaceState::Down { .. });
    assert!(status.get().interfaces.iter().all(down));
}

#[test]
fn a_link_that_was_down_is_used_when_it_is_up() {
    let mut node = start();
    let mut down = pod(11);
    down.link.as_mut().unwrap().up = false;
    node.see_interface(&down);
    assert_eq!(node.log.take(), A_DOWN);
    // Observing a down link does not build up a backoff.
    for _ in 0..10 {
        node.now += MS;
        node.see_interface(&down);
    }
    assert_eq!(
        node.reconciler
            .interfaces
            .due(node.now + 2_000 * MS)
            .count(),
        0
    );
    node.see_interface(&pod(11));
    let up = ["attach 1 11", "admit 10.42.1.10", "admit fd00:42:1::10"];
    assert_eq!(node.log.take(), up);

    // The link going down also resets a backoff from another failure.
    node.see_interface(&down);
    node.log.fail(Some("attach 1 11"));
    node.see_interface(&pod(11));
    node.log.take();
    node.see_interface(&down);
    node.log.fail(None);
    node.see_interface(&pod(11));
    assert_eq!(node.log.take(), up);
}
