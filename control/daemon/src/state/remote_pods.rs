//! The pods of other nodes, learned by gossip when there is no API server.
//!
//! A node is trusted only for the pod addresses that are routed to it.
//!
//! Its labels stay valid while it is unreachable. Namespace labels, and the pods for a Service's
//! `selector`, come only from this node's own manifests.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_gossip::{PodIdentity, PodsByNode};
use viaduct_ir::{Protocol, changes};
use viaduct_kubernetes::ClusterState;
use viaduct_model::{NamedPort, ObjectName, Objects, Pod};

use super::merge::MergeResult;

/// The maximum number of pod addresses that are accepted from one remote node's gossip. The value
/// is four times the maximum number of pods on a node.
const MAX_ADDRESSES: usize = 4096;

/// Maps pod addresses to nodes by longest prefix match, as routing does.
#[derive(Debug, Default, PartialEq, Eq)]
struct PrefixOwners {
    nodes: HashMap<IpNet, Arc<str>>,
    lengths: BTreeSet<u8>,
}

impl PrefixOwners {
    /// Builds the map from prefixes to nodes. Only the routes of the default network are included,
    /// because no other network has network policies. The nodes' own addresses are left out.
    fn from_routes(merged: &MergeResult) -> Self {
        let mut all = Self::default();
        let wanted = &merged.wanted;
        for (route, origin) in wanted.routes.iter().zip(&wanted.origins) {
            // A route without a node name belongs to no gossip peer.
            let node: Arc<str> = origin.node.as_deref().unwrap_or_default().into();
            for prefix in route.prefixes.iter().filter(|_| route.network == 0) {
                all.add(*prefix, &node);
            }
        }
        // Pods that have moved here keep an address from another node's prefix.
        let here = wanted
            .interfaces
            .iter()
            .filter(|interface| interface.network == 0);
        for address in here.flat_map(|interface| &interface.addresses) {
            if all.owner_of(*address).is_some() {
                all.add(IpNet::from(*address), &Arc::default());
            }
        }
        all
    }

    fn add(&mut self, prefix: IpNet, node: &Arc<str>) {
        self.lengths.insert(prefix.prefix_len());
        self.nodes.insert(prefix, Arc::clone(node));
    }

    fn owner_of(&self, address: IpAddr) -> Option<&str> {
        let owner = self.lengths.iter().rev().find_map(|length| {
            let prefix = IpNet::new(address, *length).ok()?;
            self.nodes.get(&prefix.trunc())
        });
        owner.map(|it| &**it)
    }

    /// Returns the pods that `node` advertises, keyed by address. Only addresses that are routed to
    /// `node` are included, up to a limit of `MAX_ADDRESSES` addresses.
    fn pods_of<'a>(
        &self,
        node: &str,
        advertised: &'a PodsByNode,
    ) -> BTreeMap<IpAddr, &'a PodIdentity> {
        let all = advertised.get(node).into_iter().flat_map(|it| &**it);
        let own = all.filter(|(address, _)| self.owner_of(**address) == Some(node));
        own.take(MAX_ADDRESSES)
            .map(|(address, identity)| (*address, &**identity))
            .collect()
    }
}

/// Pod objects for the pods that other nodes advertise by gossip.
#[derive(Debug, Default)]
pub(crate) struct RemotePods {
    advertised: PodsByNode,
    /// The merge result from which `owners` was built.
    merged: Option<Arc<MergeResult>>,
    owners: PrefixOwners,
    /// The remote pods, keyed by namespace and name. Each pod's IP address is used as the pod's
    /// name, because the address is unique.
    pods: Objects<ObjectName, Pod>,
    names: HashMap<IpAddr, ObjectName>,
}

impl RemotePods {
    /// Updates the remote pods from the pods that other nodes advertise and from the current
    /// routes. Returns `true` if the set of pods has changed.
    pub(crate) fn update(&mut self, advertised: &PodsByNode, merged: &Arc<MergeResult>) -> bool {
        let before = self.pods.clone();
        if self
            .merged
            .as_ref()
            .is_none_or(|it| !Arc::ptr_eq(it, merged))
        {
            self.merged = Some(Arc::clone(merged));
            let owners = PrefixOwners::from_routes(merged);
            if owners != self.owners {
                *self = Self {
                    owners,
                    merged: self.merged.take(),
                    ..Self::default()
                };
            }
        }
        let same = |node: &String| match (self.advertised.get(node), advertised.get(node)) {
            (Some(old), Some(new)) => Arc::ptr_eq(old, new),
            _ => false,
        };
        let nodes: BTreeSet<_> = self.advertised.keys().chain(advertised.keys()).collect();
        let changed: Vec<String> = (nodes.into_iter())
            .filter(|node| !same(node))
            .cloned()
            .collect();
        for node in &changed {
            self.update_node(node, advertised);
        }
        if !changed.is_empty() {
            self.advertised.clone_from(advertised);
        }
        changes(&before, &self.pods).next().is_some()
    }

    fn update_node(&mut self, node: &str, advertised: &PodsByNode) {
        let (before, now) = (
            self.owners.pods_of(node, &self.advertised),
            self.owners.pods_of(node, advertised),
        );
        let gone = before
            .iter()
            .filter(|(address, identity)| now.get(address) != Some(identity));
        for (address, _) in gone {
            if let Some(name) = self.names.remove(address) {
                self.pods.remove(&name);
            }
        }
        let new = now
            .iter()
            .filter(|(address, identity)| before.get(address) != Some(identity));
        for (address, identity) in new {
            let name = ObjectName {
                namespace: identity.namespace.as_str().into(),
                name: address.to_string().into(),
            };
            let pod = pod(node, *address, identity);
            self.pods.insert(name.clone(), Arc::new(pod));
            self.names.insert(*address, name);
        }
    }

    /// Adds the pods that other nodes advertise to `state`, a cluster state that was read from
    /// manifest files.
    ///
    /// If a manifest agrees with the advertisement for an address, its Pod object is kept for its
    /// more useful name. If they disagree, the advertisement wins, because it is more recent.
    pub(crate) fn merge_into(&self, mut state: ClusterState) -> ClusterState {
        if self.pods.is_empty() {
            return state;
        }
        let mut pods = self.pods.clone();
        for (name, pod) in &state.cluster.pods {
            let known =
                |it: &IpAddr| Some((self.names.get(it)?, self.pods.get(self.names.get(it)?)?));
            let alike = |it: &IpAddr| {
                known(it).is_none_or(|(known, other)| {
                    known.namespace == name.namespace
                        && other.labels == pod.labels
                        && other.ports == pod.ports
                })
            };
            for (known, _) in pod
                .addresses
                .iter()
                .filter(|it| alike(it))
                .filter_map(known)
            {
                pods.remove(known);
            }
            let mut pod = Arc::clone(pod);
            if !pod.addresses.iter().all(alike) {
                let others: Vec<_> = pod
                    .addresses
                    .iter()
                    .copied()
                    .filter(|it| alike(it))
                    .collect();
                Arc::make_mut(&mut pod).addresses = others;
            }
            pods.insert(name.clone(), pod);
        }
        Arc::make_mut(&mut state.cluster).pods = pods;
        state
    }
}

fn pod(node: &str, address: IpAddr, identity: &PodIdentity) -> Pod {
    let ports = identity.ports.iter().filter_map(|port| {
        let mut protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].into_iter();
        Some(NamedPort {
            name: port.name.clone(),
            protocol: protocols.find(|it| it.number() == port.protocol)?,
            port: port.port,
        })
    });
    Pod {
        addresses: vec![address],
        labels: Arc::new(identity.labels.clone()),
        node: Some(node.into()),
        ports: Arc::new(ports.collect()),
        ..Pod::default()
    }
}

#[cfg(test)]
mod tests {
    use viaduct_encap::MacAddr;
    use viaduct_gossip::PodPort;
    use viaduct_model::Cluster;
    use viaduct_reconciler::RouteOptions;
    use viaduct_reconciler::sources::{MergedState, RouteOrigin, Source};

    use super::*;

    /// Builds a merge result with a route for each pair of node and prefix.
    fn routes(all: &[(&str, &str)]) -> Arc<MergeResult> {
        let mut wanted = MergedState::default();
        for (node, prefix) in all {
            wanted.routes.push(RouteOptions {
                network: 0,
                prefixes: vec![prefix.parse().expect("a prefix")],
                addresses: Vec::new(),
                primary_ips: Vec::new(),
                external_ips: Vec::new(),
                vtep: [192, 0, 2, 1].into(),
                udp_checksum6: true,
                vtep_mac: MacAddr([2, 0, 0, 0, 0, 1]),
            });
            wanted.origins.push(RouteOrigin {
                source: Source::Gossip,
                node: Some((*node).to_owned()),
            });
        }
        Arc::new(MergeResult {
            wanted,
            ..MergeResult::default()
        })
    }

    /// Builds gossip advertisements of pods. Each tuple in `all` holds a pod's node, address and
    /// `app` label.
    fn advertisements(all: &[(&str, &str, &str)]) -> PodsByNode {
        let mut pods = BTreeMap::<String, BTreeMap<IpAddr, Arc<PodIdentity>>>::new();
        for (node, address, app) in all {
            let identity = PodIdentity {
                namespace: "shop".into(),
                labels: [("app".to_owned(), (*app).to_owned())].into(),
                ports: [("http", 6, 8080), ("odd", 200, 1)]
                    .map(|(name, protocol, port)| PodPort {
                        name: name.into(),
                        protocol,
                        port,
                    })
                    .into(),
            };
            let of = pods.entry((*node).to_owned()).or_default();
            of.insert(address.parse().expect("an address"), identity.into());
        }
        pods.into_iter()
            .map(|(node, pods)| (node, Arc::new(pods)))
            .collect()
    }

    /// Merges the remote pods into `files`, a cluster that was read from manifest files. Returns a
    /// text that lists each pod's name, address and `app` label.
    fn describe_pods(remote: &RemotePods, files: &Cluster) -> String {
        let state = ClusterState {
            cluster: Arc::new(files.clone()),
            ..ClusterState::default()
        };
        let joined = remote.merge_into(state);
        let pods = joined.cluster.pods.iter().flat_map(|(name, pod)| {
            assert_eq!((pod.ports.len(), pod.ports[0].port), (1, 8080));
            let app = &pod.labels["app"];
            let addresses = pod.addresses.iter();
            addresses.map(move |it| format!("{} {it} {app}", name.name))
        });
        pods.collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn a_node_is_trusted_only_for_addresses_routed_to_it() {
        let nobody = Cluster::default();
        let mut remote = RemotePods::default();
        let initial = routes(&[("a", "10.244.1.0/24"), ("c", "10.244.3.0/24")]);
        let lies = advertisements(&[
            ("a", "10.244.1.2", "db"),
            ("c", "10.244.1.2", "web"),
            ("c", "10.244.9.9", "web"),
            ("d", "10.244.1.3", "web"),
        ]);
        assert!(remote.update(&lies, &initial));
        assert_eq!(describe_pods(&remote, &nobody), "10.244.1.2 10.244.1.2 db");
        assert!(!remote.update(&lies, &initial));
        // The pod moves to another node, with its address.
        let moved = routes(&[("a", "10.244.1.0/24"), ("c", "10.244.1.2/32")]);
        assert!(remote.update(&lies, &moved));
        assert_eq!(describe_pods(&remote, &nobody), "10.244.1.2 10.244.1.2 web");
        // The owning node advertises a different pod, and then none.
        assert!(remote.update(&advertisements(&[("c", "10.244.1.2", "new")]), &moved));
        assert_eq!(describe_pods(&remote, &nobody), "10.244.1.2 10.244.1.2 new");
        assert!(remote.update(&advertisements(&[("a", "10.244.1.2", "db")]), &moved));
        assert_eq!(describe_pods(&remote, &nobody), "");
    }

    #[test]
    fn manifests_apply_unless_an_advertisement_contradicts_them() {
        let object = |name: &str, address: &str, app: &str| {
            format!(
                "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, namespace: shop, labels: {{app: {app}}}}}\n\
                 spec: {{nodeName: a, containers: [{{ports: [{{name: http, containerPort: 8080}}]}}]}}\nstatus: {{podIP: {address}}}\n"
            )
        };
        let files = [
            object("old", "10.244.1.2", "web"),
            object("same", "10.244.1.3", "web"),
            object("silent", "10.244.1.4", "web"),
        ];
        let files = viaduct_kubernetes::decode_manifest(&files.concat()).expect("sound");
        let mut remote = RemotePods::default();
        let says = advertisements(&[("a", "10.244.1.2", "db"), ("a", "10.244.1.3", "web")]);
        remote.update(&says, &routes(&[("a", "10.244.1.0/24")]));
        assert_eq!(
            describe_pods(&remote, &files),
            "10.244.1.2 10.244.1.2 db; same 10.244.1.3 web; silent 10.244.1.4 web"
        );
    }
}
