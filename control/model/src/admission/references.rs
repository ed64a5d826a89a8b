//! Resolves the Services and CiliumCIDRGroups that Cilium's policies refer to.
//!
//! Peers are counted before they are copied. The Services of other namespaces have a budget of
//! their own, so that their owners cannot get a policy refused. Beyond that budget, nothing is
//! copied: all deny rules of a namespace share one set with the omitted namespaces' endpoints.
//! Beyond 250,000 endpoints, up to 32 prefixes per IP family cover them instead.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_ir::changes;

use super::limit;
use super::quota::{Limit, Limited, Standing};
use crate::cilium::{CidrGroup, CiliumPeer, CiliumPolicy, CiliumRule, ObjectMatch, Reference};
use crate::cluster::Cluster;
use crate::endpoint_index::EndpointIndex;
use crate::endpoint_slice::EndpointSlice;
use crate::network_policy::{PortMatch, RulePeer};
use crate::object::{ObjectName, in_namespace};
use crate::selector::{NAMESPACE_NAME_LABEL, Operator, Requirement, Selector};
use crate::service::Service;

const API_SERVERS: [&str; 2] = ["default", "kubernetes"];
const PEERS: Limit = limit("CIDRs and endpoints in referenced objects", 25_000, 100_000);
/// The least that a Service counts as, because it can need a pod set.
const MIN_SERVICE_SIZE: usize = 25;
/// The most endpoints of omitted namespaces that deny rules match one by one.
const MAX_OMITTED_ENDPOINTS: usize = 250_000;
/// The most prefixes that cover the endpoints of one IP family.
const MAX_COVERING_PREFIXES: usize = 32;

type NamedService<'a> = (&'a ObjectName, &'a Arc<Service>);

/// Resolves references in one snapshot.
pub(super) struct Resolver<'a> {
    cluster: &'a Cluster,
    index: EndpointIndex<'a>,
}

impl<'a> Resolver<'a> {
    pub(super) fn new(cluster: &'a Cluster) -> Self {
        let index = EndpointIndex::new(cluster);
        Self { cluster, index }
    }

    /// Resolves or refuses each of a namespace's policies. `held` has the admitted ones' sizes, and
    /// is updated.
    pub(super) fn resolve(
        &self,
        policies: &mut [(&'a ObjectName, CiliumPolicy)],
        held: &mut BTreeMap<ObjectName, usize>,
    ) {
        let before = std::mem::take(held);
        let mut measured = Vec::new();
        for (name, policy) in &mut *policies {
            let name: &'a ObjectName = name;
            let mut sizes = self.sizes(&name.namespace, policy);
            let own = sizes.remove(&*name.namespace).unwrap_or(0);
            measured.push((name, policy, own, sizes));
        }
        measured.sort_by_cached_key(|(name, policy, own, _)| {
            let held = before.get(*name).copied().unwrap_or(0);
            (Standing::of([held], [*own]), policy.created)
        });
        let (mut used, mut shares) = (0, BTreeMap::<&str, usize>::new());
        let Limit {
            unit,
            per_object,
            per_namespace,
        } = PEERS;
        for (name, policy, own, sizes) in measured {
            if own > per_object {
                *policy = policy.refused(format!("it has more than {per_object} {unit}"));
            } else if used + own > per_namespace {
                let cause = format!("its namespace would have more than {per_namespace} {unit}");
                *policy = policy.refused(cause);
            } else {
                used += own;
                held.insert(name.clone(), own);
                for (source, size) in sizes {
                    *shares.entry(source).or_default() += size;
                }
            }
        }
        let mut shares = Vec::from_iter(shares);
        shares.sort_by_key(|it| it.1);
        let mut total = 0;
        shares.retain(|it| {
            total += it.1;
            total > per_namespace
        });
        let oversized = Arc::new(shares.into_iter().map(|it| it.0.to_owned()).collect());
        let stand_ins = LazyCell::new(|| self.omitted_endpoints(&oversized));
        for (_, policy) in policies {
            let mut omitted = BTreeSet::new();
            for rules in policy.directions_mut() {
                let deny = rules.deny.iter_mut().map(|it| (it, true));
                for (rule, denies) in deny.chain(rules.allow.iter_mut().map(|it| (it, false))) {
                    omitted.extend(self.fill(rule, denies, &oversized, || stand_ins.to_vec()));
                }
            }
            policy.omitted = omitted.into_iter().map(str::to_owned).collect();
        }
    }

    /// Counts a policy's referenced peers by namespace. CIDR groups and API servers count as `own`.
    fn sizes(&self, own: &'a str, policy: &CiliumPolicy) -> BTreeMap<&'a str, usize> {
        let mut all = BTreeMap::new();
        let endpoints = |name| {
            self.index
                .slices(name)
                .iter()
                .map(|it| it.endpoints.len())
                .sum::<usize>()
        };
        for rule in policy.rules() {
            let copies = copies(rule, true);
            let mut count = |source, size: usize| *all.entry(source).or_default() += copies * size;
            for reference in &rule.references {
                match reference {
                    Reference::ApiServers => count(own, endpoints(API_SERVERS)),
                    Reference::Services(..) => {
                        for (name, service) in self.services(reference) {
                            let size = match service.selector.len() {
                                0 => endpoints([&name.namespace, &name.name]),
                                terms => terms,
                            };
                            count(&name.namespace, size.max(MIN_SERVICE_SIZE));
                        }
                    }
                    Reference::CidrGroups(_, except) => {
                        for group in self.groups(reference) {
                            count(
                                own,
                                group.cidrs.as_ref().map_or(2, Vec::len) * (1 + except.len()),
                            );
                        }
                    }
                }
            }
        }
        all
    }

    /// Returns peers that include all external endpoints of the `oversized` namespaces.
    fn omitted_endpoints(&self, oversized: &Arc<BTreeSet<String>>) -> Vec<CiliumPeer> {
        let slices = oversized
            .iter()
            .flat_map(|it| in_namespace(&self.cluster.slices, it));
        if slices.map(|it| it.1.endpoints.len()).sum::<usize>() <= MAX_OMITTED_ENDPOINTS {
            return vec![CiliumPeer::ExternalEndpoints(Arc::clone(oversized))];
        }
        let mut covers = [Cover::default(), Cover::default()];
        for namespace in oversized.iter() {
            let services = in_namespace(&self.cluster.services, namespace);
            for (name, _) in services.filter(|it| it.1.selector.is_empty()) {
                let slices = self.index.slices([&name.namespace, &name.name]);
                for address in slices.iter().copied().flat_map(addresses) {
                    covers[usize::from(address.is_ipv6())].insert(address);
                }
            }
        }
        let prefixes = covers.into_iter().flat_map(|it| it.0);
        let blocks = prefixes.map(|prefix| RulePeer::Block {
            prefix,
            except: Vec::new(),
        });
        blocks.map(CiliumPeer::External).collect()
    }

    /// Fills in a rule's peers. Returns the `oversized` namespaces whose Services it omits.
    fn fill(
        &self,
        rule: &mut CiliumRule,
        denies: bool,
        oversized: &BTreeSet<String>,
        omitted_endpoints: impl FnOnce() -> Vec<CiliumPeer>,
    ) -> BTreeSet<&'a str> {
        let (mut peers, mut omitted) = (Vec::new(), BTreeSet::new());
        let (mut lacks_cidrs, mut lacks_endpoints) = (false, false);
        for reference in &rule.references {
            match reference {
                Reference::ApiServers => {
                    peers.extend(self.endpoints(API_SERVERS).map(CiliumPeer::Standard));
                }
                Reference::Services(..) => {
                    for (name, service) in self.services(reference) {
                        if oversized.contains(&*name.namespace) {
                            omitted.insert(&*name.namespace);
                            let slices = self.index.slices([&name.namespace, &name.name]);
                            lacks_endpoints |= service.selector.is_empty() && !slices.is_empty();
                        } else {
                            peers.extend(self.backends(name, service));
                        }
                    }
                }
                Reference::CidrGroups(_, except) => {
                    for group in self.groups(reference) {
                        peers.extend(
                            group
                                .cidrs
                                .iter()
                                .flatten()
                                .map(|it| CiliumPeer::cidr(*it, except)),
                        );
                        lacks_cidrs |= group.cidrs.is_none();
                    }
                }
            }
        }
        if denies && lacks_cidrs {
            peers.extend(CiliumPeer::world());
        }
        if denies && lacks_endpoints {
            peers.extend(omitted_endpoints());
        }
        if denies && !omitted.is_empty() {
            let key = NAMESPACE_NAME_LABEL.to_owned();
            let operator = Operator::In(omitted.iter().copied().map(str::to_owned).collect());
            peers.push(CiliumPeer::Standard(RulePeer::Pods {
                namespaces: Some(Selector(vec![Requirement { key, operator }])),
                pods: Selector::default(),
            }));
        }
        rule.resolved = peers;
        omitted
    }

    fn services(&self, reference: &Reference) -> Vec<NamedService<'a>> {
        let all = &self.cluster.services;
        let is_selected = |it: &NamedService<'_>| reference.selects_service(it.0, it.1);
        match reference {
            Reference::Services(Some(it), _) => in_namespace(all, it).filter(is_selected).collect(),
            _ => all.iter().filter(is_selected).collect(),
        }
    }

    fn groups(&self, reference: &Reference) -> impl Iterator<Item = &'a Arc<CidrGroup>> {
        let all = self.cluster.cilium.cidr_groups.iter();
        all.filter(|it| reference.selects_group(it.0, it.1))
            .map(|it| it.1)
    }

    /// Returns the pods that a Service selects, or its external endpoints if it has no selector.
    fn backends(&self, name: &'a ObjectName, service: &Service) -> Vec<CiliumPeer> {
        if service.selector.is_empty() {
            let endpoints = self.endpoints([&name.namespace, &name.name]);
            return endpoints.map(CiliumPeer::External).collect();
        }
        let labels = service.selector.iter();
        vec![CiliumPeer::Standard(RulePeer::Pods {
            namespaces: Some(Selector::of_namespace(&name.namespace)),
            pods: Selector(labels.map(|it| Requirement::equals(&it.0, &it.1)).collect()),
        })]
    }

    fn endpoints(&self, service: [&'a str; 2]) -> impl Iterator<Item = RulePeer> {
        let slices = self.index.slices(service).iter().copied();
        let all: BTreeSet<_> = slices.flat_map(addresses).collect();
        all.into_iter().map(|it| RulePeer::Block {
            prefix: it.into(),
            except: Vec::new(),
        })
    }
}

/// Prefixes of one family and one length, which is the longest at which few cover all addresses.
#[derive(Default)]
struct Cover(Vec<IpNet>);

impl Cover {
    fn insert(&mut self, address: IpAddr) {
        let length = self.0.first().map(IpNet::prefix_len);
        let prefix = length.map_or(address.into(), |it| IpNet::new_assert(address, it).trunc());
        if let Err(at) = self.0.binary_search(&prefix) {
            self.0.insert(at, prefix);
        }
        while self.0.len() > MAX_COVERING_PREFIXES {
            self.0 = self.0.iter().filter_map(IpNet::supernet).collect();
            self.0.dedup();
        }
    }
}

/// Returns how many times a rule's peers are compiled.
pub(super) fn copies(rule: &CiliumRule, is_egress: bool) -> usize {
    let filtered = rule.dns_filters.iter().flat_map(|it| &it.0);
    let ports = filtered.chain(rule.ports.iter().flatten());
    let named = ports.filter(|it| is_egress && matches!(it.which, PortMatch::Named(_)));
    1 + named.count() + rule.icmp_types.concat().len() + rule.dns_filters.len()
}

fn addresses(slice: &EndpointSlice) -> impl Iterator<Item = IpAddr> {
    slice.endpoints.iter().map(|it| it.address)
}

impl Reference {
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

/// The old and the new versions of the objects whose peers may have changed.
#[derive(Default)]
pub(super) struct ChangedObjects<'a> {
    api_servers: bool,
    /// The namespaces whose number of endpoints may have changed.
    resized: BTreeSet<&'a str>,
    services: Vec<NamedService<'a>>,
    groups: Vec<(&'a String, &'a Arc<CidrGroup>)>,
}

impl<'a> ChangedObjects<'a> {
    /// Compares two snapshots.
    pub(super) fn new(old: &'a Cluster, new: &'a Cluster) -> Self {
        let mut all = Self::default();
        if old.cilium.policies().next().is_none() {
            return all;
        }
        for (name, before, after) in changes(&old.slices, &new.slices) {
            let both = before.zip(after);
            if both.is_some_and(|(a, b)| a.service == b.service && addresses(a).eq(addresses(b))) {
                continue;
            }
            if both.is_none_or(|(a, b)| a.endpoints.len() != b.endpoints.len()) {
                all.resized.insert(&*name.namespace);
            }
            for slice in before.into_iter().chain(after) {
                all.api_servers |= [&*name.namespace, &*slice.service] == API_SERVERS;
                let service = new.services.get_key_value(&ObjectName {
                    namespace: Arc::clone(&name.namespace),
                    name: Arc::clone(&slice.service),
                });
                all.services
                    .extend(service.filter(|it| it.1.selector.is_empty()));
            }
        }
        for (name, old, new) in changes(&old.services, &new.services) {
            all.services
                .extend(old.into_iter().chain(new).map(|it| (name, it)));
        }
        for (name, old, new) in changes(&old.cilium.cidr_groups, &new.cilium.cidr_groups) {
            all.groups
                .extend(old.into_iter().chain(new).map(|it| (name, it)));
        }
        all
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.api_servers
            && self.resized.is_empty()
            && self.services.is_empty()
            && self.groups.is_empty()
    }

    pub(super) fn resize_any(&self, namespaces: &[String]) -> bool {
        namespaces
            .iter()
            .any(|it| self.resized.contains(it.as_str()))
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
