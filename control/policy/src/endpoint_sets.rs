//! The sets of namespaces' external endpoints, which a `toServices` deny rule matches when its
//! Services exceed the size limit.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use viaduct_ir::changes;
use viaduct_model::{EndpointSlice, ObjectName, Objects, in_namespace};

/// The start of such a set's key.
pub(crate) const KEY_PREFIX: &str = "endpoints ";

type Slices = Objects<ObjectName, EndpointSlice>;

fn external(slice: Option<&EndpointSlice>, pod_cidrs: &[IpNet]) -> impl Iterator<Item = IpAddr> {
    let endpoints = slice.into_iter().flat_map(|it| &it.endpoints);
    let addresses = endpoints.map(|it| it.address);
    addresses.filter(|address| !pod_cidrs.iter().any(|it| it.contains(address)))
}

/// Returns the members of the set for `namespaces`.
pub(crate) fn members(
    slices: &Slices,
    namespaces: &BTreeSet<String>,
    pod_cidrs: &[IpNet],
) -> impl Iterator<Item = IpAddr> {
    let slices = namespaces.iter().flat_map(|it| in_namespace(slices, it));
    slices.flat_map(|it| external(Some(it.1), pod_cidrs))
}

/// Returns whether the members may have changed. Changes of pods and of readiness do not count.
pub(crate) fn has_changed(
    [old, new]: [&Slices; 2],
    namespaces: &BTreeSet<String>,
    pod_cidrs: &[IpNet],
) -> bool {
    let mut changed = changes(old, new).filter(|it| namespaces.contains(&*it.0.namespace));
    changed.any(|(_, old, new)| {
        let [old, new] = [old, new].map(|it| external(it.map(AsRef::as_ref), pod_cidrs));
        !old.eq(new)
    })
}
