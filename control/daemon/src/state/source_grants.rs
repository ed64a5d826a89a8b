//! Gives the local pods the prefixes of their `[[source_grants]]`.

use ipnet::IpNet;
use viaduct_reconciler::UnderlayAddresses;
use viaduct_reconciler::sources::{MergedState, RejectedEntry, Source};

use super::desired::DesiredState;
use super::local_pods::containers;

/// Sets the granted sources of the pods in `wanted`. Returns the prefixes that are refused because
/// they have addresses of pods or nodes. `own` holds this node's underlay addresses.
pub(super) fn apply(
    desired: &DesiredState,
    own: UnderlayAddresses,
    wanted: &mut MergedState,
) -> Vec<RejectedEntry> {
    let (config, containers) = (desired.config(), containers(desired));
    let routes = &wanted.routes;
    let conflict = |prefix: &IpNet| {
        let nodes = routes.iter().flat_map(|it| it.ips().all());
        let pods = config
            .networks
            .iter()
            .take(1)
            .flat_map(|it| &it.cluster_prefixes);
        let mut taken = nodes
            .chain(own.iter())
            .map(IpNet::from)
            .chain(pods.copied());
        taken.find(|it| it.contains(prefix) || prefix.contains(it))
    };
    let mut refused = Vec::new();
    for interface in wanted.interfaces.iter_mut().filter(|it| it.network == 0) {
        let pod = containers.get(&*interface.endpoint.name);
        let name = pod.map_or(&interface.endpoint.name, |it| &it.name);
        let grants = config.source_grants.iter();
        let grants = grants.filter(|it| it.selects(pod.map(|it| &*it.namespace), name));
        for prefix in grants.flat_map(|it| &it.prefixes) {
            match conflict(prefix) {
                None => interface.granted_sources.push(*prefix),
                Some(taken) => refused.push(RejectedEntry {
                    node: config.node.name.clone(),
                    what: format!("the source grant {prefix} of pod {name}"),
                    why: format!("{taken} belongs to a node or to pods"),
                    source: Source::File,
                    mend: Some("grant a narrower prefix".to_owned()),
                    notice: false,
                }),
            }
        }
    }
    refused
}
