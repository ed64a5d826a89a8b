//! Tests of the addresses, routes, neighbours and FDB entries that the kernel fallback plans.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use viaduct_netlink::{KernelEntry, KernelRouteTarget};

use super::desired_entries::DesiredEntries;
use super::inputs::{EntryInputs, PodLink, VxlanIfindexes};
use crate::options::{AgentOptions, RouteOptions};
use crate::testing;

/// Returns the desired kernel entries and the conflict messages for a node that has `pods` and one
/// IPv4 VXLAN device.
fn desired_entries(
    options: &AgentOptions,
    pods: &[PodLink<'_>],
    v6: bool,
) -> (Vec<KernelEntry>, Vec<String>) {
    let mut wanted = DesiredEntries::default();
    let devices = VxlanIfindexes {
        v4: Some(9),
        v6: None,
    };
    wanted.update(&EntryInputs {
        narrow_paths: &std::sync::Arc::default(),
        dsr_devices: VxlanIfindexes::default(),
        network: &options.networks[0],
        routes: &options.routes,
        devices,
        pods,
        v6,
        device_v6: true,
        spared: &BTreeSet::new(),
    });
    let entries = wanted.keys().filter_map(|key| wanted.get(key).copied());
    (entries.collect(), wanted.conflicts().to_vec())
}

fn planned() -> Vec<KernelEntry> {
    planned_for(&testing::options())
}

fn planned_for(options: &AgentOptions) -> Vec<KernelEntry> {
    let pods = options.interfaces.iter().zip(5..);
    let pods: Vec<_> = pods.map(|(pod, index)| PodLink { index, pod }).collect();
    let (entries, conflicts) = desired_entries(options, &pods, true);
    assert_eq!(conflicts, Vec::<String>::new());
    entries
}

/// Adds a route to a second node, after modifying the route with `change`. Returns the resulting
/// conflict messages, and the destinations of the routes through the VXLAN device.
fn conflicts(change: impl Fn(&mut RouteOptions)) -> (Vec<String>, Vec<String>) {
    let mut options = testing::options();
    let mut second = testing::route(3);
    change(&mut second);
    Arc::make_mut(&mut options.routes).push(second);
    let (entries, conflicts) = desired_entries(&options, &[], true);
    let routes = entries.iter().filter_map(|entry| match entry {
        KernelEntry::Route {
            destination,
            way: KernelRouteTarget::Interface { .. },
        } => Some(destination.to_string()),
        _ => None,
    });
    (conflicts, routes.collect())
}

#[test]
fn conflicting_entries_are_reported_and_first_wins() {
    let (found, routes) = conflicts(|_| {});
    assert!(found.is_empty());
    assert!(routes.contains(&"10.42.3.0/24".to_owned()), "{routes:?}");

    let (found, routes) = conflicts(|second| second.vtep_mac = testing::mac(0xa2));
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0].contains("192.0.2.2 and 192.0.2.3"));
    assert!(!routes.contains(&"10.42.3.0/24".to_owned()), "{routes:?}");
    assert!(routes.contains(&"10.42.2.0/24".to_owned()), "{routes:?}");

    let (found, routes) = conflicts(|second| {
        second.prefixes.push("10.42.2.0/25".parse().unwrap());
    });
    assert!(found[0].starts_with("10.42.2.0/25 and"));
    assert!(routes.contains(&"10.42.3.0/24".to_owned()), "{routes:?}");
    assert!(!routes.contains(&"10.42.2.0/25".to_owned()), "{routes:?}");

    // One node in two routes is no conflict.
    let (found, _) = conflicts(|second| {
        second.vtep = testing::VTEP.into();
        second.vtep_mac = testing::mac(0xa2);
    });
    assert!(found.is_empty(), "{found:?}");
}

#[test]
fn host_without_ipv6_gets_no_ipv6_entries() {
    let options = testing::options();
    let pod = PodLink {
        index: 5,
        pod: &options.interfaces[0],
    };
    let (entries, _) = desired_entries(&options, &[pod], false);
    assert!(entries.iter().all(KernelEntry::is_v4));
    assert!(entries.len() > 5);
}

/// Checks that no IPv6 addresses or routes are planned for a VXLAN device without IPv6. The kernel
/// disables IPv6 on a device whose MTU is below the IPv6 minimum.
#[test]
fn device_without_ipv6_gets_no_ipv6_entries() {
    let options = testing::options();
    let pod = PodLink {
        index: 5,
        pod: &options.interfaces[0],
    };
    let mut wanted = DesiredEntries::default();
    let mut update = |device_v6| {
        wanted.update(&EntryInputs {
            narrow_paths: &std::sync::Arc::default(),
            dsr_devices: VxlanIfindexes::default(),
            network: &options.networks[0],
            routes: &options.routes,
            devices: VxlanIfindexes {
                v4: Some(9),
                v6: None,
            },
            pods: std::slice::from_ref(&pod),
            v6: true,
            device_v6,
            spared: &BTreeSet::new(),
        });
        let entries = wanted.keys().filter_map(|key| wanted.get(key).copied());
        entries.collect::<Vec<_>>()
    };
    let six_on = |entries: &[KernelEntry], index| {
        let six = entries.iter().filter(|entry| !entry.is_v4());
        six.filter(|entry| match entry {
            KernelEntry::Route {
                way: KernelRouteTarget::Interface { interface, .. },
                ..
            } => *interface == index,
            entry => entry.interface() == Some(index),
        })
        .count()
    };
    let own: IpAddr = "fd00:42:1::".parse().unwrap();
    let from_own = |entries: &[KernelEntry]| {
        entries.iter().any(|entry| {
                matches!(entry, KernelEntry::Route { way: KernelRouteTarget::Interface { source, .. }, .. } if *source == Some(own))
            })
    };
    let with = update(true);
    assert!(six_on(&with, 9) > 0 && from_own(&with));
    let without = update(false);
    assert_eq!(six_on(&without, 9), 0);
    assert_eq!(six_on(&without, 5), six_on(&with, 5), "pods here keep it");
    assert!(!from_own(&without), "an address that is not there");
}

#[test]
fn node_entries_match_flannel() {
    let entries = planned();
    let via: IpAddr = "10.42.2.0".parse().unwrap();
    let mac = testing::mac(0xa2);
    assert!(entries.contains(&KernelEntry::Fdb {
        interface: 9,
        mac,
        to: "192.0.2.2".parse().unwrap()
    }));
    assert!(entries.contains(&KernelEntry::Neighbour {
        interface: 9,
        address: via,
        mac
    }));
    assert!(entries.contains(&KernelEntry::Route {
        destination: "10.42.2.0/24".parse().unwrap(),
        way: KernelRouteTarget::Interface {
            mtu: None,
            interface: 9,
            via: Some(via),
            source: Some("10.42.1.0".parse().unwrap())
        }
    }));
}

#[test]
fn unassigned_cluster_range_is_unreachable() {
    let unreachable = KernelEntry::Route {
        destination: "10.42.0.0/16".parse().unwrap(),
        way: KernelRouteTarget::Unreachable,
    };
    assert!(planned().contains(&unreachable));
}

#[test]
fn pods_have_gateways_and_are_proxied_for() {
    let entries = planned();
    for gateway in [
        "169.254.1.1/32",
        "fe80::1/64",
        "10.42.1.1/32",
        "fd00:42:1::1/128",
    ] {
        let address = gateway.parse().unwrap();
        let interface = 6;
        assert!(
            entries.contains(&KernelEntry::Address { interface, address }),
            "{gateway}"
        );
    }
    let address = "fd00:42:1::10".parse().unwrap();
    let of = |interface| KernelEntry::Proxy { interface, address };
    assert!(entries.contains(&of(6)), "the other pod's interface");
    assert!(!entries.contains(&of(5)), "not its own");
    let mut options = testing::options();
    options.interfaces[1].container = true;
    assert!(!planned_for(&options).contains(&of(6)), "it asks for none");
}
