//! Tests for route MTUs and path MTU discovery.

use viaduct_netlink::{PathMtuReport, RouteMtu};

use super::*;

const LIFETIME: Duration = Duration::from_secs(600);

fn route_with_mtu(bytes: u32, expires: Option<Duration>) -> ObservedVtep {
    ObservedVtep {
        mtu: Some(RouteMtu { bytes, expires }),
        ..vtep(NeighbourState::Valid, mac(0xb2))
    }
}

fn icmp_report(mtu: u32) -> PathMtuReport {
    PathMtuReport {
        source: [192, 0, 2, 1].into(),
        destination: VTEP.into(),
        port: 8472,
        vni: Vni::new(1),
        mtu,
    }
}

impl ReconcilerFixture {
    fn report_mtu(&mut self, report: PathMtuReport) -> bool {
        self.reconciler.record_path_mtu(&report, LIFETIME, self.now)
    }

    /// Returns three values from the status: the tunnel MTU, where that MTU came from, and the pod
    /// MTU.
    fn mtu(&mut self) -> (u16, MtuSource, u16) {
        let state = self.route_state();
        let RouteState::Resolved {
            mtu,
            mtu_by,
            pod_mtu,
            ..
        } = state
        else {
            panic!("{state:?}");
        };
        assert_eq!(self.next_hop(), tunnel_of(0xe0, 0xb2, mtu));
        (mtu, mtu_by, pod_mtu)
    }
}

#[test]
fn kernel_mtu_applies_until_it_expires() {
    let mut node = start();
    assert_eq!(node.mtu(), (1500, MtuSource::Interface, 1450));
    node.see_vtep(&route_with_mtu(1450, None));
    assert_eq!(node.mtu(), (1450, MtuSource::Route, 1400));
    assert!(
        node.reconciler
            .route_index
            .due_vteps(node.now + LIFETIME)
            .is_empty()
    );
    node.see_vtep(&route_with_mtu(1400, Some(1_000 * MS)));
    assert_eq!(node.mtu(), (1400, MtuSource::Path, 1350));
    assert!(
        node.reconciler
            .route_index
            .due_vteps(node.now + 1_000 * MS)
            .is_empty()
    );
    node.now += 1_050 * MS;
    assert!(node.reconciler.next_due().unwrap() <= node.now);
    assert_eq!(
        node.reconciler.route_index.due_vteps(node.now),
        [IpAddr::from(VTEP)]
    );
    assert!(
        node.reconciler.route_index.due_vteps(node.now).is_empty(),
        "once"
    );
    node.see_vtep(&vtep(NeighbourState::Valid, mac(0xb2)));
    assert_eq!(node.mtu(), (1500, MtuSource::Interface, 1450));
}

#[test]
fn icmp_report_applies_unless_the_kernel_cached_it() {
    let mut node = start();
    assert!(node.report_mtu(icmp_report(1300)));
    // The report takes effect only after a route lookup.
    assert_eq!(node.mtu(), (1500, MtuSource::Interface, 1450));
    node.see_vtep(&vtep(NeighbourState::Valid, mac(0xb2)));
    assert_eq!(node.mtu(), (1300, MtuSource::Path, 1250));
    assert!(!node.report_mtu(icmp_report(1300)), "known");
    assert!(!node.report_mtu(icmp_report(1400)), "more than is known");
    node.now += LIFETIME + 50 * MS;
    assert_eq!(
        node.reconciler.route_index.due_vteps(node.now),
        [IpAddr::from(VTEP)]
    );
    node.see_vtep(&vtep(NeighbourState::Valid, mac(0xb2)));
    assert_eq!(node.mtu(), (1500, MtuSource::Interface, 1450));

    // If the kernel has cached the path MTU, its expiry applies.
    assert!(node.report_mtu(icmp_report(1300)));
    node.see_vtep(&route_with_mtu(1300, Some(1_000 * MS)));
    node.now += 1_050 * MS;
    node.see_vtep(&vtep(NeighbourState::Valid, mac(0xb2)));
    assert_eq!(node.mtu(), (1500, MtuSource::Interface, 1450));
}

#[test]
fn path_change_discards_the_reported_mtu() {
    let router: IpAddr = [192, 0, 2, 254].into();
    let mut node = start();
    assert!(node.report_mtu(icmp_report(1300)));
    node.see_vtep(&vtep(NeighbourState::Valid, mac(0xb2)));
    assert_eq!(node.mtu().0, 1300);
    let other = ObservedVtep {
        paths: vec![path(Some(router), NeighbourState::Valid, mac(0xb2))],
        ..vtep(NeighbourState::Valid, mac(0xb2))
    };
    node.see_vtep(&other);
    assert_eq!(node.mtu().0, 1500);
}

#[test]
fn foreign_reports_are_ignored_and_small_mtus_clamped() {
    let mut node = start();
    for lie in [
        PathMtuReport {
            source: [192, 0, 2, 9].into(),
            ..icmp_report(1300)
        },
        PathMtuReport {
            destination: [192, 0, 2, 9].into(),
            ..icmp_report(1300)
        },
        PathMtuReport {
            port: 4789,
            ..icmp_report(1300)
        },
        PathMtuReport {
            vni: Vni::new(2),
            ..icmp_report(1300)
        },
    ] {
        node.report_mtu(lie);
        node.see_vtep(&vtep(NeighbourState::Valid, mac(0xb2)));
        assert_eq!(node.mtu().0, 1500, "{lie:?}");
    }
    assert!(node.report_mtu(PathMtuReport {
        vni: None,
        ..icmp_report(0)
    }));
    node.see_vtep(&vtep(NeighbourState::Valid, mac(0xb2)));
    assert_eq!(node.mtu(), (552, MtuSource::Path, 502));
}

#[test]
fn small_mtu_warns_only_for_ipv6_prefixes() {
    let mut node = start();
    node.see_vtep(&route_with_mtu(1300, None));
    node.settle();
    let routes = node.reconciler.status().get().routes.clone();
    let warnings: Vec<_> = routes
        .iter()
        .map(|route| match route.state {
            RouteState::Resolved { warning, .. } => warning,
            RouteState::Unresolved { reason, .. } => panic!("{reason}"),
        })
        .collect();
    let [None, Some(six)] = &warnings[..] else {
        panic!("{warnings:?}");
    };
    assert!(six.contains("1250") && six.contains("1280"), "{six}");
}
