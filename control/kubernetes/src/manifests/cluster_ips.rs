//! Assigns ClusterIPs to Services that have none, as an API server would.
//!
//! An address is derived from a hash of the Service's name, so nodes agree without talking to each
//! other. A collision is resolved by taking the next free address. A Service keeps an address that
//! it already has, even if a newer Service would win the collision.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_model::{ObjectName, Problem};

use super::kinds::SERVICE;
use super::store::ManifestStore;

/// Maps each assigned ClusterIP to its Service.
pub(super) type Assigned = BTreeMap<IpAddr, ObjectName>;

/// Assigns ClusterIPs from `prefixes` to the Services in `store` that have no ClusterIP, and
/// records the assignments in `assigned`.
pub(super) fn assign(
    store: &mut ManifestStore,
    prefixes: &[IpNet],
    assigned: &mut Assigned,
) -> Vec<Problem> {
    let services = store.cluster.services.values();
    let explicit: BTreeSet<IpAddr> = services.flat_map(|it| it.addresses.clone()).collect();
    let requests = store.unassigned.iter();
    let requests: Vec<_> = requests
        .map(|(name, it)| (name, it.prefixes(prefixes)))
        .collect();
    let afresh = allocate(&requests, &explicit, &Assigned::new());
    let actual = allocate(&requests, &explicit, assigned);
    let mut problems = Vec::new();
    assigned.clear();
    for (((name, wanted), addresses), afresh) in requests.iter().zip(actual).zip(afresh) {
        let mut report = |cause: &str, effect: &str, fix: &str| {
            let object = SERVICE.reference((*name).clone());
            problems.push(Problem::new(object, "spec.clusterIP", cause, effect, fix));
        };
        if wanted.is_empty() {
            report(
                "not set, and [kubernetes] has no `service_prefixes` for its address family",
                "the Service has no ClusterIP",
                "add `clusterIP` to the Service, or set `service_prefixes` in [kubernetes]",
            );
        } else if addresses.len() < wanted.len() {
            report(
                "not set, and `service_prefixes` has no free address",
                "the Service lacks a ClusterIP",
                "add `clusterIP` to the Service, or enlarge `service_prefixes`",
            );
        } else if addresses != afresh {
            let list: Vec<_> = addresses.iter().map(|it| format!("\"{it}\"")).collect();
            report(
                "not set, and the derived address has collided with another Service's",
                "the Service keeps its address here, but a rebooted node would derive another",
                &format!("add `clusterIPs: [{}]` to the Service", list.join(", ")),
            );
        }
        assigned.extend(addresses.iter().map(|it| (*it, (*name).clone())));
        if let Some(service) = store.cluster.services.get_mut(*name) {
            Arc::make_mut(service).addresses = addresses;
        }
    }
    problems
}

/// Allocates ClusterIPs, and returns one list of addresses for each Service in `requests`.
fn allocate(
    requests: &[(&ObjectName, Vec<IpNet>)],
    explicit: &BTreeSet<IpAddr>,
    previous: &Assigned,
) -> Vec<Vec<IpAddr>> {
    let previous = previous.iter().filter(|it| !explicit.contains(it.0));
    let previous: BTreeMap<_, _> =
        (previous.map(|(address, name)| ((name, address.is_ipv6()), *address))).collect();
    let kept = |name: &ObjectName, prefix: &IpNet| {
        let address = previous.get(&(name, prefix.addr().is_ipv6())).copied();
        address.filter(|it| prefix.contains(it))
    };
    let mut taken = explicit.clone();
    for (name, prefixes) in requests {
        taken.extend(prefixes.iter().filter_map(|it| kept(name, it)));
    }
    let mut full = BTreeSet::<IpNet>::new();
    let mut all = Vec::new();
    for (name, prefixes) in requests {
        let mut addresses = Vec::new();
        for prefix in prefixes {
            let mut address = kept(name, prefix);
            if address.is_none() && !full.contains(prefix) {
                address = candidates(name, *prefix).find(|it| taken.insert(*it));
            }
            match address {
                Some(address) => addresses.push(address),
                None => full.extend([*prefix]),
            }
        }
        all.push(addresses);
    }
    all
}

/// Lists the addresses of `prefix` in the order in which they are tried as the ClusterIP of Service
/// `name`.
///
/// As in Kubernetes (KEP-3070), the lowest addresses come last and so stay free for explicit ones.
fn candidates(name: &ObjectName, prefix: IpNet) -> impl Iterator<Item = IpAddr> + use<> {
    let size = 1_u32 << (prefix.max_prefix_len() - prefix.prefix_len()).clamp(2, 31);
    let reserved = if size > 32 {
        (size / 16).clamp(16, 256)
    } else {
        0
    };
    // The first and the last address are never used.
    let (low, end) = (reserved + 1, size - 1);
    // FNV-1a. Changing the hash would move addresses.
    let hash = name
        .to_string()
        .bytes()
        .fold(0x811c_9dc5_u32, |hash, byte| {
            (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
        });
    let start = low + hash % (end - low);
    let offsets = (start..end).chain(low..start).chain(1..low);
    offsets.map(move |offset| match prefix.network() {
        IpAddr::V4(base) => IpAddr::V4(Ipv4Addr::from_bits(base.to_bits() + offset)),
        IpAddr::V6(base) => IpAddr::V6(Ipv6Addr::from_bits(base.to_bits() + u128::from(offset))),
    })
}
