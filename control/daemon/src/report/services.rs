//! Builds the reply to `viaduct services`: each Service's frontends and backends.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use viaduct_api::services::{self as api, BackendPod, Frontend};
use viaduct_ir::{ExternalBackends, NoBackendAction, Service, Services};
use viaduct_model::{Cluster, ObjectName};
use viaduct_services::{BackendOwner, backends};

use crate::ipcache::{service_matches, service_of};

/// The maximum number of backends for which a reply that lists all Services includes the backends'
/// pod names. With more backends, the names are omitted, because the reply would be many megabytes
/// long.
const MAX_RESOLVED_BACKENDS: usize = 1_000;

/// Lists all Services, or only those that match `name`. The name is either `namespace/name`, or a
/// bare name that matches in any namespace.
pub fn services(services: &Services, cluster: &Cluster, name: Option<&str>) -> api::Services {
    let is_selected = |it: &str| name.is_none_or(|name| service_matches(it, name));
    let texts = |all: &[SocketAddr]| all.iter().map(ToString::to_string).collect::<Vec<_>>();
    let services = services.iter().filter(|(_, it)| is_selected(&it.name));
    let count: usize = services.clone().map(|(_, it)| it.backends.len()).sum();
    let owners = (name.is_some() || count <= MAX_RESOLVED_BACKENDS).then(|| {
        let names = services.clone().map(|(_, it)| service_of(&it.name));
        backends(cluster, &names.collect())
    });
    let frontends = services.map(|(at, it)| Frontend {
        service: it.name.to_string(),
        kind: frontend_type(it, at.address, cluster).to_owned(),
        address: SocketAddr::new(at.address, at.port).to_string(),
        protocol: at.protocol.to_string(),
        backends: texts(&it.backends),
        external_backends: match &it.external {
            ExternalBackends::Same => None,
            ExternalBackends::Only(all) => Some(texts(all)),
        },
        pods: owners.as_ref().map(|owners| pods(it, owners)),
        no_backend: match it.no_backend {
            NoBackendAction::Refused => "refused".to_owned(),
            NoBackendAction::Dropped => "dropped".to_owned(),
        },
        affinity_s: it.affinity.map(|it| it.as_secs()),
        source_ranges: (it.source_ranges.as_deref())
            .map(|all| all.iter().map(ToString::to_string).collect()),
    });
    api::Services {
        services: frontends.collect(),
    }
}

/// Returns the type of the frontend at `address`. One Service can have frontends of every type.
fn frontend_type(service: &Service, address: IpAddr, cluster: &Cluster) -> &'static str {
    if service.virtual_address {
        return "ClusterIP";
    }
    if service.node_port {
        return "NodePort";
    }
    match cluster.services.get(&service_of(&service.name)) {
        Some(it) if it.external.contains(&address) && !it.balanced.contains(&address) => {
            "ExternalIP"
        }
        _ => "LoadBalancer",
    }
}

/// Maps each of a Service's backends to its pod and node.
fn pods(
    service: &Service,
    owners: &BTreeMap<(ObjectName, SocketAddr), BackendOwner>,
) -> BTreeMap<String, BackendPod> {
    let name = service_of(&service.name);
    let outside = match &service.external {
        ExternalBackends::Same => &[][..],
        ExternalBackends::Only(all) => all,
    };
    let all = service.backends.iter().chain(outside);
    let pod = |at: &SocketAddr| {
        let it = owners.get(&(name.clone(), *at));
        BackendPod {
            pod: it.and_then(|it| it.pod.as_ref()).map(ToString::to_string),
            host_network: it.is_some_and(|it| it.host_network),
            node: it.and_then(|it| it.node.clone()),
        }
    };
    all.map(|at| (at.to_string(), pod(at))).collect()
}
