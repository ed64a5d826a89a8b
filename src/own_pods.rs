//! What network policies know this node's pods by where no API server says it, here and at the other nodes.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use viaduct_cni::protocol::PodName;
use viaduct_control::gossip::{PodGroup, PodIdentity, PodPort};
use viaduct_kubernetes::{ObjectName, Objects, Pod};

use crate::desired::Desired;

/// A pod that a runtime names, as the cluster does.
pub(crate) fn object(name: &PodName) -> ObjectName {
    ObjectName {
        namespace: name.namespace.as_str().into(),
        name: name.name.as_str().into(),
    }
}

/// The pods that a runtime has named, by their ports.
fn containers(desired: &Desired) -> HashMap<&str, &PodName> {
    let all = desired.containers();
    all.filter_map(|(port, it)| Some((port.name.as_deref()?, it.pod.as_ref()?)))
        .collect()
}

/// The pods whose namespace and labels stand in the configuration, or were given by a command or a runtime.
pub(crate) fn labelled(desired: &Desired) -> BTreeMap<ObjectName, Pod> {
    let config = desired.config();
    let containers = containers(desired);
    let mut all = BTreeMap::<ObjectName, Pod>::new();
    for port in config.pods.iter().filter(|port| port.network == 0) {
        let Some(identity) = &port.identity else {
            continue;
        };
        let name = containers
            .get(&*port.name)
            .map_or(&port.name, |it| &it.name);
        let name = ObjectName {
            namespace: identity.namespace.as_str().into(),
            name: name.as_str().into(),
        };
        let pod = all.entry(name).or_insert_with(|| Pod {
            labels: Arc::new(identity.labels.clone()),
            node: Some(config.node.name.as_str().into()),
            ..Pod::default()
        });
        pod.addresses.extend(&port.addresses);
    }
    all
}

/// What the other nodes are to know of this node's pods; none: API servers tell them. `here`: this node's pods, as files have
/// them.
pub(crate) fn told(desired: &Desired, here: &Objects<ObjectName, Pod>) -> Option<Vec<PodGroup>> {
    let config = desired.config();
    if config.has_api_servers() {
        return None;
    }
    let containers = containers(desired);
    let labelled = labelled(desired);
    let of_files = here.iter().map(|(name, pod)| (name, &**pod));
    let mut by_address = HashMap::new();
    for (name, pod) in of_files
        .chain(&labelled)
        .filter(|(_, pod)| !pod.host_network)
    {
        by_address.extend(pod.addresses.iter().map(|it| (*it, (name, pod))));
    }
    let mut groups = BTreeMap::<PodIdentity, Vec<IpAddr>>::new();
    for port in config.pods.iter().filter(|port| port.network == 0) {
        let named = containers
            .get(&*port.name)
            .filter(|_| port.identity.is_none());
        let named = named.and_then(|name| here.get_key_value(&object(name)));
        let named = named.map(|(name, pod)| (name, &**pod));
        let mut addresses = port.addresses.iter();
        let known = named.or_else(|| addresses.find_map(|it| by_address.get(it).copied()));
        if let Some((name, pod)) = known {
            let all = groups.entry(identity(name, pod)).or_default();
            all.extend(&port.addresses);
        }
    }
    let groups = groups.into_iter().map(|(identity, addresses)| PodGroup {
        identity,
        addresses,
    });
    Some(groups.collect())
}

fn identity(name: &ObjectName, pod: &Pod) -> PodIdentity {
    let ports = pod.ports.iter().map(|port| PodPort {
        name: port.name.clone(),
        protocol: port.protocol.number(),
        port: port.port,
    });
    PodIdentity {
        namespace: name.namespace.to_string(),
        labels: (*pod.labels).clone(),
        ports: ports.collect(),
    }
}
