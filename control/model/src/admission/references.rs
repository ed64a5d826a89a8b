//! Resolves the Services and CiliumCIDRGroups that Cilium's policies refer to.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use viaduct_fib::changes;

use crate::cilium::{CidrGroup, CiliumObjects, CiliumPeer, CiliumPolicy, ObjectMatch, Reference};
use crate::cluster::Cluster;
use crate::network_policy::RulePeer;
use crate::object::{ObjectName, Objects, in_namespace};
use crate::selector::{Requirement, Selector};
use crate::service::Service;

const API_SERVERS: [&str; 2] = ["default", "kubernetes"];

type Peers<'a> = Box<dyn Iterator<Item = CiliumPeer> + 'a>;

/// Fills in the peers of all references. Stops once they have more than `max_entries` CIDRs and
/// selectors, because the policy is then refused.
pub(super) fn resolve(policy: &mut CiliumPolicy, cluster: &Cluster, max_entries: usize) {
    let mut entries = 0;
    for rules in policy.directions_mut() {
        let deny = rules.deny.iter_mut().map(|it| (it, true));
        for (rule, denies) in deny.chain(rules.allow.iter_mut().map(|it| (it, false))) {
            rule.resolved.clear();
            for peer in rule
                .references
                .iter()
                .flat_map(|it| it.peers(cluster, denies))
            {
                entries += match &peer {
                    CiliumPeer::External(RulePeer::Block { except, .. }) => 1 + except.len(),
                    CiliumPeer::Standard(RulePeer::Pods { pods, .. }) => pods.0.len(),
                    _ => 1,
                };
                rule.resolved.push(peer);
                if entries > max_entries {
                    return;
                }
            }
        }
    }
}

impl Reference {
    fn peers<'a>(&'a self, cluster: &'a Cluster, denies: bool) -> Peers<'a> {
        match self {
            Self::ApiServers => Box::new(endpoints(cluster, API_SERVERS).map(CiliumPeer::Standard)),
            Self::Services(namespace, _) => {
                let is_selected =
                    |it: &(&ObjectName, &Arc<Service>)| self.selects_service(it.0, it.1);
                let services: Vec<_> = match namespace {
                    Some(it) => in_namespace(&cluster.services, it)
                        .filter(is_selected)
                        .collect(),
                    None => cluster.services.iter().filter(is_selected).collect(),
                };
                Box::new(
                    services
                        .into_iter()
                        .flat_map(|it| backends(cluster, it.0, it.1)),
                )
            }
            Self::CidrGroups(_, except) => {
                let groups = cluster.cilium.cidr_groups.iter();
                let groups = groups.filter(|it| self.selects_group(it.0, it.1));
                Box::new(groups.flat_map(move |(_, group)| {
                    let fails_closed = denies && group.cidrs.is_none();
                    let cidrs = group.cidrs.iter().flatten();
                    let cidrs = cidrs.map(|it| CiliumPeer::cidr(*it, except));
                    cidrs.chain(fails_closed.then(CiliumPeer::world).into_iter().flatten())
                }))
            }
        }
    }

    fn selects_service(&self, name: &ObjectName, service: &Service) -> bool {
        let Self::Services(namespace, which) = self else {
            return false;
        };
        let label = |key: &str| Some(&*service.labels.iter().find(|it| *it.0 == *key)?.1);
        namespace.as_ref().is_none_or(|it| **it == *name.namespace)
            && match which {
                ObjectMatch::Name(it) => **it == *name.name,
                ObjectMatch::Labels(it) => it.selects_by(label, false),
            }
    }

    fn selects_group(&self, name: &str, group: &CidrGroup) -> bool {
        match self {
            Self::CidrGroups(ObjectMatch::Name(it), _) => it == name,
            Self::CidrGroups(ObjectMatch::Labels(it), _) => it.selects(&group.labels, false),
            Self::ApiServers | Self::Services(..) => false,
        }
    }
}

/// Returns the pods that a Service selects, or its external endpoints if it has no selector.
fn backends(cluster: &Cluster, name: &ObjectName, service: &Service) -> Vec<CiliumPeer> {
    if service.selector.is_empty() {
        return endpoints(cluster, [&name.namespace, &name.name])
            .map(CiliumPeer::External)
            .collect();
    }
    let labels = service.selector.iter();
    vec![CiliumPeer::Standard(RulePeer::Pods {
        namespaces: Some(Selector::of_namespace(&name.namespace)),
        pods: Selector(labels.map(|it| Requirement::equals(&it.0, &it.1)).collect()),
    })]
}

fn endpoints(cluster: &Cluster, service: [&str; 2]) -> impl Iterator<Item = RulePeer> + use<> {
    let addresses: BTreeSet<IpAddr> = cluster.endpoint_addresses(service).collect();
    addresses.into_iter().map(|it| RulePeer::Block {
        prefix: it.into(),
        except: Vec::new(),
    })
}

/// The old and the new versions of the objects whose peers may have changed.
#[derive(Default)]
pub(super) struct ChangedObjects<'a> {
    api_servers: bool,
    services: Vec<(&'a ObjectName, &'a Arc<Service>)>,
    groups: Vec<(&'a String, &'a Arc<CidrGroup>)>,
}

impl<'a> ChangedObjects<'a> {
    /// Compares two snapshots, in which the Services `names` or their EndpointSlices differ.
    pub(super) fn new(
        names: &'a BTreeSet<ObjectName>,
        services: [&'a Objects<ObjectName, Service>; 2],
        [old, new]: [&'a CiliumObjects; 2],
    ) -> Self {
        let mut all = Self::default();
        if old.policies().next().is_none() {
            return all;
        }
        for name in names {
            all.api_servers |= [&*name.namespace, &*name.name] == API_SERVERS;
            match services.map(|it| it.get(name)) {
                [Some(old), Some(new)] if old == new && !new.selector.is_empty() => {}
                both => all
                    .services
                    .extend(both.into_iter().flatten().map(|it| (name, it))),
            }
        }
        for (name, old, new) in changes(&old.cidr_groups, &new.cidr_groups) {
            all.groups
                .extend(old.into_iter().chain(new).map(|it| (name, it)));
        }
        all
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.api_servers && self.services.is_empty() && self.groups.is_empty()
    }

    pub(super) fn affect(&self, policy: &CiliumPolicy) -> bool {
        policy
            .rules()
            .flat_map(|it| &it.references)
            .any(|to| match to {
                Reference::ApiServers => self.api_servers,
                Reference::Services(..) => self
                    .services
                    .iter()
                    .any(|it| to.selects_service(it.0, it.1)),
                Reference::CidrGroups(..) => {
                    self.groups.iter().any(|it| to.selects_group(it.0, it.1))
                }
            })
    }
}
