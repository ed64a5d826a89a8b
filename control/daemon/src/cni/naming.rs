//! Derives a container's interface alias, MAC addresses and [`Endpoint`] from a CNI request.

use std::net::IpAddr;

use viaduct_cni::hash::fnv1a;
use viaduct_cni::protocol::{AddRequest, AttachmentId, CniError, HOST_PREFIX, PodName, code};
use viaduct_config::{Config, Endpoint, Mac, PodIdentityConfig, RateConfig};
use viaduct_encap::MacAddr;

/// The maximum length of an interface alias, in bytes. The kernel accepts `IFALIASZ - 1` bytes, and
/// the netlink crate uses one of them for a terminating NUL.
const MAX_ALIAS_LEN: usize = 254;

/// Returns the index of the named network, or of the default network if `name` is `None`.
pub(super) fn network_index(config: &Config, name: Option<&str>) -> Result<usize, CniError> {
    let Some(name) = name else { return Ok(0) };
    let mut all = config.networks.iter();
    all.position(|network| network.name == name).ok_or_else(|| {
        let known: Vec<_> = config.networks.iter().map(|it| &*it.name).collect();
        let known = known.join(", ");
        let text = format!("this node has no network {name:?}; it has: {known}");
        CniError::new(code::INVALID_CONFIGURATION, text)
    })
}

/// Builds the endpoint (pod interface) for a container in the network with the index `network`. The
/// endpoint is not validated. It gets its name later, when it is added to the desired state,
/// because the name must be unique there.
pub(super) fn container_endpoint(
    config: &Config,
    request: &AddRequest,
    id: &AttachmentId,
    network: usize,
    addresses: &[IpAddr],
) -> Result<Endpoint, CniError> {
    let mac = match &request.mac {
        Some(mac) => parse_mac(mac)?,
        None => derive_mac(id, "container"),
    };
    let bandwidth = request.bandwidth.unwrap_or_default();
    // Labels from the API server take precedence over those in the request.
    let labels = Some(&request.labels).filter(|it| !it.is_empty() && !config.has_api_servers());
    let namespace = request.pod.as_ref().map_or("default", |it| &it.namespace);
    // An address outside this node's prefixes means that the container has moved from another node.
    let prefixes = &config.networks[network].pod_prefixes;
    let own = |address: &IpAddr| prefixes.iter().any(|it| it.contains(address));
    Ok(Endpoint {
        interface: id.host_interface(),
        network,
        addresses: addresses.to_vec(),
        moved: !addresses.iter().any(own),
        mac: Some(Mac(mac.0)),
        egress: rate_limit(bandwidth.egress_rate, bandwidth.egress_burst),
        ingress: rate_limit(bandwidth.ingress_rate, bandwidth.ingress_burst),
        identity: labels.map(|labels| PodIdentityConfig {
            namespace: namespace.to_owned(),
            labels: labels.clone(),
        }),
        ..Endpoint::default()
    })
}

/// Converts one direction of the CNI `bandwidth` capability. Returns `None` if it is unlimited.
fn rate_limit(bits_per_second: i64, burst_bits: i64) -> Option<RateConfig> {
    // Kubernetes passes a burst of `i32::MAX` or more for "unset". Using it would disable the limit
    // for minutes.
    let is_set = (1..i64::from(i32::MAX)).contains(&burst_bits);
    let burst = is_set.then_some(burst_bits.unsigned_abs());
    (bits_per_second > 0).then(|| RateConfig::new(bits_per_second.unsigned_abs(), burst))
}

/// Checks whether `name` looks like an interface name that [`AttachmentId::host_interface`]
/// generates.
pub(super) fn is_host_interface(name: &str) -> bool {
    let digits = name.strip_prefix(HOST_PREFIX);
    digits.is_some_and(|it| it.len() == 12 && it.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

/// Builds the alias of a container's host-side interface, which `ip link` shows. The alias names
/// the node, the pod and the container.
pub(super) fn alias(config: &Config, request: &AddRequest, id: &AttachmentId) -> String {
    let pod = request.pod.as_ref().map(ToString::to_string);
    let name = pod.or_else(|| request.name.clone());
    let name = name.map(|name| format!("{name}, "));
    let node = &config.node.name;
    let alias = format!("viaduct {node}: {}{id}", name.unwrap_or_default());
    let printed = alias.chars().filter(|c| matches!(c, ' '..='~'));
    printed.take(MAX_ALIAS_LEN).collect()
}

/// The parts parsed from an interface [`alias`]. Any part can be missing if the alias was
/// truncated.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct InterfaceAlias {
    pub(super) pod: Option<PodName>,
    pub(super) name: Option<String>,
    pub(super) id: Option<AttachmentId>,
}

/// Parses the result of [`alias`].
pub(super) fn parse_alias(alias: &str) -> InterfaceAlias {
    let text = alias.strip_prefix("viaduct ");
    let Some((_, rest)) = text.and_then(|it| it.split_once(": ")) else {
        return InterfaceAlias::default();
    };
    let named = rest.rsplit_once(", ");
    let (name, id) = named.map_or((None, rest), |(name, id)| (Some(name), id));
    let pod = name.and_then(|it| it.split_once('/'));
    let id = id.split_once(" of container ");
    InterfaceAlias {
        pod: pod.map(|(namespace, name)| PodName {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            uid: None,
        }),
        name: name.filter(|_| pod.is_none()).map(str::to_owned),
        id: id.map(|(interface, container)| AttachmentId {
            container: container.to_owned(),
            interface: interface.to_owned(),
        }),
    }
}

/// Derives a locally administered unicast MAC for one end of a container's veth by hashing the
/// attachment `id` together with `end`.
pub(super) fn derive_mac(id: &AttachmentId, end: &str) -> MacAddr {
    let hash = fnv1a(format!("{id} {end}").as_bytes());
    let [a, b, c, d, e, f, ..] = hash.to_be_bytes();
    MacAddr([a & 0xfc | 0x02, b, c, d, e, f])
}

fn parse_mac(text: &str) -> Result<MacAddr, CniError> {
    text.parse().map_err(|_| {
        let text = format!("{text:?} is not a MAC address, such as 02:00:00:00:00:07");
        CniError::new(code::INVALID_CONFIGURATION, text)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alias_identifies_its_container() {
        for (alias, pod, name, has_id) in [
            (
                "viaduct a: shop/db, eth0 of container web",
                "shop/db",
                "",
                true,
            ),
            (
                "viaduct a: backup, eth0 of container web",
                "",
                "backup",
                true,
            ),
            ("viaduct a: eth0 of container web", "", "", true),
            ("viaduct a: shop/db, eth0 of cont", "shop/db", "", false),
            ("viaduct a: shop/truncated-na", "", "", false),
            ("", "", "", false),
        ] {
            let parsed = parse_alias(alias);
            assert_eq!(parsed.pod.map(|it| it.to_string()).unwrap_or_default(), pod);
            assert_eq!(parsed.name.unwrap_or_default(), name);
            // Release 6af81c4 gave this container's interface the same name.
            let host = parsed.id.map(|it| it.host_interface());
            assert_eq!(host.as_deref(), has_id.then_some("vd32a110b404fd"));
        }
    }
}
